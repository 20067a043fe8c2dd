//! Parses listen URLs: `tcp://HOST:PORT` with ActiveMQ transport options.

use std::io;
use std::net::SocketAddr;

use corriere_core::nearest::nearest;
use corriere_core::url_option::{UrlOption, UrlOptionError, flag, milliseconds, read_options};
use corriere_core::user_info::redact_user_info;
use thiserror::Error;

use super::limits::MAX_HANDSHAKE_FRAME_BYTES;
use crate::codec::negotiation::WireFormatOptions;

/// The error returned when an acceptor cannot listen on its URL.
#[derive(Debug, Error)]
#[non_exhaustive]
pub enum BindError {
    /// The URL is malformed.
    #[error("invalid listen URL `{url}`: expected a URL such as `tcp://127.0.0.1:61616`")]
    Address {
        /// The invalid URL.
        url: String,
    },
    /// The URL contains credentials.
    #[error(
        "listen URL `{url}` must not contain credentials: expected a URL such as \
         `tcp://127.0.0.1:61616`"
    )]
    UserInfo {
        /// The URL, without options and with the credentials replaced by `***`.
        url: String,
    },
    /// The URL scheme is not `tcp`.
    #[error(
        "unsupported scheme `{scheme}` in listen URL `{url}`; {}",
        expected_scheme(url, scheme, nearest.as_deref())
    )]
    Scheme {
        /// The URL, without options.
        url: String,
        /// The unsupported scheme.
        scheme: String,
        /// A supported scheme with a similar spelling, if any.
        nearest: Option<&'static str>,
    },
    /// A URL option is invalid.
    #[error(transparent)]
    Options(#[from] UrlOptionError),
    /// The address is reachable from other machines, which is unsafe without authentication.
    #[error(
        "`{url}` can be reached from other machines ({address}) but the broker has no \
         authentication; use a loopback address such as `tcp://127.0.0.1:{}`",
        address.port()
    )]
    NotLoopback {
        /// The URL, without options.
        url: String,
        /// The resolved address.
        address: SocketAddr,
    },
    /// Resolving the host or binding the socket failed.
    #[error("cannot listen on `{url}`: {}", super::describe_bind_error(error))]
    Io {
        /// The URL, without options.
        url: String,
        /// The underlying I/O error.
        #[source]
        error: io::Error,
    },
}

const SCHEME: &str = "tcp";

fn expected_scheme(url: &str, scheme: &str, nearest: Option<&str>) -> String {
    match nearest {
        Some(nearest) => format!("did you mean `{nearest}{}`?", url.strip_prefix(scheme).unwrap_or_default()),
        None => format!("expected a URL such as `{SCHEME}://127.0.0.1:61616`"),
    }
}

/// A parsed listen URL.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct ListenAddress {
    /// The URL, without options.
    pub(super) url: String,
    /// The address to bind, as `host:port`.
    pub(super) target: String,
    pub(super) options: Options,
}

/// Options parsed from a listen URL.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Options {
    /// Maximum number of concurrent connections. `None` means unlimited.
    pub(super) maximum_connections: Option<usize>,
    pub(super) wire_options: WireFormatOptions,
}

/// The supported listen URL options. The names are the same as for ActiveMQ's transport connectors.
const OPTIONS: &[UrlOption<Options>] = &[
    UrlOption {
        name: "maximumConnections",
        set: |options, value| {
            let maximum = value.parse().ok().filter(|maximum| *maximum > 0);
            let maximum = maximum.ok_or("a positive number of connections")?;
            options.maximum_connections = Some(maximum);
            Ok(())
        },
    },
    UrlOption {
        name: "wireFormat.maxFrameSize",
        set: |options, value| {
            // The handshake and error responses must fit in a frame.
            let size = value.parse().ok().filter(|size| *size >= MAX_HANDSHAKE_FRAME_BYTES);
            let size = size.ok_or("at least 65536 bytes")?;
            options.wire_options.maximum_frame_size = size;
            Ok(())
        },
    },
    UrlOption {
        name: "wireFormat.maxInactivityDuration",
        set: |options, value| {
            let inactivity = milliseconds(value)?;
            options.wire_options.maximum_inactivity = (!inactivity.is_zero()).then_some(inactivity);
            Ok(())
        },
    },
    UrlOption {
        // The misspelling matches ActiveMQ.
        name: "wireFormat.maxInactivityDurationInitalDelay",
        set: |options, value| {
            let delay = milliseconds(value)?;
            if delay.is_zero() {
                return Err("a positive number of milliseconds");
            }
            options.wire_options.initial_delay = delay;
            Ok(())
        },
    },
    UrlOption {
        name: "wireFormat.stackTraceEnabled",
        set: |options, value| flag(value).map(|flag| options.wire_options.stack_traces = flag),
    },
    UrlOption {
        name: "wireFormat.tcpNoDelayEnabled",
        set: |options, value| flag(value).map(|flag| options.wire_options.tcp_no_delay = flag),
    },
    UrlOption { name: "wireFormat.cacheEnabled", set: |_, value| require_false(value) },
    UrlOption { name: "wireFormat.tightEncodingEnabled", set: |_, value| require_false(value) },
    UrlOption { name: "wireFormat.sizePrefixDisabled", set: |_, value| require_false(value) },
];

