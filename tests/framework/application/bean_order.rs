//! Tests the order in which beans are created, closed and dropped, including after failures.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use corriere::Bean;
use corriere::listener::ListenerDef;
use corriere::prelude::*;
use tokio::sync::Notify;
use tokio::time::timeout;

use crate::{application, startup_errors};

const TEST_TIMEOUT: Duration = Duration::from_secs(120);

/// A shared log that records bean lifecycle events in the order in which they occur.
#[derive(Clone, Debug, Default)]
struct Log(Arc<Mutex<Vec<String>>>);

impl Log {
    fn add(&self, event: &str, name: &str) {
        self.0.lock().unwrap().push(format!("{event} {name}"));
    }

    fn take(&self) -> Vec<String> {
        std::mem::take(&mut *self.0.lock().unwrap())
    }
}

#[derive(Debug, Deserialize)]
struct TrackedConfig {
    name: String,
    #[serde(default)]
    fails: String,
}

/// A bean that logs its lifecycle events.
#[derive(Debug)]
struct Tracked {
    config: TrackedConfig,
    log: Log,
}

#[corriere::bean(type = "tracked", close = "close")]
impl Tracked {
    async fn new(log: Bean<Log>, config: TrackedConfig) -> Result<Self, std::io::Error> {
        log.add("begin", &config.name);
        // Simulate an async constructor.
        tokio::task::yield_now().await;
        if config.fails == "to begin" {
            return Err(std::io::Error::other("not today"));
        }
        log.add("make", &config.name);
        Ok(Self {
            config,
            log: Log::clone(&log),
        })
    }

    async fn close(&self) -> Result<(), std::io::Error> {
        tokio::task::yield_now().await;
        self.log.add("close", &self.config.name);
        match self.config.fails.as_str() {
            "to close" => Err(std::io::Error::other("it is stuck")),
            "to end" => std::future::pending().await,
            fails => {
                assert_ne!(fails, "badly");
                Ok(())
            }
        }
    }
}

impl Drop for Tracked {
    fn drop(&mut self) {
        self.log.add("drop", &self.config.name);
    }
}

/// A bean that depends on the two `Tracked` beans named `first` and `second`.
struct Station {
    near: Bean<Tracked>,
    log: Log,
}

#[corriere::bean(type = "station", close = "shut")]
#[expect(
    clippy::needless_pass_by_value,
    reason = "bean constructors must take arguments by value"
)]
fn station(#[bean("first")] near: Bean<Tracked>, second: Bean<Tracked>, log: Bean<Log>) -> Station {
    assert_eq!(
        (&*near.config.name, &*second.config.name),
        ("first", "second")
    );
    log.add("make", "station");
    Station {
        near,
        log: Log::clone(&log),
    }
}

impl Station {
    fn shut(&self) {
        self.log.add("shut", "station");
    }
}

impl Drop for Station {
    fn drop(&mut self) {
        self.log.add("drop", "station");
    }
}

/// A configuration that lists the `station` bean before the two beans that it depends on.
const STATION: &str = "[beans.station]\ntype = \"station\"\n[beans.second]\ntype = \"tracked\"\nname = \"second\"\n\
                       [beans.first]\ntype = \"tracked\"\nname = \"first\"\n";

#[tokio::test]
async fn beans_start_in_dependency_order_and_stop_in_reverse() {
    let log = Log::default();
    // Spawning checks that the startup future is `Send`.
    let start = tokio::spawn(application(STATION).bean(log.clone()).listeners([]).start());
    let app = start.await.unwrap().unwrap();
    assert_eq!(
        log.take(),
        [
            "begin first",
            "make first",
            "begin second",
            "make second",
            "make station"
        ],
        "each bean should be created once"
    );
    assert_eq!(
        app.bean_by_type::<Bean<Station>>()
            .unwrap()
            .near
            .config
            .name,
        "first"
    );
    assert!(app.stop().await.is_clean());
    assert_eq!(
        log.take(),
        [
            "shut station",
            "close second",
            "close first",
            "drop station",
            "drop second",
            "drop first"
        ]
    );
}

#[tokio::test]
async fn checking_the_configuration_does_not_call_bean_constructors() {
    let log = Log::default();
    application(STATION)
        .bean(log.clone())
        .listeners([])
        .check()
        .unwrap();
    assert!(log.take().is_empty());
}

