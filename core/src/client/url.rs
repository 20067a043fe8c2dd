//! Parses connection URLs such as `vm://local?jms.redeliveryPolicy.maximumRedeliveries=6`.

use std::sync::Arc;
use std::time::Duration;

use super::java_url::Translation;
use crate::broker_url::{
    failover_list, has_implicit_destinations, is_discovery, is_openwire, partition_options,
    replacement_for, split_options, without_database_login,
};
use crate::destination::MAXIMUM_PREFETCH;
use crate::error::UrlError;
use crate::failover::{self, FailoverUrl};
use crate::internal::CapabilitiesInternals;
use crate::provider::{Capabilities, Capability, Creation, Password, PasswordSource, TlsFiles};
use crate::redelivery::RedeliveryOverrides;
use crate::url_option::{UrlOption, UrlOptionError, flag, milliseconds, read_options};
use crate::user_info::redact_user_info;

/// A parsed connection URL.
#[derive(Clone, Debug)]
pub(super) struct FactoryUrl {
    /// The URL with its query options removed, because they may contain a password.
    pub(super) address: String,
    /// The URL scheme, such as `vm`.
    pub(super) scheme: String,
    /// The host or broker name, taken from the text between the scheme and the query string.
    pub(super) target: String,
    /// The brokers and reconnection options, if this is a `failover:` URL.
    pub(super) failover: Option<FailoverUrl>,
    pub(super) options: Options,
    /// The names of the options that only tune ActiveMQ's Java client.
    pub(super) ignored: Vec<String>,
    /// The options that the provider parses. They may contain secrets, which this type keeps out of
    /// `Debug`.
    pub(super) provider_options: Option<Password>,
}

/// Parsed URL options. Option names follow ActiveMQ.
#[derive(Clone, Debug, Default)]
pub(super) struct Options {
    pub(super) client_id: Option<Arc<str>>,
    pub(super) user: Option<Arc<str>>,
    pub(super) password: Option<Password>,
    pub(super) password_source: Option<PasswordSource>,
    pub(super) tls: TlsFiles,
    pub(super) creation: Creation,
    pub(super) declared: Capabilities,
    pub(super) queue_prefetch: Option<u32>,
    pub(super) topic_prefetch: Option<u32>,
    pub(super) durable_prefetch: Option<u32>,
    pub(super) browser_prefetch: Option<u32>,
    pub(super) bounded_extension: Option<bool>,
    pub(super) optimize_acknowledge: bool,
    pub(super) optimize_timeout: Option<Duration>,
    pub(super) optimize_interval: Option<Duration>,
    pub(super) send_timeout: Option<Duration>,
    pub(super) close_timeout: Option<Duration>,
    pub(super) maximum_inactivity: Option<Duration>,
    pub(super) always_sync_send: bool,
    pub(super) producer_window: Option<usize>,
    pub(super) send_acks_async: Option<bool>,
    pub(super) unstarted_warning: Option<Duration>,
    /// Overrides for the broker's redelivery policy, parsed from the `jms.redeliveryPolicy.*` and
    /// `jms.nonBlockingRedelivery` options.
    pub(super) redelivery: Option<RedeliveryOverrides>,
    uses_backoff: Option<bool>,
    collision_avoidance: Option<bool>,
    collision_avoidance_percent: Option<u8>,
}

const PASSWORD: &str = "jms.password";
const CREATE_DESTINATIONS: &str = "jms.createDestinations";
const SCHEDULER_SUPPORT: &str = "jms.schedulerSupport";
const DUPLICATE_DETECTION: &str = "jms.duplicateDetection";

