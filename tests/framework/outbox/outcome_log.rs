//! Tests the log event that says what has become of each message.

use std::sync::atomic::{AtomicBool, Ordering};

use corriere::core::Release;
use corriere::listener::Outcome;
use corriere::middleware::{Middleware, Next, async_trait};
use corriere::prelude::*;
use corriere::service::State;
use corriere::testing::RunningTestApp;
use corriere_tests::client_helpers::{or_timeout, wait_until};
use corriere_tests::log_capture::LogCapture;
use tokio::sync::Notify;
use tracing::Level;
use tracing::subscriber::DefaultGuard;

/// The start of each payload. The handlers' errors quote it.
const SECRET: &str = "secret:";

#[derive(Default)]
struct Signals {
    is_repaired: AtomicBool,
    started: Notify,
    proceed: Notify,
}

struct Scene {
    app: RunningTestApp,
    log: LogCapture,
    seen: usize,
    _guard: DefaultGuard,
}

impl Scene {
    async fn start(app: TestApp) -> Self {
        let (log, _guard) = LogCapture::capture_at(Level::DEBUG);
        Self {
            app: app.bean(Signals::default()).start().await,
            log,
            seen: 0,
            _guard,
        }
    }

    fn signals(&self) -> Bean<Signals> {
        self.app.bean_by_type()
    }

    /// Sends a message whose correlation id and key are `command`.
    async fn send(&self, queue: &str, command: &str) {
        let send = self
            .app
            .template()
            .to(queue)
            .correlation_id(command)
            .property("key", command);
        send.convert_and_send(&format!("{SECRET}{command}"))
            .await
            .unwrap();
    }

    /// Waits for the next events, and compares them with `expected`.
    async fn expect(&mut self, expected: &[&str]) {
        let count = self.seen + expected.len();
        wait_until(&format!("{expected:?}"), || {
            events(&self.log).len() >= count
        })
        .await;
        assert_eq!(events(&self.log)[self.seen..count], *expected);
        self.seen = count;
    }

    /// Like [`Self::expect`], but no other event may follow.
    async fn expect_only(&mut self, expected: &[&str]) {
        self.app.idle().await;
        assert_eq!(events(&self.log)[self.seen..], *expected);
        self.seen += expected.len();
    }
}

/// Returns the correlation id, the attempt and the outcome of each event.
fn events(log: &LogCapture) -> Vec<String> {
    let summarize = |line: &String| {
        assert!(!line.contains(SECRET), "{line}");
        for part in ["DEBUG", " listener=", " message_id=", " duration_ms="] {
            assert!(line.contains(part), "{line}");
        }
        let field = |name| {
            line.split(' ')
                .find_map(|part| part.strip_prefix(name))
                .unwrap()
        };
        ["correlation_id=", "attempt=", "outcome="]
            .map(field)
            .join(" ")
            .replace('"', "")
    };
    log.lines_containing(&["corriere::outcomes"])
        .iter()
        .map(summarize)
        .collect()
}

#[jms_listener(queue = "in", send_to = "out", redelivery(maximum_redeliveries = 1))]
async fn obeys(
    text: String,
    delivery: Delivery,
    signals: Bean<Signals>,
) -> Result<Option<u32>, ListenerError> {
    match text.trim_start_matches(SECRET) {
        _ if signals.is_repaired.load(Ordering::SeqCst) => {}
        "reply" => return Ok(Some(1)),
        "fail" => return Err(ListenerError::redeliver(text)),
        "refuse" => return Err(ListenerError::dead_letter(text)),
        "discard" => return Err(ListenerError::discard(text)),
        "postpone" => return Err(ListenerError::postpone(secs(3600), text)),
        "panic" => panic!("{text}"),
        "ack" => delivery.acknowledge().await?,
        "release" => delivery.release(Release::Discard).await?,
        "ack-fail" => {
            delivery.acknowledge().await?;
            return Err(ListenerError::redeliver(text));
        }
        "wait" => {
            signals.started.notify_one();
            signals.proceed.notified().await;
        }
        _ => {}
    }
    Ok(None)
}

