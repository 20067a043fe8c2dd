//! Tests how the combiner handles re-entrant calls, its per-call work limit and store panics. The combiner is
//! the thread that is currently running the broker's queued work on behalf of all callers.

use std::cell::Cell;
use std::future::Future;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, mpsc};
use std::task::{Context, Wake, Waker};

use corriere_broker::fs::SimFileSystem;
use corriere_broker::journal::{JournalOptions, JournalStore};
use corriere_broker::store::{
    Completion, LoadCallback, MemoryStore, MessageStore, OpenedStore, ScanCallback, ScanRange, StoreError,
    StoreEvent, StoreWatcher, StoredId, WriteBatch,
};
use corriere_broker::{Broker, BrokerConfig};
use corriere_core::provider::{Command, DeliverySink, Dispatch, Event, Provider};
use corriere_core::{Clock, SubscriptionId};

use crate::support::*;

thread_local! {
    static FLUSH_DEPTH: Cell<usize> = const { Cell::new(0) };
}

/// A journal that records the maximum nesting depth of `flush`.
#[derive(Debug)]
struct DepthTrackingStore {
    journal: JournalStore,
    max_depth: Arc<AtomicUsize>,
}

impl MessageStore for DepthTrackingStore {
    fn open(&self, watcher: StoreWatcher) -> Result<OpenedStore, StoreError> {
        let mut opened = self.journal.open(watcher)?;
        let (flush, max_depth) = (opened.after_write.take().unwrap(), Arc::clone(&self.max_depth));
        opened.after_write = Some(Box::new(move || {
            FLUSH_DEPTH.set(FLUSH_DEPTH.get() + 1);
            max_depth.fetch_max(FLUSH_DEPTH.get(), Ordering::Relaxed);
            flush();
            FLUSH_DEPTH.set(FLUSH_DEPTH.get() - 1);
        }));
        Ok(opened)
    }

    fn write(&self, WriteBatch { operations: batch, .. }: WriteBatch, completion: Completion) {
        self.journal.write(batch.into(), completion);
    }

    fn load(&self, ids: Vec<StoredId>, completion: LoadCallback) {
        self.journal.load(ids, completion);
    }

    fn scan(&self, range: ScanRange, completion: ScanCallback) {
        self.journal.scan(range, completion);
    }

    fn close(&self) -> Result<(), StoreError> {
        self.journal.close()
    }
}

