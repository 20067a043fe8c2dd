//! Errors from parsing or binding a listen address.

use std::io;
use std::net::SocketAddr;

use corriere_core::broker_url::replacement_for;
use corriere_core::cargo_feature;
use corriere_core::url_option::UrlOptionError;
use thiserror::Error;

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
    /// The URL scheme is not supported.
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
    /// The URL selects a protocol that is not included in this build.
    #[error(
        "cannot listen on `{url}`: the protocol {}",
        cargo_feature::required(feature)
    )]
    Feature {
        /// The URL, without options.
        url: String,
        /// The Cargo feature that provides the protocol.
        feature: &'static str,
    },
    /// A URL option is invalid.
    #[error(transparent)]
    Options(#[from] UrlOptionError),
    /// The address is reachable from other machines, which is unsafe without authentication.
    #[error(
        "`{url}` can be reached from other machines ({address}) but the broker has no \
         users; set `broker.users_file` or `broker.allow_anonymous`, or listen on 127.0.0.1"
    )]
    NotLoopback {
        /// The listen URL, without its query options.
        url: String,
        /// The resolved address.
        address: SocketAddr,
    },
    /// The URL requires TLS settings that are missing.
    #[error("cannot listen on `{url}`: {reason}")]
    Tls {
        /// The URL, without options.
        url: String,
        /// A description of the missing TLS setting.
        reason: &'static str,
    },
    /// Resolving the host or binding the socket failed.
    #[error("cannot listen on `{url}`: {}", describe_bind_error(error))]
    Io {
        /// The URL, without options.
        url: String,
        /// The underlying I/O error.
        error: io::Error,
    },
}

fn expected_scheme(url: &str, scheme: &str, nearest: Option<&str>) -> String {
    if let Some(replacement) = replacement_for(scheme) {
        return replacement.to_owned();
    }
    match nearest {
        Some(nearest) => format!(
            "did you mean `{nearest}{}`?",
            url.strip_prefix(scheme).unwrap_or_default()
        ),
        None => "expected a URL such as `tcp://127.0.0.1:61616`".to_owned(),
    }
}

/// Describes a bind error and suggests a fix where possible. The text does not include the address.
#[must_use]
pub fn describe_bind_error(error: &io::Error) -> String {
    match error.kind() {
        io::ErrorKind::AddrInUse => {
            "port is already in use; choose another port, or 0 for any free port".to_owned()
        }
        io::ErrorKind::PermissionDenied => {
            "permission denied: ports below 1024 need root or CAP_NET_BIND_SERVICE; use port 1024 or \
             higher"
                .to_owned()
        }
        io::ErrorKind::AddrNotAvailable => format!("address is not assigned to this machine: {error}"),
        _ => error.to_string(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn troubleshooting_hint_is_added_only_to_recognized_bind_errors() {
        let describe = |kind: io::ErrorKind| describe_bind_error(&io::Error::from(kind));
        assert_eq!(
            describe(io::ErrorKind::AddrInUse),
            "port is already in use; choose another port, or 0 for any free port"
        );
        let denied = describe(io::ErrorKind::PermissionDenied);
        assert!(
            denied.contains("below 1024 need root") && denied.ends_with("port 1024 or higher"),
            "{denied}"
        );
        let other = io::Error::other("network is down");
        assert_eq!(describe_bind_error(&other), "network is down");
    }
}
