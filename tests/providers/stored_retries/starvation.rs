//! Tests that a due stored retry gets its turn. The broker is embedded, so that the tests control
//! its clock and its answers.

use async_trait::async_trait;
use corriere::broker::Broker;
use corriere::listener_container::HoldReason;
use corriere_broker_store::MemoryStore;
use corriere_core::provider::{
    Command, Confirmation, Confirmer, ConnectOptions, DeliverySink, Profile, Provider,
    ProviderConnection, ProviderError, ProviderScheme, Receipt, RetryDelays,
};
use corriere_tests::broker_helpers::{broker_config, start_unique_broker};
use corriere_tests::interceptor::{Interceptor, intercepted_provider};
use tempfile::TempDir;

use super::*;

/// The dead letters that the broker has not accepted yet. Only one test may send any.
static BLOCKED_LETTERS: Mutex<Vec<Confirmer>> = Mutex::new(Vec::new());

#[derive(Debug)]
struct FullDeadLetterQueue;

impl Interceptor for FullDeadLetterQueue {
    fn submit(&self, broker: &dyn ProviderConnection, command: Command) -> Receipt {
        if !matches!(command, Command::DeadLetter(_)) {
            return broker.submit(command);
        }

        let (confirmer, receipt) = Receipt::pending();
        BLOCKED_LETTERS.lock().unwrap().push(confirmer);
        receipt
    }
}

/// A provider whose profile makes its listeners use stored retries.
#[derive(Debug)]
struct WithoutDelays(Arc<dyn Provider>);

impl WithoutDelays {
    fn open(name: &str) -> Result<Arc<dyn Provider>, ProviderError> {
        Ok(Arc::new(Self(intercepted_provider(name, || {
            FullDeadLetterQueue
        })?)))
    }
}

inventory::submit! { ProviderScheme { scheme: "undelayed", open: WithoutDelays::open } }

#[async_trait]
impl Provider for WithoutDelays {
    fn profile(&self) -> Profile {
        let mut profile = self.0.profile();
        profile.retry_delays = RetryDelays::HeldByConnection;
        profile
    }

    fn clock(&self) -> Clock {
        self.0.clock()
    }

    async fn connect(
        &self,
        options: ConnectOptions,
        sink: Arc<dyn DeliverySink>,
    ) -> Result<Arc<dyn ProviderConnection>, ProviderError> {
        self.0.connect(options, sink).await
    }
}

fn service_with(clock: Clock) -> (Service, Broker, TempDir) {
    let broker = start_unique_broker(broker_config(), Arc::new(MemoryStore), clock);
    let directory = tempfile::tempdir().unwrap();
    let service = Service::new(&format!("undelayed://{}", broker.name()), &|name| {
        format!("sqlite:{}/{name}.db", directory.path().display())
    });
    (service, broker, directory)
}

#[tokio::test]
async fn blocked_dead_letter_is_sent_once_and_holds_back_no_other_retry() {
    let (service, _broker, _directory) = service_with(Clock::system());
    let listener = ListenerDef::new("hooks", async |number: u64| match number {
        0 => Ok(()),
        _ => Err(ListenerError::dead_letter("invalid")),
    });
    let running = service.start(listener.set("concurrency", "1")).await;
    let container = running.app.listener_registry().get("hooks").unwrap();

    running.add_due(&service, Message::from_text("1")).await;
    wait_until("the letter is blocked", || {
        !BLOCKED_LETTERS.lock().unwrap().is_empty()
    })
    .await;

    // Skips the time for which the listener expects a prompt answer.
    tokio::time::pause();
    tokio::time::advance(secs(10)).await;
    tokio::time::resume();

    running.add_due(&service, Message::from_text("0")).await;
    wait_until("the healthy retry has run", || {
        container.status().handled == 1
    })
    .await;
    wait_until("health names the letter", || {
        container
            .status()
            .problem()
            .is_some_and(|it| it.contains("cannot be dead-lettered"))
    })
    .await;

    // A second send would never be confirmed, so its row would remain.
    let first_send = BLOCKED_LETTERS.lock().unwrap().remove(0);
    first_send.confirm(Ok(Confirmation::Done));
    running.rows_when(<[_]>::is_empty).await;
    assert!(BLOCKED_LETTERS.lock().unwrap().is_empty());
    or_timeout(running.app.stop()).await;
}

#[tokio::test]
async fn stored_retry_runs_between_the_rate_limits_of_another_message() {
    let clock = Clock::manual(Clock::system().now());
    let (service, _broker, _directory) = service_with(clock.clone());
    let listener = ListenerDef::new("hooks", async |number: u64| match number {
        0 => Ok(()),
        _ => Err(ListenerError::rate_limited(secs(1), "429")),
    });
    let running = service.start_with(listener, clock.clone()).await;
    let container = running.app.listener_registry().get("hooks").unwrap();

    service.send(&running, [1]).await;
    wait_until("the listener is rate limited", || {
        container
            .status()
            .hold
            .is_some_and(|hold| hold.reason == HoldReason::RateLimited)
    })
    .await;

    // The gap between two holds is too brief for a poll, so the claim must come during a hold.
    running.add_due(&service, Message::from_text("0")).await;
    running
        .wait_for_row("SELECT 1 FROM corriere_retries WHERE holder <> ''")
        .await;
    assert_eq!(container.status().handled, 0);

    wait_until("the retry has run", || {
        clock.advance(secs(1) / 10);
        container.status().handled == 1
    })
    .await;
    or_timeout(running.app.stop()).await;
}
