//! Derives the key under which a listener's controls (its pause and its limits) are stored.
//!
//! The key describes the messages that the listener consumes. The controls therefore survive when
//! the listener is renamed, and two services do not share controls by accident.

use std::fmt::Write;

use crate::application::plan::PlannedListener;
use crate::controls::{ControlKeys, service_of};

/// Returns the keys of a listener that starts with the application.
///
/// `others` contains the listeners of the same service. The current key includes the listener's id
/// only if another of these listeners consumes the same messages.
pub(super) fn keys_at_startup(
    listener: &PlannedListener,
    others: &[PlannedListener],
) -> ControlKeys {
    let (id, service) = (listener.listener.id, listener.listener.crate_name());
    let plain = consumed_by(listener, service);
    let is_ambiguous = others.iter().any(|other| {
        other.listener.id != id && consumed_by(other, other.listener.crate_name()) == plain
    });
    let with_id = key_with_id(listener, service);
    let (current, other_form) = if is_ambiguous {
        (with_id, plain)
    } else {
        (plain, with_id)
    };

    let former_service = service_of(&listener.listener);
    ControlKeys {
        current,
        former: vec![
            other_form,
            consumed_by(listener, former_service),
            key_with_id(listener, former_service),
        ],
    }
}

/// Returns the keys of a listener that is added after startup. Its key always includes its id,
/// because further listeners for the same messages may be added later.
pub(super) fn keys_after_startup(listener: &PlannedListener) -> ControlKeys {
    ControlKeys {
        current: key_with_id(listener, listener.listener.crate_name()),
        former: vec![key_with_id(listener, service_of(&listener.listener))],
    }
}

fn key_with_id(listener: &PlannedListener, service: &str) -> String {
    format!(
        "{} listener={}",
        consumed_by(listener, service),
        listener.listener.id
    )
}

fn consumed_by(planned: &PlannedListener, service: &str) -> String {
    let PlannedListener {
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
        _ = write!(key, " service={service}");
    }
    key
}
