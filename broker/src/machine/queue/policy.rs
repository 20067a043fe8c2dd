//! The effective policy of a queue, resolved when the queue is created.
//!
//! A destination policy overrides the broker-wide configuration. If several destination policies
//! match the queue, only the most specific policy applies.

use std::sync::Arc;
use std::time::Duration;

use corriere_broker_store::DeliveryState;
use corriere_core::internal::RedeliveryOverridesInternals;
use corriere_core::time::{Moment, Timestamp};
use corriere_core::{Destination, RedeliveryPolicy, Value};

use crate::config::BrokerConfig;
use crate::machine::cache::MessageRef;
use crate::policy::{
    DUPLICATES_SUFFIX, DeadLetterStrategy, DestinationLimits, DestinationPolicy, SOURCE_PLACEHOLDER,
};
use crate::reserved_names;

/// The queue used by ActiveMQ's shared dead-letter strategy.
const SHARED_DLQ: &str = "ActiveMQ.DLQ";
const INDIVIDUAL_DLQ: &str = "DLQ.{name}";
/// The property in which the MQTT acceptor records a message's QoS, as ActiveMQ's does.
const MQTT_QOS: &str = "ActiveMQ.MQTT.QoS";

#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Policy {
    pub(crate) redelivery: Arc<RedeliveryPolicy>,
    /// The default prefetch limit, used for consumers that do not specify a limit.
    pub(crate) prefetch: Option<u32>,
    /// Whether the queue is a dead-letter queue.
    pub(crate) is_dlq: bool,
    pub(crate) limits: DestinationLimits,
    /// If this is an internal queue of scheduled messages, the destination that they are delivered
    /// to. `None` for any other queue.
    pub(crate) job_target: Option<Destination>,
    pub(crate) last_value_key: Option<String>,
    /// The time to live of the queue's dead letters, or `None` if they never expire.
    pub(crate) dead_letter_expiration: Option<Duration>,
    /// The name of the dead-letter queue, which may contain [`SOURCE_PLACEHOLDER`].
    dlq_template: Option<String>,
    /// The same for expired messages, if they have a queue of their own.
    expiry_template: Option<String>,
    dead_letter_non_persistent: Option<bool>,
}

impl Policy {
    pub(crate) fn resolve(config: &BrokerConfig, destination: &Destination) -> Self {
        let policy = config.policy_for(destination);
        let job_target = reserved_names::job_target(destination);
        let policy = policy.filter(|_| job_target.is_none());
        let is_dlq = !destination.is_topic()
            && !destination.is_temporary()
            && config.is_dlq(destination.name());
        let dlq_template = match policy
            .map_or_default(|it| (it.dead_letter_queue.as_deref(), it.dead_letter_strategy))
        {
            // Only a fixed name continues a chain of dead-letter queues, so every chain can be
            // checked for cycles.
            (name, _) if is_dlq => name
                .filter(|name| !name.contains(SOURCE_PLACEHOLDER) && *name != destination.name()),
            (Some(name), _) => Some(name),
            (None, Some(strategy)) => template_of(strategy),
            (None, None) => config
                .dead_letter_queue
                .as_deref()
                .or(template_of(config.dead_letter_strategy)),
        };
        let expiration = policy
            .and_then(|it| it.dead_letter_expiration)
            .unwrap_or(config.dead_letter_expiration);
        let redelivery = policy.map(|policy| policy.redelivery.apply_to(&config.redelivery));
        Self {
            redelivery: Arc::new(redelivery.unwrap_or_else(|| config.redelivery.clone())),
            prefetch: policy.and_then(|policy| policy.prefetch),
            limits: policy.map_or_default(|policy| policy.limits),
            is_dlq,
            job_target,
            last_value_key: policy
                .filter(|_| !is_dlq)
                .and_then(|policy| policy.last_value_key.clone()),
            dead_letter_expiration: Some(expiration).filter(|it| !it.is_zero()),
            dlq_template: dlq_template.map(str::to_owned),
            expiry_template: policy
                .filter(|_| !is_dlq)
                .and_then(|policy| policy.expiry_queue.clone()),
            dead_letter_non_persistent: policy
                .and_then(|policy| policy.dead_letter_non_persistent)
                .or(config.dead_letter_non_persistent),
        }
    }

    /// Returns whether the queue is a dead-letter queue whose messages are never dead-lettered
    /// again.
    pub(crate) fn is_final_dlq(&self) -> bool {
        self.is_dlq && self.dlq_template.is_none()
    }

    /// Returns the dead-letter queue for a message from `source`, or `None` to discard the message.
    /// Duplicates that a client has suppressed get their own queue, so that retrying the failures
    /// does not repeat them.
    pub(crate) fn dlq(&self, source: &Destination, is_duplicate: bool) -> Option<Destination> {
        let suffix = if is_duplicate { DUPLICATES_SUFFIX } else { "" };
        queue_named(self.dlq_template.as_ref()?, source, suffix)
    }

