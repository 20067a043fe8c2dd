//! Parses `kafka:` URLs, and builds the properties of the clients.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use corriere_core::Timestamp;
use corriere_core::provider::{ConnectOptions, ProviderError, StartPosition};
use corriere_core::user_info::redact_user_info;
use corriere_provider_kit::split_options;
use rdkafka::ClientConfig;
use rdkafka::config::RDKafkaLogLevel;
use rdkafka::error::KafkaError;

use crate::oauth::{self, Endpoint, Tokens};

pub(crate) const SCHEME: &str = "kafka";
pub(crate) const TLS_SCHEME: &str = "kafka+ssl";

/// librdkafka's default, which is slightly below that of a broker.
pub(crate) const DEFAULT_MAX_RECORD_BYTES: usize = 1_000_000;
/// librdkafka's default for `max.poll.interval.ms`.
const DEFAULT_POLL_INTERVAL_MILLIS: u64 = 300_000;
const DESTINATION_PLACEHOLDER: &str = "{destination}";

/// The properties that a URL can override.
const DEFAULTS: &[(&str, &str)] = &[
    ("client.id", "corriere"),
    ("socket.keepalive.enable", "true"),
    // A client keeps asking the node that it has used last, even a silent one, until a request has
    // taken this long. That must happen before the probes give up on the whole cluster.
    ("socket.timeout.ms", "10000"),
    ("reconnect.backoff.max.ms", "2000"),
    // A client that bootstraps again after an outage can lose track of its partitions' leaders for
    // good. The application opens a new connection instead, if the known nodes stay away.
    ("metadata.recovery.strategy", "none"),
    // New partitions are noticed after this time.
    ("topic.metadata.refresh.interval.ms", "30000"),
    // A record for a deleted topic fails after this time.
    ("topic.metadata.propagation.max.ms", "5000"),
    // Java's partitioner, so that all clients put a key into the same partition.
    ("partitioner", "murmur2_random"),
    // A sender waits for each confirmation, so lingering would add to every send.
    ("linger.ms", "0"),
    ("queue.buffering.max.kbytes", "262144"),
    ("partition.assignment.strategy", "cooperative-sticky"),
    // The partitions of a killed process are idle for this time.
    ("session.timeout.ms", "10000"),
    // Each partition has a buffer of this size. A full one is checked again after the backoff, or
    // after the other partitions' request has ended.
    ("queued.max.messages.kbytes", "4096"),
    ("fetch.queue.backoff.ms", "10"),
    ("fetch.wait.max.ms", "100"),
];

/// The properties that the delivery guarantees depend on.
const FIXED: &[(&str, &str)] = &[
    ("acks", "all"),
    ("allow.auto.create.topics", "false"),
    ("auto.offset.reset", "earliest"),
    ("delivery.report.only.error", "false"),
    ("enable.auto.commit", "false"),
    ("enable.auto.offset.store", "false"),
    ("enable.idempotence", "true"),
    ("group.protocol", "classic"),
];

/// A cluster's address and the `kafka.*` options.
#[derive(Clone)]
pub(crate) struct Settings {
    /// The URL without its options, which may contain secrets.
    url: String,
    is_tls: bool,
    properties: ClientConfig,
    token_endpoint: Endpoint,
    /// The number of partitions of a created topic. Default: the broker's `num.partitions`.
    pub(crate) partitions: Option<i32>,
    /// The start of new queues and durable subscriptions. Default: earliest for queues, latest for
    /// subscriptions.
    pub(crate) start: Option<StartPosition>,
    /// The consumer group of a queue, which can contain `{destination}`. Without it, a listener
    /// must name its own, and other consumers have one for each queue.
    queue_group: Option<String>,
    /// The size limit of a sent record.
    pub(crate) max_record_bytes: usize,
}