const OPTIONS: &[UrlOption<Options>] = &[
    UrlOption {
        name: "jms.clientID",
        set: |options, value| non_empty(value).map(|text| options.client_id = Some(text)),
    },
    UrlOption {
        name: "jms.userName",
        set: |options, value| non_empty(value).map(|text| options.user = Some(text)),
    },
    UrlOption {
        name: PASSWORD,
        set: |options, value| non_empty(value).map(|text| options.password = Some(Password(text))),
    },
    UrlOption {
        name: "jms.passwordFile",
        set: |options, value| {
            non_empty(value)
                .map(|_| options.password_source = Some(PasswordSource::file(value.into())))
        },
    },
    UrlOption {
        name: "tls.ca",
        set: |options, value| non_empty(value).map(|_| options.tls.ca = Some(value.into())),
    },
    UrlOption {
        name: "tls.certificate",
        set: |options, value| {
            non_empty(value).map(|_| options.tls.certificate = Some(value.into()))
        },
    },
    UrlOption {
        name: "tls.privateKey",
        set: |options, value| {
            non_empty(value).map(|_| options.tls.private_key = Some(value.into()))
        },
    },
    UrlOption {
        name: CREATE_DESTINATIONS,
        set: |options, value| flag(value).map(|flag| options.creation.is_off = !flag),
    },
    UrlOption {
        name: SCHEDULER_SUPPORT,
        set: |options, value| declare(options, Capability::Scheduling, value),
    },
    UrlOption {
        name: DUPLICATE_DETECTION,
        set: |options, value| declare(options, Capability::DuplicateIds, value),
    },
    UrlOption {
        name: "jms.sendTimeout",
        set: |options, value| {
            let timeout = milliseconds(value)?;
            // As in ActiveMQ, zero means that the broker chooses the timeout.
            options.send_timeout = (!timeout.is_zero()).then_some(timeout);
            Ok(())
        },
    },
    UrlOption {
        name: "jms.closeTimeout",
        set: |options, value| {
            let timeout = milliseconds(value)?;
            // As in ActiveMQ, zero means that there is no timeout.
            options.close_timeout = Some(if timeout.is_zero() {
                Duration::MAX
            } else {
                timeout
            });
            Ok(())
        },
    },
    UrlOption {
        name: "jms.alwaysSyncSend",
        set: |options, value| flag(value).map(|flag| options.always_sync_send = flag),
    },
    UrlOption {
        name: "jms.producerWindowSize",
        set: |options, value| {
            let bytes = value.parse().ok().filter(|bytes| *bytes > 0);
            options.producer_window = Some(bytes.ok_or("a positive number of bytes")?);
            Ok(())
        },
    },
    UrlOption {
        name: "jms.sendAcksAsync",
        set: |options, value| flag(value).map(|flag| options.send_acks_async = Some(flag)),
    },
    UrlOption {
        name: "jms.warnAboutUnstartedConnectionTimeout",
        set: |options, value| {
            milliseconds(value).map(|delay| options.unstarted_warning = Some(delay))
        },
    },
    UrlOption {
        name: "jms.prefetchPolicy.queuePrefetch",
        set: |options, value| {
            prefetch(value).map(|prefetch| options.queue_prefetch = Some(prefetch))
        },
    },
    UrlOption {
        name: "jms.prefetchPolicy.topicPrefetch",
        set: |options, value| {
            prefetch(value).map(|prefetch| options.topic_prefetch = Some(prefetch))
        },
    },
    UrlOption {
        name: "jms.prefetchPolicy.durableTopicPrefetch",
        set: |options, value| {
            prefetch(value).map(|prefetch| options.durable_prefetch = Some(prefetch))
        },
    },
    UrlOption {
        name: "jms.prefetchPolicy.queueBrowserPrefetch",
        set: |options, value| {
            prefetch(value).map(|prefetch| options.browser_prefetch = Some(prefetch))
        },
    },
    UrlOption {
        name: "jms.prefetchPolicy.all",
        set: |options, value| {
            let prefetch = prefetch(value)?;
            options.queue_prefetch = Some(prefetch);
            options.topic_prefetch = Some(prefetch);
            options.durable_prefetch = Some(prefetch);
            options.browser_prefetch = Some(prefetch);
            Ok(())
        },
    },
    // Corriere-specific. ActiveMQ uses the broker policy `usePrefetchExtension` instead.
    UrlOption {
        name: "jms.prefetchPolicy.boundedExtension",
        set: |options, value| flag(value).map(|flag| options.bounded_extension = Some(flag)),
    },
    UrlOption {
        name: "jms.optimizeAcknowledge",
        set: |options, value| flag(value).map(|flag| options.optimize_acknowledge = flag),
    },
    UrlOption {
        name: "jms.optimizeAcknowledgeTimeOut",
        set: |options, value| milliseconds(value).map(|time| options.optimize_timeout = Some(time)),
    },
    UrlOption {
        name: "jms.optimizedAckScheduledAckInterval",
        set: |options, value| {
            milliseconds(value).map(|time| options.optimize_interval = Some(time))
        },
    },
    UrlOption {
        name: "jms.redeliveryPolicy.maximumRedeliveries",
        set: |options, value| {
            let maximum: i64 = value.parse().map_err(|_| "a number, -1 for no limit")?;
            policy(options).maximum_redeliveries = Some(match maximum {
                -1 => None,
                _ => Some(u32::try_from(maximum).map_err(|_| "a number, -1 for no limit")?),
            });
            Ok(())
        },
    },
    UrlOption {
        name: "jms.redeliveryPolicy.initialRedeliveryDelay",
        set: |options, value| {
            milliseconds(value).map(|delay| policy(options).initial_delay = Some(delay))
        },
    },
    UrlOption {
        name: "jms.redeliveryPolicy.redeliveryDelay",
        set: |options, value| milliseconds(value).map(|delay| policy(options).delay = Some(delay)),
    },
    UrlOption {
        name: "jms.redeliveryPolicy.useExponentialBackOff",
        set: |options, value| flag(value).map(|flag| options.uses_backoff = Some(flag)),
    },
    UrlOption {
        name: "jms.redeliveryPolicy.backOffMultiplier",
        set: |options, value| {
            let factor: f64 = value.parse().map_err(|_| "a number of at least 1")?;
            if !(factor >= 1.0 && factor.is_finite()) {
                return Err("a number of at least 1");
            }
            policy(options).backoff_multiplier = Some(Some(factor));
            Ok(())
        },
    },
    UrlOption {
        name: "jms.redeliveryPolicy.maximumRedeliveryDelay",
        set: |options, value| {
            policy(options).maximum_delay = Some(if value == "-1" {
                None
            } else {
                Some(milliseconds(value)?)
            });
            Ok(())
        },
    },
    UrlOption {
        name: "jms.redeliveryPolicy.useCollisionAvoidance",
        set: |options, value| flag(value).map(|flag| options.collision_avoidance = Some(flag)),
    },
    UrlOption {
        name: "jms.redeliveryPolicy.collisionAvoidancePercent",
        set: |options, value| match value.parse() {
            Ok(percent @ 0..=100) => {
                options.collision_avoidance_percent = Some(percent);
                Ok(())
            }
            _ => Err("a number from 0 to 100"),
        },
    },
    UrlOption {
        name: "jms.nonBlockingRedelivery",
        set: |options, value| {
            policy(options).non_blocking = Some(flag(value)?);
            Ok(())
        },
    },
];

