//! Runs a scenario: injects its faults, moves the clock, consumes the outputs and answers the
//! requests.

use std::sync::Mutex;
use std::time::Duration;

use corriere::core::{AcknowledgeMode, Clock, Consumer};
use corriere::prelude::*;
use corriere::testing::RunningTestApp;
use corriere_broker::Broker;
use corriere_container::internal::SuspendInternals;
use corriere_tests::broker_helpers::vm_connection;
use corriere_tests::client_helpers::{HANG_TIMEOUT, queue};

use super::handler::follow_script;
use super::history::History;
use super::scenario::{Interruption, Scenario, Script};

/// How long the outputs stay unconsumed after a pause or a stop has begun. It exceeds the send
/// timeout.
const SUSPENSION_TICKS: u64 = 5;

pub(super) async fn run(app: TestApp, scenario: &Scenario) -> History {
    let app = app
        .config(&scenario.configuration())
        .bean(Mutex::new(History::default()));
    let app = app.listeners([follow_script::DEF]).start().await;
    let driver = Driver::new(&app).await;
    let finished = tokio::time::timeout(HANG_TIMEOUT, Box::pin(driver.run(app, scenario))).await;
    let history = std::mem::take(&mut *driver.history.lock().unwrap());
    assert!(
        finished.is_ok(),
        "the listener is stuck\n{scenario}\n{history}"
    );
    history
}

struct Driver {
    broker: Broker,
    clock: Clock,
    template: JmsTemplate,
    outputs: Consumer,
    history: Bean<Mutex<History>>,
}

impl Driver {
    async fn new(app: &RunningTestApp) -> Self {
        let connection = vm_connection(app.broker(), "").await;
        let session = connection
            .create_session(AcknowledgeMode::Auto)
            .await
            .unwrap();
        Self {
            broker: app.broker().clone(),
            clock: app.clock().clone(),
            template: app.template().clone(),
            outputs: session.create_consumer(&queue("out")).await.unwrap(),
            history: app.bean_by_type(),
        }
    }

    async fn run(&self, app: RunningTestApp, scenario: &Scenario) {
        // A backlog lets the workers run ahead.
        let mut app = app.stop().await;
        for script in &scenario.scripts {
            let mut send = self.template.to("in");
            if let Some(group) = script.group {
                send = send.group(group.to_string());
            }
            send.convert_and_send(script).await.unwrap();
        }
        app = app.start().await;

        for &(calls, fault) in &scenario.faults {
            self.consume_until(|| {
                self.history.lock().unwrap().calls.len() >= calls || self.is_empty("in")
            })
            .await;
            self.stall(fault.ticks).await;
            match fault.interruption {
                None => {}
                Some(Interruption::LostConnection) => app.drop_connections(),
                Some(Interruption::Pause) => {
                    let container = app
                        .application()
                        .listener_registry()
                        .get("follow_script")
                        .unwrap();
                    container.pause().unwrap();
                    self.tick(SUSPENSION_TICKS).await;
                    container.resume().unwrap();
                }
                Some(Interruption::Stop) => {
                    app = self.stop(app, SUSPENSION_TICKS).await.start().await;
                }
            }
        }

        self.consume_until(|| self.is_empty("in")).await;
        let app = self.stop(app, 0).await;
        self.consume_until(|| self.is_empty("out")).await;
        for message in app.dead_letters("in").await {
            let script: Script = self.template.message_converter().decode(&message).unwrap();
            self.history.lock().unwrap().dead_letters.push(script.id);
        }
    }

    /// Stops the application. After `ticks`, consumes the outputs that its handlers may be waiting
    /// for.
    async fn stop(&self, app: RunningTestApp, ticks: u64) -> RunningTestApp {
        let stopping = tokio::spawn(app.stop());
        self.tick(ticks).await;
        self.consume_until(|| stopping.is_finished()).await;
        stopping.await.unwrap()
    }

    fn is_empty(&self, name: &str) -> bool {
        self.broker.counts(&queue(name)).unwrap_or_default().pending == 0
    }

    /// Lets `ticks` seconds pass on the broker's clock, and gives the listener a moment to react to
    /// each.
    async fn tick(&self, ticks: u64) {
        for _ in 0..ticks {
            tokio::time::sleep(Duration::from_millis(1)).await;
            self.clock.advance(secs(1));
        }
    }

    /// Leaves the outputs unconsumed until none has arrived for `ticks`, or the listener has
    /// finished.
    async fn stall(&self, ticks: u64) {
        let enqueued = || {
            self.broker
                .counts(&queue("out"))
                .unwrap_or_default()
                .enqueued
        };
        let mut quiet_ticks = 0;
        while quiet_ticks < ticks && !self.is_empty("in") {
            let before = enqueued();
            self.tick(1).await;
            quiet_ticks = if enqueued() == before {
                quiet_ticks + 1
            } else {
                0
            };
        }
    }

    async fn consume_until(&self, is_done: impl Fn() -> bool) {
        while !is_done() {
            match self.outputs.receive_no_wait().await.unwrap() {
                Some(delivery) => self.record(&delivery).await,
                None => self.tick(1).await,
            }
        }
    }

    async fn record(&self, message: &Message) {
        let output = self.template.message_converter().decode(message).unwrap();
        self.history.lock().unwrap().outputs.push(output);
        if let (Some(reply_to), Some(id)) = (
            &message.headers().reply_to,
            &message.headers().correlation_id,
        ) {
            // The reply queue is gone if the requester has lost its connection.
            _ = self
                .template
                .to(reply_to.clone())
                .correlation_id(&**id)
                .convert_and_send(&true)
                .await;
        }
    }
}
