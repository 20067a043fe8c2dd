//! Middleware around the methods of a saga.

use corriere::listener::Outcome;
use corriere::middleware::{Middleware, Next, async_trait};
use corriere::prelude::*;
use corriere_tests::admin_client::admin_application;
use corriere_tests::client_helpers::wait_until;

const DEPOSITS: Queue<u32> = Queue::new("deposits");
const BALANCES: Queue<u32> = Queue::new("balances");

#[derive(Debug, PartialEq, Serialize, Deserialize)]
struct Savings(u32);

#[corriere::saga(header = "account")]
impl Savings {
    #[start(queue = "accounts", middleware = ["auditor"])]
    async fn opened(amount: u32) -> Self {
        Self(amount)
    }

    #[on(queue = DEPOSITS, middleware = ["auditor"])]
    async fn deposited(&mut self, amount: u32, saga: &mut Saga<Self>) {
        self.0 += amount;
        saga.send(BALANCES, &self.0);
        saga.timeout(Self::MATURED, secs(60));
    }

    #[timeout(middleware = ["auditor"])]
    async fn matured(&mut self) {
        self.0 *= 2;
    }
}

/// Calls the method twice, and then rejects the message if it has the property `suspect`, or is a
/// timeout.
struct Auditor;

#[async_trait]
impl Middleware for Auditor {
    async fn handle(&self, invocation: &mut Invocation, next: Next<'_>) -> Outcome {
        drop(next.run(invocation).await);
        let outcome = next.run(invocation).await;
        let is_suspect = invocation.message().properties().get("suspect").is_some();
        if is_suspect || invocation.listener() == Savings::MATURED_DEF.id {
            return Outcome::Failed(ListenerError::dead_letter("the auditor objects"));
        }
        outcome
    }
}

#[corriere::test]
async fn step_commits_once_and_only_if_the_middleware_succeeds(app: TestApp) {
    let app = app.customize(|builder| builder.named_middleware("auditor", Auditor));
    let app = app.listeners(Savings::DEFS).start().await;
    let template = app.template();
    let to = |queue: &'static str| template.to(queue).property("account", "a");

    to("accounts")
        .property("suspect", true)
        .convert_and_send(&100)
        .await
        .unwrap();
    assert_eq!(app.saga_state::<Savings>("a").await, None);
    to("accounts").convert_and_send(&1).await.unwrap();
    assert_eq!(app.saga_state("a").await, Some(Savings(1)));

    to("deposits")
        .property("suspect", true)
        .convert_and_send(&100)
        .await
        .unwrap();
    app.idle().await.advance(secs(60));
    assert_eq!(app.saga_state("a").await, Some(Savings(1)));
    app.assert_empty(BALANCES);
    app.settled(Savings::MATURED_DEF)
        .await
        .dead_lettered()
        .times(0);

    to("deposits").convert_and_send(&10).await.unwrap();
    assert_eq!(app.take_one(BALANCES).await, 11);
    app.idle().await.assert_empty(BALANCES);

    app.advance(secs(60));
    assert_eq!(app.saga_state("a").await, Some(Savings(11)));
    app.settled(Savings::MATURED_DEF)
        .await
        .dead_lettered()
        .times(1);
}

/// Only one test uses this saga, because metrics are global.
#[derive(Serialize, Deserialize)]
struct Visit {}

#[corriere::saga(header = "visitor")]
impl Visit {
    #[start(queue = "visits", middleware = ["auditor"])]
    async fn entered() -> Self {
        Self {}
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn repeated_step_is_counted_once() {
    let directory = tempfile::tempdir().unwrap();
    let builder = admin_application("persistent = false")
        .set("management.listen", "127.0.0.1:0")
        .set(
            "data_sources.db.url",
            format!("sqlite:{}/sagas.db", directory.path().display()),
        );
    let app = builder
        .named_middleware("auditor", Auditor)
        .listeners(Visit::DEFS)
        .start()
        .await
        .unwrap();
    let template = app.template().unwrap();
    template
        .to("visits")
        .property("visitor", "a")
        .convert_and_send(&1)
        .await
        .unwrap();
    wait_until("the step has committed", || {
        app.listener_registry()
            .get("visit_entered")
            .unwrap()
            .status()
            .handled
            == 1
    })
    .await;

    let agent = ureq::Agent::config_builder()
        .proxy(None)
        .build()
        .new_agent();
    let url = format!("{}/metrics", app.management_url().unwrap());
    let metrics = agent
        .get(&url)
        .call()
        .unwrap()
        .body_mut()
        .read_to_string()
        .unwrap();
    let expected = r#"corriere_saga_steps_total{saga="visit",outcome="started"} 1"#;
    assert!(metrics.lines().any(|line| line == expected), "{metrics}");
    app.stop().await;
}