/// ActiveMQ's default for `backOffMultiplier`.
const BACKOFF_MULTIPLIER: f64 = 5.0;
/// ActiveMQ's default for `collisionAvoidancePercent`.
const COLLISION_AVOIDANCE_PERCENT: u8 = 15;

/// Derives the redelivery jitter from `useCollisionAvoidance` and `collisionAvoidancePercent`.
///
/// Setting the percentage enables jitter unless `useCollisionAvoidance` is explicitly `false`.
fn jitter_percent(options: &Options) -> Option<u8> {
    match (
        options.collision_avoidance,
        options.collision_avoidance_percent,
    ) {
        (Some(false), _) => Some(0),
        (Some(true), percent) => Some(percent.unwrap_or(COLLISION_AVOIDANCE_PERCENT)),
        (None, percent) => percent,
    }
}

fn declare(options: &mut Options, capability: Capability, value: &str) -> Result<(), &'static str> {
    if flag(value)? {
        options.declared = options.declared.union(Capabilities::of(&[capability]));
    }
    Ok(())
}

/// Refuses the options that would have no effect on the kind of broker at `address`.
fn check_effect(address: &str, options: &Options) -> Result<(), UrlOptionError> {
    let refuse = |option, value: &str, expected| {
        Err(UrlOptionError::Value {
            url: address.to_owned(),
            option,
            value: value.to_owned(),
            expected,
        })
    };

    if options.creation.is_off && has_implicit_destinations(address) {
        let expected = "`true`, because on this broker a client cannot turn off `create_destinations`; Corriere's broker \
                        has `broker.auto_create`, and ActiveMQ the `admin` permission";
        return refuse(CREATE_DESTINATIONS, "false", expected);
    }

    for (option, capability) in [
        (SCHEDULER_SUPPORT, Capability::Scheduling),
        (DUPLICATE_DETECTION, Capability::DuplicateIds),
    ] {
        if options.declared.has(capability) && !is_openwire(address) {
            return refuse(option, "true", "it only in the URL of ActiveMQ");
        }
    }

    Ok(())
}

