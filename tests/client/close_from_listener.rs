//! Tests that a listener can close its own consumer, session or connection without deadlocking.

use std::future::Future;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use corriere_core::AcknowledgeMode::{Auto, Transacted};
use corriere_core::client::{run_blocking_handler, run_handler};
use corriere_core::internal::SessionInternals;
use corriere_core::{Connection, Consumer, JmsError, Session, with_session};
use tokio::sync::{Semaphore, mpsc};

use crate::support::{
    TestBroker, eventually, first_deliveries, nth, or_timeout, queue, run_other_tasks, send_text,
};

/// Two consumers on one connection. One reads from queue `q`. The other reads from queue `busy`,
/// and its listener blocks until the test releases it.
struct Fixture {
    broker: TestBroker,
    connection: Option<Connection>,
    session: Session,
    consumer: Arc<Consumer>,
    busy_gate: Arc<Semaphore>,
    busy_finished: Arc<AtomicBool>,
    busy_consumer: Consumer,
}

impl Fixture {
    async fn start() -> Self {
        let broker = TestBroker::start();
        let connection = broker.connect().await;
        let busy_session = connection.create_session(Auto).await.unwrap();
        let busy_consumer = busy_session.create_consumer(&queue("busy")).await.unwrap();
        let (busy_started, busy_gate) = (Arc::new(Semaphore::new(0)), Arc::new(Semaphore::new(0)));
        let busy_finished = Arc::new(AtomicBool::new(false));
        let (started, gate, finished) = (
            Arc::clone(&busy_started),
            Arc::clone(&busy_gate),
            Arc::clone(&busy_finished),
        );
        busy_consumer
            .set_message_listener(move |_| {
                let (started, gate, finished) = (
                    Arc::clone(&started),
                    Arc::clone(&gate),
                    Arc::clone(&finished),
                );
                async move {
                    started.add_permits(1);
                    gate.acquire().await?.forget();
                    finished.store(true, Ordering::SeqCst);
                    Ok(())
                }
            })
            .unwrap();
        broker.send_numbered(&queue("busy"), 1).await;
        or_timeout(busy_started.acquire()).await.unwrap().forget();
        let session = connection.create_session(Auto).await.unwrap();
        let consumer = Arc::new(session.create_consumer(&queue("q")).await.unwrap());
        Self {
            broker,
            connection: Some(connection),
            session,
            consumer,
            busy_gate,
            busy_finished,
            busy_consumer,
        }
    }

    fn connection(&self) -> Connection {
        self.session.connection()
    }

    /// Sends three messages to a listener that runs `action`. Waits for the first listener call to
    /// return.
    async fn run<F, R>(&self, action: F)
    where
        F: Fn() -> R + Send + Sync + 'static,
        R: Future<Output = Result<(), JmsError>> + Send + 'static,
    {
        let (result_tx, mut result_rx) = mpsc::unbounded_channel();
        self.consumer
            .set_message_listener(move |_| {
                let (result_tx, action) = (result_tx.clone(), action());
                async move {
                    // The receiver is dropped after the first result.
                    result_tx.send(action.await).ok();
                    Ok(())
                }
            })
            .unwrap();
        self.broker.send_numbered(&queue("q"), 3).await;
        or_timeout(result_rx.recv()).await.unwrap().unwrap();
    }

    /// Asserts that the first message was acknowledged, and that the other two were requeued with
    /// their delivery counts unchanged.
    async fn assert_only_first_consumed(&self) {
        let q = queue("q");
        self.broker
            .wait_until(&q, |stats| stats.acknowledged == 1 && stats.in_flight == 0)
            .await;
        assert_eq!(self.broker.drain(&q).await, first_deliveries(2..=3));
    }

    async fn finish_busy_listener(&self) {
        assert!(!self.busy_finished.load(Ordering::SeqCst));
        self.busy_gate.add_permits(1);
        self.broker
            .wait_until(&queue("busy"), |stats| stats.acknowledged == 1)
            .await;
        assert!(self.busy_finished.load(Ordering::SeqCst));
    }
}

#[tokio::test]
async fn message_is_acknowledged_even_if_its_listener_closes_the_consumer() {
    let fixture = Fixture::start().await;
    let consumer = Arc::clone(&fixture.consumer);
    fixture
        .run(move || {
            let consumer = Arc::clone(&consumer);
            async move { consumer.close().await }
        })
        .await;
    fixture.assert_only_first_consumed().await;
    fixture.finish_busy_listener().await;
    fixture.busy_consumer.close().await.unwrap();
}

#[tokio::test]
async fn message_is_acknowledged_even_if_its_listener_closes_the_session() {
    let fixture = Fixture::start().await;
    let session = fixture.session.clone();
    fixture
        .run(move || {
            let session = session.clone();
            async move { session.close().await }
        })
        .await;
    fixture.assert_only_first_consumed().await;
    assert!(matches!(
        fixture.session.create_producer(None).await,
        Err(JmsError::IllegalState { .. })
    ));
    fixture.finish_busy_listener().await;
}

