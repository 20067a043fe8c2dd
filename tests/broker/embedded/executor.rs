//! Tests which threads execute the broker's effects, and what happens when an effect blocks or
//! panics.

use std::future::Future;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, mpsc};
use std::task::{Context, Wake, Waker};

use corriere_broker::internal::BrokerInternals;
use corriere_broker::{Broker, BrokerConfig};
use corriere_broker_journal::{JournalOptions, JournalStore};
use corriere_broker_simulation::{FakeStore, SimFileSystem};
use corriere_broker_store::{MessageStore, StoreError, StoreEvent};
use corriere_core::Clock;
use corriere_core::provider::{AckKind, Command, DeliverySink, Dispatch, Event, Provider};

use crate::support::*;

/// Uses a single-threaded tokio runtime. A broker call that blocked on the stalled disk would
/// therefore also block the test code that resumes the disk, and the test would fail.
#[tokio::test]
async fn stalled_disk_does_not_block_the_tokio_worker() {
    let files = SimFileSystem::new();
    let store =
        JournalStore::open(Arc::new(files.clone()), JournalOptions::new("data/broker")).unwrap();
    let broker = Broker::start(
        "stalled",
        BrokerConfig::default(),
        Arc::new(store),
        Clock::system(),
    )
    .unwrap();
    let (connection, sink) = connect("stalled").await;
    for sequence in 1..=11 {
        assert_eq!(
            with_timeout(connection.submit(send(message(sequence)))).await,
            DONE
        );
    }

    // A send is confirmed before the dispatch of its message is recorded.
    sink.wait_for(10).await;
    let ((stalled, has_stalled), (resume, resumed)) = (mpsc::channel(), mpsc::channel());
    let disk = std::thread::spawn(move || {
        files.stall(|| {
            stalled.send(()).unwrap();
            resumed.recv_timeout(std::time::Duration::from_secs(60))
        })
    });
    has_stalled.recv().unwrap();
    let receipts = [
        connection.submit(send(message(12))),
        connection.submit(acknowledge(2, AckKind::Individual)),
        attempt_redelivery(&*connection),
    ];
    tokio::task::yield_now().await;
    assert_eq!(broker.counts(&orders()).unwrap().acknowledged, 1);
    assert_eq!(
        sink.sequences().len(),
        10,
        "a delivery must wait until its dispatch is recorded"
    );

    resume
        .send(())
        .expect("the worker should not have waited for the disk");
    disk.join().unwrap().unwrap();
    for receipt in receipts {
        assert_eq!(with_timeout(receipt).await, DONE);
    }
    sink.wait_for(12).await;
    broker.stop();
}

/// A delivery sink that blocks on the first message until the test unblocks it.
#[derive(Debug)]
struct BlockingSink {
    gate: Mutex<Option<mpsc::Receiver<()>>>,
    entered: AtomicBool,
}

impl DeliverySink for BlockingSink {
    fn deliver(&self, _: Vec<Dispatch>) {
        if let Some(gate) = self.gate.lock().unwrap().take() {
            self.entered.store(true, Ordering::Release);
            let _ = gate.recv();
        }
    }

    fn notify(&self, _: Event) {}
}

/// Spawns a thread that blocks while executing an effect, so that later effects stay queued. Send
/// on the returned channel to unblock the thread.
async fn block_executor(broker: &Broker) -> (mpsc::Sender<()>, std::thread::JoinHandle<()>) {
    let (release, gate) = mpsc::channel();
    let sink = Arc::new(BlockingSink {
        gate: Mutex::new(Some(gate)),
        entered: AtomicBool::new(false),
    });
    let connection = broker
        .connect(options(None), Arc::clone(&sink) as Arc<dyn DeliverySink>)
        .await
        .unwrap();
    open_sender(&*connection).await;
    open_consumer(&*connection).await;
    let executor = std::thread::spawn(move || drop(connection.submit(send(message(1)))));
    with_timeout(async {
        while !sink.entered.load(Ordering::Acquire) {
            tokio::task::yield_now().await;
        }
    })
    .await;
    (release, executor)
}

#[tokio::test]
async fn queued_close_command_succeeds_even_if_the_connection_is_dropped() {
    let broker = start("closed_and_dropped");
    let (other, _sink) = connect_sender("closed_and_dropped").await;
    let (release, executor) = block_executor(&broker).await;
    let receipt = other.submit(Command::Close);
    drop(other);
    release.send(()).unwrap();
    executor.join().unwrap();
    assert_eq!(with_timeout(receipt).await, DONE);
}

#[tokio::test]
async fn broker_stops_if_the_store_panics_while_recording_a_delivery_attempt() {
    let name = "attempt";
    let store = FakeStore::in_memory();
    store.panic_on_attempt();
    let broker = Broker::start(name, BrokerConfig::default(), store, Clock::system()).unwrap();
    let (connection, sink) = connect(name).await;
    assert_eq!(
        with_timeout(connection.submit(send(message(1)))).await,
        DONE
    );
    sink.wait_for(1).await;
    drop(attempt_redelivery(&*connection));
    let failure = with_timeout(broker.failed()).await;
    assert!(
        failure.to_string().contains("message store panicked"),
        "{failure}"
    );
    assert_eq!(
        with_timeout(connection.submit(send(message(2)))).await,
        Err(failure)
    );
}

/// A waker that calls back into the broker.
struct QueryingWaker(Broker, mpsc::Sender<()>);

impl Wake for QueryingWaker {
    fn wake(self: Arc<Self>) {
        let _ = self.0.destinations();
        let _ = self.1.send(());
    }
}

#[tokio::test]
async fn broker_failure_does_not_deadlock_if_a_waker_calls_back_into_the_broker() {
    let store = FakeStore::in_memory();
    let dyn_store = Arc::clone(&store) as Arc<dyn MessageStore>;
    let broker = Broker::start(
        "failed_told",
        BrokerConfig::default(),
        dyn_store,
        Clock::system(),
    )
    .unwrap();
    let mut failed = Box::pin(broker.failed());
    let (sender, woken) = mpsc::channel();
    let waker = Waker::from(Arc::new(QueryingWaker(broker.clone(), sender)));
    assert!(
        failed
            .as_mut()
            .poll(&mut Context::from_waker(&waker))
            .is_pending()
    );

    std::thread::spawn(move || store.emit(StoreEvent::Failed(StoreError::Io("no".into()))));
    woken
        .recv_timeout(std::time::Duration::from_secs(40))
        .expect("the waker should not deadlock");
}