/// Refuses a URL that has credentials before a host, or a password that is not a separate option.
///
/// This check must come first, because the other errors would quote these secrets.
fn check_secrets(url: &str) -> Result<(), UrlError> {
    let brokers = failover_list(url).map_or("", |list| &url[list]);
    if let Some(url) =
        redact_user_info(url).or_else(|| brokers.split(',').find_map(redact_user_info))
    {
        return Err(UrlError::UserInfo { url });
    }

    let (address, query) = split_options(url);
    let options = query.split('&').filter_map(|option| option.split_once('='));
    let values = options
        .filter(|(name, _)| *name != PASSWORD)
        .map(|(_, value)| value);
    if values
        .chain([address])
        .any(|text| text.contains("jms.password="))
    {
        return Err(UrlError::MisplacedPassword);
    }
    Ok(())
}

fn policy(options: &mut Options) -> &mut RedeliveryOverrides {
    options.redelivery.get_or_insert_default()
}

fn non_empty(value: &str) -> Result<Arc<str>, &'static str> {
    if value.is_empty() {
        Err("a non-empty string")
    } else {
        Ok(value.into())
    }
}

fn prefetch(value: &str) -> Result<u32, &'static str> {
    match value.parse() {
        Ok(prefetch @ 0..=MAXIMUM_PREFETCH) => Ok(prefetch),
        _ => Err("a number from 0 to 32767"),
    }
}

/// Rejects the schemes that need more specific advice than a list of the available providers.
fn check_scheme(address: &str) -> Result<(), UrlError> {
    let scheme = address.split(':').next().unwrap_or_default();
    let reason = if let Some(replacement) = replacement_for(scheme) {
        replacement
    } else if scheme.eq_ignore_ascii_case("peer") {
        "expected `peer://GROUP/NAME` as the `url` of `[connection_factories.NAME]`, because the application \
         runs the peer's broker"
    } else {
        return Ok(());
    };
    Err(UrlError::Scheme {
        url: address.to_owned(),
        reason,
    })
}

