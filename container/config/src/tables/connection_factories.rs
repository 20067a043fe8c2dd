//! The `[connection_factories.NAME]` tables.
//!
//! The settings in a table are added to its `url` as URL options. Specifying the same setting both
//! as a key and in the URL is an error.

use std::borrow::Cow;
use std::path::PathBuf;
use std::time::Duration;

use corriere_core::broker_url::split_options;
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};

use super::declarations::{self, Declaration};
use crate::reader::TableReader;
use crate::table::Table;
use crate::{ConfigError, Named, Setting};

/// The largest valid prefetch size. The `jms.prefetchPolicy.*` URL options have the same limit.
pub const MAXIMUM_PREFETCH: i64 = 32_767;

/// The URL option that sets all prefetch sizes.
const ALL_PREFETCH: &str = "jms.prefetchPolicy.all";

/// A connection factory, registered as a bean under this name.
#[derive(Clone, Debug, Table)]
#[table(name = "connection_factories", shape = Named, finish)]
#[non_exhaustive]
pub struct ConnectionFactoryConfig {
    /// The broker URL, with optional query parameters: `vm://NAME` for an in-process broker,
    /// `tcp://HOST:PORT` for Corriere or ActiveMQ, `rabbitmq://HOST:PORT` for RabbitMQ,
    /// `postgres://HOST/DATABASE` for PostgreSQL, `kafka://HOST:PORT` for Kafka, `nats://HOST:PORT`
    /// for NATS, `failover:(URL,URL)` for one of several brokers, `discovery:(multicast://default)`
    /// for an announced broker, or `peer://GROUP/NAME`.
    #[key(
        expects = "a broker URL such as \"vm://local\"",
        equivalent = "`spring.activemq.broker-url`"
    )]
    pub url: Setting<String>,
    /// The user name for authentication.
    #[key(non_empty, equivalent = "`spring.activemq.user`, `jms.userName`")]
    pub user: Option<Setting<String>>,
    /// The password for authentication.
    #[key(non_empty, equivalent = "`spring.activemq.password`, `jms.password`")]
    pub password: Option<Setting<String>>,
    /// A file that contains the password or an access token. Use this key instead of `password`.
    /// The file is read again for each connection attempt.
    pub password_file: Option<PathBuf>,
    /// The certificates for an `ssl://` URL.
    pub tls: ClientTlsConfig,
    /// The JMS client id, which identifies a connection to the broker. The listeners that use this
    /// factory share one connection with this id. The templates that use this factory connect
    /// without a client id.
    #[key(non_empty, equivalent = "`spring.jms.client-id`, `jms.clientID`")]
    pub client_id: Option<Setting<String>>,
    /// Whether the application creates missing queues and topics on RabbitMQ, NATS and Kafka. Set
    /// this key to `false` if whoever owns the queues and topics creates them. Other brokers decide
    /// for themselves whether to create a destination, so `false` is an error for them.
    #[key(
        default = true,
        equivalent = "`spring.rabbitmq.dynamic`, `jms.createDestinations`"
    )]
    pub create_destinations: Option<bool>,
    /// How long a send waits if the broker is full. After this timeout, the send fails. Defaults to
    /// the broker's `send_timeout`.
    #[key(
        positive,
        equivalent = "`spring.activemq.send-timeout`, `jms.sendTimeout`"
    )]
    pub send_timeout: Option<Duration>,
    /// Limits on how many messages the broker dispatches to a consumer in advance.
    pub prefetch: PrefetchConfig,
    /// Whether sessions in auto-acknowledge mode send their acknowledgements in batches. If the
    /// process crashes, the broker redelivers the messages whose acknowledgements had not been sent
    /// yet.
    #[key(default = false, equivalent = "`jms.optimizeAcknowledge`")]
    pub optimize_acknowledge: Option<bool>,
    /// Whether a send to a RabbitMQ exchange fails if the exchange cannot route the message to any
    /// queue. If this key is unset, such a message is dropped. Corriere counts the dropped message
    /// and logs a warning.
    #[key(equivalent = "`spring.rabbitmq.template.mandatory`")]
    pub mandatory: Option<bool>,
    /// The RabbitMQ exchanges to declare at startup.
    pub(crate) exchanges: Named<Declaration>,
    /// The RabbitMQ queues to declare at startup.
    pub(crate) queues: Named<Declaration>,
}

/// The `[connection_factories.NAME.tls]` table.
#[derive(Clone, Debug, Table)]
#[non_exhaustive]
pub struct ClientTlsConfig {
    /// The PEM file with the CAs that may issue the broker's certificate. If unset, the operating
    /// system's trust store is used.
    #[key(equivalent = "`trustStore`")]
    pub ca: Option<PathBuf>,
    /// The PEM file with the client's certificate chain, if the broker requires one.
    #[key(equivalent = "`keyStore`")]
    pub certificate: Option<PathBuf>,
    /// The PEM file with the unencrypted private key. If unset, the key is read from the
    /// `certificate` file.
    pub private_key: Option<PathBuf>,
}

