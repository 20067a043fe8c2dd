//! Addresses and encodes the dead letter of a failed message.

use corriere_core::dead_letter::{self, Subscriber};
use corriere_core::internal::{DestinationRoutingInternals, MessageInternals, PropertiesInternals};
use corriere_core::provider::{Cause, ProviderError};
use corriere_core::{Clock, DeliveryMode};

use crate::checks::invalid_destination;
use crate::driver::{Failed, Link, Receiver};
use crate::publisher::Outgoing;

/// Returns the copy of a failed message for its dead-letter queue.
pub(crate) fn encode<L: Link>(
    link: &L,
    subscriber: &Subscriber,
    failed: Failed<'_, <L::Receiver as Receiver>::Tag>,
    cause: &Cause,
    failures: u32,
) -> Result<Outgoing<L::Record>, ProviderError> {
    let message = failed.message;
    let source = message
        .headers()
        .destination
        .as_ref()
        .unwrap_or(failed.subscribed);
    let queue = match cause.dead_letter_queue.as_deref() {
        Some(named) => named.clone(),
        None => source
            .default_dead_letter_queue()
            .map_err(|error| invalid_destination(source, &error.to_string()))?,
    };

    let mut letter = dead_letter::build(message, source, cause, failures, Clock::system().now());
    letter.headers_mut().destination = Some(queue.clone());
    letter.headers_mut().delivery_mode = DeliveryMode::Persistent;
    letter
        .properties_mut_unchecked()
        .set_unchecked(dead_letter::QUEUE, queue.name().into());
    if !dead_letter::is_returning(message, source, cause) {
        subscriber.sign(&mut letter);
    }

    let record = link.encode_dead_letter(&queue, &letter, failed)?;
    Ok(Outgoing {
        record,
        destination: queue,
        serial_producer: None,
    })
}