#[tokio::test]
async fn dropping_the_application_drops_beans_in_reverse_order_without_closing_them() {
    let log = Log::default();
    let app = application(STATION)
        .bean(log.clone())
        .listeners([])
        .start()
        .await
        .unwrap();
    log.take();
    drop(app);
    assert_eq!(log.take(), ["drop station", "drop second", "drop first"]);
}

#[tokio::test]
async fn beans_already_created_are_closed_if_a_later_constructor_fails() {
    let log = Log::default();
    let text = format!(
        "[beans.zero]\ntype = \"tracked\"\nname = \"zero\"\n{}",
        STATION.replace(
            "name = \"second\"",
            "name = \"second\"\nfails = \"to begin\""
        )
    );
    let errors = startup_errors(application(&text).bean(log.clone()).listeners([])).await;
    assert_eq!(
        errors,
        ["`beans.second` (config.toml:6:1): cannot create bean: not today"],
        "dependents should not be reported"
    );
    assert_eq!(
        log.take(),
        [
            "begin zero",
            "make zero",
            "begin first",
            "make first",
            "begin second",
            "close first",
            "close zero",
            "drop first",
            "drop zero"
        ]
    );
}

#[tokio::test]
async fn remaining_beans_are_closed_even_if_a_close_method_fails() {
    let log = Log::default();
    let names = ["works", "to close", "badly", "works as well"];
    let text: String = names
        .iter()
        .enumerate()
        .map(|(index, name)| {
            format!("[beans.b{index}]\ntype = \"tracked\"\nname = \"{name}\"\nfails = \"{name}\"\n")
        })
        .collect();
    let app = application(&text)
        .bean(log.clone())
        .listeners([])
        .start()
        .await
        .unwrap();
    log.take();
    assert!(app.stop().await.is_clean());
    assert_eq!(
        log.take()[..4],
        [
            "close works as well",
            "close badly",
            "close to close",
            "close works"
        ]
    );
}

#[jms_listener(queue = "idle")]
async fn on_idle(_text: String) {}

#[tokio::test]
async fn shutdown_completes_even_if_an_async_close_method_hangs() {
    let log = Log::default();
    let text = "[broker]\nname = \"never-closes\"\n[listener_containers.default]\nshutdown_timeout = \"10ms\"\n\
                [beans.one]\ntype = \"tracked\"\nname = \"one\"\n\
                [beans.two]\ntype = \"tracked\"\nname = \"two\"\nfails = \"to end\"\n";
    let app = application(text)
        .bean(log.clone())
        .listeners([on_idle::DEF])
        .start()
        .await
        .unwrap();
    log.take();
    timeout(TEST_TIMEOUT, app.stop()).await.unwrap();
    assert_eq!(
        log.take(),
        ["close two", "close one", "drop two", "drop one"]
    );
}

/// A bean whose close method blocks until the test releases it.
struct BlocksOnClose {
    log: Bean<Log>,
    end: Bean<Mutex<std::sync::mpsc::Receiver<()>>>,
}

#[corriere::bean(type = "stubborn", close = "close")]
impl BlocksOnClose {
    fn new(log: Bean<Log>, end: Bean<Mutex<std::sync::mpsc::Receiver<()>>>) -> Self {
        Self { log, end }
    }

    fn close(&self) {
        self.log.add("begin", "to close");
        let _ = self.end.lock().unwrap().recv_timeout(TEST_TIMEOUT);
        self.log.add("end", "to close");
    }
}

#[tokio::test]
async fn shutdown_completes_even_if_a_blocking_close_method_hangs() {
    let log = Log::default();
    let text = "[broker]\nname = \"blocks-to-close\"\n[listener_containers.default]\nshutdown_timeout = \"10ms\"\n\
                [beans.one]\ntype = \"tracked\"\nname = \"one\"\n[beans.two]\ntype = \"stubborn\"\n";
    let (release, end) = std::sync::mpsc::channel::<()>();
    let app = application(text)
        .bean(log.clone())
        .bean(Mutex::new(end))
        .listeners([on_idle::DEF]);
    let app = app.start().await.unwrap();
    log.take();
    // If the blocking close method ran on this single-threaded runtime, it would also block timers
    // and signal handling.
    timeout(TEST_TIMEOUT, app.stop()).await.unwrap();
    assert_eq!(log.take(), ["begin to close", "close one", "drop one"]);
    drop(release);
}

struct PanicsOnClose(bool);

