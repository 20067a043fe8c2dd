//! Ten bugs from GitHub's issue trackers, each as a small service with the test of its ordinary
//! case.
//!
//! They were written before they were run.

use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicI64, Ordering};

use corriere::prelude::*;
use corriere::testing::outside_call;

use super::Effects;

/// The outside world: one service, and one row of a database.
#[derive(Default)]
struct World {
    effects: Effects,
    status: Mutex<&'static str>,
    fails_next: AtomicBool,
}

impl World {
    fn apply(&self, value: i64) -> anyhow::Result<()> {
        anyhow::ensure!(
            !self.fails_next.swap(false, Ordering::Relaxed),
            "unavailable"
        );
        Ok(outside_call("apply", || self.effects.add(value))?)
    }

    fn apply_once(&self, key: i64) -> anyhow::Result<()> {
        anyhow::ensure!(
            !self.fails_next.swap(false, Ordering::Relaxed),
            "unavailable"
        );
        Ok(outside_call("apply", || self.effects.add_once(key))?)
    }

    fn status(&self) -> &'static str {
        *self.status.lock().unwrap()
    }

    fn set_status(&self, status: &'static str) {
        outside_call("update", || *self.status.lock().unwrap() = status).unwrap();
    }
}

async fn event_is_applied_once_in(app: TestApp, world: World, listener: ListenerDef) {
    let app = app
        .listeners([listener.queue("events")])
        .bean(world)
        .start()
        .await;
    app.send("events", &1).await;
    assert_eq!(
        *app.idle()
            .await
            .bean_by_type::<Bean<World>>()
            .effects
            .0
            .lock()
            .unwrap(),
        [1]
    );
}

async fn event_is_applied_once(app: TestApp, listener: ListenerDef) {
    event_is_applied_once_in(app, World::default(), listener).await;
}

/// `automagik-dev/omni#411`
#[corriere::test(faults)]
#[should_panic(expected = "fails if")]
async fn subscriber_answers_the_customer_again(app: TestApp) {
    let handle = async |id: i64, world: Bean<World>| world.apply(id);
    event_is_applied_once(app, ListenerDef::new("handle", handle)).await;
}

/// `Devlaner/devlane#374`
#[corriere::test(faults)]
#[should_panic(expected = "fails if")]
async fn retry_is_published_before_the_acknowledgement(app: TestApp) {
    let handle = async |id: i64, world: Bean<World>, template: Bean<JmsTemplate>| {
        if world.apply(id).is_err() {
            template.convert_and_send_to("events", &id).await?;
        }
        anyhow::Ok(())
    };
    let world = World {
        fails_next: AtomicBool::new(true),
        ..World::default()
    };
    event_is_applied_once_in(app, world, ListenerDef::new("handle", handle)).await;
}

/// `tutur3u/platform#4603`
#[corriere::test(faults)]
#[should_panic(expected = "fails if")]
async fn received_event_counts_as_a_duplicate(app: TestApp) {
    let handle = async |id: i64, world: Bean<World>| {
        if !["received", "processed"].contains(&world.status()) {
            world.set_status("received");
            world
                .apply(id)
                .inspect_err(|_| world.set_status("failed"))?;
            world.set_status("processed");
        }
        anyhow::Ok(())
    };
    event_is_applied_once(app, ListenerDef::new("handle", handle)).await;
}

/// `webrenew/unicon#42`
#[corriere::test(faults)]
#[should_panic(expected = "`apply`, which is refused")]
async fn failed_update_is_marked_as_processed(app: TestApp) {
    let handle = async |id: i64, world: Bean<World>| {
        if world.status() != "processed" {
            _ = world.apply_once(id);
            world.set_status("processed");
        }
    };
    event_is_applied_once(app, ListenerDef::new("handle", handle)).await;
}

/// `Tracer-Cloud/opensre#5691`
#[corriere::test(faults)]
#[should_panic(expected = "fails if")]
async fn cursor_is_written_after_the_debit(app: TestApp) {
    let handle = async |id: i64, world: Bean<World>| {
        if world.status() != "seen" {
            world.apply(id)?;
            world.set_status("seen");
        }
        anyhow::Ok(())
    };
    event_is_applied_once(app, ListenerDef::new("handle", handle)).await;
}

/// `akash-network/console#3449`
#[corriere::test(faults)]
#[should_panic(expected = "fails if")]
async fn each_request_creates_a_payment(app: TestApp) {
    let (app, world) = (app.start().await, World::default());
    app.call(async || world.apply(1)).await;
    assert_eq!(*world.effects.0.lock().unwrap(), [1]);
}

/// `puffo-ai/puffo-agent#401`
#[corriere::test(faults)]
#[should_panic(expected = "fails if")]
async fn each_attempt_makes_a_new_key(app: TestApp) {
    let handle = async |world: Bean<World>, keys: Bean<AtomicI64>| {
        world.apply_once(keys.fetch_add(1, Ordering::Relaxed))
    };
    event_is_applied_once(
        app.bean(AtomicI64::new(1)),
        ListenerDef::new("handle", handle),
    )
    .await;
}

/// `KanishJebaMathewM/Truxify#14857`. There, a slow replica leaves the stale claim.
#[corriere::test(faults)]
#[should_panic(expected = "fails if")]
async fn stale_claim_is_taken_over(app: TestApp) {
    let handle = async |id: i64, world: Bean<World>| {
        match world.status() {
            "completed" => {}
            "processing" => {
                world.set_status("stale");
                return Err(ListenerError::retry_after(
                    secs(300),
                    "the event is claimed",
                ));
            }
            _ => {
                world.set_status("processing");
                world.apply(id)?;
                world.set_status("completed");
            }
        }
        Ok(())
    };
    event_is_applied_once(app, ListenerDef::new("handle", handle)).await;
}

/// `abpframework/abp#10034`
#[corriere::test(faults)]
#[should_panic(expected = "`apply`, which is refused")]
async fn failed_event_goes_to_the_end_of_its_queue(app: TestApp) {
    let handle = async |id: i64, world: Bean<World>, template: Bean<JmsTemplate>| {
        if world.apply_once(id).is_err() {
            template.convert_and_send_to("events", &id).await?;
        }
        anyhow::Ok(())
    };
    let app = app
        .listeners([ListenerDef::new("handle", handle).queue("events")])
        .bean(World::default());

    // The second event must be in the queue before the first one fails.
    let app = app.start().await.stop().await;
    app.send("events", &1).await;
    app.send("events", &2).await;
    let app = app.start().await;

    assert_eq!(
        *app.idle()
            .await
            .bean_by_type::<Bean<World>>()
            .effects
            .0
            .lock()
            .unwrap(),
        [1, 2]
    );
}

/// `agentscope-ai/agentscope#2300`
#[corriere::test(faults)]
#[should_panic(expected = "fails if")]
async fn entry_is_deleted_when_it_is_read(app: TestApp) {
    let handle = async |id: i64, delivery: Delivery, world: Bean<World>| {
        delivery.acknowledge().await?;
        world.apply_once(id)
    };
    event_is_applied_once(app, ListenerDef::new("handle", handle).set("ack", "client")).await;
}
