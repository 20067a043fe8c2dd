//! Tests how the broker interacts with its store during store failures, paging and shutdown.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Waker};
use std::time::Duration;

use corriere_broker::internal::BrokerInternals;
use corriere_broker::{Broker, BrokerConfig};
use corriere_broker_simulation::FakeStore;
use corriere_broker_store::{
    Attempt, AttemptSlot, Completion, MessageStore, StoreError, StoreEvent, StoredId,
};
use corriere_core::provider::{
    AckKind, Command, DeliverySink, Event, Provider, ProviderError, Receipt, SendMessage, Subscribe,
};
use corriere_core::{
    Clock, DeliveryMode, Destination, DestinationKind, Message, ProducerId, SessionId,
    SubscriptionId, Timestamp, TransactionId,
};

use crate::support::*;

fn start_on(name: &str, memory_limit: u64) -> (Broker, Arc<FakeStore>) {
    let store = FakeStore::in_memory();
    let config = BrokerConfig {
        memory_limit,
        ..BrokerConfig::default()
    };
    let dyn_store = Arc::clone(&store) as Arc<dyn MessageStore>;
    (
        Broker::start(name, config, dyn_store, Clock::system()).unwrap(),
        store,
    )
}

fn large_message(sequence: u64) -> Message {
    let mut message = message(sequence);
    *message.body_mut().unwrap() = Message::from_bytes(vec![7; 3_000]).body().clone();
    message
}

#[tokio::test]
async fn broker_stops_and_pending_commands_fail_when_the_store_fails() {
    let (broker, store) = start_on("poisoned", 1 << 20);
    let (connection, sink) = connect("poisoned").await;
    let failed = tokio::spawn(broker.failed());
    store.hold_writes();
    let pending = connection.submit(send(message(1)));
    store.emit(StoreEvent::Failed(StoreError::Io(
        "fdatasync of 7.journal: no".to_owned(),
    )));
    let error = with_timeout(pending).await.unwrap_err();
    assert!(
        matches!(&error, ProviderError::Stopped { reason, .. } if reason.contains("7.journal")),
        "{error}"
    );
    assert_eq!(
        with_timeout(connection.submit(send(message(2)))).await,
        Err(error.clone())
    );
    assert_eq!(with_timeout(failed).await.unwrap(), error);
    assert!(sink.is_lost());

    let connect_error = broker
        .connect(options(None), Arc::new(Sink::default()))
        .await
        .unwrap_err();
    assert_eq!(connect_error, error);

    for completion in store.take_held() {
        completion.complete(Err(StoreError::Failed {
            reason: "no".into(),
        }));
    }
    broker.stop();
    assert_eq!(store.calls(), ["write", "close"]);
}

#[tokio::test]
async fn commit_with_an_unknown_outcome_is_not_reported_as_rolled_back() {
    let (broker, store) = start_on("in_doubt", 1 << 20);
    let (connection, _sink) = connect("in_doubt").await;
    let failed = tokio::spawn(broker.failed());
    store.hold_writes();
    let transaction = TransactionId::Local(1);
    drop(connection.submit(Command::Begin {
        transaction: transaction.clone(),
    }));
    let (producer, message) = (ProducerId(1), Arc::new(message(1)));
    let in_transaction = Some(transaction.clone());
    drop(connection.submit(Command::Send(SendMessage {
        producer,
        message,
        transaction: in_transaction,
        timeout: None,
    })));
    let commit = connection.submit(Command::Commit {
        transaction,
        one_phase: true,
    });

    // Both batches were written but the sync failed. The completions arrive before the `Failed`
    // event.
    let [sent, committed]: [Completion; 2] = store
        .take_held()
        .try_into()
        .map_err(|_| "two batches")
        .unwrap();
    let failure = StoreError::Failed {
        reason: "fdatasync of 7.journal: no".into(),
    };
    Completion::complete_all([(sent, Ok(())), (committed, Err(failure))]);
    let error = with_timeout(commit).await.unwrap_err();
    assert!(
        matches!(&error, ProviderError::Stopped { reason, .. } if reason.contains("7.journal")),
        "{error}"
    );

    store.emit(StoreEvent::Failed(StoreError::Io(
        "fdatasync of 7.journal: no".to_owned(),
    )));
    assert_eq!(
        with_timeout(failed).await.unwrap(),
        error,
        "only the first failure should be reported"
    );
}

