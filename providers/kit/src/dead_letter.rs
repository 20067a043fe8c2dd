//! Addresses the dead letter of a failed message.

use corriere_core::dead_letter::{self, Subscriber};
use corriere_core::provider::{Cause, ProviderError};
use corriere_core::{Clock, DeliveryMode, Destination, Message};

use crate::checks::invalid_destination;

/// Returns the dead-letter queue for a message from `source`, and the copy of `message` to send there.
pub(crate) fn build(
    subscriber: &Subscriber,
    source: &Destination,
    message: &Message,
    cause: &Cause,
    failures: u32,
) -> Result<(Destination, Message), ProviderError> {
    let queue = match cause.dead_letter_queue.as_deref() {
        Some(named) => named.clone(),
        None => source
            .default_dead_letter_queue()
            .map_err(|error| invalid_destination(source, &error.to_string()))?,
    };
    let mut letter = dead_letter::build(message, source, cause, failures, Clock::system().now());
    letter.headers_mut().destination = Some(queue.clone());
    letter.headers_mut().delivery_mode = DeliveryMode::Persistent;
    letter.properties_mut_unchecked().set_unchecked(dead_letter::QUEUE, queue.name().into());
    if !dead_letter::is_returning(message, source, cause) {
        subscriber.sign(&mut letter);
    }
    Ok((queue, letter))
}
