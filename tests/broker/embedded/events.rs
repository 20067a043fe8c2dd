//! Tests of the order in which a client receives events, messages and command responses.

use std::sync::{Arc, Mutex};

use corriere_core::internal::ConnectionIdInternals;
use corriere_core::provider::{
    Command, Confirmation, DeliverySink, Dispatch, Event, ProviderConnection, provider_for,
};
use corriere_core::{ConnectionId, Destination, DestinationKind, SessionId, SubscriptionId};

use crate::support::*;

/// A sink that logs deliveries and events in order.
#[derive(Debug, Default)]
struct EventLog(Mutex<Vec<String>>);

impl DeliverySink for EventLog {
    fn deliver(&self, batch: Vec<Dispatch>) {
        let mut lines = self.0.lock().unwrap();
        lines.extend(batch.iter().map(|dispatch| {
            let id = dispatch.message.headers().message_id.as_ref().unwrap();
            format!("{} to {}", id.sequence, dispatch.subscription)
        }));
    }

    fn notify(&self, event: Event) {
        let line = match event {
            Event::BrowseEnded { subscription } => format!("end of {subscription}"),
            Event::DestinationChanged {
                destination,
                exists,
            } => {
                format!(
                    "{} {}",
                    destination.name(),
                    if exists { "created" } else { "deleted" }
                )
            }
            other => format!("{other:?}"),
        };
        self.0.lock().unwrap().push(line);
    }
}

impl EventLog {
    fn take(&self) -> Vec<String> {
        std::mem::take(&mut self.0.lock().unwrap())
    }
}

/// Opens a connection with the id `identity`, and creates session 1 and producer 1 on that
/// connection.
async fn connect_as(broker: &str, identity: &str) -> (Arc<dyn ProviderConnection>, Arc<EventLog>) {
    let log = Arc::new(EventLog::default());
    let provider = provider_for("vm", &format!("//{broker}")).unwrap();
    let sink = Arc::clone(&log) as Arc<dyn DeliverySink>;
    let options = corriere_core::provider::ConnectOptions {
        connection: ConnectionId::from_peer(identity),
        ..options(None)
    };
    let connection = provider.connect(options, sink).await.unwrap();
    open_sender(&*connection).await;
    (connection, log)
}

fn temporary(name: &str) -> Destination {
    Destination::temporary(DestinationKind::Queue, name).unwrap()
}

#[tokio::test]
async fn end_of_browse_event_arrives_between_the_last_message_and_the_command_response() {
    let _broker = start("browse_end");
    let (connection, log) = connect_as("browse_end", "ID:a").await;
    for sequence in 1..=3 {
        assert_eq!(
            with_timeout(connection.submit(send(message(sequence)))).await,
            DONE
        );
    }

    let (subscription, session) = (SubscriptionId(7), SessionId(1));
    let browse = Command::Browse {
        subscription,
        session,
        destination: orders(),
        selector: None,
    };
    assert_eq!(with_timeout(connection.submit(browse)).await, DONE);
    assert!(log.take().is_empty());
    assert_eq!(
        with_timeout(connection.submit(Command::GrantCredit {
            subscription,
            credit: 2
        }))
        .await,
        DONE
    );
    assert_eq!(log.take(), ["1 to 7", "2 to 7"]);
    assert_eq!(
        with_timeout(connection.submit(Command::GrantCredit {
            subscription,
            credit: 1
        }))
        .await,
        DONE
    );
    assert_eq!(log.take(), ["3 to 7", "end of 7"]);
}

#[tokio::test]
async fn temporary_destination_events_and_messages_arrive_in_order() {
    let _broker = start("watched");
    let (owner, _) = connect_as("watched", "ID:a").await;
    let (watcher, log) = connect_as("watched", "ID:b").await;
    let create = |name: &str| Command::CreateTemporary {
        destination: temporary(name),
    };
    assert_eq!(
        with_timeout(owner.submit(create("ID:a:1"))).await,
        Ok(Confirmation::Created(temporary("ID:a:1")))
    );

    open_consumer(&*watcher).await;
    assert_eq!(
        with_timeout(watcher.submit(Command::WatchEvents)).await,
        DONE
    );
    assert_eq!(log.take(), ["ID:a:1 created"]);

    // Submit both commands without waiting.
    owner.submit_oneway(create("ID:a:2"));
    owner.submit_oneway(send(message(1)));
    assert_eq!(
        with_timeout(owner.submit(Command::DeleteTemporary {
            destination: temporary("ID:a:1")
        }))
        .await,
        DONE
    );
    assert_eq!(log.take(), ["ID:a:2 created", "1 to 1", "ID:a:1 deleted"]);

    drop(owner);
    assert_eq!(
        with_timeout(watcher.submit(Command::Recover)).await,
        Ok(Confirmation::Recovered(Vec::new()))
    );
    assert_eq!(
        log.take(),
        ["ID:a:2 deleted"],
        "the destination should be deleted with its connection"
    );
    assert_eq!(
        with_timeout(watcher.submit(create("ID:b:1"))).await,
        Ok(Confirmation::Created(temporary("ID:b:1")))
    );
    assert_eq!(with_timeout(watcher.submit(Command::Close)).await, DONE);
    assert_eq!(
        log.take(),
        ["ID:b:1 created"],
        "no events should arrive after close"
    );
}