/// The `[connection_factories.NAME.prefetch]` table.
#[derive(Clone, Debug, Table)]
#[non_exhaustive]
pub struct PrefetchConfig {
    /// Number of messages prefetched by a queue consumer. With `0`, each message is pulled on
    /// demand. Listeners use their own `prefetch` setting.
    #[key(default = 100, activemq = 1000, max = MAXIMUM_PREFETCH)]
    #[key(equivalent = "`jms.prefetchPolicy.queuePrefetch`")]
    pub queue: Option<u32>,
    /// Number of messages prefetched by a topic consumer.
    #[key(default = 1000, activemq = 32_766, max = MAXIMUM_PREFETCH)]
    #[key(equivalent = "`jms.prefetchPolicy.topicPrefetch`")]
    pub topic: Option<u32>,
    /// Number of messages prefetched by a durable subscriber.
    #[key(default = 100, max = MAXIMUM_PREFETCH, equivalent = "`jms.prefetchPolicy.durableTopicPrefetch`")]
    pub durable: Option<u32>,
    /// Number of messages prefetched by a queue browser.
    #[key(default = 500, min = 1, max = MAXIMUM_PREFETCH)]
    #[key(equivalent = "`jms.prefetchPolicy.queueBrowserPrefetch`")]
    pub browser: Option<u32>,
    /// Whether to limit how far a consumer's prefetch window can grow. In a session that
    /// acknowledges messages some time after their delivery, the delivered but unacknowledged
    /// messages extend the window. If `true`, this extension is limited to half the prefetch size.
    /// If `false`, the extension is unlimited.
    #[key(
        default = true,
        activemq = false,
        equivalent = "`usePrefetchExtension` of a `policyEntry`"
    )]
    pub bounded_extension: Option<bool>,
}

impl ConnectionFactoryConfig {
    /// Returns `url` with the rest of this factory's settings appended as query options.
    #[must_use]
    pub fn url_with_options(&self) -> Cow<'_, str> {
        let key_options = self.key_options();
        if key_options.is_empty() {
            return Cow::Borrowed(&self.url.value);
        }

        let mut url = self.url.value.clone();
        for KeyOption { option, value, .. } in key_options {
            let has_query = split_options(&url).0.len() < url.len();
            url.push(if has_query { '&' } else { '?' });
            url.push_str(&format!(
                "{option}={}",
                utf8_percent_encode(&value, NON_ALPHANUMERIC)
            ));
        }

        Cow::Owned(url)
    }

    /// Converts each configured setting to its equivalent URL option.
    fn key_options(&self) -> Vec<KeyOption> {
        let text = |setting: &Option<Setting<String>>| {
            setting.as_ref().map(|setting| setting.value.clone())
        };
        let number = |number: Option<u32>| number.map(|number| number.to_string());
        let timeout = self
            .send_timeout
            .map(|timeout| timeout.as_millis().to_string());
        let file = |path: &Option<PathBuf>| path.as_ref().map(|path| path.display().to_string());
        let flag = |flag: Option<bool>| flag.map(|flag| flag.to_string());

        [
            ("user", "jms.userName", text(&self.user)),
            ("password", "jms.password", text(&self.password)),
            (
                "password_file",
                "jms.passwordFile",
                file(&self.password_file),
            ),
            ("tls.ca", "tls.ca", file(&self.tls.ca)),
            (
                "tls.certificate",
                "tls.certificate",
                file(&self.tls.certificate),
            ),
            (
                "tls.private_key",
                "tls.privateKey",
                file(&self.tls.private_key),
            ),
            ("client_id", "jms.clientID", text(&self.client_id)),
            (
                "create_destinations",
                "jms.createDestinations",
                flag(self.create_destinations),
            ),
            ("send_timeout", "jms.sendTimeout", timeout),
            (
                "prefetch.queue",
                "jms.prefetchPolicy.queuePrefetch",
                number(self.prefetch.queue),
            ),
            (
                "prefetch.topic",
                "jms.prefetchPolicy.topicPrefetch",
                number(self.prefetch.topic),
            ),
            (
                "prefetch.durable",
                "jms.prefetchPolicy.durableTopicPrefetch",
                number(self.prefetch.durable),
            ),
            (
                "prefetch.browser",
                "jms.prefetchPolicy.queueBrowserPrefetch",
                number(self.prefetch.browser),
            ),
            (
                "prefetch.bounded_extension",
                "jms.prefetchPolicy.boundedExtension",
                flag(self.prefetch.bounded_extension),
            ),
            (
                "optimize_acknowledge",
                "jms.optimizeAcknowledge",
                flag(self.optimize_acknowledge),
            ),
            ("mandatory", "rabbitmq.mandatory", flag(self.mandatory)),
            (
                "exchanges",
                "rabbitmq.exchanges",
                declarations::to_json(&self.exchanges),
            ),
            (
                "queues",
                "rabbitmq.queues",
                declarations::to_json(&self.queues),
            ),
        ]
        .into_iter()
        .filter_map(|(key, option, value)| {
            Some(KeyOption {
                key,
                option,
                value: value?,
            })
        })
        .collect()
    }

    /// Reports an error for each setting that is given both as a configuration key and as a URL
    /// option.
    fn finish(self, table: &TableReader<'_>) -> Option<Self> {
        let (_, query) = split_options(&self.url.value);
        let in_url: Vec<_> = query
            .split('&')
            .filter_map(|option| option.split('=').next())
            .collect();

        for KeyOption { key, option, .. } in self.key_options() {
            let all = option.ends_with("Prefetch").then_some(ALL_PREFETCH);
            let equivalents = [Some(option), all];
            let Some(option) = equivalents
                .into_iter()
                .flatten()
                .find(|option| in_url.contains(option))
            else {
                continue;
            };

            table.report(ConfigError::Value {
                location: table.nested_location(&key.split('.').collect::<Vec<_>>()),
                found: format!("also set by option `{option}` of {}", self.url.location),
                expected: "only one of them".to_owned(),
            });
        }

        Some(self)
    }
}

/// A configured key and its equivalent URL option.
struct KeyOption {
    /// The dotted path of the key within the factory's table.
    key: &'static str,
    /// The name of the URL option.
    option: &'static str,
    value: String,
}
