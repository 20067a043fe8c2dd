//! Adds the settings and middleware that listeners with a saga or an inbox need, and checks that
//! their messages can reach them.

use std::borrow::Cow;
use std::sync::Arc;

use corriere_config::internal::ConfigErrorInternals;
use corriere_config::{AckMode, ConfigError, Configuration};
use corriere_container::application::{ConfigNotice, PlannedListener};
use corriere_container::extension::{ListenerPlans, in_definition, vm_name};
use corriere_container::internal::ConfigNoticeInternals;
use corriere_container::listener_container::ContainerSettings;
use corriere_core::RedeliveryOverrides;
use corriere_core::internal::{ConnectionFactoryInternals, DestinationRoutingInternals};

use crate::inbox::{KeyOwner, WatchTransaction, transaction_arguments};
use crate::saga::{SagaInput, SagaLayer};

/// A configuration conflict: a description of what was found, and a description of what was
/// expected.
type Conflict = (&'static str, &'static str);

pub(super) fn plan(plan: &mut ListenerPlans<'_>) {
    for index in 0..plan.listeners.len() {
        let planned = &plan.listeners[index];
        let conflict = argument_conflict(planned)
            .or_else(|| factory_conflict(planned, plan))
            .or_else(|| saga_conflict(planned, plan));
        if let Some((found, expected)) = conflict {
            plan.reject(index, found, expected);
        }
    }

    check_saga_inputs(plan);
    check_inbox_subscriptions(plan);
    add_layers(plan);
}

fn add_layers(plan: &mut ListenerPlans<'_>) {
    for PlannedListener {
        listener, settings, ..
    } in &mut *plan.listeners
    {
        if listener.saga.is_some() {
            settings.options.redelivery = saga_redelivery(settings, plan.configuration);
            // The outbox keeps the sends of each saga instance in order. A reply that inherited a
            // message group would be ordered with that group instead.
            settings.options.inherit_group = false;
        }

        if let Some(layer) = SagaLayer::of(listener, settings) {
            settings.layers.push(Arc::new(layer));
        }
        if let Some(argument) = transaction_arguments(listener).next() {
            let owner = KeyOwner::of(listener, settings);
            settings
                .layers
                .push(Arc::new(WatchTransaction { argument, owner }));
        }
    }
}

/// Returns the redelivery policy of a saga's listener.
///
/// A saga performs its own retries, so it needs the complete policy, including the settings from
/// the URL and the broker.
fn saga_redelivery(
    settings: &ContainerSettings,
    configuration: &Configuration,
) -> RedeliveryOverrides {
    let mut policy = settings.options.redelivery.clone();
    if let Some(from_url) = settings.factory.redelivery() {
        policy = policy.or(from_url);
    }
    if let Some(provider) = &configuration.local_provider {
        let mut from_broker = RedeliveryOverrides::from(provider.redelivery.clone());
        // The broker's default must not be mistaken for a value that the listener has chosen.
        from_broker
            .non_blocking
            .take_if(|non_blocking| !*non_blocking);
        let has_default_growth =
            matches!(provider.redelivery.with_default_backoff(), Cow::Owned(_));
        if has_default_growth {
            from_broker.delay = None;
            from_broker.backoff_multiplier = None;
        }
        if !provider.redelivery.is_jitter_chosen {
            from_broker.jitter_percent = None;
        }
        policy = policy.or(&from_broker);
    }

    policy
}

/// Detects arguments and settings that are incompatible with a database transaction.
fn argument_conflict(
    PlannedListener {
        listener, settings, ..
    }: &PlannedListener,
) -> Option<Conflict> {
    Some(match transaction_arguments(listener).count() {
        1 if settings.acknowledge == AckMode::Manual => (
            "an `Inbox` listener with `ack = \"manual\"`",
            "another `ack` mode",
        ),
        // A saga stores a message that arrives early, and later delivers a copy. `idempotent` would
        // record the key when the message is stored, and would then skip the copy.
        1 if listener.saga.is_some() && settings.options.idempotent.is_some() => (
            "a saga's method with `idempotent`",
            "no `idempotent`, because a saga already skips messages with the same `corriereMessageKey`",
        ),
        2.. if listener.saga.is_some() => (
            "a saga's method with an `Inbox` for one kind of database",
            "a plain `Inbox`",
        ),
        2.. => (
            "a listener with several `Inbox` arguments",
            "only one `Inbox` argument",
        ),
        _ => return None,
    })
}

