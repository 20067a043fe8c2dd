//! White-box tests of the broker runtime.

use std::pin::pin;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Waker};

use corriere_broker_store::MemoryStore;
use corriere_core::provider::{
    AcknowledgeMode, Credit, Cursor, Dispatch, Event, SendMessage, Subscribe, SubscriptionKind,
    SubscriptionOptions,
};
use corriere_core::{
    ConnectionId, DeliveryMode, Destination, Message, MessageId, ProducerId, SessionId,
    SubscriptionId, Timestamp,
};

use super::*;

#[derive(Debug)]
struct NullSink;

impl DeliverySink for NullSink {
    fn deliver(&self, _: Vec<Dispatch>) {}
    fn notify(&self, _: Event) {}
}

#[test]
fn connecting_to_a_failed_broker_returns_the_failure_reason() {
    let runtime = BrokerRuntime::new(
        "failed",
        BrokerConfig::default(),
        Arc::new(MemoryStore),
        Clock::system(),
    )
    .unwrap();
    let connection = runtime.connect(options(), Arc::new(NullSink)).unwrap();
    let reason = "internal error (this is a bug): no entry found";
    runtime.fail(&mut runtime.lock(), reason.to_owned());
    let error = runtime.connect(options(), Arc::new(NullSink)).unwrap_err();
    assert_eq!(
        error.to_string(),
        "broker `failed` has stopped: internal error (this is a bug): no entry found"
    );
    drop(runtime.submit(connection, Command::Close));
}

/// A delivery sink that blocks on the first message until the test unblocks it.
#[derive(Debug)]
struct BlockingSink {
    gate: Mutex<Option<mpsc::Receiver<()>>>,
    entered: AtomicBool,
}

impl DeliverySink for BlockingSink {
    fn deliver(&self, _: Vec<Dispatch>) {
        let gate = self.gate.lock().take();
        if let Some(gate) = gate {
            self.entered.store(true, Ordering::Release);
            let _ = gate.recv();
        }
    }

    fn notify(&self, _: Event) {}
}

fn options() -> ConnectOptions {
    ConnectOptions::new(ConnectionId::unique())
}

/// Builds a send command. `expires_in` is in milliseconds.
fn send(runtime: &BrokerRuntime, queue: &str, expires_in: Option<u64>) -> Command {
    let mut message = Message::from_text("body");
    let headers = message.headers_mut();
    headers.destination = Some(Destination::queue(queue).unwrap());
    headers.message_id = Some(MessageId::new(queue.into(), 1));
    headers.timestamp = runtime.now().wall();
    headers.expiration =
        expires_in.map(|milliseconds| Timestamp(runtime.now().wall().0 + milliseconds));
    let message = Arc::new(message);
    Command::Send(SendMessage {
        producer: ProducerId(1),
        message,
        transaction: None,
        timeout: None,
    })
}

