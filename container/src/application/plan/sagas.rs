//! Checks that the messages of sagas and inboxes can reach them.

use corriere_core::RedeliveryOverrides;

use super::{ConfigNotice, PlannedListener, Planner, in_definition};
use crate::config::ConfigError;
use crate::listener::SagaInput;
use crate::listener_container::ContainerSettings;

impl Planner<'_> {
    /// Returns the redelivery policy of a saga's listener. The saga applies it itself, so it must know all of it.
    pub(super) fn saga_redelivery(&self, settings: &ContainerSettings) -> RedeliveryOverrides {
        let mut policy = settings.options.redelivery.clone();
        if let Some(from_url) = settings.factory.redelivery() {
            policy = policy.or(from_url);
        }
        if let Some(provider) = &self.configuration.local_provider {
            let mut from_broker = RedeliveryOverrides::from(provider.redelivery.clone());
            // The broker's default must not pass for the listener's own choice.
            from_broker.non_blocking.take_if(|non_blocking| !*non_blocking);
            policy = policy.or(&from_broker);
        }
        policy
    }

    pub(super) fn check_saga_inputs(&mut self, listeners: &[PlannedListener]) {
        for planned in listeners {
            let Some(input) = planned.listener.saga_input else { continue };
            let destination = &planned.settings.destination;
            let (found, expected) = if let Some(expected) = required_source(input, planned) {
                (format!("`{destination}`"), expected)
            } else if let Some(rival) = listeners.iter().find(|other| compete(planned, other)) {
                (
                    format!(
                        "`{destination}`, whose messages listener `{}` would also take",
                        rival.listener.id
                    ),
                    "a queue, `selector` or `subscription` of its own; to share a queue, give the saga an enum payload",
                )
            } else {
                continue;
            };
            let location =
                in_definition(&planned.listener, if destination.is_topic() { "topic" } else { "queue" });
            self.problems.push(ConfigError::Value { location, found, expected: expected.to_owned() });
        }
    }

    /// Warns about each listener that keeps durable state, but misses what is published while it is down.
    pub(super) fn check_inbox_subscriptions(&mut self, listeners: &[PlannedListener]) {
        let has_store = self.configuration.local_provider.as_ref().is_some_and(|it| it.is_persistent);
        for PlannedListener { listener, settings, .. } in listeners {
            let is_persistent = has_store || super::factories::vm_name(settings.factory.url()).is_none();
            let is_volatile = settings.destination.is_topic() && !settings.subscription.is_durable();
            if is_persistent && is_volatile && listener.inbox_arguments().next().is_some() {
                self.notices.push(ConfigNotice::InboxWithoutDurableSubscription { listener: listener.id });
            }
        }
    }
}

/// Returns what the listener must consume instead, if the saga's own messages could not reach it.
fn required_source(input: SagaInput, planned: &PlannedListener) -> Option<&'static str> {
    let ContainerSettings { destination, selector, .. } = &planned.settings;
    let is_plain_queue = !destination.is_topic() && destination.is_physical() && selector.is_none();
    match input {
        SagaInput::Only if !is_plain_queue => Some(
            "one queue without a selector, because the saga's timeouts travel through it; or set the destination \
             on each method",
        ),
        SagaInput::Internal { queue } if !is_plain_queue || destination.name() != queue => {
            Some("no other destination and no selector, because the saga sends to this listener's queue")
        }
        SagaInput::Queue if destination.is_topic() => {
            Some("a queue, or `topic = …` in the method's attribute")
        }
        _ => None,
    }
}

/// Returns whether two listeners would each take some of the same messages.
fn compete(first: &PlannedListener, second: &PlannedListener) -> bool {
    let (one, other) = (&first.settings, &second.settings);
    if first.listener.id == second.listener.id || one.factory.url() != other.factory.url() {
        return false;
    }
    if one.subscription.is_shared() {
        return one.subscription == other.subscription;
    }
    let is_divided = match (&one.selector, &other.selector) {
        (Some(one), Some(other)) => one.to_string() != other.to_string(),
        _ => false,
    };
    !one.destination.is_topic() && one.destination.overlaps(&other.destination) && !is_divided
}
