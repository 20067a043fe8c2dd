//! A service's configuration on one broker, and a listener that fails on demand.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use corriere::ApplicationBuilder;
use corriere::listener::ListenerDef;
use corriere::prelude::*;
use corriere::service::{Causes, Progress, Service};
use corriere_tests::application_helpers::DeadLettersOf;
use corriere_tests::application_helpers::application_builder;
use corriere_tests::client_helpers::{or_timeout, with_timeout};
use tempfile::TempDir;

/// Two attempts for each message.
const LISTENERS: &str = "[listener_containers.default]\nmaximum_recovery_interval = '1s'\n\
    redelivery = { maximum_redeliveries = 1, initial_delay = '1ms' }\n";

pub(super) struct Setup {
    broker: String,
    database: String,
    listeners: String,
    /// A destination name of this scenario's own.
    pub(super) name: String,
    pub(super) has_groups: bool,
    pub(super) directory: TempDir,
}

impl Setup {
    pub(super) fn remote(url: &str) -> Self {
        static NUMBER: AtomicU64 = AtomicU64::new(0);
        Self {
            broker: format!("[connection_factories.default]\nurl = '{url}'\n"),
            database: String::new(),
            listeners: LISTENERS.to_owned(),
            name: format!("remote.letters-{}", NUMBER.fetch_add(1, Ordering::Relaxed)),
            has_groups: true,
            directory: tempfile::tempdir().unwrap(),
        }
    }

    pub(super) fn embedded() -> Self {
        let setup = Self::remote("");
        let (name, directory) = (setup.broker_name(), setup.directory.path().join("broker"));
        Self {
            broker: format!(
                "[broker]\nname = '{name}'\ndata_directory = '{}'\n",
                directory.display()
            ),
            ..setup
        }
    }

    pub(super) fn in_memory(self) -> Self {
        Self {
            broker: format!(
                "[broker]\nname = '{}'\npersistent = false\n",
                self.broker_name()
            ),
            ..self
        }
    }

    fn broker_name(&self) -> String {
        self.name.replace('.', "-")
    }

    pub(super) fn without_groups(self) -> Self {
        Self {
            has_groups: false,
            ..self
        }
    }

    pub(super) fn with_named_queue(mut self) -> Self {
        self.listeners += "dead_letter_queue = '{destination}.failed'\n";
        self
    }

    pub(super) fn with_database(self, url: &str) -> Self {
        Self {
            database: format!("[data_sources.db]\nurl = '{url}'\nlease = '4s'\n"),
            ..self
        }
    }

    pub(super) fn with_sqlite(self) -> Self {
        let url = format!("sqlite:{}/service.db", self.directory.path().display());
        self.with_database(&url)
    }

    pub(super) fn collecting(self) -> Self {
        self.with_sqlite().and_collect()
    }

    pub(super) fn collecting_in(self, url: &str) -> Self {
        self.with_database(url).and_collect()
    }

    fn and_collect(mut self) -> Self {
        self.database += "collect_dead_letters = true\n";
        self
    }

    pub(super) fn config(&self) -> String {
        format!("{}{}{}", self.broker, self.database, self.listeners)
    }

    pub(super) async fn start(
        &self,
        listeners: impl IntoIterator<Item = ListenerDef>,
    ) -> Application {
        start(application_builder(&self.config()).listeners(listeners)).await
    }

    pub(super) async fn start_web_role(&self, listeners: [ListenerDef; 1]) -> Application {
        start(
            application_builder(&self.config())
                .listeners(listeners)
                .send_only(),
        )
        .await
    }

    pub(super) async fn start_without_database(&self, listeners: [ListenerDef; 1]) -> Application {
        start(
            application_builder(&format!("{}{}", self.broker, self.listeners)).listeners(listeners),
        )
        .await
    }

