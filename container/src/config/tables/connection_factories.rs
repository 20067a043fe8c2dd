//! Defines and parses the `[connection_factories.NAME]` configuration tables.
//!
//! Settings in a table are added to its `url` as URL options. Specifying the same setting both as a key and
//! in the URL is an error.

use std::borrow::Cow;
use std::path::PathBuf;
use std::time::Duration;

use corriere_core::provider::TlsFiles;
use linkme::distributed_slice;
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};

use super::{Named, network};
use crate::config::reader::{ConfigReader, TableReader};
use crate::config::schema::{KeySchema, Kind, Shape, TABLES, TableSchema};
use crate::config::{ConfigError, Setting, value};

/// The largest valid prefetch size. The `jms.prefetchPolicy.*` URL options have the same limit.
const MAXIMUM_PREFETCH: u32 = 32_767;
const PREFETCH: Kind = Kind::Integer { min: 0, max: MAXIMUM_PREFETCH as i64 };

#[expect(unsafe_code, reason = "linkme uses `link_section`")]
#[distributed_slice(TABLES)]
static SCHEMA: TableSchema = TableSchema {
    name: "connection_factories",
    shape: Shape::Named,
    description: "A connection factory, registered as a bean under this name.",
    keys: &[
        KeySchema::new(
            "url",
            Kind::Text("a broker URL such as \"vm://local\""),
            "The broker URL, with optional query parameters: `vm://NAME` for an in-process broker, \
             `tcp://HOST:PORT` for Corriere or ActiveMQ, `rabbitmq://HOST:PORT` for RabbitMQ, or \
             `failover:(URL,URL)` for one of several brokers.",
        )
        .equivalent("`spring.activemq.broker-url`")
        .required(),
        KeySchema::new("user", NOT_EMPTY, "The user name for authentication.")
            .equivalent("`spring.activemq.user`, `jms.userName`"),
        KeySchema::new("password", NOT_EMPTY, "The password for authentication.")
            .equivalent("`spring.activemq.password`, `jms.password`"),
        KeySchema::new(
            "password_file",
            network::FILE,
            "A file with the password or an access token, instead of `password`. It is read again for each \
             connection attempt.",
        ),
        KeySchema::new(
            "tls",
            Kind::Table(&[
                KeySchema::new(
                    "ca",
                    network::FILE,
                    "The PEM file with the CAs that may issue the broker's certificate. If unset, the \
                     operating system's trust store is used.",
                )
                .equivalent("`trustStore`"),
                KeySchema::new(
                    "certificate",
                    network::FILE,
                    "The PEM file with the client's certificate chain, if the broker requires one.",
                )
                .equivalent("`keyStore`"),
                network::PRIVATE_KEY,
            ]),
            "The certificates for an `ssl://` URL.",
        ),
        KeySchema::new(
            "client_id",
            NOT_EMPTY,
            "The JMS client id. The factory's listeners share one connection with this id, and its templates \
             connect without it.",
        )
        .equivalent("`spring.jms.client-id`, `jms.clientID`"),
        KeySchema::new(
            "send_timeout",
            Kind::Duration { may_be_zero: false },
            "How long a send blocks on a full broker before it fails. Defaults to the broker's \
             `send_timeout`.",
        )
        .equivalent("`spring.activemq.send-timeout`, `jms.sendTimeout`"),
        KeySchema::new(
            "prefetch",
            Kind::Table(&[
                KeySchema::new(
                    "queue",
                    PREFETCH,
                    "Number of messages prefetched by a queue consumer. With `0`, each message is \
                     pulled on demand. Listeners use their own `prefetch` setting.",
                )
                .default("100")
                .activemq("1000")
                .equivalent("`jms.prefetchPolicy.queuePrefetch`"),
                KeySchema::new("topic", PREFETCH, "Number of messages prefetched by a topic consumer.")
                    .default("1000")
                    .activemq("32766")
                    .equivalent("`jms.prefetchPolicy.topicPrefetch`"),
                KeySchema::new("durable", PREFETCH, "Number of messages prefetched by a durable subscriber.")
                    .default("100")
                    .equivalent("`jms.prefetchPolicy.durableTopicPrefetch`"),
                KeySchema::new(
                    "browser",
                    Kind::Integer { min: 1, max: MAXIMUM_PREFETCH as i64 },
                    "Number of messages prefetched by a queue browser.",
                )
                .default("500")
                .equivalent("`jms.prefetchPolicy.queueBrowserPrefetch`"),
                KeySchema::new(
                    "bounded_extension",
                    Kind::Boolean,
                    "In sessions that acknowledge later, delivered but unacknowledged messages \
                     extend the prefetch window. If `true`, the extension is limited to half the \
                     prefetch size. If `false`, it is unlimited.",
                )
                .default("true")
                .activemq("false")
                .equivalent("`usePrefetchExtension` of a `policyEntry`"),
            ]),
            "Limits on how many messages the broker dispatches to a consumer in advance.",
        ),
        KeySchema::new(
            "optimize_acknowledge",
            Kind::Boolean,
            "Whether auto-acknowledge sessions send their acks in batches. If the process crashes, \
             messages whose acks were not yet sent are redelivered.",
        )
        .default("false")
        .equivalent("`jms.optimizeAcknowledge`"),
    ],
};