fn obeying(mode: &str) -> TestApp {
    TestApp::new()
        .listeners([obeys::DEF])
        .set("listeners.obeys.ack", mode)
}

#[tokio::test]
async fn each_attempt_has_one_event_in_each_mode() {
    for mode in ["auto", "client", "dups_ok", "individual", "transacted"] {
        let mut scene = Scene::start(obeying(mode)).await;
        for command in ["ok", "reply", "reply", "ok"] {
            scene.send("in", command).await;
        }
        scene
            .expect_only(&[
                "ok 1 handled",
                "reply 1 handled",
                "reply 1 handled",
                "ok 1 handled",
            ])
            .await;

        for command in ["fail", "panic"] {
            scene.send("in", command).await;
            scene.expect_only(&[&format!("{command} 1 retrying")]).await;
            scene.app.advance(secs(2));
            scene
                .expect_only(&[&format!("{command} 2 dead_lettered")])
                .await;
        }

        let unreadable = scene.app.template().to("in").correlation_id("unreadable");
        unreadable.convert_and_send(&[SECRET]).await.unwrap();
        scene.expect_only(&["unreadable 1 dead_lettered"]).await;

        for (command, outcome) in [
            ("refuse", "dead_lettered"),
            ("discard", "discarded"),
            ("release", "settled_by_handler"),
            ("postpone", "postponed"),
        ] {
            scene.send("in", command).await;
            scene
                .expect_only(&[&format!("{command} 1 {outcome}")])
                .await;
        }
    }
}

#[tokio::test]
async fn pending_manual_acknowledgement_is_no_success() {
    let mut scene = Scene::start(obeying("manual")).await;
    for command in ["ack", "ack-fail", "ok"] {
        scene.send("in", command).await;
    }
    scene
        .expect(&[
            "ack 1 settled_by_handler",
            "ack-fail 1 failed_after_settling",
            "ok 1 ack_pending",
        ])
        .await;
}

#[tokio::test]
async fn failed_settlement_is_no_success() {
    for mode in ["auto", "transacted"] {
        let mut scene = Scene::start(obeying(mode)).await;
        scene.app.fail_next_send("out");
        scene.send("in", "reply").await;
        scene.expect_only(&["reply 1 retrying"]).await;
        scene.app.advance(secs(2));
        scene.expect_only(&["reply 2 handled"]).await;

        scene.send("in", "wait").await;
        or_timeout(scene.signals().started.notified()).await;
        scene.app.drop_connections();
        scene.signals().proceed.notify_one();
        scene.expect(&["wait 1 unsettled"]).await;
    }
}

#[tokio::test]
async fn aborted_handler_has_an_event() {
    let mut scene = Scene::start(obeying("auto").set("listeners.obeys.timeout", "20ms")).await;
    scene.send("in", "wait").await;
    or_timeout(scene.signals().started.notified()).await;
    scene.app.advance(secs(1));
    scene.expect(&["wait 1 retrying"]).await;
    drop(scene);

    let app = obeying("auto").set("listener_containers.default.shutdown_timeout", "10ms");
    let scene = Scene::start(app).await;
    scene.send("in", "wait").await;
    or_timeout(scene.signals().started.notified()).await;
    _ = scene.app.into_application().stop().await;
    assert_eq!(events(&scene.log), ["wait 1 unsettled"]);
}

#[tokio::test]
async fn retry_of_a_dead_letter_is_marked() {
    let mut scene = Scene::start(obeying("auto")).await;
    scene.send("in", "refuse").await;
    scene.expect_only(&["refuse 1 dead_lettered"]).await;

    scene.signals().is_repaired.store(true, Ordering::SeqCst);
    let listener = scene.app.application().service().listener("obeys").unwrap();
    listener.messages(State::Dead).retry().await.unwrap();
    scene.expect_only(&["refuse 1 handled"]).await;
    assert_eq!(scene.log.lines_with("dead_letter=true"), 1);
}

