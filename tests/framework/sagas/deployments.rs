//! A saga's step that a graceful stop interrupts.

use corriere::prelude::*;
use corriere_tests::client_helpers::or_timeout;
use tokio::sync::Notify;

use super::{LONG_LEASE, test_app};

const STEPS: Queue<Step> = Queue::new("migration.steps");
const RESULTS: Queue<u32> = Queue::new("migration.results");

#[derive(Serialize, Deserialize)]
enum Step {
    Begin(u32),
    Copy(u32),
    End(u32),
}

/// The number of copies that have been made.
#[derive(Serialize, Deserialize)]
struct Migration(u32);

#[corriere::saga(queue = STEPS, key = self, key_type = u32, redelivery(maximum_redeliveries = 0))]
impl Migration {
    #[start(Step::Begin)]
    async fn begun(_id: u32) -> Self {
        Self(0)
    }

    #[on(Step::Copy)]
    async fn copied(
        &mut self,
        _id: u32,
        headers: Headers,
        shutdown: Shutdown,
        started: Bean<Notify>,
    ) -> Result<(), ShuttingDown> {
        self.0 += 1;
        if !headers.redelivered() {
            started.notify_one();
            shutdown.requested().await;
        }
        shutdown.check()
    }

    #[on(Step::End)]
    async fn ended(&mut self, _id: u32, saga: &mut Saga<Self>) {
        saga.send(RESULTS, &self.0);
        saga.complete();
    }
}

pub(super) async fn interrupted_step_is_rolled_back_and_keeps_its_attempts_and_its_place(
    url: &str,
) {
    let app = test_app(url).listeners(Migration::DEFS).bean(Notify::new());
    let app = app.set("data_sources.db.lease", LONG_LEASE).start().await;
    for step in [Step::Begin(1), Step::Copy(1), Step::End(1)] {
        app.send(STEPS, &step).await;
    }
    or_timeout(app.bean_by_type::<Bean<Notify>>().notified()).await;
    let app = app.restart().await;
    assert_eq!(app.take_one(RESULTS).await, 1);
}
