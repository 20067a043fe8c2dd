//! Tests `#[corriere::test(faults)]`, and the production broker's rules in the test broker.

mod bugs;
mod crashes;
mod failed_calls;
mod guide;
mod late_retries;
mod no_false_alarms;
mod reports;
mod retries;
mod rules;
mod survey;

use std::panic::catch_unwind;
use std::sync::Mutex;

use corriere::prelude::*;
use corriere::testing::RunningTestApp;
use serde::de::DeserializeOwned;

const DATABASE: &str = "data_sources.shop.url = 'sqlite:unused'";

/// Gives the template a connection of its own, whose loss leaves the listener connected.
const SEPARATE_TEMPLATE: &str = "
    connection_factories.default.url = 'vm://local'
    connection_factories.other.url = 'vm://local'
    listener_containers.default.connection_factory = 'default'
    templates.sender.connection_factory = 'other'";

/// What the handlers have done outside the broker and the database.
#[derive(Default)]
struct Effects(Mutex<Vec<i64>>);

impl Effects {
    fn add(&self, value: i64) {
        self.0.lock().unwrap().push(value);
    }

    /// Acts as a service that ignores a request whose key it knows.
    fn add_once(&self, key: i64) {
        let mut values = self.0.lock().unwrap();
        if !values.contains(&key) {
            values.push(key);
        }
    }

    fn of(app: &RunningTestApp) -> Vec<i64> {
        app.bean_by_type::<Bean<Self>>().0.lock().unwrap().clone()
    }
}

/// Waits until the application is idle, and takes all messages from `queue`.
async fn drain<T: DeserializeOwned + Send>(app: &RunningTestApp, queue: &str) -> Vec<T> {
    let template = app
        .idle()
        .await
        .template()
        .with_receive_timeout(ReceiveTimeout::NoWait);
    let mut values = Vec::new();
    while let Some(value) = template.from(queue).receive_and_convert().await.unwrap() {
        values.push(value);
    }
    values
}

/// Runs a test that fails, and returns its report.
fn report_of(test: fn()) -> String {
    *catch_unwind(test)
        .expect_err("the test has passed")
        .downcast()
        .unwrap()
}

#[track_caller]
fn assert_contains(text: &str, part: &str) {
    assert!(text.contains(part), "expected `{part}` in:\n{text}");
}

/// Runs each test 100 times.
fn repeat(tests: &[fn()]) {
    for _ in 0..100 {
        for test in tests {
            test();
        }
    }
}