#[tokio::test]
async fn closing_the_connection_from_a_listener_waits_for_other_listeners() {
    let fixture = Fixture::start().await;
    let connection = fixture.connection();
    fixture
        .run(move || {
            let connection = connection.clone();
            async move { connection.close().await }
        })
        .await;
    run_other_tasks().await;
    assert!(
        fixture.connection().is_open(),
        "the other listener is still running"
    );

    fixture.finish_busy_listener().await;
    fixture.assert_only_first_consumed().await;
    eventually("the connection to close", || {
        if fixture.connection().is_open() {
            Err("open".to_owned())
        } else {
            Ok(())
        }
    })
    .await;
}

#[tokio::test]
async fn listener_can_stop_its_own_connection() {
    let fixture = Fixture::start().await;
    let connection = fixture.connection();
    fixture
        .run(move || {
            let connection = connection.clone();
            async move { connection.stop() }
        })
        .await;
    let q = queue("q");
    fixture
        .broker
        .wait_until(&q, |stats| stats.acknowledged == 1)
        .await;
    run_other_tasks().await;
    assert_eq!(
        (
            fixture.broker.stats(&q).acknowledged,
            fixture.broker.stats(&q).in_flight
        ),
        (1, 2)
    );

    fixture.finish_busy_listener().await;
    fixture.connection().start().unwrap();
    fixture
        .broker
        .wait_until(&q, |stats| stats.acknowledged >= 2)
        .await;
}

#[tokio::test]
async fn listener_can_drop_the_last_handles_to_its_consumer_and_session() {
    let mut fixture = Fixture::start().await;
    let q = queue("q");
    let (done_tx, mut done_rx) = mpsc::unbounded_channel();
    // The listener takes these handles and drops them. The busy consumer keeps the connection
    // alive.
    let handles = std::sync::Mutex::new(None);
    let handles = Arc::new(handles);
    let in_listener = Arc::clone(&handles);
    fixture
        .consumer
        .set_message_listener(move |_| {
            drop(in_listener.lock().unwrap().take());
            let sent = done_tx.send(());
            async move { Ok(sent?) }
        })
        .unwrap();
    let Fixture {
        broker,
        connection,
        session,
        consumer,
        busy_gate,
        busy_consumer,
        ..
    } = &mut fixture;
    let connection = connection.take();
    busy_gate.add_permits(1);
    broker
        .wait_until(&queue("busy"), |stats| stats.acknowledged == 1)
        .await;
    busy_consumer.close().await.unwrap();
    let replacement = session.connection().create_session(Auto).await.unwrap();
    let placeholder = replacement.create_consumer(&queue("unused")).await.unwrap();
    let consumer = std::mem::replace(consumer, Arc::new(placeholder));
    let session = std::mem::replace(session, replacement);
    *handles.lock().unwrap() = Some((connection, session, consumer));
    broker.send_numbered(&q, 3).await;
    or_timeout(done_rx.recv()).await.unwrap();
    broker
        .wait_until(&q, |stats| stats.acknowledged == 1 && stats.in_flight == 0)
        .await;
    assert_eq!(broker.drain(&q).await, first_deliveries(2..=3));
}

#[tokio::test]
async fn listener_can_stop_embedded_broker() {
    let fixture = Fixture::start().await;
    let broker = fixture.broker.broker.clone();
    fixture
        .run(move || {
            broker.stop();
            async { Ok(()) }
        })
        .await;
    assert!(!fixture.connection().is_open());
    fixture.busy_gate.add_permits(1);
    or_timeout(fixture.connection().close()).await.unwrap();
}

#[tokio::test]
async fn concurrent_closes_from_listeners_do_not_deadlock() {
    let broker = TestBroker::start();
    let connection = broker.connect().await;
    let barrier = Arc::new(tokio::sync::Barrier::new(2));
    let mut consumers = Vec::new();
    for name in ["one", "other"] {
        let session = connection.create_session(Auto).await.unwrap();
        let consumer = session.create_consumer(&queue(name)).await.unwrap();
        let (connection, barrier) = (connection.clone(), Arc::clone(&barrier));
        consumer
            .set_message_listener(move |_| {
                let (connection, barrier) = (connection.clone(), Arc::clone(&barrier));
                async move {
                    barrier.wait().await;
                    connection.close().await?;
                    Ok(())
                }
            })
            .unwrap();
        consumers.push(consumer);
    }

    broker.send_numbered(&queue("one"), 1).await;
    broker.send_numbered(&queue("other"), 1).await;
    for name in ["one", "other"] {
        broker
            .wait_until(&queue(name), |stats| stats.acknowledged == 1)
            .await;
    }

    eventually("the connection to close", || {
        if connection.is_open() {
            Err("open".to_owned())
        } else {
            Ok(())
        }
    })
    .await;
}

