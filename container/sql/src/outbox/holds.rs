//! Keeps the relay from publishing messages that would be lost because a subscription does not
//! exist yet.

use corriere_core::Destination;
use corriere_core::internal::DestinationRoutingInternals;
use parking_lot::Mutex;

/// The listeners whose subscriptions the broker has refused, with their destinations.
#[derive(Debug, Default)]
pub(super) struct Holds(Mutex<Vec<(&'static str, Destination)>>);

impl Holds {
    pub(super) fn add(&self, listener: &'static str, source: &Destination) {
        let topics = source
            .members()
            .map(|member| member.virtual_topic().unwrap_or(member));
        self.0.lock().extend(topics.map(|topic| (listener, topic)));
    }

    pub(super) fn remove(&self, listener: &str) {
        self.0.lock().retain(|(id, _)| *id != listener);
    }

    /// Returns a listener that would miss a message to `destination`.
    pub(super) fn listener_for(&self, destination: &Destination) -> Option<&'static str> {
        self.0
            .lock()
            .iter()
            .find(|(_, topic)| topic.overlaps(destination))
            .map(|(listener, _)| *listener)
    }
}