#[tokio::test]
async fn graceful_stop_is_not_reported_as_a_broker_failure() {
    let (broker, store) = start_on("told", 1 << 20);
    let failed = tokio::spawn(broker.failed());
    broker.stop();
    broker.stop();
    assert_eq!(store.calls(), ["close"], "the store should be closed once");
    drop(broker);
    tokio::task::yield_now().await;
    assert!(!failed.is_finished());
    failed.abort();
}

#[tokio::test]
async fn stopping_the_broker_closes_the_store_after_all_writes_are_submitted() {
    let (broker, store) = start_on("orderly", 1 << 20);
    let (connection, _sink) = connect("orderly").await;
    for sequence in 1..=200 {
        drop(connection.submit(send(message(sequence))));
    }
    broker.stop();
    let calls = store.calls();
    assert_eq!(
        calls.iter().position(|call| *call == "close"),
        Some(calls.len() - 1)
    );
    assert_eq!(store.message_count(), 200);
}

#[tokio::test]
async fn broker_can_be_stopped_from_inside_a_delivery_callback() {
    #[derive(Debug)]
    struct StoppingSink(Broker);
    impl DeliverySink for StoppingSink {
        fn deliver(&self, _: Vec<corriere_core::provider::Dispatch>) {
            self.0.stop();
        }
        fn notify(&self, _: Event) {}
    }
    let (broker, store) = start_on("stops_itself", 1 << 20);
    let sink = Arc::new(StoppingSink(broker.clone()));
    let connection = broker.connect(options(None), sink).await.unwrap();
    open_sender(&*connection).await;
    open_consumer(&*connection).await;
    drop(connection.submit(send(message(1))));
    with_timeout(async {
        while store.calls().last() != Some(&"close") {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    })
    .await;
}

#[tokio::test]
async fn redelivery_attempt_is_stored_before_the_mark_delivered_command_completes() {
    let (_broker, store) = start_on("noted", 1 << 20);
    let (connection, _sink) = connect("noted").await;
    assert_eq!(
        with_timeout(connection.submit(send(message(1)))).await,
        DONE
    );
    assert_eq!(with_timeout(attempt_redelivery(&*connection)).await, DONE);
    let attempt = Attempt {
        stored: StoredId(1),
        delivery: 1,
    };
    assert_eq!(store.attempts(), [(AttemptSlot(0), Some(attempt))]);
}

fn is_pending(receipt: &mut Receipt) -> bool {
    Pin::new(receipt)
        .poll(&mut Context::from_waker(Waker::noop()))
        .is_pending()
}

#[tokio::test]
async fn stalled_dispatch_record_delays_only_the_consumer_that_depends_on_it() {
    let (_broker, store) = start_on("slow_marks", 1 << 20);
    let (connection, sink) = connect("slow_marks").await;
    let stall = store.stall_recording().await;
    let non_persistent = |sequence, destination: &Destination| {
        let mut message = message(sequence);
        message.headers_mut().delivery_mode = DeliveryMode::NonPersistent;
        message.headers_mut().destination = Some(destination.clone());
        send(message)
    };
    assert_eq!(
        with_timeout(connection.submit(send(message(1)))).await,
        DONE
    );
    assert_eq!(
        with_timeout(connection.submit(non_persistent(2, &orders()))).await,
        DONE
    );
    let mut reported = connection.submit(Command::SetPrefetch {
        subscription: SubscriptionId(1),
        prefetch: 10,
        extension: None,
    });

    // A consumer of a topic needs no record, even on the same connection and for a persistent
    // message.
    let prices = Destination::topic("prices").unwrap();
    let subscribe = Subscribe {
        subscription: SubscriptionId(2),
        destination: prices.clone(),
        ..subscription_request(10)
    };
    assert_eq!(
        with_timeout(connection.submit(Command::OpenSubscription(Box::new(subscribe)))).await,
        DONE
    );
    let mut price = message(4);
    price.headers_mut().destination = Some(prices.clone());
    for command in [non_persistent(3, &prices), send(message(5)), send(price)] {
        assert_eq!(with_timeout(connection.submit(command)).await, DONE);
    }
    sink.wait_for(2).await;
    let (other, _) = connect_sender("slow_marks").await;
    assert_eq!(with_timeout(other.submit(Command::Close)).await, DONE);
    assert_eq!(sink.sequences(), [3, 4]);
    assert!(
        is_pending(&mut reported),
        "a receipt must not overtake the deliveries that it promises"
    );

    drop(stall);
    assert_eq!(with_timeout(reported).await, DONE);
    assert_eq!(sink.sequences()[..4], [3, 4, 1, 2]);
    sink.wait_for(5).await;

    let stall = store.stall_recording().await;
    let mut marked = attempt_redelivery(&*connection);
    assert_eq!(
        with_timeout(connection.submit(non_persistent(6, &prices))).await,
        DONE
    );
    sink.wait_for(6).await;
    assert!(
        is_pending(&mut marked),
        "the handler must not run before its attempt is recorded"
    );
    drop(stall);
    assert_eq!(with_timeout(marked).await, DONE);
}

#[tokio::test]
async fn failed_broker_withholds_deliveries_whose_dispatch_is_not_recorded() {
    let (broker, store) = start_on("unrecorded", 1 << 20);
    let (connection, sink) = connect("unrecorded").await;
    let stall = store.stall_recording().await;
    assert_eq!(
        with_timeout(connection.submit(send(message(1)))).await,
        DONE
    );
    let held = connection.submit(acknowledge(1, AckKind::PossiblyDelivered));
    store.emit(StoreEvent::Failed(StoreError::Io(
        "lost the lease".to_owned(),
    )));
    assert!(with_timeout(held).await.unwrap_err().ends_connection());
    drop(stall);
    tokio::task::spawn_blocking(move || broker.stop())
        .await
        .unwrap();
    assert!(sink.is_lost() && sink.sequences().is_empty());
}

#[tokio::test]
async fn send_in_flight_during_an_outage_times_out_as_in_doubt() {
    let (store, clock) = (FakeStore::in_memory(), Clock::manual(Timestamp(1_000)));
    let config = BrokerConfig {
        send_timeout: Duration::from_secs(5),
        ..BrokerConfig::default()
    };
    let broker = Broker::start("outage", config, store.clone(), clock.clone()).unwrap();
    let (connection, _sink) = connect_sender("outage").await;
    store.hold_writes();
    let order = message(1);
    let mut in_flight = connection.submit(send(order.clone()));
    store.emit(StoreEvent::Unavailable {
        reason: "the database is unavailable".into(),
    });
    let (resent, blocked) = (
        connection.submit(send(order)),
        connection.submit(send(message(2))),
    );
    assert!(is_pending(&mut in_flight));
    clock.advance(Duration::from_secs(5));
    for receipt in [in_flight, resent] {
        assert!(matches!(
            with_timeout(receipt).await,
            Err(ProviderError::InDoubt { .. })
        ));
    }
    assert!(matches!(
        with_timeout(blocked).await,
        Err(ProviderError::StoreFull { .. })
    ));

    store.emit(StoreEvent::SpaceAvailable);
    let written = store.take_held();
    Completion::complete_all(written.into_iter().map(|completion| (completion, Ok(()))));
    assert_eq!(broker.counts(&orders()).unwrap().pending, 1);
}

#[tokio::test]
async fn browse_returns_pending_messages_in_order_without_consuming_them() {
    let (broker, store) = start_on("browsed", 10_000);
    let (connection, _sink) = connect_sender("browsed").await;
    for sequence in 1..=20 {
        assert_eq!(
            with_timeout(connection.submit(send(large_message(sequence)))).await,
            DONE
        );
    }

    assert!(broker.memory_used() <= 10_000);
    store.corrupt(StoredId(9));
    let before = broker.counts(&orders());
    let mut browse = broker.browse(&orders());
    assert_eq!(
        with_timeout(connection.submit(send(message(21)))).await,
        DONE,
        "send after opening the cursor"
    );

    let mut browsed = Vec::new();
    while let Some(message) = with_timeout(browse.next()).await {
        browsed.push(
            message
                .map(|message| message.headers().message_id.as_ref().unwrap().sequence)
                .ok(),
        );
    }

    let expected: Vec<_> = (1..=20)
        .map(|sequence| Some(sequence).filter(|sequence| *sequence != 9))
        .collect();
    assert_eq!(browsed, expected);
    let after = broker.counts(&orders());
    assert_eq!(
        after.map(|counts| counts.pending),
        before.map(|counts| counts.pending + 1)
    );
    assert_eq!(after.map(|counts| counts.in_flight), Some(0));

    let nothing = broker
        .browse(&Destination::queue("nowhere").unwrap())
        .next()
        .await;
    assert!(nothing.is_none());
}

#[tokio::test]
async fn consumer_skips_a_corrupt_paged_out_message_and_receives_all_other_messages() {
    let (broker, store) = start_on("backlog", 10_000);
    let (sender, _sink) = connect_sender("backlog").await;
    for sequence in 1..=30 {
        assert_eq!(
            with_timeout(sender.submit(send(large_message(sequence)))).await,
            DONE
        );
    }

    store.corrupt(StoredId(15));
    let (reader, sink) = connect("backlog").await;
    for number in 1..=29 {
        sink.wait_for(number).await;
        assert_eq!(
            with_timeout(reader.submit(acknowledge(number as u64, AckKind::Standard))).await,
            DONE
        );
    }

    let expected: Vec<_> = (1..=30).filter(|sequence| *sequence != 15).collect();
    assert_eq!(sink.sequences(), expected);
    assert_eq!(broker.counts(&orders()).unwrap().pending, 1);
    assert_eq!(broker.totals(&orders()).unwrap().acknowledged, 29);
}

#[tokio::test]
async fn browser_skips_a_corrupt_paged_out_message_and_sees_all_other_messages() {
    let (broker, store) = start_on("browser_backlog", 10_000);
    let (connection, sink) = connect_sender("browser_backlog").await;
    for sequence in 1..=30 {
        assert_eq!(
            with_timeout(connection.submit(send(large_message(sequence)))).await,
            DONE
        );
    }

    store.corrupt(StoredId(15));
    let (subscription, session) = (SubscriptionId(7), SessionId(1));
    let browse = Command::Browse {
        subscription,
        session,
        destination: orders(),
        selector: None,
    };
    assert_eq!(with_timeout(connection.submit(browse)).await, DONE);

    drop(connection.submit(Command::GrantCredit {
        subscription,
        credit: 500,
    }));
    assert_eq!(
        with_timeout(connection.submit(Command::Drain { subscription })).await,
        DONE
    );

    let expected: Vec<_> = (1..=30).filter(|sequence| *sequence != 15).collect();
    assert_eq!(sink.sequences(), expected);
    assert!(broker.memory_used() <= 10_000);
    let counts = broker.counts(&orders()).unwrap();
    assert_eq!((counts.pending, counts.in_flight), (30, 0));
}

#[tokio::test]
async fn messages_sent_to_a_temporary_destination_are_not_stored() {
    let (broker, store) = start_on("temporary", 10_000);
    let provider = corriere_core::provider::provider_for("vm", "//temporary").unwrap();
    let sink = Arc::new(Sink::default());
    let options = options(None);
    let name = format!("{}:1", options.connection);
    let connection = provider.connect(options, sink.clone()).await.unwrap();
    open_sender(&*connection).await;
    let replies = Destination::temporary(DestinationKind::Queue, &name).unwrap();
    with_timeout(connection.submit(Command::CreateTemporary {
        destination: replies.clone(),
    }))
    .await
    .unwrap();
    let mut reply = message(1);
    reply.headers_mut().destination = Some(replies.clone());
    assert!(reply.headers().is_persistent());
    assert_eq!(with_timeout(connection.submit(send(reply))).await, DONE);

    let consumer = Subscribe {
        destination: replies,
        ..subscription_request(10)
    };
    assert_eq!(
        with_timeout(connection.submit(Command::OpenSubscription(Box::new(consumer)))).await,
        DONE
    );
    assert_eq!(sink.sequences(), [1]);
    assert_eq!(with_timeout(attempt_redelivery(&*connection)).await, DONE);
    assert_eq!(
        with_timeout(connection.submit(acknowledge(1, AckKind::Standard))).await,
        DONE
    );
    drop(connection);
    assert!(broker.destinations().is_empty());
    assert!(store.calls().is_empty() && store.attempts().is_empty());
}