/// The URL option that sets all prefetch sizes.
const ALL_PREFETCH: &str = "jms.prefetchPolicy.all";
const NOT_EMPTY: Kind = Kind::Text("a non-empty string");

/// The settings of a connection factory, from `[connection_factories.NAME]`.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct ConnectionFactoryConfig {
    /// The broker URL, including options.
    pub url: Setting<String>,
    /// The user name for authentication.
    pub user: Option<Setting<String>>,
    /// The password for authentication.
    pub password: Option<Setting<String>>,
    /// The file from which each connection attempt reads the password.
    pub password_file: Option<PathBuf>,
    /// The certificates for an `ssl://` URL.
    pub tls: TlsFiles,
    /// The JMS client id.
    pub client_id: Option<Setting<String>>,
    /// The maximum time that a send waits when the broker's memory or store is full.
    pub send_timeout: Option<Duration>,
    /// Prefetch size of queue consumers, in messages.
    pub queue_prefetch: Option<u32>,
    /// Prefetch size of topic consumers, in messages.
    pub topic_prefetch: Option<u32>,
    /// Prefetch size of durable subscribers, in messages.
    pub durable_prefetch: Option<u32>,
    /// Prefetch size of queue browsers, in messages.
    pub browser_prefetch: Option<u32>,
    /// Whether the prefetch window may grow by at most half the prefetch size, rather than without limit. The
    /// window grows as the application receives messages without acknowledging them.
    pub bounded_extension: Option<bool>,
    /// Whether auto-acknowledge sessions send their acks in batches.
    pub optimize_acknowledge: Option<bool>,
}

impl ConnectionFactoryConfig {
    pub(super) fn read(reader: &ConfigReader<'_>) -> Named<Self> {
        let tables = reader.named("connection_factories").into_iter();
        tables.filter_map(|(name, table)| Some((name.to_owned(), Self::from_table(&table)?))).collect()
    }

    fn from_table(table: &TableReader<'_>) -> Option<Self> {
        let url = table.required("url", value::string);
        let not_empty =
            |key| table.setting(key, |value| value::string(value).filter(|text| !text.is_empty()));
        let user = not_empty("user");
        let password = not_empty("password");
        let client_id = not_empty("client_id");
        let send_timeout =
            table.value("send_timeout", |value| value::duration(value).filter(|timeout| !timeout.is_zero()));
        let prefetch = table.table("prefetch");
        let prefetch = prefetch.as_ref();
        let count = |value: &_| value::count(value).filter(|count| *count <= MAXIMUM_PREFETCH);
        let tls = table.table("tls");
        let file = |key| tls.as_ref()?.value(key, network::file);
        let parsed = Self {
            url: url?,
            user,
            password,
            password_file: table.value("password_file", network::file),
            tls: TlsFiles {
                ca: file("ca"),
                certificate: file("certificate"),
                private_key: file("private_key"),
            },
            client_id,
            send_timeout,
            queue_prefetch: prefetch.and_then(|table| table.value("queue", count)),
            topic_prefetch: prefetch.and_then(|table| table.value("topic", count)),
            durable_prefetch: prefetch.and_then(|table| table.value("durable", count)),
            browser_prefetch: prefetch
                .and_then(|table| table.value("browser", |value| count(value).filter(|count| *count > 0))),
            bounded_extension: prefetch.and_then(|table| table.value("bounded_extension", value::boolean)),
            optimize_acknowledge: table.value("optimize_acknowledge", value::boolean),
        };
        parsed.reject_duplicates(table);
        Some(parsed)
    }