#[tokio::test]
async fn acknowledging_inside_a_delivery_callback_does_not_flush_the_store_recursively() {
    const BACKLOG: usize = 4_000;
    let mut unsynced = JournalOptions::new("data/broker");
    unsynced.sync_on_write = false;
    let journal = JournalStore::open(Arc::new(SimFileSystem::new()), unsynced).unwrap();
    let store = Arc::new(DepthTrackingStore { journal, max_depth: Arc::default() });
    let dyn_store = Arc::clone(&store) as Arc<dyn MessageStore>;
    let broker = Broker::start("led", BrokerConfig::default(), dyn_store, Clock::system()).unwrap();
    let (sender, _) = connect_sender("led").await;
    let receipts: Vec<_> = (0..BACKLOG).map(|number| sender.submit(send(message(number as u64)))).collect();
    for receipt in receipts {
        assert_eq!(with_timeout(receipt).await, DONE);
    }
    let sink = Arc::new(Sink::default());
    let connection = broker.connect(options(None), Arc::clone(&sink) as Arc<dyn DeliverySink>).await.unwrap();
    sink.ack_connection.set(Arc::downgrade(&connection)).unwrap();
    open_sender(&*connection).await;
    drop(connection.submit(Command::OpenSubscription(Box::new(subscription_request(1)))));
    let delivered_inline = sink.sequences().len();
    assert!(delivered_inline < BACKLOG / 2, "a single call delivered {delivered_inline} messages");
    sink.wait_for(BACKLOG).await;
    assert_eq!(store.max_depth.load(Ordering::Relaxed), 1);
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

/// Spawns a thread that blocks while processing the broker's inbox, so that later commands stay queued. Send
/// on the returned channel to unblock the thread.
async fn block_combiner(broker: &Broker) -> (mpsc::Sender<()>, std::thread::JoinHandle<()>) {
    let (release, gate) = mpsc::channel();
    let sink = Arc::new(BlockingSink { gate: Mutex::new(Some(gate)), entered: AtomicBool::new(false) });
    let connection = broker.connect(options(None), Arc::clone(&sink) as Arc<dyn DeliverySink>).await.unwrap();
    open_sender(&*connection).await;
    open_consumer(&*connection).await;
    let combiner = std::thread::spawn(move || drop(connection.submit(send(message(1)))));
    with_timeout(async {
        while !sink.entered.load(Ordering::Acquire) {
            tokio::task::yield_now().await;
        }
    })
    .await;
    (release, combiner)
}

#[tokio::test]
async fn queued_close_command_succeeds_even_if_the_connection_is_dropped() {
    let broker = start("closed_and_dropped");
    let (other, _sink) = connect_sender("closed_and_dropped").await;
    let (release, combiner) = block_combiner(&broker).await;
    let receipt = other.submit(Command::Close);
    drop(other);
    release.send(()).unwrap();
    combiner.join().unwrap();
    assert_eq!(with_timeout(receipt).await, DONE);
}

/// A store that panics the first time it records a delivery attempt.
#[derive(Debug, Default)]
struct PanickingAttemptStore(Arc<AtomicBool>);

impl MessageStore for PanickingAttemptStore {
    fn open(&self, _: StoreWatcher) -> Result<OpenedStore, StoreError> {
        let has_panicked = Arc::clone(&self.0);
        let record = move |_, _| assert!(has_panicked.swap(true, Ordering::Relaxed), "injected store panic");
        Ok(OpenedStore { attempts: Some(Box::new(record)), ..OpenedStore::default() })
    }

    fn write(&self, _: WriteBatch, completion: Completion) {
        completion.complete(Ok(()));
    }

    fn load(&self, ids: Vec<StoredId>, completion: LoadCallback) {
        MemoryStore.load(ids, completion);
    }

    fn scan(&self, range: ScanRange, completion: ScanCallback) {
        MemoryStore.scan(range, completion);
    }

    fn close(&self) -> Result<(), StoreError> {
        Ok(())
    }
}

#[tokio::test]
async fn broker_stops_if_the_store_panics_while_recording_a_delivery_attempt() {
    for (name, has_token) in [("attempt", false), ("attempt_with_token", true)] {
        let store = Arc::new(PanickingAttemptStore::default());
        let broker = Broker::start(name, BrokerConfig::default(), store, Clock::system()).unwrap();
        let (connection, sink) = connect(name).await;
        assert_eq!(with_timeout(connection.submit(send(message(1)))).await, DONE);
        sink.wait_for(1).await;
        let token = sink.deliveries.lock().unwrap()[0].token.filter(|_| has_token);
        connection.submit_oneway(Command::MarkDelivered {
            subscription: SubscriptionId(1),
            number: 1,
            token,
        });
        let failure = with_timeout(broker.failed()).await;
        assert!(failure.to_string().contains("message store panicked"), "{failure}");
        assert_eq!(with_timeout(connection.submit(send(message(2)))).await, Err(failure));
    }
}

/// A store that keeps the broker's event callback, so that the test can raise store events.
#[derive(Default)]
struct WatchableStore(Mutex<Option<StoreWatcher>>);

impl std::fmt::Debug for WatchableStore {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("WatchableStore")
    }
}

impl MessageStore for WatchableStore {
    fn open(&self, watcher: StoreWatcher) -> Result<OpenedStore, StoreError> {
        *self.0.lock().unwrap() = Some(watcher);
        Ok(OpenedStore::default())
    }

    fn write(&self, _: WriteBatch, completion: Completion) {
        completion.complete(Ok(()));
    }

    fn load(&self, ids: Vec<StoredId>, completion: LoadCallback) {
        MemoryStore.load(ids, completion);
    }

    fn scan(&self, range: ScanRange, completion: ScanCallback) {
        MemoryStore.scan(range, completion);
    }

    fn close(&self) -> Result<(), StoreError> {
        Ok(())
    }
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
async fn waker_can_call_the_broker_without_deadlock_when_the_broker_fails() {
    let store = Arc::new(WatchableStore::default());
    let dyn_store = Arc::clone(&store) as Arc<dyn MessageStore>;
    let broker = Broker::start("failed_told", BrokerConfig::default(), dyn_store, Clock::system()).unwrap();
    let mut failed = Box::pin(broker.failed());
    let (sender, woken) = mpsc::channel();
    let waker = Waker::from(Arc::new(QueryingWaker(broker.clone(), sender)));
    assert!(failed.as_mut().poll(&mut Context::from_waker(&waker)).is_pending());
    std::thread::spawn(move || {
        let watcher = store.0.lock().unwrap().take().unwrap();
        watcher(StoreEvent::Failed(StoreError::Io("no".into())));
    });
    woken.recv_timeout(std::time::Duration::from_secs(40)).expect("the waker should not deadlock");
}