    /// Sends each number as its text. Numbers with the same remainder by 3 share a group.
    pub(super) async fn send(
        &self,
        app: &Application,
        to: &str,
        numbers: impl IntoIterator<Item = u64>,
    ) {
        let template = app.template().unwrap();
        for number in numbers {
            let mut send = template.to(to);
            if self.has_groups {
                send = send.group(group_of(number));
            }
            or_timeout(send.convert_and_send(&number)).await.unwrap();
        }
    }
}

pub(super) fn group_of(number: u64) -> String {
    format!("g{}", number % 3)
}

/// Starts an application, and waits until its listeners have subscribed.
pub(super) async fn start(builder: ApplicationBuilder) -> Application {
    let app = or_timeout(builder.start()).await.unwrap();
    for container in app.listener_registry().all() {
        or_timeout(container.ready()).await;
    }
    app
}

type Rule = Arc<dyn Fn(u64) -> Option<String> + Send + Sync>;

/// A handler of numbers whose failures the test decides.
#[derive(Clone)]
pub(super) struct Handler {
    rule: Arc<Mutex<Rule>>,
    /// The number and the delivery count of each call.
    calls: Arc<Mutex<Vec<(u64, u32)>>>,
    handled: Arc<Mutex<Vec<u64>>>,
}

impl Handler {
    /// `rule` returns the error for a number, if any.
    pub(super) fn failing(rule: impl Fn(u64) -> Option<String> + Send + Sync + 'static) -> Self {
        let rule: Rule = Arc::new(rule);
        Self {
            rule: Arc::new(Mutex::new(rule)),
            calls: Arc::default(),
            handled: Arc::default(),
        }
    }

    pub(super) fn fail(&self, rule: impl Fn(u64) -> Option<String> + Send + Sync + 'static) {
        *self.rule.lock().unwrap() = Arc::new(rule);
        self.calls.lock().unwrap().clear();
    }

    pub(super) fn repair(&self) {
        self.fail(|_| None);
    }

    pub(super) fn call(&self, number: u64, delivery_count: u32) -> Result<(), ListenerError> {
        self.calls.lock().unwrap().push((number, delivery_count));
        let rule = Arc::clone(&self.rule.lock().unwrap());
        if let Some(error) = rule(number) {
            return Err(ListenerError::redeliver(error));
        }
        self.handled.lock().unwrap().push(number);
        Ok(())
    }

    pub(super) fn listener(&self, id: &str) -> ListenerDef {
        let handler = self.clone();
        ListenerDef::new(id, async move |number: u64, delivery: Delivery| {
            handler.call(number, delivery.delivery_count())
        })
    }

    /// Returns the calls since the rule was last changed.
    pub(super) fn calls(&self) -> Vec<(u64, u32)> {
        self.calls.lock().unwrap().clone()
    }

    pub(super) fn handled(&self) -> Vec<u64> {
        self.handled.lock().unwrap().clone()
    }
}

pub(super) fn outage(number: u64) -> Option<String> {
    Some(format!("payment for order {number} timed out"))
}

pub(super) const OUTAGE: &str = "payment for order # timed out";

pub(super) async fn wait_for_count(letters: &Service, listener: &str, count: u64) -> Causes {
    with_timeout(&format!("`{listener}` has {count} dead letters"), async {
        loop {
            let summary = letters.dead(listener).causes().await.unwrap();
            if summary.messages == count {
                return summary;
            }
            tokio::time::sleep(Duration::from_millis(200)).await;
        }
    })
    .await
}

pub(super) fn causes(summary: &Causes) -> Vec<(&str, u64)> {
    summary
        .groups
        .iter()
        .map(|group| (group.cause.as_str(), group.messages))
        .collect()
}

/// Returns the numbers of succeeded and failed messages of a complete action.
#[track_caller]
pub(super) fn tally(progress: Progress) -> [u64; 2] {
    assert!(progress.is_complete, "{progress:?}");
    [progress.succeeded, progress.failed]
}

pub(super) fn sorted(mut numbers: Vec<u64>) -> Vec<u64> {
    numbers.sort_unstable();
    numbers
}
