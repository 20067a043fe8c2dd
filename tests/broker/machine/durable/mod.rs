//! Durable subscription tests and their harness helpers.

mod changes;
mod creation;
mod removal;
mod retention;
mod transactions;

use corriere_broker::DurableSubscription;
use corriere_broker::machine::{ConnectionKey, RequestId};
use corriere_core::provider::{Command, Confirmation, Subscribe, SubscriptionKind};
use corriere_core::{Destination, Message, SessionId, SubscriptionId};

use super::harness::*;

pub(crate) fn prices() -> Destination {
    Destination::topic("prices").unwrap()
}

pub(crate) fn unsubscribe(name: &str) -> Command {
    Command::Unsubscribe {
        name: name.into(),
        is_shared: false,
    }
}

impl Harness {
    /// Tries to open a durable consumer. Returns its handle and the broker's response.
    pub(crate) fn try_durable(
        &mut self,
        connection: ConnectionKey,
        name: &str,
        configure: impl FnOnce(&mut Subscribe),
    ) -> (Consumer, Outcome) {
        let session = self.session(connection);
        // The offset avoids collisions with other subscription ids.
        let subscription = SubscriptionId(session.0 + 10_000);
        let mut request = subscribe(session, subscription, &prices(), window(100));
        request.kind = SubscriptionKind::Durable(name.into());
        configure(&mut request);
        let outcome = self.call(connection, Command::OpenSubscription(Box::new(request)));
        (
            Consumer {
                connection,
                session,
                subscription,
            },
            outcome,
        )
    }

    /// Submits a subscribe request in session 1 for the durable subscription named `d`. `number` is
    /// the consumer's `SubscriptionId`.
    fn submit_durable(
        &mut self,
        connection: ConnectionKey,
        number: u64,
        configure: impl FnOnce(&mut Subscribe),
    ) -> RequestId {
        let mut request = subscribe(SessionId(1), SubscriptionId(number), &prices(), window(100));
        request.kind = SubscriptionKind::Durable("d".into());
        configure(&mut request);
        self.submit(connection, Command::OpenSubscription(Box::new(request)))
    }

    #[track_caller]
    pub(crate) fn durable(&mut self, connection: ConnectionKey, name: &str) -> Consumer {
        let (consumer, outcome) = self.try_durable(connection, name, |_| {});
        assert_eq!(outcome, Ok(Confirmation::Done));
        consumer
    }

    /// Opens a durable consumer and completes the store reads that page in its messages.
    fn durable_with_page_in(&mut self, connection: ConnectionKey, name: &str) -> Consumer {
        let session = self.session(connection);
        let subscription = SubscriptionId(session.0 + 10_000);
        let mut request = subscribe(session, subscription, &prices(), window(100));
        request.kind = SubscriptionKind::Durable(name.into());
        let request_id = self.submit(connection, Command::OpenSubscription(Box::new(request)));
        self.complete_loads();
        assert_eq!(self.outcome(request_id), Some(&Ok(Confirmation::Done)));
        Consumer {
            connection,
            session,
            subscription,
        }
    }

    /// Creates a durable subscription and leaves it without an active consumer.
    #[track_caller]
    pub(crate) fn create_offline_durable(&mut self, client_id: &str, name: &str) {
        let connection = self.connect_as(Some(client_id));
        let consumer = self.durable(connection, name);
        self.close(consumer, 0);
        self.call_ok(connection, Command::Close);
    }

    pub(crate) fn durable_info(&self, name: &str) -> DurableSubscription {
        let all = self.machine.durable_subscriptions();
        all.into_iter()
            .find(|info| &*info.name == name)
            .expect("durable subscription exists")
    }

    pub(crate) fn publish(
        &mut self,
        connection: ConnectionKey,
        sequences: impl IntoIterator<Item = u64>,
    ) {
        for sequence in sequences {
            let sent = self.send(connection, message(&prices(), sequence));
            assert_eq!(self.outcome(sent), Some(&Ok(Confirmation::Done)));
        }
    }
}

/// Builds a non-persistent message addressed to the `prices` topic.
fn transient(sequence: u64) -> Message {
    non_persistent(&prices(), sequence)
}
