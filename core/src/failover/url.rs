//! Parses the broker list and options of a `failover:` URL. Option names and defaults follow
//! ActiveMQ.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;

use crate::broker_url::{is_discovery, openwire_url};
use crate::error::UrlError;
use crate::provider::{ConnectOptions, Password, Provider, ProviderError, provider_for};
use crate::url_option::{UrlOption, flag, milliseconds, read_options};

pub(crate) const SCHEME: &str = "failover";
/// The maximum number of entries that are read from the list of brokers that a broker announces.
const MAX_LEARNED_BROKERS: usize = 64;

/// A parsed `failover:` URL.
#[derive(Clone, Debug)]
pub(crate) struct FailoverUrl {
    /// The URL without its options.
    pub(super) address: String,
    /// The URLs of the brokers, each with a lower-case scheme.
    pub(crate) brokers: Vec<String>,
    /// The inactivity timeout in the URL of each of the `brokers`, in the same order.
    pub(crate) inactivity_of_brokers: Vec<Option<Duration>>,
    /// The options that each broker's provider parses. They may contain secrets.
    pub(crate) provider_options: Password,
    initial_delay: Duration,
    maximum_delay: Duration,
    uses_backoff: bool,
    backoff_multiplier: f64,
    /// The maximum number of reconnect attempts, or `None` for no limit. Each attempt tries every
    /// broker.
    pub(super) maximum_attempts: Option<u32>,
    /// The maximum number of attempts for the initial connection. If `None`, `maximum_attempts`
    /// applies.
    pub(super) startup_attempts: Option<u32>,
    /// The number of failed connection attempts between logged warnings, or 0 for no warnings.
    pub(super) warning_attempts: u32,
    pub(super) randomize: bool,
    priority_backup: bool,
    /// The preferred brokers. The client switches back to one of them as soon as it is available.
    pub(super) priority_brokers: Vec<String>,
    /// How long an operation waits for a broker, or `None` for no limit.
    pub(super) timeout: Option<Duration>,
    /// The option `updateURIsSupported`.
    ///
    /// If the option is unset, credentials are sent to a learned broker only after TLS has verified
    /// that broker.
    pub(super) accepts_updates: Option<bool>,
    /// The *learned* brokers, which are not configured but appear in the latest list that a broker
    /// has sent.
    ///
    /// All connections of a factory share this list.
    learned: Arc<Mutex<Vec<String>>>,
}

const OPTIONS: &[UrlOption<FailoverUrl>] = &[
    UrlOption {
        name: "initialReconnectDelay",
        set: |url, value| milliseconds(value).map(|delay| url.initial_delay = delay),
    },
    UrlOption {
        name: "maxReconnectDelay",
        set: |url, value| milliseconds(value).map(|delay| url.maximum_delay = delay),
    },
    UrlOption {
        name: "useExponentialBackOff",
        set: |url, value| flag(value).map(|flag| url.uses_backoff = flag),
    },
    UrlOption {
        name: "reconnectDelayExponent",
        set: set_backoff_multiplier,
    },
    UrlOption {
        name: "backOffMultiplier",
        set: set_backoff_multiplier,
    },
    UrlOption {
        name: "maxReconnectAttempts",
        set: |url, value| limit(value).map(|attempts| url.maximum_attempts = attempts),
    },
    UrlOption {
        name: "startupMaxReconnectAttempts",
        set: |url, value| limit(value).map(|attempts| url.startup_attempts = attempts),
    },
    UrlOption {
        name: "warnAfterReconnectAttempts",
        set: |url, value| limit(value).map(|attempts| url.warning_attempts = attempts.unwrap_or(0)),
    },
    UrlOption {
        name: "randomize",
        set: |url, value| flag(value).map(|flag| url.randomize = flag),
    },
    UrlOption {
        name: "priorityBackup",
        set: |url, value| flag(value).map(|flag| url.priority_backup = flag),
    },
    UrlOption {
        name: "priorityURIs",
        set: |url, value| {
            let listed = parse_brokers(value)
                .filter(|listed| listed.iter().all(|it| url.brokers.contains(it)));
            url.priority_brokers =
                listed.ok_or("a comma-separated subset of the failover URL's brokers")?;
            Ok(())
        },
    },
    UrlOption {
        name: "updateURIsSupported",
        set: |url, value| flag(value).map(|flag| url.accepts_updates = Some(flag)),
    },
    UrlOption {
        name: "timeout",
        set: |url, value| {
            // As in ActiveMQ, zero also means that there is no timeout.
            url.timeout = limit(value)?
                .filter(|time| *time > 0)
                .map(|time| Duration::from_millis(time.into()));
            Ok(())
        },
    },
];