#[tokio::test]
async fn closing_a_session_from_another_task_waits_for_the_running_handler() {
    let broker = TestBroker::start();
    let (q, out) = (queue("q"), queue("out"));
    broker.send_numbered(&q, 1).await;
    let session = broker.session(Transacted).await;
    let consumer = session.create_consumer(&q).await.unwrap();
    let delivery = or_timeout(consumer.receive_unacked())
        .await
        .unwrap()
        .unwrap();
    let (gate, session_handle) = (Arc::new(Semaphore::new(0)), session.clone());
    let handler_gate = Arc::clone(&gate);
    let handler = run_handler(&session, async {
        handler_gate.acquire().await.unwrap().forget();
        send_text(delivery.session(), &out, "answer").await;
        delivery.session().commit().await.unwrap();
    });
    let closing = async {
        run_other_tasks().await;
        let mut closing = std::pin::pin!(session_handle.close());
        std::future::poll_fn(|cx| {
            assert!(
                closing.as_mut().poll(cx).is_pending(),
                "the close must wait for the handler"
            );
            std::task::Poll::Ready(())
        })
        .await;
        assert!(
            matches!(consumer.receive().await, Err(JmsError::IllegalState { .. })),
            "a closing session rejects new receives"
        );
        gate.add_permits(1);
        closing.await.unwrap();
    };
    or_timeout(async { tokio::join!(handler, closing) }).await;
    assert_eq!(
        (broker.stats(&q).acknowledged, broker.stats(&out).enqueued),
        (1, 1)
    );
    assert!(matches!(
        session.commit().await,
        Err(JmsError::IllegalState { .. })
    ));
}

#[tokio::test]
async fn blocking_handler_can_close_session() {
    let broker = TestBroker::start();
    let q = queue("q");
    broker.send_numbered(&q, 2).await;
    let session = broker.session(Auto).await;
    let consumer = session.create_consumer(&q).await.unwrap();
    let delivery = or_timeout(consumer.receive_unacked())
        .await
        .unwrap()
        .unwrap();
    let runtime = tokio::runtime::Handle::current();
    let blocking = session.clone();
    let handler = tokio::task::spawn_blocking(move || {
        run_blocking_handler(&blocking, || {
            assert!(Session::current().is_some_and(|current| current.is_same(&blocking)));
            runtime.block_on(async {
                blocking.close().await.unwrap();
                delivery.acknowledge().await.unwrap();
            });
        });
    });
    or_timeout(handler).await.unwrap();
    broker
        .wait_until(&q, |stats| stats.acknowledged == 1 && stats.in_flight == 0)
        .await;
    assert_eq!(broker.drain(&q).await, first_deliveries(2..=2));
}

#[tokio::test]
async fn current_session_is_set_only_inside_a_handler() {
    let broker = TestBroker::start();
    let session = broker.session(Transacted).await;
    assert!(Session::current().is_none());
    let is_current =
        |session: &Session| Session::current().is_some_and(|current| current.is_same(session));
    run_handler(&session, async {
        assert!(is_current(&session));
        tokio::spawn(async {
            assert!(Session::current().is_none(), "a spawned task does not join");
        })
        .await
        .unwrap();
        let expected = session.clone();
        tokio::spawn(with_session(session.clone(), async move {
            assert!(Session::current().is_some_and(|current| current.is_same(&expected)));
        }))
        .await
        .unwrap();
    })
    .await;
    assert!(Session::current().is_none());
    session.close().await.unwrap();
}

#[tokio::test]
async fn aborted_handler_does_not_block_close() {
    let broker = TestBroker::start();
    let q = queue("q");
    broker.send_numbered(&q, 1).await;
    let session = broker.session(Auto).await;
    let consumer = session.create_consumer(&q).await.unwrap();
    let delivery = or_timeout(consumer.receive_unacked())
        .await
        .unwrap()
        .unwrap();
    let handler = tokio::spawn({
        let session = session.clone();
        async move {
            run_handler(&session, async move {
                let _held = delivery;
                std::future::pending::<()>().await;
            })
            .await;
        }
    });
    run_other_tasks().await;
    handler.abort();
    or_timeout(session.close()).await.unwrap();
    assert_eq!(broker.drain(&q).await, [nth("m1", 2)]);
}

#[tokio::test]
async fn nested_handler_can_close_the_session_of_the_outer_handler() {
    let broker = TestBroker::start();
    let connection = broker.connect().await;
    let outer = connection.create_session(Auto).await.unwrap();
    let inner = connection.create_session(Auto).await.unwrap();
    let nested = run_handler(&outer, run_handler(&inner, async { outer.close().await }));
    or_timeout(nested).await.unwrap();
    // The handler's close was deferred. Closing again waits for it to take effect.
    or_timeout(outer.close()).await.unwrap();
    assert!(matches!(
        outer.acknowledge().await,
        Err(JmsError::IllegalState { .. })
    ));
    inner.acknowledge().await.unwrap();
}

#[tokio::test]
async fn handler_can_close_its_session_from_a_spawned_task() {
    let broker = TestBroker::start();
    let connection = broker.connect().await;
    let session = connection.create_session(Auto).await.unwrap();
    let handler = run_handler(&session, async {
        let task_session = session.clone();
        tokio::spawn(with_session(session.clone(), async move {
            task_session.close().await
        }))
        .await
        .unwrap()
    });
    or_timeout(handler).await.unwrap();
    or_timeout(session.close()).await.unwrap();
    assert!(matches!(
        session.acknowledge().await,
        Err(JmsError::IllegalState { .. })
    ));
}