#[tokio::test]
async fn correlation_id_cannot_forge_a_line_or_a_field() {
    let scene = Scene::start(obeying("auto")).await;
    scene.send("in", "a\" outcome=\"x\r\n\u{1b}\u{2028}").await;
    scene.app.idle().await;
    let escaped = r#"correlation_id="a\" outcome=\"x\r\n\u{1b}\u{2028}""#;
    assert_eq!(
        scene
            .log
            .lines_containing(&["corriere::outcomes", escaped])
            .len(),
        1
    );
}

struct DropAll;

#[async_trait]
impl Middleware for DropAll {
    async fn handle(&self, _: &mut Invocation, _: Next<'_>) -> Outcome {
        Outcome::DONE
    }
}

#[tokio::test]
async fn message_that_middleware_drops_is_skipped() {
    let mut scene =
        Scene::start(obeying("auto").customize(|builder| builder.middleware(DropAll))).await;
    scene.send("in", "ok").await;
    scene.expect_only(&["ok 1 skipped"]).await;
}

#[jms_listener(queue = "in", batch(size = 3, linger = "1h"), idempotent(key = "key"))]
async fn takes_three(texts: Batch<String>) -> Result<(), ListenerError> {
    if texts.iter().any(|text| text.ends_with("bad")) {
        return Err(ListenerError::dead_letter(SECRET));
    }
    Ok(())
}

#[tokio::test]
async fn each_message_of_a_batch_has_its_own_outcome() {
    let mut scene = Scene::start(TestApp::new().listeners([takes_three::DEF])).await;
    for (commands, expected) in [
        (
            ["a", "a", "b"],
            ["a 1 handled", "a 1 duplicate", "b 1 handled"],
        ),
        (
            ["b", "c", "a"],
            ["b 1 duplicate", "c 1 handled", "a 1 duplicate"],
        ),
        (
            ["a", "b", "c"],
            ["a 1 duplicate", "b 1 duplicate", "c 1 duplicate"],
        ),
        (
            ["a", "bad", "d"],
            ["a 1 returned", "bad 1 returned", "d 1 returned"],
        ),
    ] {
        for command in commands {
            scene.send("in", command).await;
        }
        scene.expect(&expected).await;
    }
}

#[jms_listener(queue = "in")]
async fn has_an_inbox(_text: String, _inbox: Inbox) {}

#[tokio::test]
async fn duplicate_that_the_inbox_skips_is_no_success() {
    let directory = tempfile::tempdir().unwrap();
    let url = format!("sqlite:{}/inbox.db", directory.path().display());
    let app = TestApp::new().set("data_sources.db.url", url.as_str());
    let mut scene = Scene::start(app.listeners([has_an_inbox::DEF])).await;
    for expected in ["a 1 handled", "a 1 duplicate"] {
        let send = scene
            .app
            .template()
            .to("in")
            .correlation_id("a")
            .property("corriereMessageKey", "a");
        send.convert_and_send(SECRET).await.unwrap();
        scene.expect_only(&[expected]).await;
    }
}

#[derive(Serialize, Deserialize)]
struct Errand;

#[corriere::saga(header = "key")]
impl Errand {
    #[start(queue = "begin")]
    async fn begun(signals: Bean<Signals>) -> Result<Self, ListenerError> {
        if !signals.is_repaired.swap(true, Ordering::SeqCst) {
            return Err(ListenerError::redeliver(SECRET));
        }
        Ok(Self)
    }

    #[on(queue = "end", ignore_late)]
    async fn ended(&mut self, saga: &mut Saga<Self>) {
        saga.complete();
    }
}

#[tokio::test]
async fn saga_has_handled_only_what_has_reached_a_method() {
    let mut scene = Scene::start(TestApp::new().listeners(Errand::DEFS)).await;
    scene.send("end", "early").await;
    scene.expect_only(&["early 1 stored"]).await;

    scene.send("begin", "a").await;
    scene.expect_only(&["a 1 retrying"]).await;
    scene.app.advance(secs(2));
    scene.expect_only(&["a 2 handled"]).await;

    for expected in ["a 1 handled", "a 1 skipped"] {
        scene.send("end", "a").await;
        scene.expect_only(&[expected]).await;
    }
}