fn set_backoff_multiplier(url: &mut FailoverUrl, value: &str) -> Result<(), &'static str> {
    let factor = value
        .parse()
        .ok()
        .filter(|factor| (1.0..f64::INFINITY).contains(factor));
    url.backoff_multiplier = factor.ok_or("a number of at least 1")?;
    Ok(())
}

fn limit(value: &str) -> Result<Option<u32>, &'static str> {
    (value != "-1")
        .then(|| value.parse().map_err(|_| "a number, -1 for no limit"))
        .transpose()
}

/// Splits the URL of one broker into its scheme and the rest, without the slashes between them.
pub(crate) fn split_scheme(broker: &str) -> (&str, &str) {
    let (scheme, target) = broker.split_once(':').unwrap_or_default();
    (scheme, target.strip_prefix("//").unwrap_or(target))
}

fn parse_brokers(list: &str) -> Option<Vec<String>> {
    let parse = |broker: &str| {
        let (scheme, target) = broker.trim().split_once("://")?;
        let is_valid = !scheme.is_empty()
            && scheme
                .bytes()
                .all(|byte| byte.is_ascii_alphanumeric() || byte == b'+')
            && !target.is_empty()
            && !target.contains(['(', ')']);
        is_valid.then(|| format!("{}://{target}", scheme.to_ascii_lowercase()))
    };
    list.split(',').map(parse).collect()
}

impl FailoverUrl {
    /// Returns the provider of one of the brokers.
    pub(super) fn provider(&self, broker: &str) -> Result<Arc<dyn Provider>, ProviderError> {
        let (scheme, target) = split_scheme(broker);
        match &*self.provider_options.0 {
            "" => provider_for(scheme, target),
            options => provider_for(scheme, &format!("{target}?{options}")),
        }
    }

    /// Returns the inactivity timeout in the URL of `broker` itself, if it has one.
    pub(super) fn inactivity_of(&self, broker: &str) -> Option<Duration> {
        let position = self.brokers.iter().position(|known| known == broker)?;
        *self.inactivity_of_brokers.get(position)?
    }

    /// Parses a URL that has been split into `address` and `query`.
    ///
    /// Also returns the part of the query that configures the connection, such as `jms.userName`.
    pub(crate) fn parse(address: &str, query: &str) -> Result<(Self, String), UrlError> {
        let invalid = |reason| UrlError::Failover {
            url: address.to_owned(),
            reason,
        };
        let list = address
            .split_once(':')
            .unwrap_or_default()
            .1
            .trim_start_matches("//");
        let list = list
            .strip_prefix('(')
            .and_then(|list| list.strip_suffix(')'))
            .unwrap_or(list);
        let brokers = if is_discovery(address) {
            vec![format!("discovery:({list})")]
        } else {
            parse_brokers(list).ok_or_else(|| {
                invalid(
                    "expected `failover:(URL,URL)?OPTIONS`, with all options after the parentheses",
                )
            })?
        };

        let mut url = Self {
            address: address.to_owned(),
            brokers,
            inactivity_of_brokers: Vec::new(),
            provider_options: Password(Arc::default()),
            initial_delay: Duration::from_millis(10),
            maximum_delay: Duration::from_secs(30),
            uses_backoff: true,
            backoff_multiplier: 2.0,
            maximum_attempts: None,
            startup_attempts: None,
            warning_attempts: 10,
            randomize: true,
            priority_backup: false,
            priority_brokers: Vec::new(),
            timeout: None,
            accepts_updates: None,
            learned: Arc::default(),
        };

        let has_prefix = |option: &&str| {
            option
                .split('=')
                .next()
                .is_some_and(|name| name.contains('.'))
        };
        let (others, own): (Vec<_>, Vec<_>) = query.split('&').partition(has_prefix);
        read_options(address, &own.join("&"), OPTIONS, &[], &mut url)?;

        if is_discovery(address) {
            if url.accepts_updates == Some(true) || url.priority_backup {
                return Err(invalid(
                    "`updateURIsSupported` and `priorityBackup` require a `failover:` URL",
                ));
            }
            url.accepts_updates = Some(false);
        }
        match (url.priority_backup, url.priority_brokers.is_empty()) {
            (true, true) => url.priority_brokers.extend(url.brokers.first().cloned()),
            (false, false) => {
                return Err(invalid(
                    "option `priorityURIs` requires `priorityBackup=true`",
                ));
            }
            _ => {}
        }

        Ok((url, others.join("&")))
    }

