//! Rejects destinations and messages that need a feature that the provider lacks.

use corriere_core::internal::{CapabilitiesInternals, DestinationInternals, MessageInternals};
use corriere_core::message::RETAIN;
use corriere_core::provider::{Capabilities, Capability, ProviderError, Subscribe};
use corriere_core::{Destination, Message, Schedule, Selector};

use crate::driver::Driver;

/// Creates a [`ProviderError::InvalidDestination`].
#[must_use]
pub fn invalid_destination(destination: &Destination, reason: &str) -> ProviderError {
    ProviderError::InvalidDestination {
        destination: destination.to_string(),
        reason: reason.to_owned(),
    }
}

pub(crate) fn destination<D: Driver>(
    driver: &D,
    destination: &Destination,
    selector: Option<&Selector>,
) -> Result<(), ProviderError> {
    if is_virtual(destination) {
        return Err(ProviderError::Unsupported(Capability::VirtualTopics));
    }
    if destination.is_composite() {
        return Err(ProviderError::Unsupported(
            Capability::CompositeDestinations,
        ));
    }

    for (is_used, capability) in [
        (selector.is_some(), Capability::Selectors),
        (destination.is_wildcard(), Capability::Wildcards),
        (
            destination.consumer_retroactive(),
            Capability::RetroactiveConsumers,
        ),
        (
            destination.consumer_exclusive(),
            Capability::ExclusiveConsumers,
        ),
    ] {
        if is_used {
            require::<D>(capability)?;
        }
    }

    let is_topic = destination.is_topic();
    let feature = if destination.consumer_priority() != 0 {
        "consumer priorities"
    } else if !is_topic && selector.is_some() {
        // The kit applies selectors in the client. On a queue, the client would have to keep every
        // message that does not match, so selectors are refused.
        "message selectors on queues"
    } else if !is_topic && destination.is_wildcard() && !D::HAS_WILDCARD_QUEUES {
        "wildcards in queue names"
    } else if is_topic && destination.name().starts_with("ActiveMQ.Advisory.") {
        "advisory topics"
    } else {
        return driver.check_destination(destination);
    };
    Err(invalid_destination(
        destination,
        &format!("the {} provider does not support {feature}", D::NAME),
    ))
}

pub(crate) fn subscription<D: Driver>(
    driver: &D,
    subscribe: &Subscribe,
) -> Result<(), ProviderError> {
    destination(driver, &subscribe.destination, subscribe.selector.as_ref())?;
    subscribe
        .dead_letter_queue()
        .map_or(Ok(()), |queue| destination(driver, queue, None))
}

pub(crate) fn send<D: Driver>(
    driver: &D,
    to: &Destination,
    message: &Message,
) -> Result<(), ProviderError> {
    destination(driver, to, None)?;
    if to.is_wildcard() {
        return Err(invalid_destination(
            to,
            "a message cannot be sent to a wildcard",
        ));
    }

    if message.group_id().is_some() {
        require::<D>(Capability::MessageGroups)?;
    }
    message.replace_key()?;
    if let Some(missing) = Capabilities::of(D::CAPABILITIES).missing_for(message) {
        return Err(ProviderError::Unsupported(missing));
    }
    if message.properties().get(RETAIN).is_some() {
        require::<D>(Capability::RetroactiveConsumers)?;
    }
    Ok(())
}

/// Checks a message that an outbox will send later.
pub(crate) fn later_send<D: Driver>(driver: &D, message: &Message) -> Result<(), ProviderError> {
    /// Room for the outbox's deduplication key, and for longer ids.
    const SPARE_BYTES: usize = 512;

    let Some(to) = &message.headers().destination else {
        return Ok(());
    };
    send(driver, to, message)?;
    if Schedule::of(message)?.is_some_and(|schedule| schedule.is_recurring()) {
        require::<D>(Capability::Scheduling)?;
    }
    driver.check_message(to, message, SPARE_BYTES)
}

fn require<D: Driver>(capability: Capability) -> Result<(), ProviderError> {
    if D::CAPABILITIES.contains(&capability) {
        Ok(())
    } else {
        Err(ProviderError::Unsupported(capability))
    }
}

/// Returns `true` for a virtual topic or one of its consumer queues.
fn is_virtual(destination: &Destination) -> bool {
    let name = destination.name();
    let topic = if destination.is_topic() {
        Some(name)
    } else {
        name.strip_prefix("Consumer.")
            .and_then(|rest| Some(rest.split_once('.')?.1))
    };
    topic.is_some_and(|topic| topic.starts_with("VirtualTopic."))
}