#[corriere::bean(type = "slams", close = "close")]
impl PanicsOnClose {
    fn new() -> Self {
        Self(false)
    }

    fn close(&self) {
        assert!(self.0, "badly");
    }
}

#[tokio::test]
async fn remaining_beans_are_closed_even_if_a_blocking_close_method_panics() {
    let log = Log::default();
    let text = "[beans.one]\ntype = \"tracked\"\nname = \"one\"\n[beans.two]\ntype = \"slams\"\n";
    let app = application(text)
        .bean(log.clone())
        .listeners([])
        .start()
        .await
        .unwrap();
    log.take();
    assert!(app.stop().await.is_clean());
    assert_eq!(log.take(), ["close one", "drop one"]);
}

/// Signals to the test that the handler has started.
#[derive(Debug, Default)]
struct Gate(Notify);

#[jms_listener(queue = "held")]
async fn hangs(_text: String, gate: Bean<Gate>, _tracked: Bean<Tracked>, log: Bean<Log>) {
    gate.0.notify_one();
    let _guard = LogOnDrop(Log::clone(&log));
    std::future::pending::<()>().await;
}

struct LogOnDrop(Log);

impl Drop for LogOnDrop {
    fn drop(&mut self) {
        self.0.add("end", "run");
    }
}

/// A handler that blocks its thread while holding references to its beans. Shutdown cannot abort
/// the handler, because it is not async.
#[jms_listener(queue = "held")]
#[expect(
    clippy::needless_pass_by_value,
    reason = "listeners must take arguments by value"
)]
fn hangs_blocking(
    _text: String,
    gate: Bean<Gate>,
    _tracked: Bean<Tracked>,
    end: Bean<Mutex<std::sync::mpsc::Receiver<()>>>,
) {
    gate.0.notify_one();
    let _ = end.lock().unwrap().recv();
}

async fn stop_during_handler(listener: ListenerDef, log: &Log) {
    let text = format!(
        "[broker]\nname = \"{}\"\n[templates.any]\n[listener_containers.default]\nshutdown_timeout = \"10ms\"\n[beans.held]\n\
         type = \"tracked\"\nname = \"held\"\n",
        listener.id
    );
    let (release, end) = std::sync::mpsc::channel::<()>();
    let app = application(&text)
        .bean(log.clone())
        .bean(Gate::default())
        .bean(Mutex::new(end))
        .listeners([listener])
        .start()
        .await
        .unwrap();
    let gate: Bean<Gate> = app.bean("gate").unwrap();
    let template: JmsTemplate = app.bean_by_type().unwrap();
    template.convert_and_send_to("held", "x").await.unwrap();
    timeout(TEST_TIMEOUT, gate.0.notified()).await.unwrap();
    log.take();
    let report = timeout(TEST_TIMEOUT, app.stop()).await.unwrap();
    assert_eq!(report.abandoned.len(), 1);
    drop(release);
}

#[tokio::test]
async fn handlers_are_stopped_before_beans_are_closed() {
    let log = Log::default();
    stop_during_handler(hangs::DEF, &log).await;
    assert_eq!(log.take(), ["end run", "close held", "drop held"]);
}

#[tokio::test]
async fn bean_is_closed_even_if_a_stuck_handler_still_holds_it() {
    let log = Log::default();
    stop_during_handler(hangs_blocking::DEF, &log).await;
    assert_eq!(log.take()[0], "close held");
}

/// A bean that sends one message from its constructor and another from its close method.
struct LifecycleSender(Bean<JmsTemplate>);

#[corriere::bean(type = "cautious", close = "close")]
impl LifecycleSender {
    async fn new(template: Bean<JmsTemplate>) -> Result<Self, TemplateError> {
        template.convert_and_send_to("life", "begins").await?;
        Ok(Self(template))
    }

    async fn close(&self) -> Result<(), TemplateError> {
        self.0.convert_and_send_to("life", "ends").await.map(drop)
    }
}

#[corriere::test]
async fn broker_is_available_to_constructors_and_close_methods(app: TestApp) {
    let config = "[templates.any]\n[beans.cautious]\ntype = \"cautious\"\n";
    let app = app.config(config).start().await.restart().await;
    assert_eq!(app.take_one::<String>("life").await, "begins");
    assert_eq!(app.take_one::<String>("life").await, "ends");
    assert_eq!(app.take_one::<String>("life").await, "begins");
    app.assert_empty("life");
}