    /// Replaces the learned brokers with the brokers in `list`.
    ///
    /// `sender` is the URL of the broker that sent the list. `options` belongs to the connection
    /// that received the list.
    pub(super) fn learn(&self, sender: &str, list: &str, options: &ConnectOptions) {
        // ActiveMQ sends an empty list unless `updateClusterClients` is set.
        if self.accepts_updates == Some(false) || list.is_empty() {
            return;
        }

        let mut brokers = Vec::new();
        for url in list
            .split(',')
            .take(MAX_LEARNED_BROKERS)
            .filter_map(openwire_url)
        {
            let is_downgrade = sender.contains("ssl://") && !url.starts_with("ssl://");
            let is_configured = self
                .brokers
                .iter()
                .any(|it| openwire_url(it).as_ref() == Some(&url));
            if !is_downgrade && !is_configured {
                brokers.push(url);
            }
        }

        // Sort the list before comparing it, because ActiveMQ rotates the order.
        brokers.sort_unstable();
        brokers.dedup();
        if std::mem::replace(&mut *self.learned.lock(), brokers.clone()) == brokers {
            return;
        }

        if brokers.iter().all(|broker| self.trusts(broker, options)) {
            tracing::info!(
                url = self.address,
                ?brokers,
                "failover transport learned of other brokers"
            );
        } else {
            tracing::warn!(
                url = self.address,
                ?brokers,
                "not sending credentials to the unverified brokers in this list; use `ssl://` with `tls.ca`, or \
                 set `updateURIsSupported=true`"
            );
        }
    }

    /// Returns a copy that uses only the configured brokers, unless `updateURIsSupported` is
    /// `true`.
    pub(crate) fn ignoring_lists_by_default(&self) -> Self {
        let accepts_updates = Some(self.accepts_updates.unwrap_or(false));
        Self {
            accepts_updates,
            learned: Arc::default(),
            ..self.clone()
        }
    }

    fn trusts(&self, learned: &str, options: &ConnectOptions) -> bool {
        self.accepts_updates == Some(true) || options.trusts_unlisted(learned)
    }

    /// Returns the configured brokers, and the learned brokers that can be trusted with the
    /// credentials in `options`.
    pub(crate) fn usable_brokers(&self, options: &ConnectOptions) -> Vec<String> {
        let mut brokers = self.brokers.clone();
        brokers.extend(
            self.learned
                .lock()
                .iter()
                .filter(|broker| self.trusts(broker, options))
                .cloned(),
        );
        brokers
    }