    /// Converts a stored delivery time to the clock that the entries of this queue follow.
    pub(crate) fn recovered_delivery_time(
        &self,
        state: &DeliveryState,
        now: Moment,
    ) -> Option<Timestamp> {
        if self.job_target.is_some() {
            return state.not_before;
        }
        state
            .not_before_from(now.wall())
            .map(|time| now.to_steady(time))
    }

    pub(crate) fn has_expiry_queue(&self) -> bool {
        self.expiry_template.is_some()
    }

    /// Returns the queue for an expired message from `source`, or `None` to discard the message.
    pub(crate) fn expiry_queue(&self, source: &Destination) -> Option<Destination> {
        let template = self
            .expiry_template
            .as_ref()
            .or(self.dlq_template.as_ref())?;
        queue_named(template, source, "")
    }

    /// Returns whether `message` is worth a dead letter. `has_failed` is `false` for a message that
    /// has expired, or that a client has suppressed as a duplicate.
    ///
    /// The answer can change from `true` to `false` once the body of `message` has been loaded.
    pub(crate) fn keeps_dead_letter(&self, message: &MessageRef, has_failed: bool) -> bool {
        if message.is_persistent() {
            return true;
        }
        self.dead_letter_non_persistent
            .unwrap_or_else(|| has_failed && !is_at_most_once(message))
    }
}

/// Returns whether an MQTT client has published `message` with QoS 0, and so has accepted its loss.
fn is_at_most_once(message: &MessageRef) -> bool {
    message
        .body()
        .is_some_and(|body| matches!(body.properties().get(MQTT_QOS), Some(Value::Int(0))))
}

fn queue_named(template: &str, source: &Destination, suffix: &str) -> Option<Destination> {
    if source.is_temporary() {
        return None;
    }
    let prefix = if source.is_topic() { "topic." } else { "" };
    let source = format!("{prefix}{}", source.name());
    let mut name = template.replace(SOURCE_PLACEHOLDER, &source);
    // The default prefixes do not count towards the name length limit, so every destination can
    // have a DLQ.
    if name.len() > Destination::MAXIMUM_NAME_BYTES {
        name = INDIVIDUAL_DLQ.replace(SOURCE_PLACEHOLDER, &source);
    }
    // A name that is too long must not cost the message.
    [&name, SHARED_DLQ]
        .into_iter()
        .find_map(|name| Destination::queue(&format!("{name}{suffix}")).ok())
}

impl BrokerConfig {
    /// Returns the most specific policy that matches `destination`.
    pub(crate) fn policy_for(&self, destination: &Destination) -> Option<&DestinationPolicy> {
        let matching = self
            .policies
            .iter()
            .filter(|policy| policy.pattern.matches(destination));
        matching.reduce(|a, b| {
            if b.pattern.is_more_specific_than(&a.pattern) {
                b
            } else {
                a
            }
        })
    }

    /// Returns the name of the dead-letter queue for persistent messages from `source`, or `None`
    /// if such messages are never dead-lettered.
    #[must_use]
    pub fn dead_letter_queue(&self, source: &Destination) -> Option<String> {
        Policy::resolve(self, source)
            .dlq(source, false)
            .map(|dlq| dlq.name().to_owned())
    }

    /// Returns whether `name` is a dead-letter queue under any configured dead-letter queue name or
    /// strategy, whether broker-wide or in a destination policy. Expiry queues are dead-letter
    /// queues too.
    pub(crate) fn is_dlq(&self, name: &str) -> bool {
        let name = name.strip_suffix(DUPLICATES_SUFFIX).unwrap_or(name);
        let matches = |template: &str| match template.split_once(SOURCE_PLACEHOLDER) {
            Some((prefix, suffix)) => name
                .strip_prefix(prefix)
                .is_some_and(|rest| rest.ends_with(suffix)),
            None => name == template,
        };
        let strategies = self
            .policies
            .iter()
            .filter_map(|policy| policy.dead_letter_strategy);
        let names = self
            .policies
            .iter()
            .map(|policy| &policy.dead_letter_queue)
            .chain([&self.dead_letter_queue]);
        strategies
            .chain([self.dead_letter_strategy])
            .filter_map(template_of)
            .any(|it| matches(it) || name == SHARED_DLQ)
            || names
                .chain(self.policies.iter().map(|policy| &policy.expiry_queue))
                .flatten()
                .any(|template| matches(template))
    }
}

fn template_of(strategy: DeadLetterStrategy) -> Option<&'static str> {
    match strategy {
        DeadLetterStrategy::Individual => Some(INDIVIDUAL_DLQ),
        DeadLetterStrategy::Shared => Some(SHARED_DLQ),
        DeadLetterStrategy::Discard => None,
    }
}