impl FactoryUrl {
    pub(super) fn parse(url: &str) -> Result<Self, UrlError> {
        let rewritten = without_database_login(url).or_else(|| crate::amqp_url::normalize(url));
        let url = rewritten.as_deref().unwrap_or(url);
        check_secrets(url)?;

        let Translation {
            url,
            ignored,
            maximum_inactivity,
            inactivity_of_brokers,
        } = Translation::of(url)?;
        let url = url.as_str();

        let (address, _) = split_options(url);
        let no_scheme = || UrlError::NoScheme {
            url: address.to_owned(),
        };
        let (scheme, target) = address.split_once(':').ok_or_else(no_scheme)?;
        if scheme.is_empty()
            || !scheme
                .bytes()
                .all(|byte| byte.is_ascii_alphanumeric() || byte == b'+')
        {
            return Err(no_scheme());
        }
        check_scheme(address)?;
        if target.trim_matches('/').is_empty() {
            return Err(UrlError::NoTarget {
                url: address.to_owned(),
            });
        }

        let (client_options, provider_options) = partition_options(url);
        let (failover, rest) =
            if scheme.eq_ignore_ascii_case(failover::SCHEME) || is_discovery(address) {
                let (mut failover, rest) = FailoverUrl::parse(address, &client_options)?;
                failover.provider_options = Password(provider_options.as_str().into());
                failover.inactivity_of_brokers = inactivity_of_brokers;
                for broker in &failover.brokers {
                    check_scheme(broker)?;
                }
                (Some(failover), Some(rest))
            } else {
                (None, None)
            };

        let mut options = Options {
            maximum_inactivity,
            ..Options::default()
        };
        read_options(
            address,
            &rest.unwrap_or(client_options),
            OPTIONS,
            &[PASSWORD],
            &mut options,
        )?;
        if options.password.is_some() && options.password_source.is_some() {
            return Err(UrlError::TwoPasswords {
                url: address.to_owned(),
            });
        }

        let tls_error = |reason| UrlError::Tls {
            url: address.to_owned(),
            reason,
        };
        let has_login = options.user.is_some()
            || options.password.is_some()
            || options.password_source.is_some()
            || options.tls.certificate.is_some();
        if is_discovery(address) && has_login && options.tls.ca.is_none() {
            return Err(tls_error(
                "credentials require `tls.ca`, because any machine can announce a broker",
            ));
        }
        let uses_tls = match &failover {
            Some(_) if is_discovery(address) => true,
            Some(failover) => failover
                .brokers
                .iter()
                .all(|broker| broker.contains("ssl://")),
            None => scheme.to_ascii_lowercase().ends_with("ssl"),
        };
        if options.tls != TlsFiles::default() && !uses_tls {
            return Err(tls_error("TLS settings require an `ssl://` URL"));
        }
        if options.tls.private_key.is_some() && options.tls.certificate.is_none() {
            return Err(tls_error("a TLS private key requires `tls.certificate`"));
        }
        check_effect(address, &options)?;

        match options.uses_backoff {
            Some(true) => {
                _ = policy(&mut options)
                    .backoff_multiplier
                    .get_or_insert(Some(BACKOFF_MULTIPLIER));
            }
            Some(false) => policy(&mut options).backoff_multiplier = Some(None),
            None => {}
        }
        if let Some(percent) = jitter_percent(&options) {
            policy(&mut options).jitter_percent = Some(percent);
        }

        Ok(Self {
            address: address.to_owned(),
            scheme: scheme.to_ascii_lowercase(),
            target: target.trim_start_matches("//").to_owned(),
            failover,
            options,
            ignored,
            provider_options: (!provider_options.is_empty())
                .then(|| Password(provider_options.into())),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::internal::RedeliveryOverridesInternals;
    use crate::redelivery::RedeliveryPolicy;

    #[test]
    fn parses_activemq_option_names() {
        let url = FactoryUrl::parse(
            "vm://local?jms.redeliveryPolicy.maximumRedeliveries=-1&jms.redeliveryPolicy.redeliveryDelay=250\
             &jms.prefetchPolicy.all=7&jms.nonBlockingRedelivery=true&jms.clientID=a%20b",
        )
        .unwrap();
        assert_eq!((url.scheme.as_str(), url.target.as_str()), ("vm", "local"));

        let policy = url.options.redelivery.unwrap();
        let broker = RedeliveryPolicy {
            initial_delay: Duration::from_secs(9),
            ..RedeliveryPolicy::default()
        };
        let policy = policy.apply_to(&broker);
        assert_eq!(
            (policy.maximum_redeliveries, policy.delay),
            (None, Duration::from_millis(250))
        );
        assert!(policy.non_blocking);
        assert_eq!(
            policy.initial_delay,
            Duration::from_secs(9),
            "unset options inherit the broker's policy"
        );
        assert_eq!(
            (url.options.queue_prefetch, url.options.topic_prefetch),
            (Some(7), Some(7))
        );
        assert_eq!(url.options.client_id.as_deref(), Some("a b"));
        assert!(
            FactoryUrl::parse("vm://local")
                .unwrap()
                .options
                .redelivery
                .is_none()
        );
    }

    #[test]
    fn url_of_a_java_service_works_as_pasted() {
        for (url, address, ignored) in [
            (
                "tcp://a:1?jms.useAsyncSend=true&amp;jms.clientID=c",
                "tcp://a:1",
                "jms.useAsyncSend",
            ),
            (
                "ssl://a:1?socket.verifyHostName=true&jms.clientID=c&socket.enabledProtocols=TLSv1.3,TLSv1.2",
                "ssl://a:1",
                "",
            ),
            (
                "failover:(tcp://a:1?keepAlive=true&wireFormat.maxInactivityDuration=0,nio://b:2?keepAlive=true)\
                 ?backup=true&backOffMultiplier=3&jms.clientID=c&nested.socket.tcpNoDelay=true",
                "failover:(tcp://a:1,nio://b:2)",
                "backup keepAlive nested.socket.tcpNoDelay",
            ),
        ] {
            let url = FactoryUrl::parse(url).unwrap();
            assert_eq!(
                (url.address.as_str(), url.ignored.join(" ").as_str()),
                (address, ignored)
            );
            assert_eq!(url.options.client_id.as_deref(), Some("c"));
        }
    }

    #[test]
    fn option_that_cannot_have_its_effect_is_refused() {
        for (url, expected) in [
            (
                "failover:(ssl://a:1?socket.verifyHostName=false)",
                "always verifies the host name",
            ),
            (
                "failover:(ssl://a:1?keyStorePassword=geheim)",
                "after the parentheses",
            ),
            (
                "failover:(rabbitmq://a:1?x=geheim)",
                "after the parentheses",
            ),
            (
                "failover:(tcp://a:1?trace=true,tcp://u:geheim@b:1)",
                "credentials before the host",
            ),
            (
                "failover:tcp://a:1?trace=true,tcp://b:1",
                "unknown option `trace`",
            ),
            (
                "tcp://a:1?jms.exclusiveConsumer=true",
                "consumer.exclusive=true",
            ),
            (
                "tcp://a:1?ha=true&reconnectAttempts=-1",
                "write `failover:(tcp://",
            ),
            (
                "(tcp://a:1,tcp://b:1)?ha=true&password=geheim",
                "expected `failover:(tcp://",
            ),
            (
                "tcp://a:1?sslEnabled=true;trustStorePassword=geheim",
                "write `ssl://",
            ),
            ("tcp://a:1?wireFormat.maxInactivity=0", "unknown option"),
            (
                "tcp://a:1?wireFormat.maxInactivityDuration=1s",
                "milliseconds",
            ),
            (
                "tcp://a:1?jms.createDestinations=false",
                "broker.auto_create",
            ),
            ("kafka://a:1?jms.useAsyncSend=true", "unknown option"),
            (
                "kafka://a:1?jms.schedulerSupport=true",
                "only in the URL of ActiveMQ",
            ),
        ] {
            let error = FactoryUrl::parse(url).unwrap_err().to_string();
            assert!(
                error.contains(expected) && !error.contains("geheim"),
                "{url}: {error}"
            );
        }
    }

    #[test]
    fn exponential_backoff_can_be_switched_as_in_java() {
        let multiplier = "&jms.redeliveryPolicy.backOffMultiplier=2";
        for (switch, rest, expected) in [
            (true, "", Some(5.0)),
            (true, multiplier, Some(2.0)),
            (false, multiplier, None),
        ] {
            let url =
                format!("tcp://a:1?jms.redeliveryPolicy.useExponentialBackOff={switch}{rest}");
            let policy = FactoryUrl::parse(&url).unwrap().options.redelivery.unwrap();
            assert_eq!(policy.backoff_multiplier, Some(expected), "{url}");
        }
    }

    #[test]
    fn close_timeout_is_in_milliseconds_and_zero_disables_it() {
        for (value, expected) in [(250, Duration::from_millis(250)), (0, Duration::MAX)] {
            let url = FactoryUrl::parse(&format!("tcp://h:1?jms.closeTimeout={value}")).unwrap();
            assert_eq!(url.options.close_timeout, Some(expected));
        }
    }

    #[test]
    fn collision_avoidance_options_are_order_independent() {
        let on = "jms.redeliveryPolicy.useCollisionAvoidance=true";
        let off = "jms.redeliveryPolicy.useCollisionAvoidance=false";
        let percent = "jms.redeliveryPolicy.collisionAvoidancePercent=30";
        for (options, expected) in [
            (on.to_owned(), Some(15)),
            (off.to_owned(), Some(0)),
            (percent.to_owned(), Some(30)),
            (format!("{on}&{percent}"), Some(30)),
            (format!("{percent}&{on}"), Some(30)),
            (format!("{percent}&{off}"), Some(0)),
            ("jms.nonBlockingRedelivery=true".to_owned(), None),
        ] {
            let url = FactoryUrl::parse(&format!("vm://local?{options}")).unwrap();
            assert_eq!(
                url.options.redelivery.unwrap().jitter_percent,
                expected,
                "{options}"
            );
        }
    }

    #[test]
    fn documented_options_match_implementation() {
        let text = include_str!("../../../docs/configuration.md");
        let rows = text
            .lines()
            .filter_map(|line| line.strip_prefix("| `")?.split('`').next());
        let documented: Vec<_> = rows
            .filter(|name| name.starts_with("jms.") || name.starts_with("tls."))
            .collect();
        assert_eq!(
            documented,
            OPTIONS.iter().map(|option| option.name).collect::<Vec<_>>()
        );
    }

    #[test]
    fn misspelled_option_is_rejected_with_suggestion() {
        let error = FactoryUrl::parse("vm://local?jms.prefetchPolicy.queuePrefech=1").unwrap_err();
        assert_eq!(
            error.to_string(),
            "`vm://local`: unknown option `jms.prefetchPolicy.queuePrefech`; did you mean \
             `jms.prefetchPolicy.queuePrefetch`?"
        );
        for option in ["zzz", "jms.foo"] {
            let error = FactoryUrl::parse(&format!("vm://local?{option}=false")).unwrap_err();
            assert_eq!(
                error.to_string(),
                format!("`vm://local`: unknown option `{option}`")
            );
        }
    }

    #[test]
    fn error_for_an_invalid_option_value_describes_the_expected_value() {
        for (option, expected) in [
            (
                "jms.prefetchPolicy.queuePrefetch=-1",
                "a number from 0 to 32767",
            ),
            (
                "jms.redeliveryPolicy.maximumRedeliveries=-2",
                "a number, -1 for no limit",
            ),
            (
                "jms.redeliveryPolicy.backOffMultiplier=NaN",
                "a number of at least 1",
            ),
            (
                "jms.redeliveryPolicy.collisionAvoidancePercent=101",
                "a number from 0 to 100",
            ),
            ("jms.sendTimeout=5s", "a number of milliseconds"),
            ("jms.nonBlockingRedelivery=yes", "`true` or `false`"),
            ("jms.password=", "a non-empty string"),
        ] {
            let error = FactoryUrl::parse(&format!("vm://local?{option}"))
                .unwrap_err()
                .to_string();
            assert!(error.ends_with(&format!("expected {expected}")), "{error}");
        }
    }

    #[test]
    fn url_with_a_duplicate_option_or_a_malformed_escape_sequence_fails_to_parse() {
        let error = FactoryUrl::parse("vm://local?jms.clientID=a&jms.userName=u&jms.clientID=b")
            .unwrap_err();
        assert_eq!(
            error.to_string(),
            "`vm://local`: duplicate option `jms.clientID`"
        );
        for broken in ["%", "50%", "%zz", "%2", "%ff", "a%é9"] {
            let error = FactoryUrl::parse(&format!("vm://local?jms.password={broken}"))
                .unwrap_err()
                .to_string();
            assert!(
                error.contains("option `jms.password` is `***`; expected UTF-8 text"),
                "{error}"
            );
        }
        let url = FactoryUrl::parse("vm://local?jms.clientID=50%25%C3%A9").unwrap();
        assert_eq!(url.options.client_id.as_deref(), Some("50%é"));
    }

    #[test]
    fn error_for_a_replaced_transport_names_the_replacement() {
        for url in [
            "jgroups://group",
            "JXTA://group",
            "multicast://default",
            "failover:(jgroups://group)",
        ] {
            let error = FactoryUrl::parse(url).unwrap_err().to_string();
            assert!(
                error.contains("`discovery:(multicast://default)`, or use `peer://GROUP/NAME`"),
                "{error}"
            );
        }
    }

    #[test]
    fn malformed_url_is_rejected() {
        for url in ["", "local", "://x", "v m://x"] {
            assert!(
                matches!(FactoryUrl::parse(url), Err(UrlError::NoScheme { .. })),
                "{url}"
            );
        }
        for url in ["vm:", "vm://", "vm:///?jms.clientID=a"] {
            assert!(
                matches!(FactoryUrl::parse(url), Err(UrlError::NoTarget { .. })),
                "{url}"
            );
        }
    }

    #[test]
    fn url_with_user_info_fails_to_parse_and_the_error_redacts_the_credentials() {
        for url in [
            "tcp://u:geheim@h:1?jms.foo=1",
            "vm://u:geheim@local",
            "t_cp://u:geheim@h:1",
            "tcp://u:geheim@h:1",
            "u:geheim@h:1",
            "failover:(tcp://u:geheim@h1:1,tcp://h2:1)",
        ] {
            let error = FactoryUrl::parse(url).unwrap_err();
            assert!(matches!(error, UrlError::UserInfo { .. }), "{url}");
            let rendered = format!("{error} {error:?}");
            assert!(
                rendered.contains("***@") && !rendered.contains("geheim"),
                "{rendered}"
            );
        }

        let error = FactoryUrl::parse("tcp://u:geheim@h:1?jms.password=x")
            .unwrap_err()
            .to_string();
        assert!(
            error.starts_with(
                "`tcp://***@h:1`: credentials before the host are not supported; use the options \
                 `jms.userName` and `jms.password`, as in"
            ),
            "{error}"
        );
        let url = FactoryUrl::parse("tcp://h:1?jms.userName=a@b").unwrap();
        assert_eq!(url.options.user.as_deref(), Some("a@b"));
    }

    #[test]
    fn password_is_redacted() {
        let url = FactoryUrl::parse("tcp://h:1?jms.password=geheim").unwrap();
        assert!(!format!("{url:?}").contains("geheim"));
        let error = FactoryUrl::parse("tcp://h:1?jms.password=geheim&x=1").unwrap_err();
        assert!(!format!("{error} {error:?}").contains("geheim"));
    }
}
