//! Sending, receiving and acknowledging.

use corriere_core::AcknowledgeMode::{Auto, Client, DupsOk, Individual};
use corriere_core::Message;
use tokio::time::sleep;

use crate::fixture::{
    Fixture, Outcome, POLL_INTERVAL, check, check_eq, expect, next, send, send_message, text,
};

pub(super) async fn backlog_larger_than_the_prefetch_arrives_in_order(
    fixture: &Fixture,
) -> Outcome {
    let queue = fixture.queue("q")?;
    let session = fixture.session(Auto).await?;
    let texts = ["a", "b", "c", "d", "e", "f", "g", "h"];
    send(&session, &queue, &texts).await?;
    let consumer = session.create_consumer_with_prefetch(&queue, 2).await?;
    expect(&consumer, &texts).await
}

pub(super) async fn headers_properties_and_bodies_are_preserved(fixture: &Fixture) -> Outcome {
    let (queue, consumer) = fixture.consume(Auto, &[]).await?;
    for mut message in [
        Message::from_text("Köln 名前"),
        Message::from_bytes([0_u8, 1, 255].repeat(50_000)),
    ] {
        message.set_property("region", "eu")?;
        message.headers_mut().correlation_id = Some("order-7".into());
        message.headers_mut().message_type = Some("Order".into());
        message.headers_mut().reply_to = Some(fixture.queue("replies")?);
        send_message(consumer.session(), &queue, &message).await?;

        let received = next(&consumer).await?;
        check(received.body() == message.body(), "the body has changed")?;
        check_eq(
            received.properties().get("region"),
            message.properties().get("region"),
        )?;
        check_eq(received.delivery_count(), 1)?;
        let actual = received.headers();
        let sent = message.headers();
        check_eq(&actual.correlation_id, &sent.correlation_id)?;
        check_eq(&actual.message_type, &sent.message_type)?;
        check_eq(&actual.reply_to, &sent.reply_to)?;
        check_eq(actual.destination.as_ref(), Some(&queue))?;
        check(actual.message_id.is_some(), "the message has no id")?;
    }
    Ok(())
}

pub(super) async fn auto_mode_removes_only_the_received_messages(fixture: &Fixture) -> Outcome {
    let (queue, consumer) = fixture.consume(Auto, &["a", "b", "c"]).await?;
    expect(&consumer, &["a"]).await?;
    consumer.session().connection().close().await?;
    fixture.expect_remaining(&queue, &["b", "c"]).await
}

pub(super) async fn close_sends_lazy_acknowledgements(fixture: &Fixture) -> Outcome {
    let (queue, consumer) = fixture.consume(DupsOk, &["a", "b"]).await?;
    expect(&consumer, &["a", "b"]).await?;
    consumer.session().connection().close().await?;
    fixture.expect_remaining(&queue, &[]).await
}

pub(super) async fn client_acknowledgement_covers_only_earlier_messages(
    fixture: &Fixture,
) -> Outcome {
    let (queue, consumer) = fixture.consume(Client, &["a", "b", "c"]).await?;
    expect(&consumer, &["a", "b"]).await?;
    consumer.acknowledge().await?;
    expect(&consumer, &["c"]).await?;
    consumer.session().connection().close().await?;
    fixture.expect_remaining(&queue, &["c"]).await
}

pub(super) async fn individual_acknowledgement_does_not_remove_an_earlier_message(
    fixture: &Fixture,
) -> Outcome {
    let (queue, consumer) = fixture.consume(Individual, &["a", "b"]).await?;
    expect(&consumer, &["a"]).await?;
    next(&consumer).await?.acknowledge().await?;
    consumer.session().connection().close().await?;
    // A broker that commits offsets may deliver `b` again.
    let consumer = fixture.session(Auto).await?.create_consumer(&queue).await?;
    expect(&consumer, &["a"]).await
}

pub(super) async fn receive_without_waiting_reports_whether_there_is_a_message(
    fixture: &Fixture,
) -> Outcome {
    let queue = fixture.queue("q")?;
    let session = fixture.session(Auto).await?;
    let consumer = session.create_consumer_with_prefetch(&queue, 0).await?;
    check(
        consumer.receive_no_wait().await?.is_none(),
        "a new queue has a message",
    )?;
    send(&session, &queue, &["a"]).await?;
    while consumer.receive_no_wait().await?.is_none() {
        sleep(POLL_INTERVAL).await;
    }
    check(
        consumer.receive_timeout(POLL_INTERVAL).await?.is_none(),
        "the message arrived twice",
    )
}

pub(super) async fn successive_pull_consumers_continue_in_order(fixture: &Fixture) -> Outcome {
    let queue = fixture.queue("q")?;
    let session = fixture.session(Auto).await?;
    send(&session, &queue, &["a", "b", "c"]).await?;
    for expected in ["a", "b", "c"] {
        let consumer = session.create_consumer_with_prefetch(&queue, 0).await?;
        expect(&consumer, &[expected]).await?;
        consumer.close().await?;
    }
    Ok(())
}

pub(super) async fn busy_worker_does_not_block_another(fixture: &Fixture) -> Outcome {
    let queue = fixture.queue("q")?;
    let session = fixture.session(Client).await?;
    send(&session, &queue, &["a", "b", "c", "d"]).await?;
    let busy = session.create_consumer_with_prefetch(&queue, 1).await?;
    expect(&busy, &["a"]).await?;
    let other = session
        .connection()
        .create_session(Auto)
        .await?
        .create_consumer(&queue)
        .await?;
    let delivery = next(&other).await?;
    check(
        text(&delivery) != "a",
        "two consumers received the same message",
    )
}