    /// Returns `url` with the rest of this factory's settings appended as query options.
    pub(crate) fn url_with_options(&self) -> Cow<'_, str> {
        let key_options = self.key_options();
        if key_options.is_empty() {
            return Cow::Borrowed(&self.url.value);
        }
        let mut url = self.url.value.clone();
        for KeyOption { option, value, .. } in key_options {
            url.push(if url.contains('?') { '&' } else { '?' });
            url.push_str(&format!("{option}={}", utf8_percent_encode(&value, NON_ALPHANUMERIC)));
        }
        Cow::Owned(url)
    }

    /// Converts each configured setting to its equivalent URL option.
    fn key_options(&self) -> Vec<KeyOption> {
        let text = |setting: &Option<Setting<String>>| setting.as_ref().map(|setting| setting.value.clone());
        let number = |number: Option<u32>| number.map(|number| number.to_string());
        let timeout = self.send_timeout.map(|timeout| timeout.as_millis().to_string());
        let file = |path: &Option<PathBuf>| path.as_ref().map(|path| path.display().to_string());
        let flag = |flag: Option<bool>| flag.map(|flag| flag.to_string());
        [
            ("user", "jms.userName", text(&self.user)),
            ("password", "jms.password", text(&self.password)),
            ("password_file", "jms.passwordFile", file(&self.password_file)),
            ("tls.ca", "tls.ca", file(&self.tls.ca)),
            ("tls.certificate", "tls.certificate", file(&self.tls.certificate)),
            ("tls.private_key", "tls.privateKey", file(&self.tls.private_key)),
            ("client_id", "jms.clientID", text(&self.client_id)),
            ("send_timeout", "jms.sendTimeout", timeout),
            ("prefetch.queue", "jms.prefetchPolicy.queuePrefetch", number(self.queue_prefetch)),
            ("prefetch.topic", "jms.prefetchPolicy.topicPrefetch", number(self.topic_prefetch)),
            ("prefetch.durable", "jms.prefetchPolicy.durableTopicPrefetch", number(self.durable_prefetch)),
            ("prefetch.browser", "jms.prefetchPolicy.queueBrowserPrefetch", number(self.browser_prefetch)),
            (
                "prefetch.bounded_extension",
                "jms.prefetchPolicy.boundedExtension",
                flag(self.bounded_extension),
            ),
            ("optimize_acknowledge", "jms.optimizeAcknowledge", flag(self.optimize_acknowledge)),
        ]
        .into_iter()
        .filter_map(|(key, option, value)| Some(KeyOption { key, option, value: value? }))
        .collect()
    }

    /// Reports an error for each setting that is given both as a configuration key and as a URL option.
    fn reject_duplicates(&self, table: &TableReader<'_>) {
        let (_, query) = self.url.value.split_once('?').unwrap_or_default();
        let in_url: Vec<_> = query.split('&').filter_map(|option| option.split('=').next()).collect();
        for KeyOption { key, option, .. } in self.key_options() {
            let all = option.ends_with("Prefetch").then_some(ALL_PREFETCH);
            let equivalents = [Some(option), all];
            let Some(option) = equivalents.into_iter().flatten().find(|option| in_url.contains(option))
            else {
                continue;
            };
            table.report(ConfigError::Value {
                location: table.nested_location(&key.split('.').collect::<Vec<_>>()),
                found: format!("also set by option `{option}` of {}", self.url.location),
                expected: "only one of them".to_owned(),
            });
        }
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
