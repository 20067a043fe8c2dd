//! The optional features of queues and messages.

use std::time::Duration;

use corriere_core::AcknowledgeMode::{Auto, Client, Individual};
use corriere_core::message::{DUPLICATE_ID, GROUP_ID, MapBody, REPLACE_KEY, StreamBody};
use corriere_core::{Message, SendOptions, Value, Xid};
use tokio::time::sleep;

use crate::fixture::{
    Fixture, Outcome, check, check_eq, expect, next, next_of, redeliver, send, send_message,
    send_with, text,
};

pub(super) async fn selector_leaves_other_messages_in_the_queue(fixture: &Fixture) -> Outcome {
    let queue = fixture.queue("q")?;
    let session = fixture.session(Auto).await?;
    let consumer = session
        .create_consumer_with_selector(&queue, "region = 'eu'")
        .await?;
    for region in ["us", "eu"] {
        send_with(&session, &queue, region, ("region", region)).await?;
    }
    expect(&consumer, &["eu"]).await?;
    fixture.expect_remaining(&queue, &["us"]).await
}

pub(super) async fn reply_reaches_a_temporary_queue(fixture: &Fixture) -> Outcome {
    let client = fixture.session(Auto).await?;
    let temporary = client.create_temporary_queue().await?;
    let replies = client.create_consumer(&temporary).await?;
    let (queue, server) = fixture.consume(Auto, &[]).await?;
    let mut request = Message::from_text("ping");
    request.headers_mut().reply_to = Some(temporary.destination().clone());
    send_message(&client, &queue, &request).await?;

    let reply_to = next(&server)
        .await?
        .headers()
        .reply_to
        .clone()
        .ok_or("the request has no reply address")?;
    send(server.session(), &reply_to, &["pong"]).await?;
    expect(&replies, &["pong"]).await?;
    replies.close().await?;
    Ok(temporary.delete().await?)
}

pub(super) async fn unsettled_group_stays_with_one_consumer(fixture: &Fixture) -> Outcome {
    let (queue, first) = fixture.consume(Client, &[]).await?;
    let session = first.session().connection().create_session(Client).await?;
    let consumers = [first, session.create_consumer(&queue).await?];
    let mut owner = None;
    for expected in ["a", "b", "c", "d"] {
        send_with(&session, &queue, expected, (GROUP_ID, "customer-7")).await?;
        let (index, delivery) = next_of(&consumers).await?;
        check_eq(
            (text(&delivery), delivery.group_id()),
            (expected, Some("customer-7")),
        )?;
        check(
            *owner.get_or_insert(index) == index,
            "the group went to two consumers",
        )?;
    }
    Ok(())
}

pub(super) async fn delayed_message_arrives_when_it_is_due(fixture: &Fixture) -> Outcome {
    let queue = fixture.queue("q")?;
    let session = fixture.session(Auto).await?;
    for (text, seconds) in [("later", 3_600), ("soon", 1)] {
        let options = SendOptions::default().with_delivery_delay(Duration::from_secs(seconds));
        session
            .send(&queue, &Message::from_text(text), &options)
            .await?;
    }
    fixture.expect_remaining(&queue, &["soon"]).await
}

pub(super) async fn repeated_duplicate_id_is_discarded(fixture: &Fixture) -> Outcome {
    let queue = fixture.queue("q")?;
    let session = fixture.session(Auto).await?;
    let id = fixture.name();
    for text in ["original", "duplicate"] {
        send_with(&session, &queue, text, (DUPLICATE_ID, &id)).await?;
    }
    fixture.expect_remaining(&queue, &["original"]).await
}

pub(super) async fn send_replaces_only_the_waiting_message_with_its_key(
    fixture: &Fixture,
) -> Outcome {
    let queue = fixture.queue("q")?;
    let session = fixture.session(Client).await?;
    send_with(&session, &queue, "running", (REPLACE_KEY, "a")).await?;
    let consumer = session.create_consumer_with_prefetch(&queue, 0).await?;
    expect(&consumer, &["running"]).await?;
    for (text, key, delay_seconds) in [
        ("waiting", "a", 0),
        ("other key", "b", 0),
        ("replaced by a delayed one", "c", 0),
        ("tomorrow", "c", 86_400),
        ("delayed", "d", 2),
        ("delayed", "a", 2),
        ("instead of a delayed one", "d", 0),
        ("latest", "a", 3),
    ] {
        let mut message = Message::from_text(text);
        message.set_property(REPLACE_KEY, key)?;
        let options =
            SendOptions::default().with_delivery_delay(Duration::from_secs(delay_seconds));
        session.send(&queue, &message, &options).await?;
    }

    expect(
        &consumer,
        &["other key", "instead of a delayed one", "latest"],
    )
    .await?;
    session.acknowledge().await?;
    fixture.expect_remaining(&queue, &[]).await
}

