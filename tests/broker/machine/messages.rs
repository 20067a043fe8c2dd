//! Test helpers that build destinations and messages and that inspect dispatched messages.

use std::sync::atomic::{AtomicU64, Ordering};

use corriere_broker::machine::ConnectionKey;
use corriere_core::provider::Dispatch;
use corriere_core::{
    DeliveryMode, Destination, DestinationKind, Message, MessageId, Priority, Timestamp,
};

pub(crate) fn queue(name: &str) -> Destination {
    Destination::queue(name).unwrap()
}

/// Returns a temporary destination whose name is valid for `connection`.
pub(crate) fn temporary(
    kind: DestinationKind,
    connection: ConnectionKey,
    number: u64,
) -> Destination {
    Destination::temporary(kind, &format!("ID:connection-{}:{number}", connection.0)).unwrap()
}

/// Builds a persistent message with a unique producer id, so that it is never a duplicate.
pub(crate) fn message(destination: &Destination, sequence: u64) -> Message {
    static PRODUCERS: AtomicU64 = AtomicU64::new(0);
    let producer = format!("ID:test-{}", PRODUCERS.fetch_add(1, Ordering::Relaxed));
    let mut message = Message::from_text(format!("m{sequence}"));
    let headers = message.headers_mut();
    headers.destination = Some(destination.clone());
    headers.message_id = Some(MessageId::new(producer.into(), sequence));
    message
}

pub(crate) fn non_persistent(destination: &Destination, sequence: u64) -> Message {
    let mut message = message(destination, sequence);
    message.headers_mut().delivery_mode = DeliveryMode::NonPersistent;
    message
}

pub(crate) fn with_priority(destination: &Destination, sequence: u64, priority: u8) -> Message {
    let mut message = message(destination, sequence);
    message.headers_mut().priority = Priority::new(priority).unwrap();
    message
}

pub(crate) fn with_expiration(destination: &Destination, sequence: u64, at: u64) -> Message {
    let mut message = message(destination, sequence);
    message.headers_mut().expiration = Some(Timestamp(at));
    message
}

pub(crate) fn sequences(dispatches: &[Dispatch]) -> Vec<u64> {
    dispatches.iter().map(sequence_of).collect()
}

pub(crate) fn sequence_of(dispatch: &Dispatch) -> u64 {
    dispatch
        .message
        .headers()
        .message_id
        .as_ref()
        .unwrap()
        .sequence
}

/// Returns the sequence number and delivery count of each dispatch.
pub(crate) fn delivery_counts(dispatches: &[Dispatch]) -> Vec<(u64, u32)> {
    dispatches
        .iter()
        .map(|dispatch| (sequence_of(dispatch), dispatch.delivery_count))
        .collect()
}
