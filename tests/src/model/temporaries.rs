//! Models the ownership and deletion of temporary destinations.

use corriere_broker::machine::{ConnectionKey, Effects};
use corriere_core::provider::Event;
use corriere_core::{Destination, Message};

use super::{CheckResult, ExpectedResponse, Model, PendingSend, violation};

/// A temporary destination and the connection that owns it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Temporary {
    /// The destination.
    pub destination: Destination,
    /// The owning connection.
    pub owner: ConnectionKey,
}

impl Model {
    /// Returns the existing temporary destinations.
    #[must_use]
    pub fn temporaries(&self) -> &[Temporary] {
        &self.temporaries
    }

    /// Returns three coverage counters for deleted temporary destinations:
    /// - sends rejected because their destination had been deleted
    /// - transacted sends dropped at commit for the same reason
    /// - queued messages discarded when their destination was deleted
    #[must_use]
    pub fn temporary_coverage(&self) -> [u64; 3] {
        self.temporary_coverage
    }

    pub(super) fn create_temporary(
        &mut self,
        owner: ConnectionKey,
        destination: &Destination,
    ) -> ExpectedResponse {
        let connection = self
            .connections
            .iter()
            .find(|connection| connection.key == owner);
        let prefix = connection.map_or_default(|connection| format!("{}:", connection.identity));
        let is_own =
            destination.name().starts_with(&prefix) && destination.name().len() > prefix.len();
        if !destination.is_temporary() || !is_own {
            return ExpectedResponse::InvalidDestination;
        }
        if self.temporary(destination).is_some() {
            return ExpectedResponse::AnyError;
        }

        self.temporaries.push(Temporary {
            destination: destination.clone(),
            owner,
        });
        self.notify_watchers(destination, true);
        ExpectedResponse::Created(destination.clone())
    }

    /// Handles a request to delete a temporary destination. The request fails if the connection is
    /// not the owner or if the destination has consumers.
    pub(super) fn delete_temporary(
        &mut self,
        connection: ConnectionKey,
        destination: &Destination,
    ) -> ExpectedResponse {
        let has_consumers = self.subscriptions.iter().any(|subscription| {
            subscription.is_open && subscription.queue_key.destination() == destination
        });
        if !self.may_consume(connection, destination)
            || !destination.is_temporary()
            || has_consumers
        {
            return ExpectedResponse::InvalidDestination;
        }
        self.remove_temporary(destination);
        ExpectedResponse::Done
    }

    /// Removes a temporary destination, discards its messages and rejects any blocked sends
    /// addressed to it. A transaction that has already sent to the destination can still commit.
    pub(super) fn remove_temporary(&mut self, destination: &Destination) {
        self.temporaries
            .retain(|temporary| temporary.destination != *destination);
        let before = self.entries.len();
        self.entries
            .retain(|entry| entry.queue_key.destination() != destination);
        self.temporary_coverage[2] += (before - self.entries.len()) as u64;
        self.stats.retain(|(other, _)| other != destination);
        let (rejected, remaining): (Vec<PendingSend>, _) = std::mem::take(&mut self.blocked_sends)
            .into_iter()
            .partition(|pending| {
                pending.message.headers().destination.as_ref() == Some(destination)
            });
        self.blocked_sends = remaining;
        for pending in rejected {
            self.temporary_coverage[0] += 1;
            self.requests.expect_now(
                pending.connection,
                pending.request_id,
                ExpectedResponse::InvalidDestination,
            );
        }
        self.notify_watchers(destination, false);
    }

    pub(super) fn remove_temporaries_of(&mut self, owner: ConnectionKey) {
        self.watchers.retain(|watcher| *watcher != owner);
        while let Some(own) = self
            .temporaries
            .iter()
            .find(|temporary| temporary.owner == owner)
            .cloned()
        {
            self.remove_temporary(&own.destination);
        }
    }

    pub(super) fn watch(&mut self, connection: ConnectionKey) {
        if !self.watchers.contains(&connection) {
            self.watchers.push(connection);
        }
        let existing = self
            .temporaries
            .iter()
            .map(|temporary| (connection, destination_event(&temporary.destination, true)));
        self.expected_events.extend(existing);
    }

    /// Returns whether `connection` may consume from or browse `destination`.
    pub(super) fn may_consume(&self, connection: ConnectionKey, destination: &Destination) -> bool {
        !destination.is_temporary()
            || self
                .temporary(destination)
                .is_some_and(|temporary| temporary.owner == connection)
    }

    /// Returns whether `message` is addressed to a temporary destination that does not exist.
    pub(super) fn targets_missing_temporary(&self, message: &Message) -> bool {
        let destination = message.headers().destination.as_ref();
        destination.is_some_and(|to| to.is_temporary() && self.temporary(to).is_none())
    }

    /// Checks that exactly the expected destination and prefetch events were emitted.
    pub(super) fn check_events(&self, effects: &Effects) -> CheckResult {
        let sorted = |changes: &[(ConnectionKey, Event)]| {
            let changes = changes
                .iter()
                .filter(|(_, event)| !matches!(event, Event::BranchCompleted { .. }));
            let mut changes: Vec<_> = changes.map(|change| format!("{change:?}")).collect();
            changes.sort();
            changes
        };
        let (actual, expected) = (
            sorted(&effects.notifications),
            sorted(&self.expected_events),
        );
        if actual != expected {
            violation!("events are {actual:?}, expected {expected:?}");
        }
        Ok(())
    }

    fn temporary(&self, destination: &Destination) -> Option<&Temporary> {
        self.temporaries
            .iter()
            .find(|temporary| temporary.destination == *destination)
    }

    fn notify_watchers(&mut self, destination: &Destination, exists: bool) {
        self.expected_events.extend(
            self.watchers
                .iter()
                .map(|watcher| (*watcher, destination_event(destination, exists))),
        );
    }
}

fn destination_event(destination: &Destination, exists: bool) -> Event {
    Event::DestinationChanged {
        destination: destination.clone(),
        exists,
    }
}
