//! Redelivery, dead letters and transactions.

use std::time::Duration;

use corriere_core::AcknowledgeMode::{Individual, Transacted};
use corriere_core::provider::Cause;
use corriere_core::{ConsumerOptions, RedeliveryOverrides, Release};

use crate::fixture::{
    Fixture, Outcome, check, check_eq, expect, next, redeliver, send, send_with, text,
};

pub(super) async fn delayed_redelivery_keeps_the_order(fixture: &Fixture) -> Outcome {
    let (_, consumer) = fixture.consume(Individual, &["a", "b"]).await?;
    next(&consumer)
        .await?
        .release(redeliver(Some(Duration::from_millis(200))))
        .await?;
    for expected in [("a", 2), ("b", 1)] {
        let delivery = next(&consumer).await?;
        check_eq((text(&delivery), delivery.delivery_count()), expected)?;
    }
    Ok(())
}

pub(super) async fn non_blocking_redelivery_lets_later_messages_pass(fixture: &Fixture) -> Outcome {
    let queue = fixture.queue("q")?;
    let session = fixture
        .session_with("jms.nonBlockingRedelivery=true", Individual)
        .await?;
    send(&session, &queue, &["a", "b"]).await?;
    let consumer = session.create_consumer(&queue).await?;
    next(&consumer)
        .await?
        .release(redeliver(Some(Duration::from_secs(600))))
        .await?;
    next(&consumer)
        .await?
        .release(redeliver(Some(Duration::from_millis(200))))
        .await?;
    let delivery = next(&consumer).await?;
    check_eq((text(&delivery), delivery.delivery_count()), ("b", 2))
}

pub(super) async fn last_failure_moves_the_message_to_the_dead_letter_queue(
    fixture: &Fixture,
) -> Outcome {
    let (queue, consumer) = fixture.consume(Individual, &["a", "b"]).await?;
    for attempt in 1..=3 {
        let delivery = next(&consumer).await?;
        check_eq((text(&delivery), delivery.delivery_count()), ("a", attempt))?;
        delivery.release(redeliver(None)).await?;
    }
    let letter = fixture.dead_letter(&queue).await?;
    check_eq(text(&letter), "a")?;
    consumer.session().connection().close().await?;
    fixture.expect_remaining(&queue, &["b"]).await
}

pub(super) async fn dead_letter_has_the_properties_and_the_cause(fixture: &Fixture) -> Outcome {
    let (queue, consumer) = fixture.consume(Individual, &[]).await?;
    send_with(consumer.session(), &queue, "a", ("region", "eu")).await?;
    next(&consumer)
        .await?
        .release(Release::DeadLetter {
            cause: Cause::failure("unknown product"),
        })
        .await?;
    let letter = fixture.dead_letter(&queue).await?;
    check_eq(letter.property::<String>("region")?.as_deref(), Some("eu"))?;
    let cause = letter
        .property::<String>("dlqDeliveryFailureCause")?
        .unwrap_or_default();
    check(
        cause.contains("unknown product"),
        "the dead letter lacks the cause",
    )
}

pub(super) async fn consumer_can_name_its_dead_letter_queue(fixture: &Fixture) -> Outcome {
    let queue = fixture.queue("q")?;
    let failed = fixture.queue("failed")?;
    let session = fixture.session(Individual).await?;
    let redelivery = RedeliveryOverrides::default().with_maximum_redeliveries(Some(0));
    let options = ConsumerOptions::default()
        .with_redelivery(redelivery.with_dead_letter_queue(failed.clone()));
    let consumer = session.create_consumer_with(&queue, &options).await?;
    let letters = session.create_consumer(&failed).await?;
    let rejection = Release::DeadLetter {
        cause: Cause::failure("unknown product"),
    };
    for (body, release) in [("rejected", rejection), ("exhausted", redeliver(None))] {
        send(&session, &queue, &[body]).await?;
        let delivery = next(&consumer).await?;
        delivery.release(release).await?;
        let letter = next(&letters).await?;
        check_eq(text(&letter), body)?;
        check_eq(letter.original_destination().as_ref(), Some(&queue))?;
        check_eq(
            letter.headers().jms_message_id().as_deref(),
            delivery.headers().jms_message_id().as_deref(),
        )?;
    }
    session.connection().close().await?;
    fixture.expect_remaining(&queue, &[]).await
}

pub(super) async fn only_the_committed_attempt_takes_effect(fixture: &Fixture) -> Outcome {
    let (input, consumer) = fixture.consume(Transacted, &["a"]).await?;
    let output = fixture.queue("out")?;
    let session = consumer.session();
    expect(&consumer, &["a"]).await?;
    send(session, &output, &["rolled back"]).await?;
    session.rollback().await?;
    expect(&consumer, &["a"]).await?;
    send(session, &output, &["first", "second"]).await?;
    session.commit().await?;
    session.connection().close().await?;
    fixture
        .expect_remaining(&output, &["first", "second"])
        .await?;
    fixture.expect_remaining(&input, &[]).await
}

pub(super) async fn close_rolls_back_a_transaction_larger_than_the_prefetch(
    fixture: &Fixture,
) -> Outcome {
    let queue = fixture.queue("q")?;
    let session = fixture.session(Transacted).await?;
    let texts = ["a", "b", "c", "d", "e", "f"];
    send(&session, &queue, &texts).await?;
    session.commit().await?;
    let consumer = session.create_consumer_with_prefetch(&queue, 2).await?;
    expect(&consumer, &texts).await?;
    send(&session, &queue, &["rolled back"]).await?;
    session.connection().close().await?;
    fixture.expect_remaining(&queue, &texts).await
}
