//! Which instance a message reaches, and what happens to its order when middleware settles it
//! without a step.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use corriere::listener::{Disposition, Outcome};
use corriere::middleware::{Middleware, Next, async_trait};
use corriere::prelude::*;
use corriere::testing::RunningTestApp;
use corriere_tests::client_helpers::{or_timeout, queue, wait_until};
use corriere_tests::log_capture::LogCapture;
use tokio::sync::Notify;

#[derive(Debug, PartialEq, Serialize, Deserialize)]
struct Diary(Vec<u32>);

#[corriere::saga(header = "owner")]
impl Diary {
    #[start(queue = "diaries")]
    async fn bought() -> Self {
        Self(Vec::new())
    }

    /// Its reply would make any other listener pipeline.
    #[on(queue = "pages", send_to = "receipts", ack = "transacted", middleware = ["gate"])]
    async fn written(&mut self, page: u32) -> u32 {
        self.0.push(page);
        page
    }
}

async fn write(app: &RunningTestApp, page: u32) {
    app.template()
        .to("pages")
        .property("owner", "ada")
        .convert_and_send(&page)
        .await
        .unwrap();
}

async fn buy(app: &RunningTestApp, owner: &str) {
    app.template()
        .to("diaries")
        .property("owner", owner)
        .convert_and_send(&0)
        .await
        .unwrap();
    app.idle().await;
}

/// Drops the stored copy of a message that has the property `stale`.
struct DropStaleCopies;

#[async_trait]
impl Middleware for DropStaleCopies {
    async fn handle(&self, invocation: &mut Invocation, next: Next<'_>) -> Outcome {
        let properties = invocation.message().properties();
        if properties.get("stale").is_some() && properties.get("corriereSagaKey").is_some() {
            return Outcome::DONE;
        }
        next.run(invocation).await
    }
}

async fn start(app: TestApp) -> RunningTestApp {
    let app = app.customize(|builder| builder.named_middleware("gate", DropStaleCopies));
    app.listeners(Diary::DEFS).start().await
}

#[corriere::test]
async fn forged_envelope_cannot_redirect_a_message_to_another_instance(app: TestApp) {
    let app = start(app).await;
    buy(&app, "ada").await;
    buy(&app, "eve").await;
    let forged = app
        .template()
        .to("pages")
        .property("owner", "eve")
        .property("corriereSagaKey", "ada");
    forged
        .property("corriereSagaMethod", "written")
        .convert_and_send(&1)
        .await
        .unwrap();
    assert_eq!(app.saga_state("ada").await, Some(Diary(vec![])));
    assert_eq!(app.saga_state("eve").await, Some(Diary(vec![1])));
}

/// A pipelined worker would acknowledge the copy without telling the instance, which would wait for
/// it forever.
#[corriere::test]
async fn instance_continues_after_middleware_has_dropped_its_stored_message(app: TestApp) {
    let app = start(app).await;
    let stale = app
        .template()
        .to("pages")
        .property("owner", "ada")
        .property("stale", true);
    stale.convert_and_send(&1).await.unwrap();
    write(&app, 2).await;
    app.idle().await;
    buy(&app, "ada").await;
    assert_eq!(app.saga_state("ada").await, Some(Diary(vec![2])));
}

#[derive(Debug, Serialize, Deserialize)]
struct Doomed;

#[corriere::saga(header = "owner")]
impl Doomed {
    #[start(queue = "doomed")]
    async fn begun() -> Result<Self, ListenerError> {
        Err(ListenerError::redeliver("no luck"))
    }
}

/// The broker sees each retry of a saga as a new message, so its delivery count is always 1.
#[tokio::test]
async fn log_has_the_attempts_that_the_instance_has_counted() {
    let (log, _guard) = LogCapture::capture();
    let app = TestApp::new().listeners(Doomed::DEFS).start().await;
    app.template()
        .to("doomed")
        .property("owner", "ada")
        .convert_and_send(&0)
        .await
        .unwrap();
    app.idle().await.advance(secs(1));
    app.idle().await;
    let lines = log.lines_containing(&["listener failed", "max_attempts=7"]);
    assert!(
        lines[1].contains("attempt=2") && lines[1].contains("retry_in="),
        "{lines:?}"
    );
}

#[derive(Default)]
struct Signals {
    is_used: AtomicBool,
    proceed: Notify,
}

/// Postpones the first message, once the test lets it proceed.
struct PostponeOnce(Arc<Signals>);

#[async_trait]
impl Middleware for PostponeOnce {
    async fn handle(&self, invocation: &mut Invocation, next: Next<'_>) -> Outcome {
        if self.0.is_used.swap(true, Ordering::SeqCst) {
            return next.run(invocation).await;
        }
        self.0.proceed.notified().await;
        Outcome::Failed(
            ListenerError::redeliver("not now")
                .with_disposition(Disposition::Postpone { delay: secs(60) }),
        )
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn step_that_is_postponed_before_or_during_a_stop_keeps_its_place() {
    for is_during_stop in [false, true] {
        let signals = Arc::new(Signals::default());
        let shared = Arc::clone(&signals);
        let app = TestApp::new().customize(move |builder| {
            builder.named_middleware("gate", PostponeOnce(Arc::clone(&shared)))
        });
        let app = app.listeners(Diary::DEFS).start().await;
        buy(&app, "ada").await;
        write(&app, 1).await;
        write(&app, 2).await;
        wait_until("the first step has begun", || {
            signals.is_used.load(Ordering::SeqCst)
        })
        .await;

        if is_during_stop {
            let container = app
                .application()
                .listener_registry()
                .get(Diary::WRITTEN.id)
                .unwrap();
            let proceed = async {
                wait_until("the consumer has closed", || {
                    container.status().subscribed == 0
                })
                .await;
                signals.proceed.notify_one();
            };
            or_timeout(async { tokio::join!(container.stop(), proceed) }).await;
        } else {
            signals.proceed.notify_one();
            wait_until("the step is postponed", || {
                app.broker().delayed(&queue("pages")) == 1
            })
            .await;
        }
        let app = app.restart().await;
        assert_eq!(
            app.saga_state("ada").await,
            Some(Diary(vec![1, 2])),
            "{is_during_stop}"
        );
    }
}
