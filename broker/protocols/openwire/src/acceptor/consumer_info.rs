//! Interprets the prefetch size and subscription name in `ConsumerInfo`.

use corriere_activemq::structures as wire;
use corriere_core::DestinationKind;
use corriere_core::destination::MAXIMUM_PREFETCH;

/// The ActiveMQ client's default prefetch size for queues.
const DEFAULT_QUEUE_PREFETCH: i32 = 1_000;
/// The ActiveMQ client's default prefetch sizes for topics. Its documentation and its code
/// disagree.
const DEFAULT_TOPIC_PREFETCH: [i32; 2] = [32_766, 32_767];
/// The ActiveMQ client's default prefetch sizes for durable subscriptions, without and with
/// `optimizedMessageDispatch`.
const DEFAULT_DURABLE_PREFETCH: [i32; 2] = [100, 1_000];

/// Returns the requested prefetch size, capped at `MAXIMUM_PREFETCH`. Returns `None` if `size` is
/// zero or negative, which means that the consumer pulls each message.
pub(super) fn prefetch(size: i32) -> Option<u32> {
    u32::try_from(size)
        .ok()
        .map(|prefetch| prefetch.min(MAXIMUM_PREFETCH))
        .filter(|prefetch| *prefetch > 0)
}

/// Returns whether the consumer's prefetch size equals the ActiveMQ client's default, in which case
/// the broker may override it. As in ActiveMQ, this also applies if the application set the default
/// value explicitly.
pub(super) fn is_default(info: &wire::ConsumerInfo) -> bool {
    let is_topic = info.destination.as_ref().is_some_and(is_topic);
    match (durable_name(info), is_topic) {
        (Some(_), _) => DEFAULT_DURABLE_PREFETCH.contains(&info.prefetch_size),
        (None, true) => DEFAULT_TOPIC_PREFETCH.contains(&info.prefetch_size),
        (None, false) => info.prefetch_size == DEFAULT_QUEUE_PREFETCH,
    }
}

pub(super) fn is_topic(destination: &wire::Destination) -> bool {
    matches!(
        destination.kind,
        DestinationKind::Topic | DestinationKind::TemporaryTopic
    )
}

/// Returns the consumer's durable subscription name, if any. Some clients send an empty name for a
/// non-durable consumer.
pub(super) fn durable_name(info: &wire::ConsumerInfo) -> Option<&std::sync::Arc<str>> {
    info.subscription_name
        .as_ref()
        .filter(|name| !name.is_empty())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn default_prefetch_depends_on_subscription_type() {
        let info = |kind, name: Option<&str>, prefetch_size| wire::ConsumerInfo {
            destination: Some(wire::Destination::new(kind, "prices")),
            subscription_name: name.map(Into::into),
            prefetch_size,
            ..wire::ConsumerInfo::default()
        };
        let (queue, topic) = (DestinationKind::Queue, DestinationKind::Topic);
        for (kind, name, prefetch, expected) in [
            (queue, None, 1_000, true),
            (queue, None, 999, false),
            (DestinationKind::TemporaryQueue, None, 1_000, true),
            (topic, None, 32_767, true),
            (topic, None, 32_766, true),
            (topic, None, 1_000, false),
            (topic, Some("audit"), 100, true),
            (topic, Some("audit"), 1_000, true),
            (topic, Some("audit"), 32_767, false),
            (topic, Some(""), 32_767, true),
        ] {
            assert_eq!(
                is_default(&info(kind, name, prefetch)),
                expected,
                "{kind:?} {name:?} {prefetch}"
            );
        }
    }
}
