//! Plugs OpenWire into the shared network layer.

use std::sync::Arc;

use async_trait::async_trait;
use corriere_activemq::extensions;
use corriere_activemq::negotiation::WireFormatOptions;
use corriere_broker_net::{
    BrokerContext, Client, LinkedProtocol, ListenOptions, Protocol, Stream, parse_max_frame_size,
};
use corriere_core::ConnectionId;
use corriere_core::provider::Provider;
use corriere_core::url_option::{UrlOption, flag, milliseconds};

use super::advisories::{AdvisoryPublisher, SharedTemporaries};
use super::connection::serve;
use super::reject::reject_connection;
use super::shared::{AcceptorOptions, Shared};

/// The OpenWire protocol, for use with [`Protocols`](corriere_broker_net::Protocols).
#[derive(Debug)]
pub struct OpenWire(pub(super) Arc<Shared>);

impl OpenWire {
    /// Creates the OpenWire protocol handler for the listener that is bound to `url`.
    #[must_use]
    pub fn new(
        provider: Arc<dyn Provider>,
        options: AcceptorOptions,
        url: &str,
        mut wire_options: WireFormatOptions,
    ) -> Self {
        extensions::announce(&mut wire_options.extra_properties);
        let name = Arc::clone(&options.broker_name);
        let advisory_publisher = AdvisoryPublisher::new(ConnectionId::unique().as_str(), name, url);
        Self(Arc::new(Shared {
            provider,
            options,
            wire_options,
            advisory_publisher,
            temporaries: SharedTemporaries::default(),
        }))
    }

    pub(super) fn for_broker(
        broker: BrokerContext,
        url: &str,
        wire_options: WireFormatOptions,
    ) -> Self {
        let options = AcceptorOptions {
            broker_name: broker.name,
            network: broker.network,
            ..AcceptorOptions::default()
        };
        Self::new(broker.provider, options, url, wire_options)
    }
}

inventory::submit! {
    LinkedProtocol { feature: "broker-openwire", add: |protocols| protocols.add(OpenWire::for_broker) }
}

#[async_trait]
impl Protocol for OpenWire {
    type Options = WireFormatOptions;

    const NAME: &'static str = "OpenWire";
    const SCHEMES: &'static [&'static str] = &["tcp", "nio"];
    const TLS_SCHEMES: &'static [&'static str] = &["ssl", "nio+ssl"];
    const URL_OPTIONS: &'static [UrlOption<ListenOptions<WireFormatOptions>>] = OPTIONS;

    async fn serve(self: Arc<Self>, stream: Stream, client: Arc<Client>) {
        serve(Arc::clone(&self.0), stream, client).await;
    }

    async fn reject(self: Arc<Self>, stream: Stream, reason: String) {
        reject_connection(Arc::clone(&self.0), stream, reason).await;
    }
}

/// The supported listen URL options. The names are the same as for ActiveMQ's transport connectors.
const OPTIONS: &[UrlOption<ListenOptions<WireFormatOptions>>] = &[
    UrlOption {
        name: "wireFormat.maxFrameSize",
        set: |options, value| {
            options.protocol.maximum_frame_size = parse_max_frame_size(value)?;
            Ok(())
        },
    },
    UrlOption {
        name: "wireFormat.maxInactivityDuration",
        set: |options, value| {
            let inactivity = milliseconds(value)?;
            options.protocol.maximum_inactivity = (!inactivity.is_zero()).then_some(inactivity);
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
            options.protocol.initial_delay = delay;
            Ok(())
        },
    },
    UrlOption {
        name: "wireFormat.stackTraceEnabled",
        set: |options, value| flag(value).map(|flag| options.protocol.stack_traces = flag),
    },
    UrlOption {
        name: "wireFormat.tcpNoDelayEnabled",
        set: |options, value| flag(value).map(|flag| options.protocol.tcp_no_delay = flag),
    },
    UrlOption {
        name: "wireFormat.cacheEnabled",
        set: |_, value| require_false(value),
    },
    UrlOption {
        name: "wireFormat.tightEncodingEnabled",
        set: |_, value| require_false(value),
    },
    UrlOption {
        name: "wireFormat.sizePrefixDisabled",
        set: |_, value| require_false(value),
    },
];