/// Starts a runtime and a thread that blocks while executing one of the runtime's effects. Returns
/// the runtime, a sender that unblocks the thread, and the thread's join handle.
fn runtime_with_blocked_executor(
    name: &str,
) -> (Arc<BrokerRuntime>, mpsc::Sender<()>, thread::JoinHandle<()>) {
    let runtime = BrokerRuntime::new(
        name,
        BrokerConfig::default(),
        Arc::new(MemoryStore),
        Clock::system(),
    )
    .unwrap();
    let (release, gate) = mpsc::channel();
    let sink = Arc::new(BlockingSink {
        gate: Mutex::new(Some(gate)),
        entered: AtomicBool::new(false),
    });
    let connection = runtime
        .connect(options(), Arc::clone(&sink) as Arc<dyn DeliverySink>)
        .unwrap();
    let (session, producer) = (SessionId(1), ProducerId(1));
    let subscribe = Subscribe {
        subscription: SubscriptionId(1),
        session,
        destination: Destination::queue("orders").unwrap(),
        credit: Credit::Window {
            prefetch: 10,
            extension: None,
        },
        selector: None,
        is_exclusive: false,
        priority: 0,
        no_local: false,
        is_default_credit: false,
        kind: SubscriptionKind::Unnamed,
        is_retroactive: false,
        redelivery: None,
        cursor: Cursor::default(),
        options: SubscriptionOptions::default(),
    };
    for command in [
        Command::OpenSession {
            session,
            mode: AcknowledgeMode::Auto,
        },
        Command::OpenProducer {
            producer,
            session,
            identity: "p".into(),
            destination: None,
        },
        Command::OpenSubscription(Box::new(subscribe)),
    ] {
        drop(runtime.submit(connection, command));
    }

    drop(runtime.submit(connection, send(&runtime, "other", Some(10))));
    let shared = Arc::clone(&runtime);
    let executor =
        thread::spawn(move || drop(shared.submit(connection, send(&shared, "orders", None))));
    for _ in 0..40_000 {
        if sink.entered.load(Ordering::Acquire) {
            break;
        }
        thread::sleep(std::time::Duration::from_millis(1));
    }

    assert!(
        sink.entered.load(Ordering::Acquire),
        "the sink should have received a delivery"
    );
    (runtime, release, executor)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn timer_fires_while_another_thread_is_blocked_in_an_effect() {
    let (runtime, release, executor) = runtime_with_blocked_executor("timed");
    tokio::spawn(BrokerRuntime::run_timer(Arc::downgrade(&runtime)));
    let other = Destination::queue("other").unwrap();
    let is_expired = || {
        runtime
            .lock()
            .machine
            .stats(&other)
            .is_some_and(|counts| counts.expired == 1)
    };
    for _ in 0..40_000 {
        if is_expired() {
            break;
        }
        tokio::time::sleep(std::time::Duration::from_millis(1)).await;
    }
    assert!(is_expired());
    release.send(()).unwrap();
    executor.join().unwrap();
}

#[test]
fn response_to_a_send_waits_behind_a_long_effect_queue() {
    let (runtime, release, executor) = runtime_with_blocked_executor("paced");
    let connection = ConnectionKey(u64::from(runtime.run_id) + 1);
    let send_non_persistent = || {
        let mut command = send(&runtime, "paced", None);
        if let Command::Send(send) = &mut command {
            Arc::make_mut(&mut send.message).headers_mut().delivery_mode =
                DeliveryMode::NonPersistent;
        }
        runtime.submit(connection, command)
    };
    let mut context = Context::from_waker(Waker::noop());
    assert!(matches!(
        pin!(send_non_persistent()).poll(&mut context),
        Poll::Ready(Ok(_))
    ));

    for _ in 0..MAX_EFFECTS_AHEAD {
        drop(runtime.submit(connection, Command::Recover));
    }
    let mut receipt = pin!(send_non_persistent());
    assert!(receipt.as_mut().poll(&mut context).is_pending());

    release.send(()).unwrap();
    executor.join().unwrap();
    while !runtime.lock().is_idle() {
        runtime.post(Input::Tick);
    }
    assert!(matches!(receipt.poll(&mut context), Poll::Ready(Ok(_))));
}

#[test]
fn results_of_a_large_group_commit_take_several_steps() {
    let runtime = BrokerRuntime::new(
        "group",
        BrokerConfig::default(),
        Arc::new(MemoryStore),
        Clock::system(),
    )
    .unwrap();
    for batch in 0..3 * MAX_RESULTS_PER_STEP + 5 {
        runtime.on_batch_completed(BatchId(batch as u64), Ok(()), CompletionHint::More);
    }
    assert_eq!(runtime.lock().completed.len(), 5);
}

/// A sink that submits commands when its connection is lost.
#[derive(Debug, Default)]
struct SubmitOnLossSink {
    connection: OnceLock<(Weak<BrokerRuntime>, ConnectionKey)>,
    receipts: Mutex<Vec<Receipt>>,
}

impl DeliverySink for SubmitOnLossSink {
    fn deliver(&self, _: Vec<Dispatch>) {}

    fn notify(&self, _: Event) {
        let (runtime, connection) = self.connection.get().unwrap();
        let runtime = runtime.upgrade().unwrap();
        for _ in 0..1_000 {
            let receipt = runtime.submit(*connection, Command::Recover);
            self.receipts.lock().push(receipt);
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn failed_broker_rejects_new_commands() {
    let runtime = BrokerRuntime::new(
        "left",
        BrokerConfig::default(),
        Arc::new(MemoryStore),
        Clock::system(),
    )
    .unwrap();
    tokio::spawn(BrokerRuntime::run_timer(Arc::downgrade(&runtime)));
    let sink = Arc::new(SubmitOnLossSink::default());
    let connection = runtime
        .connect(options(), Arc::clone(&sink) as Arc<dyn DeliverySink>)
        .unwrap();
    sink.connection
        .set((Arc::downgrade(&runtime), connection))
        .unwrap();
    runtime.fail(&mut runtime.lock(), "no".to_owned());
    runtime.run_effects(&mut runtime.lock());

    // The timer task may notify the sink before this thread does.
    let all_submitted = async {
        while sink.receipts.lock().len() < 1_000 {
            tokio::task::yield_now().await;
        }
    };
    tokio::time::timeout(std::time::Duration::from_secs(120), all_submitted)
        .await
        .expect("the sink should be notified");
    let receipts = std::mem::take(&mut *sink.receipts.lock());
    for receipt in receipts {
        let result = tokio::time::timeout(std::time::Duration::from_secs(120), receipt).await;
        result.expect("the receipt should complete").unwrap_err();
    }
}

#[test]
fn memory_full_warning_is_logged_at_most_once_per_minute() {
    let mut state = State::new(
        Machine::new(BrokerConfig::default()),
        false,
        std::time::Duration::MAX,
    );
    let error = ProviderError::MemoryFull {
        message_id: "ID:p:1".to_owned(),
        destination: "queue://orders".to_owned(),
        waited: std::time::Duration::ZERO,
        limit: 1,
        holders: Vec::new(),
    };
    for (millis, warnings) in [(0, 1), (59_999, 1), (60_000, 2), (60_001, 2)] {
        let confirmations = vec![(RequestId(1), Err(error.clone()))];
        state.queue_effects(
            &mut crate::machine::Effects {
                confirmations,
                ..Default::default()
            },
            Timestamp(millis),
        );
        assert_eq!(
            state
                .work
                .pending
                .iter()
                .filter(|work| matches!(work, Work::Warn(_)))
                .count(),
            warnings
        );
    }
}