/// Detects a listener whose connection factory differs from the factory of the data source behind
/// its `Inbox` argument. The outbox could then publish the handler's messages to the wrong broker.
fn factory_conflict(planned: &PlannedListener, plan: &ListenerPlans<'_>) -> Option<Conflict> {
    let argument = transaction_arguments(&planned.listener).next()?;
    let sources = &plan.configuration.data_sources;
    let named = argument
        .bean
        .or(argument.name)
        .and_then(|name| sources.get(name));
    let only = if sources.names().count() == 1 {
        sources.values().next()
    } else {
        None
    };
    let name = &named.or(only)?.connection_factory.as_ref()?.value;
    let relay = plan
        .factories
        .iter()
        .find(|factory| factory.name == *name)?;
    (!relay.factory.is_same(&planned.settings.factory)).then_some((
        "an `Inbox` listener whose data source has a different `connection_factory`",
        "the same connection factory for both",
    ))
}

/// Detects a saga that could use any of several data sources, or that would share its instances
/// with another saga.
fn saga_conflict(
    PlannedListener { listener, .. }: &PlannedListener,
    plan: &ListenerPlans<'_>,
) -> Option<Conflict> {
    // The first argument of a saga's listener selects the data source.
    let saga = listener.saga?;
    let step = listener.beans.first()?;
    if step.bean.is_none() && plan.configuration.data_sources.names().count() > 1 {
        return Some((
            "a saga in an application with several data sources",
            "`data_source = \"NAME\"` in `#[corriere::saga]`",
        ));
    }

    // All listeners of one saga have the source location of its `#[corriere::saga]` attribute, so a
    // different location means a different saga.
    let mut others = plan.listeners.iter().map(|other| &other.listener);
    if others.any(|other| other.saga == Some(saga) && other.location != listener.location) {
        return Some((
            "one of two sagas with the same name",
            "a unique `name` in `#[corriere::saga]`",
        ));
    }
    None
}

fn check_saga_inputs(plan: &mut ListenerPlans<'_>) {
    let listeners = &*plan.listeners;
    for planned in listeners {
        let Some(input) = SagaInput::of(&planned.listener) else {
            continue;
        };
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

        let location = in_definition(
            &planned.listener,
            if destination.is_topic() {
                "topic"
            } else {
                "queue"
            },
        );
        plan.problems
            .push(ConfigError::value(location, found, expected.to_owned()));
    }
}

/// Warns about each listener that keeps durable state, but misses what is published while it is
/// down.
fn check_inbox_subscriptions(plan: &mut ListenerPlans<'_>) {
    let has_store = plan
        .configuration
        .local_provider
        .as_ref()
        .is_some_and(|it| it.is_persistent);
    for PlannedListener {
        listener, settings, ..
    } in &*plan.listeners
    {
        let is_persistent = has_store || vm_name(settings.factory.url()).is_none();
        let is_volatile = settings.destination.is_topic() && !settings.subscription.is_durable();
        if is_persistent && is_volatile && transaction_arguments(listener).next().is_some() {
            plan.notices
                .push(ConfigNotice::inbox_without_durable_subscription(
                    listener.id,
                ));
        }
    }
}

/// Checks that the messages that a saga sends to itself can reach the listener. If they cannot,
/// returns a description of what the listener must consume instead.
fn required_source(input: SagaInput, planned: &PlannedListener) -> Option<&'static str> {
    let ContainerSettings {
        destination,
        selector,
        ..
    } = &planned.settings;
    let is_plain_queue = !destination.is_topic() && destination.is_physical() && selector.is_none();
    match input {
        SagaInput::Only if !is_plain_queue => Some(
            "one queue without a selector, because the saga's timeouts travel through it; or set the destination \
             on each method",
        ),
        SagaInput::Internal { queue } if !is_plain_queue || destination.name() != queue => Some(
            "no other destination and no selector, because the saga sends to this listener's queue",
        ),
        SagaInput::Queue if destination.is_topic() => {
            Some("a queue, or `topic = …` in the method's attribute")
        }
        _ => None,
    }
}

/// Returns whether two listeners would each take some of the same messages.
fn compete(first: &PlannedListener, second: &PlannedListener) -> bool {
    let one = &first.settings;
    let other = &second.settings;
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