    /// Returns the delay before the next connection attempt, given the number of consecutive
    /// failures so far.
    pub(super) fn delay(&self, failures: u32) -> Duration {
        let factor = if self.uses_backoff {
            self.backoff_multiplier.powf(failures.into())
        } else {
            1.0
        };
        let delay = Duration::try_from_secs_f64(self.initial_delay.as_secs_f64() * factor);
        delay.unwrap_or(Duration::MAX).min(self.maximum_delay)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ConnectionFactory;
    use crate::internal::ConnectionFactoryInternals;

    #[test]
    fn broker_list_is_parsed_in_every_activemq_syntax() {
        for list in [
            "(tcp://a:1,tcp://b:2)",
            "//(TCP://a:1, tcp://b:2)",
            "tcp://a:1,tcp://b:2",
            "//tcp://a:1,tcp://b:2",
        ] {
            let factory =
                ConnectionFactory::from_url(&format!("failover:{list}?timeout=5&jms.clientID=c"))
                    .unwrap();
            assert_eq!(factory.broker_urls(), ["tcp://a:1", "tcp://b:2"]);
            assert_eq!(factory.client_id(), Some("c"));
        }
    }

    #[test]
    fn invalid_url_is_rejected_with_the_reason() {
        for (rest, reason) in [
            ("()", "expected `failover:(URL,URL)?OPTIONS`"),
            (
                "(tcp://a:1?jms.userName=x)",
                "with all options after the parentheses",
            ),
            ("(tcp://a:1?jms.password=x)", "`jms.password` is misplaced"),
            ("(tcp://a:1)&jms.password=x", "`jms.password` is misplaced"),
            (
                "(tcp://a:1)?timeout=5?jms.password=x",
                "`jms.password` is misplaced",
            ),
            ("(tcp://a:1)?randomise=false", "did you mean `randomize`?"),
            (
                "(tcp://a:1)?priorityURIs=tcp://a:1",
                "requires `priorityBackup=true`",
            ),
            (
                "(tcp://a:1)?priorityBackup=true&priorityURIs=tcp://b:1",
                "subset of the failover URL's brokers",
            ),
            (
                "(ssl://a:1,tcp://b:1)?tls.ca=ca.pem",
                "TLS settings require",
            ),
        ] {
            let error = ConnectionFactory::from_url(&format!("failover:{rest}"))
                .unwrap_err()
                .to_string();
            assert!(error.contains(reason), "{error}");
        }
    }

    #[test]
    fn learned_broker_gets_credentials_only_if_it_is_verified_or_explicitly_trusted() {
        for (sender, query, expected) in [
            ("tcp://a:1", "", "tcp://a:1 ssl://c:1 tcp://b:1"),
            ("tcp://a:1", "updateURIsSupported=false", "tcp://a:1"),
            ("tcp://a:1", "jms.password=x", "tcp://a:1"),
            (
                "tcp://a:1",
                "jms.password=x&updateURIsSupported=true",
                "tcp://a:1 ssl://c:1 tcp://b:1",
            ),
            ("ssl://a:1", "jms.password=x", "ssl://a:1"),
            (
                "ssl://a:1",
                "jms.password=x&tls.ca=ca.pem",
                "ssl://a:1 ssl://c:1",
            ),
            (
                "ssl://a:1",
                "jms.password=x&updateURIsSupported=true",
                "ssl://a:1 ssl://c:1",
            ),
        ] {
            let address = format!("failover:({sender})");
            let options = ConnectionFactory::from_url(&format!("{address}?{query}"))
                .unwrap()
                .connect_options();
            let (url, _) = FailoverUrl::parse(&address, query).unwrap();
            url.learn(
                sender,
                &format!("tcp://b:1,{sender},vm://local,ssl://c:1?tls.ca=other.pem"),
                &options,
            );
            assert_eq!(
                url.usable_brokers(&options).join(" "),
                expected,
                "{sender} {query}"
            );
        }
    }

    #[test]
    fn reconnect_delay_follows_the_backoff_options() {
        for (query, expected) in [
            ("", [10, 20, 40, 30_000]),
            (
                "initialReconnectDelay=250&reconnectDelayExponent=3&maxReconnectDelay=2000",
                [250, 750, 2_000, 2_000],
            ),
            ("useExponentialBackOff=false", [10; 4]),
        ] {
            let (url, _) = FailoverUrl::parse("failover:(tcp://a:1)", query).unwrap();
            assert_eq!(
                [0, 1, 2, u32::MAX].map(|failures| url.delay(failures).as_millis()),
                expected
            );
        }
    }
}