/// Returns an error unless `value` is `false`. Used to validate URL options that would enable an
/// unsupported encoding feature.
fn require_false(value: &str) -> Result<(), &'static str> {
    if value == "false" {
        Ok(())
    } else {
        Err("`false` (this feature is not supported)")
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use corriere_broker_net::{BindError, ListenUrl, Network};

    use super::*;

    type ListenAddress = ListenUrl<OpenWire>;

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

        let wire_options = address.options.protocol;
        assert_eq!(
            (
                wire_options.maximum_frame_size,
                wire_options.maximum_inactivity
            ),
            (104_857_600, None)
        );
        assert_eq!(wire_options.initial_delay, Duration::from_millis(500));
        assert_eq!(
            ListenAddress::parse("tcp://[::1]:0/").unwrap().target,
            "[::1]:0"
        );
    }

    #[test]
    fn documented_options_match_supported_options() {
        let text = include_str!("../../../../../docs/configuration.md");
        let section = text
            .split("### Listening")
            .nth(1)
            .and_then(|rest| rest.split("\n#").next());
        let rows = section
            .expect("docs should have a Listening section")
            .lines();
        let documented = rows.filter_map(|line| line.strip_prefix("| `")?.split('`').next());
        let common = ["maximumConnections", "needClientAuth", "proxyProtocolFrom"];
        assert!(
            documented.eq(common
                .into_iter()
                .chain(OPTIONS.iter().map(|option| option.name)))
        );
    }

    #[test]
    fn invalid_urls_and_options_are_rejected() {
        for (url, message) in [
            (
                "tcp://h:1?maximumConections=1",
                "`tcp://h:1`: unknown option `maximumConections`; did you mean `maximumConnections`?",
            ),
            (
                "tcp://h:1?trace=true",
                "`tcp://h:1`: unknown option `trace`",
            ),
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
                "http://h:1",
                "unsupported scheme `http` in listen URL `http://h:1`; expected a URL such as \
                 `tcp://127.0.0.1:61616`",
            ),
        ] {
            assert_eq!(ListenAddress::parse(url).unwrap_err().to_string(), message);
        }

        for url in [
            "",
            "tcp://",
            "tcp://h",
            "tcp://:1",
            "tcp://h:x",
            "h:1",
            "tcp://h:65536",
        ] {
            assert!(
                matches!(ListenAddress::parse(url), Err(BindError::Address { .. })),
                "{url}"
            );
        }
    }

    #[test]
    fn url_with_credentials_fails_to_parse_and_the_error_does_not_reveal_them() {
        for url in [
            "tcp://u:geheim@127.0.0.1:1?trace=true",
            "t_cp://u:geheim@h:1",
            "tcp://geheim@h",
            "u:geheim@h:1",
        ] {
            let mut found = ListenAddress::validate(url, &Network::default());
            found.extend(ListenAddress::parse(url).err());
            assert_eq!(found.len(), 2, "{found:?}");
            for error in found {
                assert!(matches!(error, BindError::UserInfo { .. }), "{error}");
                let rendered = format!("{error} {error:?}");
                assert!(
                    rendered.contains("***@") && !rendered.contains("geheim"),
                    "{rendered}"
                );
            }
        }
    }

    #[test]
    fn address_validation_reports_all_errors_at_once() {
        let errors = |url| -> Vec<String> {
            ListenAddress::validate(url, &Network::default())
                .iter()
                .map(ToString::to_string)
                .collect()
        };
        assert!(errors("tcp://127.0.0.1:0?maximumConnections=5").is_empty());
        assert!(errors("tcp://[::1]:0?wireFormat.maxFrameSize=65536").is_empty());

        // Host names are not resolved during validation.
        assert!(errors("tcp://broker.invalid:0").is_empty());
        let found = errors("tpc://h:1?maximumConnections=0&trace=true&wireFormat.maxFrameSize=1");
        assert_eq!(found.len(), 4, "{found:?}");
        let found = errors("tcp://0.0.0.0:1?maximumConnections=1&maximumConnections=2");
        assert!(
            found[0].contains("can be reached from other machines"),
            "{found:?}"
        );
        assert!(
            found[1].contains("duplicate option") && found.len() == 2,
            "{found:?}"
        );
    }
}
