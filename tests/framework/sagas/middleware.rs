//! Middleware around the methods of a saga.

use corriere::listener::Outcome;
use corriere::middleware::{Middleware, Next, async_trait};
use corriere::prelude::*;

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

/// Calls the method twice, and then rejects the message if it has the property `suspect`, or is a timeout.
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

    to("accounts").property("suspect", true).convert_and_send(&100).await.unwrap();
    assert_eq!(app.saga_state::<Savings>("a").await, None);
    to("accounts").convert_and_send(&1).await.unwrap();
    assert_eq!(app.saga_state("a").await, Some(Savings(1)));

    to("deposits").property("suspect", true).convert_and_send(&100).await.unwrap();
    app.idle().await.advance(secs(60));
    assert_eq!(app.saga_state("a").await, Some(Savings(1)));
    app.is_empty(BALANCES);
    app.settled(Savings::MATURED_DEF).await.dead_lettered().times(0);

    to("deposits").convert_and_send(&10).await.unwrap();
    assert_eq!(app.take_one(BALANCES).await, 11);
    app.idle().await.is_empty(BALANCES);

    app.advance(secs(60));
    assert_eq!(app.saga_state("a").await, Some(Savings(11)));
    app.settled(Savings::MATURED_DEF).await.dead_lettered().times(1);
}