impl Settings {
    /// Parses the part of a URL after `scheme`, such as `//k1:9092,k2:9092?kafka.start=latest`.
    pub(crate) fn parse(scheme: &str, address: &str) -> Result<Self, ProviderError> {
        // Unless this precedes librdkafka's first call, OpenSSL frees its locks at exit, while
        // other threads still use them.
        openssl_sys::init();
        let (servers, options) = split_options(address);
        let servers = servers.trim_matches('/');
        let url = format!("{scheme}://{servers}");
        if !servers.split(',').all(is_server) {
            return Err(ProviderError::Address {
                url: redact_user_info(&url).unwrap_or(url),
                expected: "kafka[+ssl]://HOST[:PORT][,HOST[:PORT]...]",
            });
        }

        let mut properties = ClientConfig::new();
        properties
            .set("bootstrap.servers", servers)
            .set_log_level(RDKafkaLogLevel::Debug);
        for (name, value) in DEFAULTS.iter().chain(FIXED) {
            properties.set(*name, *value);
        }

        let mut settings = Self {
            url,
            is_tls: scheme == TLS_SCHEME,
            properties,
            token_endpoint: Endpoint::default(),
            partitions: None,
            start: None,
            queue_group: None,
            max_record_bytes: DEFAULT_MAX_RECORD_BYTES,
        };
        for (option, value) in &options {
            if let Err(reason) =
                settings.set(option.strip_prefix("kafka.").unwrap_or(option), value)
            {
                return Err(ProviderError::InvalidOption {
                    url: settings.url,
                    option: option.clone(),
                    reason,
                });
            }
        }

        if settings.is_tls && settings.uses_tokens() {
            for (option, value) in &options {
                if let Err(reason) =
                    oauth::check_tls_option(option.strip_prefix("kafka.").unwrap_or(option), value)
                {
                    let option = option.clone();
                    let reason = reason.to_owned();
                    return Err(ProviderError::InvalidOption {
                        url: settings.url,
                        option,
                        reason,
                    });
                }
            }
        }

        if let Err(reason) = settings.token_endpoint.check(settings.uses_tokens()) {
            let option = "kafka.sasl.oauthbearer.token.endpoint.url".to_owned();
            return Err(ProviderError::InvalidOption {
                url: settings.url,
                option,
                reason: reason.to_owned(),
            });
        }
        Ok(settings)
    }

    fn set(&mut self, name: &str, value: &str) -> Result<(), String> {
        if let Some(advice) = advice(name) {
            return Err(advice.to_owned());
        }
        if let Some((_, fixed)) = FIXED.iter().find(|(property, _)| *property == name)
            && value != *fixed
        {
            return Err(format!("the provider requires `{fixed}`"));
        }

        match name {
            "partitions" => self.partitions = Some(parse_positive(value)?),
            "start" => self.start = Some(parse_start(value)?),
            "group.id" if value.is_empty() => return Err("expected a name".to_owned()),
            "group.id"
                if value
                    .replace(DESTINATION_PLACEHOLDER, "")
                    .contains(['{', '}']) =>
            {
                return Err(format!(
                    "the only placeholder is `{DESTINATION_PLACEHOLDER}`"
                ));
            }
            "group.id" => self.queue_group = Some(value.to_owned()),
            "message.max.bytes" => self.max_record_bytes = parse_positive(value)? as usize,
            _ if Endpoint::has_option(name) => self.token_endpoint.set(name, value)?,
            _ => match self.properties.set(name, value).create_native_config() {
                Ok(_) => {}
                // The whole error would include the value, which may be a secret.
                Err(KafkaError::ClientConfig(_, description, ..)) => return Err(description),
                Err(error) => return Err(error.to_string()),
            },
        }
        Ok(())
    }

    /// Returns the consumer group that the URL names for `topic`.
    pub(crate) fn queue_group(&self, topic: &str) -> Option<String> {
        Some(
            self.queue_group
                .as_ref()?
                .replace(DESTINATION_PLACEHOLDER, topic),
        )
    }

    fn uses_tokens(&self) -> bool {
        self.properties.get("sasl.mechanism") == Some(oauth::MECHANISM)
    }

    /// Returns the tokens with which the clients of one connection log in, if they use tokens.
    pub(crate) async fn tokens(
        &self,
        options: &ConnectOptions,
    ) -> Result<Option<Arc<Tokens>>, ProviderError> {
        if !self.uses_tokens() {
            return Ok(None);
        }
        Tokens::of(&self.token_endpoint, options).await.map(Some)
    }

    /// Returns the properties of one connection's clients, with its current credentials.
    pub(crate) async fn properties(
        &self,
        options: &ConnectOptions,
    ) -> Result<ClientConfig, ProviderError> {
        let mut properties = self.properties.clone();
        let password = if self.uses_tokens() {
            None
        } else {
            options.current_password().await?
        };
        let mechanism = self.properties.get("sasl.mechanism");
        let has_login = match (&options.user, password) {
            _ if self.uses_tokens() => true,
            (Some(user), Some(password)) => {
                properties
                    .set("sasl.mechanism", mechanism.unwrap_or("PLAIN"))
                    .set("sasl.username", &**user)
                    .set("sasl.password", &*password.0);
                true
            }
            (None, None) if mechanism.is_none() => false,
            _ => {
                let reason = "a login to Kafka needs both `user` and `password`".to_owned();
                return Err(ProviderError::Security { reason });
            }
        };
        let transport = if self.is_tls { "ssl" } else { "plaintext" };
        let prefix = if has_login { "sasl_" } else { "" };
        properties.set("security.protocol", format!("{prefix}{transport}"));

        let tls = &options.tls;
        if let Some(ca) = &tls.ca {
            properties.set("ssl.ca.location", ca.to_string_lossy());
        }
        if let Some(certificate) = &tls.certificate {
            let key = tls.private_key.as_ref().unwrap_or(certificate);
            properties.set("ssl.certificate.location", certificate.to_string_lossy());
            properties.set("ssl.key.location", key.to_string_lossy());
        }
        Ok(properties)
    }

