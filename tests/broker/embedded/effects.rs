//! Tests how the broker executes the state machine's effects (deliveries, command responses and
//! store writes). Covers execution order, re-entrant callbacks and panics.

use std::cell::Cell;
use std::future::Future;
use std::pin::{Pin, pin};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, OnceLock, Weak};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use corriere_broker::internal::{BrokerInternals, DestinationStatsInternals};
use corriere_broker::{Broker, BrokerConfig};
use corriere_broker_simulation::FakeStore;
use corriere_broker_store::{MemoryStore, MessageStore, StoreError};
use corriere_core::provider::{
    AckKind, Command, DeliverySink, Dispatch, Event, Provider, ProviderConnection, ProviderError,
    Receipt,
};
use corriere_core::{Clock, DeliveryMode};
use corriere_tests::short_or_full;

use crate::support::*;

/// A waker that calls back into the broker, as an executor might if it polls tasks inside `wake`.
/// The flag is set once the call has returned.
struct QueryingWaker(Broker, AtomicBool);

impl std::task::Wake for QueryingWaker {
    fn wake(self: Arc<Self>) {
        let _ = self.0.destinations();
        self.1.store(true, Ordering::Relaxed);
    }
}

#[tokio::test]
async fn waker_can_call_the_broker_without_deadlock_when_the_connection_is_lost() {
    for stops in [true, false] {
        let name = format!("asks_{stops}");
        let store = FakeStore::stalled() as Arc<dyn MessageStore>;
        let broker = Broker::start(&name, BrokerConfig::default(), store, Clock::system()).unwrap();
        let (connection, _sink) = connect(&name).await;
        let mut receipt = pin!(connection.submit(send(message(1))));
        let querying = Arc::new(QueryingWaker(broker.clone(), AtomicBool::new(false)));
        let waker = Waker::from(Arc::clone(&querying));
        assert!(
            receipt
                .as_mut()
                .poll(&mut Context::from_waker(&waker))
                .is_pending()
        );
        // Use a separate thread, so that a deadlock fails the test instead of hanging it.
        let closer = std::thread::spawn(move || {
            if stops {
                broker.stop();
            } else {
                drop(connection);
            }
        });
        with_timeout(async {
            while !closer.is_finished() {
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
        })
        .await;
        assert!(querying.1.load(Ordering::Relaxed));
        assert_eq!(
            with_timeout(receipt).await,
            Err(ProviderError::ConnectionLost)
        );
    }
}

#[tokio::test]
async fn dropping_a_connection_requeues_its_unacknowledged_messages() {
    let _broker = start("dropped");
    let (connection, sink) = connect("dropped").await;
    assert_eq!(connection.submit(send(message(1))).await, DONE);
    assert_eq!(sink.sequences(), [1]);
    drop(connection);
    let (_next, sink) = connect("dropped").await;
    assert_eq!(
        sink.sequences(),
        [1],
        "the drop should requeue the message synchronously"
    );
}

#[tokio::test]
async fn message_can_be_acknowledged_from_inside_the_delivery_callback() {
    let broker = start("calls_back");
    let (connection, sink) = connect("calls_back").await;
    sink.ack_connection
        .set(Arc::downgrade(&connection))
        .unwrap();
    for sequence in 1..=100 {
        assert_eq!(
            with_timeout(connection.submit(send(message(sequence)))).await,
            DONE
        );
    }
    assert_eq!(sink.sequences(), (1..=100).collect::<Vec<_>>());
    assert_eq!(broker.counts(&orders()).unwrap().acknowledged, 100);
}

#[tokio::test]
async fn messages_sent_from_a_delivery_callback_arrive_in_order() {
    #[derive(Debug, Default)]
    struct Echo {
        connection: OnceLock<Weak<dyn ProviderConnection>>,
        inner: Sink,
    }
    impl DeliverySink for Echo {
        fn deliver(&self, batch: Vec<Dispatch>) {
            self.inner.deliver(batch);
            if self.inner.sequences() == [1] {
                let connection = self.connection.get().and_then(Weak::upgrade).unwrap();
                for sequence in 2..=4 {
                    let mut message = message(sequence);
                    message.headers_mut().delivery_mode = DeliveryMode::NonPersistent;
                    drop(connection.submit(send(message)));
                }
            }
        }
        fn notify(&self, _: Event) {}
    }
    let broker = start("echo");
    let sink = Arc::new(Echo::default());
    let connection = broker
        .connect(options(None), Arc::clone(&sink) as Arc<dyn DeliverySink>)
        .await
        .unwrap();
    sink.connection.set(Arc::downgrade(&connection)).unwrap();
    open_sender(&*connection).await;
    open_consumer(&*connection).await;
    assert_eq!(
        with_timeout(connection.submit(send(message(1)))).await,
        DONE
    );
    sink.inner.wait_for(4).await;
    assert_eq!(sink.inner.sequences(), [1, 2, 3, 4]);
}

#[tokio::test]
async fn burst_of_non_persistent_sends_is_delivered_as_one_batch() {
    let broker = start("burst");
    let (connection, sink) = Relay::connect(&broker, 0).await;
    DELIVERIES.set(0);
    for sequence in 1..=5 {
        let mut message = message(sequence);
        message.headers_mut().delivery_mode = DeliveryMode::NonPersistent;
        assert_eq!(connection.submit(send(message)).await, DONE);
    }
    sink.arrived.wait_for(5).await;
    assert_eq!(DELIVERIES.get(), 1);
}

/// Upper bound on the number of deliveries that one `submit` call may perform. A call executes at
/// most 256 work items, and each delivery in these tests needs three. The extra 10 allow for one
/// prefetch window.
const MAX_DELIVERIES_PER_CALL: u64 = 256 / 3 + 10;

thread_local! {
    /// Number of deliveries made on this thread since the last reset.
    static DELIVERIES: Cell<u64> = const { Cell::new(0) };
}

/// A sink that acknowledges each message and then sends the next message, until the sequence number
/// reaches `last`.
#[derive(Debug)]
struct Relay {
    last: u64,
    connection: OnceLock<Weak<dyn ProviderConnection>>,
    arrived: Sink,
}

impl Relay {
    async fn connect(broker: &Broker, last: u64) -> (Arc<dyn ProviderConnection>, Arc<Self>) {
        let sink = Arc::new(Self {
            last,
            connection: OnceLock::new(),
            arrived: Sink::default(),
        });
        let dyn_sink = Arc::clone(&sink) as Arc<dyn DeliverySink>;
        let connection = broker.connect(options(None), dyn_sink).await.unwrap();
        sink.connection.set(Arc::downgrade(&connection)).unwrap();
        open_sender(&*connection).await;
        open_consumer(&*connection).await;
        (connection, sink)
    }
}

impl DeliverySink for Relay {
    fn deliver(&self, batch: Vec<Dispatch>) {
        DELIVERIES.set(DELIVERIES.get() + 1);
        let connection = self.connection.get().and_then(Weak::upgrade).unwrap();
        for dispatch in &batch {
            drop(connection.submit(acknowledge(dispatch.number, AckKind::Standard)));
            let sequence = dispatch
                .message
                .headers()
                .message_id
                .as_ref()
                .unwrap()
                .sequence;
            if sequence < self.last {
                drop(connection.submit(send(message(sequence + 1))));
            }
        }
        self.arrived.deliver(batch);
    }

    fn notify(&self, _: Event) {}
}

#[tokio::test]
async fn each_submit_call_runs_a_bounded_number_of_delivery_callbacks() {
    let count = short_or_full(2_000, 10_000);
    let broker = start("relay");
    let (connection, sink) = Relay::connect(&broker, count).await;
    DELIVERIES.set(0);
    assert_eq!(
        with_timeout(connection.submit(send(message(1)))).await,
        DONE
    );
    assert!(
        DELIVERIES.get() <= MAX_DELIVERIES_PER_CALL,
        "{}",
        DELIVERIES.get()
    );
    sink.arrived.wait_for(count as usize).await;
    assert_eq!(sink.arrived.sequences(), (1..=count).collect::<Vec<_>>());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn submit_call_does_a_bounded_amount_of_work_under_contention() {
    let broker = start("turns");
    let (_reader, sink) = Relay::connect(&broker, 0).await;
    let mut threads = Vec::new();
    for producer in 0..4_u64 {
        let (connection, _sink) = connect_sender("turns").await;
        threads.push(std::thread::spawn(move || {
            let mut max = 0;
            let receipts: Vec<_> = (0..2_000)
                .map(|number| {
                    DELIVERIES.set(0);
                    let receipt = connection.submit(send(message(producer * 10_000 + number)));
                    max = max.max(DELIVERIES.get());
                    receipt
                })
                .collect();
            (max, receipts, connection)
        }));
    }

    for thread in threads {
        let (max, receipts, _connection) = thread.join().unwrap();
        assert!(max <= MAX_DELIVERIES_PER_CALL, "{max}");
        for receipt in receipts {
            assert_eq!(with_timeout(receipt).await, DONE);
        }
    }
    sink.arrived.wait_for(8_000).await;
}

#[tokio::test]
async fn send_completes_only_after_the_delivery_callback_has_run() {
    let broker = start("ready_last");
    let (relay, sink) = Relay::connect(&broker, 1_000).await;
    let mut receipts = vec![relay.submit(send(message(1)))];
    // Each call's delivery is queued after the work left over from the previous call.
    for number in 2..=50 {
        let sequence = number * 10_000;
        receipts.push(relay.submit(send(message(sequence))));
        let mut receipt = receipts.pop().unwrap();
        match Pin::new(&mut receipt).poll(&mut Context::from_waker(Waker::noop())) {
            Poll::Ready(outcome) => {
                assert_eq!(outcome, DONE);
                assert!(
                    sink.arrived.sequences().contains(&sequence),
                    "{sequence} was confirmed before it was delivered"
                );
            }
            Poll::Pending => receipts.push(receipt),
        }
    }
    for receipt in receipts {
        assert_eq!(with_timeout(receipt).await, DONE);
    }
}

#[tokio::test]
async fn close_succeeds_if_only_the_delivery_sink_keeps_the_connection_alive() {
    #[derive(Debug)]
    struct Cycle(Mutex<Option<Arc<dyn ProviderConnection>>>);
    impl DeliverySink for Cycle {
        fn deliver(&self, _: Vec<Dispatch>) {}
        fn notify(&self, _: Event) {}
    }
    let broker = start("cycle");
    let sink = Arc::new(Cycle(Mutex::new(None)));
    let connection = broker
        .connect(options(None), Arc::clone(&sink) as Arc<dyn DeliverySink>)
        .await
        .unwrap();
    *sink.0.lock().unwrap() = Some(Arc::clone(&connection));
    drop(sink);
    let close = connection.submit(Command::Close);
    drop(connection);
    assert_eq!(with_timeout(close).await, DONE);
}

#[tokio::test]
async fn panic_in_a_delivery_sink_drops_the_connection_and_requeues_unacked_messages() {
    let broker = start("panicking_sink");
    let (bad, bad_sink) = connect("panicking_sink").await;
    let (good, sink) = connect("panicking_sink").await;
    bad_sink.panics.store(true, Ordering::Relaxed);
    for sequence in 1..=2 {
        assert_eq!(
            with_timeout(good.submit(send(message(sequence)))).await,
            DONE
        );
    }

    let mut sequences = sink.sequences();
    sequences.sort_unstable();
    assert_eq!(
        sequences,
        [1, 2],
        "the healthy consumer should receive both messages"
    );
    assert_eq!(
        broker.counts(&orders()).unwrap().redelivered,
        0,
        "the message never reached the application"
    );
    assert!(bad_sink.is_lost());
    assert_eq!(
        with_timeout(bad.submit(send(message(3)))).await,
        Err(ProviderError::ConnectionLost)
    );
}

#[tokio::test]
async fn pending_commands_do_not_hang_when_the_delivery_sink_panics() {
    let store = FakeStore::stalled();
    let dyn_store = Arc::clone(&store) as Arc<dyn MessageStore>;
    let _broker = Broker::start(
        "own_panic",
        BrokerConfig::default(),
        dyn_store,
        Clock::system(),
    )
    .unwrap();
    let (bad, sink) = connect("own_panic").await;
    sink.panics.store(true, Ordering::Relaxed);
    let stored = bad.submit(send(message(1)));
    let mut transient = message(2);
    transient.headers_mut().delivery_mode = DeliveryMode::NonPersistent;
    assert_eq!(
        with_timeout(bad.submit(send(transient))).await,
        DONE,
        "sent before its delivery failed"
    );
    assert_eq!(
        with_timeout(stored).await,
        Err(ProviderError::ConnectionLost)
    );
    store.complete_held(&Ok(()));
}

#[tokio::test]
async fn send_fails_and_broker_stops_if_the_store_panics() {
    let store = FakeStore::around(MemoryStore);
    store.panic_on_write();
    let broker = Broker::start(
        "panicking_store",
        BrokerConfig::default(),
        store,
        Clock::system(),
    )
    .unwrap();
    let (connection, _sink) = connect("panicking_store").await;
    assert_eq!(
        with_timeout(connection.submit(send(message(1)))).await,
        Err(with_timeout(broker.failed()).await)
    );
}

#[tokio::test]
async fn store_can_complete_writes_on_another_thread() {
    let store = FakeStore::stalled();
    let dyn_store = Arc::clone(&store) as Arc<dyn MessageStore>;
    let _broker = Broker::start(
        "slow_store",
        BrokerConfig::default(),
        dyn_store,
        Clock::system(),
    )
    .unwrap();
    let (connection, sink) = connect("slow_store").await;
    let receipts: Vec<Receipt> = (1..=3)
        .map(|sequence| connection.submit(send(message(sequence))))
        .collect();
    assert!(sink.sequences().is_empty());

    std::thread::spawn({
        let store = Arc::clone(&store);
        move || store.complete_held(&Ok(()))
    })
    .join()
    .unwrap();
    for receipt in receipts {
        assert_eq!(with_timeout(receipt).await, DONE);
    }

    assert_eq!(sink.sequences(), [1, 2, 3]);
    let receipt = connection.submit(send(message(4)));
    store.complete_held(&Err(StoreError::Io("disk is full".to_owned())));
    assert!(matches!(
        with_timeout(receipt).await,
        Err(ProviderError::Store { .. })
    ));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn messages_from_concurrent_producers_all_arrive_in_per_producer_order() {
    let broker = start("crowd");
    let (reader, sink) = connect("crowd").await;
    sink.ack_connection.set(Arc::downgrade(&reader)).unwrap();
    let mut senders = Vec::new();
    for producer in 0..4_u64 {
        senders.push(tokio::spawn(async move {
            let (connection, _sink) = connect_sender("crowd").await;
            for number in 0..500 {
                assert_eq!(
                    with_timeout(connection.submit(send(message(producer * 1_000 + number)))).await,
                    DONE
                );
            }
        }));
    }

    for sender in senders {
        sender.await.unwrap();
    }
    sink.wait_for(2_000).await;
    for producer in 0..4 {
        let own: Vec<_> = sink
            .sequences()
            .into_iter()
            .filter(|sequence| sequence / 1_000 == producer)
            .collect();
        assert_eq!(
            own,
            (0..500)
                .map(|number| producer * 1_000 + number)
                .collect::<Vec<_>>()
        );
    }
    assert!(broker.counts(&orders()).unwrap().are_conserved());
}
