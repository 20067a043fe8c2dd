//! Accepts a connection URL that was copied unchanged from a Java service.
//!
//! Options that only tune ActiveMQ's Java client are dropped, and a single warning lists them. An
//! option that affects security or a guarantee is accepted only if its value matches what this
//! client does anyway. The inactivity timeout is read here too, because Java accepts it with
//! several prefixes, and for each broker of a list.

use std::time::Duration;

use crate::broker_url::{failover_list, is_openwire, split_options};
use crate::error::UrlError;
use crate::url_option::UrlOptionError;

/// The prefixes with which Java passes an option on to a socket, or to each broker of a list.
const TRANSPORT_PREFIXES: [&str; 4] = ["nested.", "discovered.", "transport.", "socket."];

const MAXIMUM_INACTIVITY: &str = "wireFormat.maxInactivityDuration";

/// The options that have no effect in this client, grouped by prefix. The names are spelled as in
/// ActiveMQ.
const TUNING: &[(&str, &str)] = &[
    (
        "",
        "backup backupPoolSize closeAsync connectAttemptTimeout connectionTimeout daemon diffServ dynamicManagement \
         ioBufferSize jmxPort keepAlive keepAliveResponseRequired logWriterName maxCacheSize maximumConnections \
         minmumWireFormatVersion rebalanceUpdateURIs receiveBufferSize reconnectDelay reconnectSupported reuseAddress \
         sendBufferSize socketBufferSize soLinger soTimeout soWriteTimeout stackSize startLogging tcpNoDelay threadName trace \
         trackMessages trackTransactionProducers typeOfService useInactivityMonitor useKeepAlive useLocalHost",
    ),
    (
        "wireFormat.",
        "cacheEnabled cacheSize host includePlatformDetails maxFrameSize maxFrameSizeEnabled \
         maxInactivityDurationInitalDelay prefixPacketSize sizePrefixDisabled stackTraceEnabled tcpNoDelayEnabled \
         tightEncodingEnabled version",
    ),
    (
        // `useAsyncSend` can be ignored, because this client always waits for a persistent send.
        // The options for trusted packages can be ignored, because this client never deserializes
        // Java objects.
        "jms.",
        "alwaysSessionAsync auditDepth auditMaximumProducerNumber checkForDuplicates clientIDPrefix connectionIDPrefix \
         connectResponseTimeout consumerFailoverRedeliveryWaitPeriod copyMessageOnSend disableTimeStampsByDefault \
         dispatchAsync maxThreadPoolSize messagePrioritySupported nestedMapAndListEnabled objectMessageSerializationDefered \
         optimizedMessageDispatch rmIdFromConnectionId statsEnabled transactedIndividualAck trustAllPackages trustedPackages \
         useAsyncSend useCompression useDedicatedTaskRunner watchTopicAdvisories xaAckMode",
    ),
    (
        "jms.prefetchPolicy.",
        "inputStreamPrefetch optimizeDurableTopicPrefetch",
    ),
    ("jms.redeliveryPolicy.", "preDispatchCheck"),
];

/// An option that affects security or a guarantee.
struct GuaranteeOption {
    name: &'static str,
    /// The value of the option that matches what this client does, if there is one.
    honoured: Option<&'static str>,
    expected: &'static str,
}

const GUARDED: &[GuaranteeOption] = &[
    GuaranteeOption {
        name: "verifyHostName",
        honoured: Some("true"),
        expected: "`true`, because the client always verifies the host name; connect to a name in the certificate",
    },
    GuaranteeOption {
        name: "enabledProtocols",
        honoured: Some("TLSv1.2"),
        expected: "a list with `TLSv1.2`, because the client offers TLS 1.2 and 1.3; restrict them on the broker",
    },
    GuaranteeOption {
        name: "enabledCipherSuites",
        honoured: None,
        expected: "no such option; restrict the cipher suites on the broker",
    },
    GuaranteeOption {
        name: "jms.exclusiveConsumer",
        honoured: Some("false"),
        expected: "`false`; add `?consumer.exclusive=true` to the name of each queue instead",
    },
    GuaranteeOption {
        name: "jms.useRetroactiveConsumer",
        honoured: Some("false"),
        expected: "`false`; add `?consumer.retroactive=true` to the name of each topic instead",
    },
    GuaranteeOption {
        name: "jms.consumerExpiryCheckEnabled",
        honoured: Some("true"),
        expected: "`true`, because the client never delivers an expired message",
    },
    GuaranteeOption {
        name: "jms.prefetchPolicy.maximumPendingMessageLimit",
        honoured: Some("0"),
        expected: "`0`; limit the backlog of a slow subscriber in the broker's policy instead",
    },
];

/// The options of Artemis's own client, each with advice on what to use instead.
const ARTEMIS: &[(&str, &str)] = &[
    (
        "ha reconnectAttempts initialConnectAttempts failoverAttempts retryInterval retryIntervalMultiplier \
         maxRetryInterval",
        "no option of Artemis's own client; to reconnect, write `failover:(tcp://HOST:PORT,tcp://HOST:PORT)`",
    ),
    (
        "sslEnabled trustStorePath keyStorePath",
        "no option of Artemis's own client; for TLS, write `ssl://HOST:PORT?tls.ca=FILE`",
    ),
    (
        "consumerWindowSize",
        "no option of Artemis's own client; set the listener's `prefetch`",
    ),
];

/// A URL without the options that only Java has.
#[derive(Debug)]
pub(super) struct Translation {
    pub(super) url: String,
    /// The names of the dropped options.
    pub(super) ignored: Vec<String>,
    /// The inactivity timeout of the whole URL. Zero disables the timeout.
    pub(super) maximum_inactivity: Option<Duration>,
    /// The inactivity timeout of each broker in the list of a `failover:` URL.
    pub(super) inactivity_of_brokers: Vec<Option<Duration>>,
}

