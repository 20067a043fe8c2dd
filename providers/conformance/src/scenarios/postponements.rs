//! Checks that postponed messages take turns with the other messages of their queue.

use std::collections::BTreeSet;
use std::time::Duration;

use corriere_core::AcknowledgeMode::Individual;
use corriere_core::message::GROUP_ID;
use corriere_core::provider::{Cause, CauseKind};
use corriere_core::redelivery::RetryScope;
use corriere_core::{
    Consumer, ConsumerOptions, Delivery, Destination, RedeliveryOverrides, Release, Session,
};
use tokio::time::sleep;

use crate::fixture::{Fixture, Outcome, check, check_eq, next, send, send_with, text};

/// A delay that ends before the next message has been handled.
const SHORT_DELAY: Duration = Duration::from_millis(1);
const HANDLING_TIME: Duration = Duration::from_millis(10);
/// A delay that outlasts the scenario.
const LONG_DELAY: Duration = Duration::from_secs(600);

fn postpone(delay: Duration) -> Release {
    Release::Redeliver {
        delay: Some(delay),
        cause: Cause::failure("not ready").with_kind(CauseKind::Postponed),
    }
}

/// Opens a consumer like that of a listener with one worker.
async fn listen(session: &Session, queue: &Destination, prefetch: u32) -> Outcome<Consumer> {
    let mut redelivery = RedeliveryOverrides::default();
    redelivery.scope = RetryScope::GroupOrConsumer;
    redelivery.listener = Some("conformance".into());
    let options = ConsumerOptions::default()
        .with_prefetch(prefetch)
        .with_redelivery(redelivery);
    Ok(session.create_consumer_with(queue, &options).await?)
}

pub(super) async fn due_and_untried_messages_take_turns(fixture: &Fixture) -> Outcome {
    take_turns(fixture, false).await
}

pub(super) async fn groups_take_turns_and_keep_their_order(fixture: &Fixture) -> Outcome {
    take_turns(fixture, true).await
}

/// Checks that a backlog is delivered while some postponed messages (the polls) keep coming due. A
/// starved message ends the scenario with a timeout.
async fn take_turns(fixture: &Fixture, has_groups: bool) -> Outcome {
    const POLLS: usize = 6;
    const BACKLOG: usize = 60;
    for prefetch in [0, 1, 4] {
        let queue = fixture.queue(&format!("prefetch{prefetch}"))?;
        let session = fixture.session(Individual).await?;
        for number in 0..POLLS {
            let name = format!("poll {number}");
            if has_groups {
                send_with(&session, &queue, &name, (GROUP_ID, &name)).await?;
                send_with(&session, &queue, "follower", (GROUP_ID, &name)).await?;
            } else {
                send(&session, &queue, &[&name]).await?;
            }
        }
        let consumer = listen(&session, &queue, prefetch).await?;
        let mut polled = BTreeSet::new();
        while polled.len() < POLLS {
            let delivery = next(&consumer).await?;
            polled.insert(poll(&delivery).await?);
        }
        send(&session, &queue, &["untried"; BACKLOG]).await?;
        let mut untried = BACKLOG;
        while untried > 0 {
            let delivery = next(&consumer).await?;
            if text(&delivery) != "untried" {
                polled.insert(poll(&delivery).await?);
                continue;
            }
            if untried == BACKLOG {
                polled.clear();
            }
            untried -= 1;
            sleep(HANDLING_TIME).await;
            // A backlog that is postponed too must neither take all turns nor fill a window.
            delivery.release(postpone(LONG_DELAY)).await?;
        }
        check(
            polled.len() == POLLS,
            &format!("only {polled:?} had turns with a prefetch of {prefetch}"),
        )?;
        // Nothing else arrives now that would wake the consumer.
        let remaining = if has_groups { 2 * POLLS } else { POLLS };
        for _ in 0..remaining {
            next(&consumer).await?.acknowledge().await?;
        }
        session.connection().close().await?;
    }
    Ok(())
}

/// Postpones a poll, and returns its text.
async fn poll(delivery: &Delivery) -> Outcome<String> {
    check(
        text(delivery) != "follower",
        "a message has passed the postponed one of its group",
    )?;
    sleep(HANDLING_TIME).await;
    delivery.release(postpone(SHORT_DELAY)).await?;
    Ok(text(delivery).to_owned())
}

/// Checks that another message gets the turn after a postponed one, even if the listener is
/// rate-limited and takes nothing until the postponed message is due again.
pub(super) async fn another_message_follows_a_postponed_one(fixture: &Fixture) -> Outcome {
    let queue = fixture.queue("q")?;
    let session = fixture.session(Individual).await?;
    send(&session, &queue, &["limited", "other"]).await?;
    let consumer = listen(&session, &queue, 0).await?;
    poll(&next(&consumer).await?).await?;
    sleep(HANDLING_TIME).await;
    let delivery = next(&consumer).await?;
    check_eq(text(&delivery), "other")
}
