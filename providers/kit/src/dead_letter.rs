//! Addresses the dead letter of a failed message.

use corriere_core::provider::{Cause, ProviderError};
use corriere_core::{Clock, Destination, Message, dead_letter};

use crate::checks::invalid_destination;

/// Returns the dead-letter queue of `source`, and the copy of `message` to send there.
pub(crate) fn build(
    source: &Destination,
    message: &Message,
    cause: &Cause,
    failures: u32,
) -> Result<(Destination, Message), ProviderError> {
    let name = format!("DLQ.{}{}", if source.is_topic() { "topic." } else { "" }, source.name());
    let queue = Destination::queue(&name).map_err(|error| invalid_destination(source, &error.to_string()))?;
    let mut letter = dead_letter::build(message, source, cause, failures, Clock::system().now());
    letter.headers_mut().destination = Some(queue.clone());
    Ok((queue, letter))
}