impl Translation {
    /// Removes the Java-only options from `url`. Options are removed only from OpenWire URLs. `url`
    /// must not have credentials before a host.
    pub(super) fn of(url: &str) -> Result<Self, UrlError> {
        let (address, query) = split_options(url);
        if address.starts_with("(tcp://") {
            let url = address.split('?').next().unwrap_or_default().to_owned();
            let reason = "expected `failover:(tcp://HOST:PORT,tcp://HOST:PORT)`, without the options of Artemis's own client";
            return Err(UrlError::Failover { url, reason });
        }

        let (address, broker_queries) = without_broker_options(address);
        let mut translation = Self {
            url: address,
            ignored: Vec::new(),
            maximum_inactivity: None,
            inactivity_of_brokers: Vec::new(),
        };
        for query in broker_queries {
            if !translation.filter_options(query)?.is_empty() {
                let reason = "expected `failover:(URL,URL)?OPTIONS`, with all options after the parentheses, except \
                              for those of a socket and `wireFormat.*`";
                return Err(UrlError::Failover {
                    url: translation.url,
                    reason,
                });
            }
            let inactivity = translation.maximum_inactivity.take();
            translation.inactivity_of_brokers.push(inactivity);
        }

        let kept = translation.filter_options(query)?.join("&");
        translation.url = format!("{}?{kept}", translation.url);
        translation.ignored.sort_unstable();
        translation.ignored.dedup();

        Ok(translation)
    }

    /// Returns the options of `query` that the client has to parse. Records the ignored options
    /// and the inactivity timeout.
    fn filter_options<'a>(&mut self, query: &'a str) -> Result<Vec<&'a str>, UrlOptionError> {
        let options = query.split('&').filter(|option| !option.is_empty());
        if !is_openwire(&self.url) {
            return Ok(options.collect());
        }

        let mut kept = Vec::new();
        for option in options {
            // The URL may have been copied from XML, where `&` is written as `&amp;`.
            let option = option.strip_prefix("amp;").unwrap_or(option);
            let (name, value) = option.split_once('=').unwrap_or((option, ""));
            let bare = TRANSPORT_PREFIXES
                .iter()
                .fold(name, |name, prefix| name.trim_start_matches(prefix));

            if let Some((option, expected)) = artemis_option(name) {
                // Artemis also separates options with semicolons. Quote the value only up to the
                // first semicolon, because the next option could be a password.
                let value = value.split(';').next().unwrap_or_default().to_owned();
                return Err(UrlOptionError::Value {
                    url: self.url.clone(),
                    option,
                    value,
                    expected,
                });
            }

            if value.contains('=') || value.contains("://") {
                // Because of a wrong separator, this value contains another option or a broker URL.
                // Dropping the option would silently drop that text too.
                kept.push(option);
            } else if let Some(guarded) = GUARDED.iter().find(|guarded| guarded.name == bare) {
                if !value.split(',').any(|item| Some(item) == guarded.honoured) {
                    let url = self.url.clone();
                    let value = value.to_owned();
                    return Err(UrlOptionError::Value {
                        url,
                        option: guarded.name,
                        value,
                        expected: guarded.expected,
                    });
                }
            } else if bare == MAXIMUM_INACTIVITY {
                let limit = self.parse_inactivity(value)?;
                // `useInactivityMonitor=false` wins, wherever it stands.
                self.maximum_inactivity.get_or_insert(limit);
            } else if (bare, value) == ("useInactivityMonitor", "false") {
                self.maximum_inactivity = Some(Duration::ZERO);
            } else if is_tuning(bare) || option == "jms.producerWindowSize=0" {
                self.ignored.push(name.to_owned());
            } else {
                kept.push(option);
            }
        }

        Ok(kept)
    }

    /// Parses a number of milliseconds. As in Java, a negative number means the same as zero.
    fn parse_inactivity(&self, value: &str) -> Result<Duration, UrlOptionError> {
        let millis: i64 = value.parse().map_err(|_| UrlOptionError::Value {
            url: self.url.clone(),
            option: MAXIMUM_INACTIVITY,
            value: value.to_owned(),
            expected: "a number of milliseconds, 0 for no limit",
        })?;
        Ok(Duration::from_millis(millis.try_into().unwrap_or(0)))
    }
}

/// Removes and returns the query of each broker of a `failover:` address.
fn without_broker_options(address: &str) -> (String, Vec<&str>) {
    let Some(list) = failover_list(address) else {
        return (address.to_owned(), Vec::new());
    };
    let mut brokers = Vec::new();
    let mut queries = Vec::new();
    for broker in address[list.clone()].split(',') {
        let (broker, query) = broker.split_once('?').unwrap_or((broker, ""));
        brokers.push(broker);
        queries.push(query.trim());
    }
    (
        format!(
            "{}{}{}",
            &address[..list.start],
            brokers.join(","),
            &address[list.end..]
        ),
        queries,
    )
}

/// Returns the name and the advice for an option of Artemis's own client.
fn artemis_option(name: &str) -> Option<(&'static str, &'static str)> {
    ARTEMIS
        .iter()
        .find_map(|(names, advice)| Some((names.split(' ').find(|known| *known == name)?, *advice)))
}

fn is_tuning(option: &str) -> bool {
    TUNING.iter().any(|(prefix, names)| {
        option
            .strip_prefix(prefix)
            .is_some_and(|name| names.split(' ').any(|known| known == name))
    })
}