/// Returns an error unless `value` is `false`. Used to validate URL options that would enable an unsupported
/// encoding feature.
fn require_false(value: &str) -> Result<(), &'static str> {
    if value == "false" { Ok(()) } else { Err("`false` (this feature is not supported)") }
}

impl ListenAddress {
    pub(super) fn parse(url: &str) -> Result<Self, BindError> {
        reject_user_info(url)?;
        let (address, query) = split(url);
        let target = target(address)?;
        let mut options = Options::default();
        read_options(address, query, OPTIONS, &[], &mut options)?;
        Ok(Self { url: address.to_owned(), target: target.to_owned(), options })
    }

    /// Returns all errors in `url` that can be found without resolving the host.
    pub(super) fn validate(url: &str) -> Vec<BindError> {
        if let Err(error) = reject_user_info(url) {
            // Any further error would leak the credentials.
            return vec![error];
        }
        let (address, query) = split(url);
        let mut errors = Vec::new();
        match target(address) {
            Ok(target) => {
                let literal = target.parse::<SocketAddr>().ok();
                errors.extend(literal.and_then(|literal| non_loopback_error(address, &[literal])));
            }
            Err(error) => errors.push(error),
        }
        let read = |query| read_options(address, query, OPTIONS, &[], &mut Options::default());
        let options: Vec<_> = query.split('&').filter_map(|option| read(option).err()).collect();
        if options.is_empty() {
            // Duplicates only show up when the options are parsed together.
            errors.extend(read(query).err().map(BindError::from));
        }
        errors.extend(options.into_iter().map(BindError::from));
        errors
    }
}

/// Returns an error unless all `candidates` are loopback addresses.
pub(super) fn non_loopback_error(url: &str, candidates: &[SocketAddr]) -> Option<BindError> {
    let external = candidates.iter().find(|candidate| !candidate.ip().is_loopback())?;
    Some(BindError::NotLoopback { url: url.to_owned(), address: *external })
}

fn split(url: &str) -> (&str, &str) {
    url.split_once('?').unwrap_or((url, ""))
}

fn reject_user_info(url: &str) -> Result<(), BindError> {
    redact_user_info(url).map_or(Ok(()), |url| Err(BindError::UserInfo { url }))
}

