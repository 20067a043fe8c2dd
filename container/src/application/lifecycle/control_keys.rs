//! Derives the key under which a listener's controls (its pause and its limits) are stored.
//!
//! The key describes the messages that the listener consumes. The controls therefore survive when
//! the listener is renamed, and two services do not share controls by accident.

use std::fmt::Write;

use crate::application::plan::PlannedListener;
use crate::controls::service_of;

/// Returns the key under which the controls of `listener` are stored, such as
/// `default queue://orders`.
///
/// `others` contains the listeners of the same service. The key includes the listener's id only if
/// another of these listeners consumes the same messages.
pub(super) fn key_of(listener: &PlannedListener, others: &[PlannedListener]) -> String {
    let key = consumed_by(listener);
    let id = listener.listener.id;
    let is_ambiguous = others
        .iter()
        .any(|other| other.listener.id != id && consumed_by(other) == key);
    if is_ambiguous {
        key_with_id(listener)
    } else {
        key
    }
}

/// Returns the key of a listener's controls, including the listener's id. A listener that is added
/// after startup needs this form, because further listeners for the same messages may be added
/// later.
pub(super) fn key_with_id(listener: &PlannedListener) -> String {
    format!(
        "{} listener={}",
        consumed_by(listener),
        listener.listener.id
    )
}

fn consumed_by(planned: &PlannedListener) -> String {
    let PlannedListener {
        listener,
        connection_factory,
        settings,
        ..
    } = planned;
    let mut key = format!("{connection_factory} {}", settings.destination);
    let subscriber = settings.subscriber();
    // Writing to a string cannot fail.
    for (name, value) in subscriber.properties() {
        _ = write!(key, " {name}={value}");
    }
    if settings.destination.is_topic() && !subscriber.has_subscription() {
        _ = write!(key, " service={}", service_of(listener));
    }
    key
}