pub(super) async fn expired_message_is_not_delivered(fixture: &Fixture) -> Outcome {
    const TIME_TO_LIVE: Duration = Duration::from_millis(100);
    let queue = fixture.queue("q")?;
    let session = fixture.session(Auto).await?;
    let options = SendOptions::default().with_time_to_live(TIME_TO_LIVE);
    session
        .send(&queue, &Message::from_text("expired"), &options)
        .await?;
    sleep(2 * TIME_TO_LIVE).await;
    fixture.expect_remaining(&queue, &[]).await
}

pub(super) async fn message_that_expires_during_its_delay_holds_back_nothing(
    fixture: &Fixture,
) -> Outcome {
    let (queue, consumer) = fixture.consume(Individual, &["first"]).await?;
    // A consumer can take seconds to receive its first message.
    next(&consumer).await?.acknowledge().await?;
    let options = SendOptions::default().with_time_to_live(Duration::from_secs(2));
    consumer
        .session()
        .send(&queue, &Message::from_text("expiring"), &options)
        .await?;
    send(consumer.session(), &queue, &["later"]).await?;
    let mut delivery = next(&consumer).await?;
    // On a slow machine, the message may have expired already.
    if text(&delivery) == "expiring" {
        delivery
            .release(redeliver(Some(Duration::from_secs(600))))
            .await?;
        delivery = next(&consumer).await?;
    }
    check_eq(text(&delivery), "later")
}

pub(super) async fn standby_takes_over_from_the_exclusive_consumer(fixture: &Fixture) -> Outcome {
    let queue = fixture.queue("q")?;
    let exclusive = fixture.queue("q?consumer.exclusive=true")?;
    let consumers = [
        fixture
            .session(Auto)
            .await?
            .create_consumer(&exclusive)
            .await?,
        fixture
            .session(Auto)
            .await?
            .create_consumer(&exclusive)
            .await?,
    ];
    let sender = fixture.session(Auto).await?;
    send(&sender, &queue, &["a", "b", "c", "d"]).await?;
    let (active, _) = next_of(&consumers).await?;
    for _ in 0..3 {
        check(
            next_of(&consumers).await?.0 == active,
            "both consumers are active",
        )?;
    }
    consumers[active].session().connection().close().await?;
    send(&sender, &queue, &["e"]).await?;
    expect(&consumers[1 - active], &["e"]).await
}

pub(super) async fn durable_acknowledgement_removes_only_its_message(fixture: &Fixture) -> Outcome {
    let (queue, consumer) = fixture.consume(Client, &["a", "b"]).await?;
    expect(&consumer, &["a"]).await?;
    let second = next(&consumer).await?;
    second.acknowledge_durably().await?;
    consumer.session().connection().close().await?;
    fixture.expect_remaining(&queue, &["a"]).await
}

pub(super) async fn browser_does_not_consume(fixture: &Fixture) -> Outcome {
    let queue = fixture.queue("q")?;
    let session = fixture.session(Auto).await?;
    send(&session, &queue, &["a"]).await?;
    let mut browser = session.create_browser(&queue).await?;
    check_eq(browser.next().await?.as_ref().map(text), Some("a"))?;
    browser.close().await?;
    fixture.expect_remaining(&queue, &["a"]).await
}

pub(super) async fn values_keep_their_types(fixture: &Fixture) -> Outcome {
    let values = [
        ("flag", Value::Boolean(true)),
        ("byte", Value::Byte(i8::MIN)),
        ("short", Value::Short(i16::MIN)),
        ("int", Value::Int(i32::MIN)),
        ("long", Value::Long(i64::MIN)),
        ("float", Value::Float(0.5)),
        ("double", Value::Double(-2.25)),
        ("text", Value::from("7")),
    ];
    let mut map = MapBody::new();
    let mut stream = StreamBody::new();
    map.set("total", Value::Long(7))?;
    for (_, value) in &values {
        stream.push(value.clone());
    }

    let (queue, consumer) = fixture.consume(Auto, &[]).await?;
    for mut message in [Message::from_map(map), Message::from_stream(stream)] {
        for (name, value) in &values {
            message.set_property(name, value.clone())?;
        }
        send_message(consumer.session(), &queue, &message).await?;
        let received = next(&consumer).await?;
        check_eq(received.body(), message.body())?;
        for (name, value) in &values {
            check_eq(received.properties().get(name), Some(value))?;
        }
    }
    Ok(())
}

pub(super) async fn prepared_branch_commits(fixture: &Fixture) -> Outcome {
    let queue = fixture.queue("q")?;
    let session = fixture
        .session(Auto)
        .await?
        .connection()
        .create_xa_session()
        .await?;
    let xid = Xid {
        format: 1,
        global: fixture.name().into(),
        branch: vec![1].into(),
    };
    session.start(&xid).await?;
    send(&session, &queue, &["a"]).await?;
    session.end(&xid).await?;
    session.prepare(&xid).await?;
    session.commit(&xid).await?;
    fixture.expect_remaining(&queue, &["a"]).await
}