/// Extracts `host:port` from a URL that has no options.
fn target(address: &str) -> Result<&str, BindError> {
    let invalid_url = || BindError::Address { url: address.to_owned() };
    let (scheme, target) = address.split_once("://").ok_or_else(invalid_url)?;
    if scheme != SCHEME {
        let nearest = nearest(scheme, [SCHEME]);
        return Err(BindError::Scheme { url: address.to_owned(), scheme: scheme.to_owned(), nearest });
    }
    let target = target.trim_end_matches('/');
    let has_port =
        target.rsplit_once(':').is_some_and(|(host, port)| !host.is_empty() && port.parse::<u16>().is_ok());
    if has_port { Ok(target) } else { Err(invalid_url()) }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn parses_activemq_options() {
        let address = ListenAddress::parse(
            "tcp://127.0.0.1:61616?maximumConnections=1000&wireFormat.maxFrameSize=104857600\
             &wireFormat.maxInactivityDuration=0&wireFormat.maxInactivityDurationInitalDelay=500&wireFormat.cacheEnabled=false",
        )
        .unwrap();
        assert_eq!(
            (address.url.as_str(), address.target.as_str()),
            ("tcp://127.0.0.1:61616", "127.0.0.1:61616")
        );
        assert_eq!(address.options.maximum_connections, Some(1_000));
        let wire_options = address.options.wire_options;
        assert_eq!((wire_options.maximum_frame_size, wire_options.maximum_inactivity), (104_857_600, None));
        assert_eq!(wire_options.initial_delay, Duration::from_millis(500));
        assert_eq!(ListenAddress::parse("tcp://[::1]:0/").unwrap().target, "[::1]:0");
    }

    #[test]
    fn documented_options_match_supported_options() {
        let text = include_str!("../../../../docs/configuration.md");
        let section = text.split("### Listening").nth(1).and_then(|rest| rest.split("\n#").next());
        let rows = section.expect("docs should have a Listening section").lines();
        let documented = rows.filter_map(|line| line.strip_prefix("| `")?.split('`').next());
        assert!(documented.eq(OPTIONS.iter().map(|option| option.name)));
    }

    #[test]
    fn invalid_urls_and_options_are_rejected() {
        for (url, message) in [
            (
                "tcp://h:1?maximumConections=1",
                "`tcp://h:1`: unknown option `maximumConections`; did you mean `maximumConnections`?",
            ),
            ("tcp://h:1?trace=true", "`tcp://h:1`: unknown option `trace`"),
            (
                "tcp://h:1?wireFormat.tightEncodingEnabled=true",
                "`tcp://h:1`: option `wireFormat.tightEncodingEnabled` is `true`; expected `false` \
                 (this feature is not supported)",
            ),
            (
                "tcp://h:1?maximumConnections=1&maximumConnections=2",
                "`tcp://h:1`: duplicate option `maximumConnections`",
            ),
            (
                "tcp://h:1?wireFormat.maxFrameSize=-1",
                "`tcp://h:1`: option `wireFormat.maxFrameSize` is `-1`; expected at least 65536 bytes",
            ),
            (
                "tcp://h:1?wireFormat.maxFrameSize=65535",
                "`tcp://h:1`: option `wireFormat.maxFrameSize` is `65535`; expected at least 65536 \
                 bytes",
            ),
            (
                "tcp://h:1?maximumConnections=0",
                "`tcp://h:1`: option `maximumConnections` is `0`; expected a positive number of \
                 connections",
            ),
            (
                "tpc://h:1?maximumConnections=1",
                "unsupported scheme `tpc` in listen URL `tpc://h:1`; did you mean `tcp://h:1`?",
            ),
            (
                "ssl://h:1",
                "unsupported scheme `ssl` in listen URL `ssl://h:1`; expected a URL such as \
                 `tcp://127.0.0.1:61616`",
            ),
        ] {
            assert_eq!(ListenAddress::parse(url).unwrap_err().to_string(), message);
        }
        for url in ["", "tcp://", "tcp://h", "tcp://:1", "tcp://h:x", "h:1", "tcp://h:65536"] {
            assert!(matches!(ListenAddress::parse(url), Err(BindError::Address { .. })), "{url}");
        }
    }

    #[test]
    fn url_with_credentials_fails_to_parse_and_the_error_does_not_reveal_them() {
        for url in
            ["tcp://u:geheim@127.0.0.1:1?trace=true", "t_cp://u:geheim@h:1", "tcp://geheim@h", "u:geheim@h:1"]
        {
            let mut found = ListenAddress::validate(url);
            found.extend(ListenAddress::parse(url).err());
            assert_eq!(found.len(), 2, "{found:?}");
            for error in found {
                assert!(matches!(error, BindError::UserInfo { .. }), "{error}");
                let rendered = format!("{error} {error:?}");
                assert!(rendered.contains("***@") && !rendered.contains("geheim"), "{rendered}");
            }
        }
    }

    #[test]
    fn address_validation_reports_all_errors_at_once() {
        let errors =
            |url| -> Vec<String> { ListenAddress::validate(url).iter().map(ToString::to_string).collect() };
        assert!(errors("tcp://127.0.0.1:0?maximumConnections=5").is_empty());
        assert!(errors("tcp://[::1]:0?wireFormat.maxFrameSize=65536").is_empty());
        // Host names are not resolved during validation.
        assert!(errors("tcp://broker.invalid:0").is_empty());
        let found = errors("tpc://h:1?maximumConnections=0&trace=true&wireFormat.maxFrameSize=1");
        assert_eq!(found.len(), 4, "{found:?}");
        let found = errors("tcp://0.0.0.0:1?maximumConnections=1&maximumConnections=2");
        assert!(found[0].contains("can be reached from other machines"), "{found:?}");
        assert!(found[1].contains("duplicate option") && found.len() == 2, "{found:?}");
    }
}