    /// Returns the time for which a group waits until a member has given up its partitions.
    pub(crate) fn rebalance_timeout(&self) -> Duration {
        let millis = self
            .properties
            .get("max.poll.interval.ms")
            .and_then(|value| value.parse().ok());
        Duration::from_millis(millis.unwrap_or(DEFAULT_POLL_INTERVAL_MILLIS))
    }

    pub(crate) fn unreachable(&self, reason: String) -> ProviderError {
        ProviderError::Unreachable {
            url: self.url.clone(),
            reason,
        }
    }
}

impl fmt::Debug for Settings {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.url)
    }
}

/// Returns what to use instead of a property that the provider would override.
fn advice(property: &str) -> Option<&'static str> {
    match property {
        "allow.auto.create.topics" => Some("use the connection factory's `create_destinations`"),
        "auto.offset.reset" => Some("use `kafka.start`, or a listener's `start_position`"),
        "bootstrap.servers" | "metadata.broker.list" => {
            Some("list the servers in the URL, separated by commas")
        }
        "queue.buffering.max.ms" => Some("use `kafka.linger.ms`"),
        "request.required.acks" => Some("the provider always waits for all in-sync replicas"),
        "sasl.mechanisms" => Some("use `kafka.sasl.mechanism`"),
        "sasl.username" | "sasl.password" => {
            Some("set the connection factory's `user` and `password`")
        }
        "security.protocol" => {
            Some("use `kafka+ssl://` for TLS, and `user` and `password` for SASL")
        }
        "transactional.id" => Some("the provider does not use Kafka transactions"),
        _ => None,
    }
}

fn is_server(server: &str) -> bool {
    let (host, has_valid_port) = match server.rsplit_once(':') {
        Some((host, port)) if !server.ends_with(']') => (host, port.parse::<u16>().is_ok()),
        _ => (server, true),
    };
    has_valid_port && !host.is_empty() && !host.contains(['@', '/', ' '])
}

fn parse_positive(value: &str) -> Result<i32, &'static str> {
    match value.parse::<i32>() {
        Ok(number) if number > 0 => Ok(number),
        _ => Err("expected a positive number"),
    }
}

fn parse_start(value: &str) -> Result<StartPosition, &'static str> {
    match value {
        "earliest" => Ok(StartPosition::Earliest),
        "latest" => Ok(StartPosition::Latest),
        _ => match value.parse::<jiff::Timestamp>() {
            Ok(time) => Ok(StartPosition::Time(Timestamp(
                time.as_millisecond().try_into().unwrap_or(0),
            ))),
            Err(_) => Err("expected `earliest`, `latest` or a time such as `2026-01-31T08:00:00Z`"),
        },
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn client_properties_override_the_defaults() {
        let settings = Settings::parse(SCHEME, "//a,[::1],b:1?kafka.linger.ms=7").unwrap();
        assert_eq!(
            settings.properties.get("bootstrap.servers"),
            Some("a,[::1],b:1")
        );
        assert_eq!(settings.properties.get("linger.ms"), Some("7"));
    }

    #[test]
    fn invalid_url_is_explained_without_revealing_secrets() {
        for (address, expected) in [
            ("//user:secret@k:1", "invalid broker URL"),
            ("//a,,b", "invalid broker URL"),
            (
                "//k?kafka.ssl.key.pasword=secret",
                "No such configuration property",
            ),
            ("//k?kafka.enable.auto.commit=true", "requires `false`"),
            ("//k?kafka.auto.offset.reset=latest", "use `kafka.start`"),
            (
                "//k?kafka.group.id=shop.{listener}",
                "the only placeholder is `{destination}`",
            ),
            (
                "//k?kafka.start=yesterday",
                "`kafka.start` in broker URL `kafka://k`: expected `earliest`",
            ),
        ] {
            let error = Settings::parse(SCHEME, address).unwrap_err().to_string();
            assert!(
                error.contains(expected) && !error.contains("secret"),
                "{error}"
            );
        }
    }
}
