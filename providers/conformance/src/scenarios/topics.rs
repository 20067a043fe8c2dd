//! Topics and their subscriptions.

use std::collections::HashSet;

use corriere_core::AcknowledgeMode::Auto;
use corriere_core::ConsumerOptions;

use crate::fixture::{Fixture, Outcome, check, expect, next_of, send, send_with, text};

pub(super) async fn each_subscriber_receives_what_is_sent_after_it_subscribed(
    fixture: &Fixture,
) -> Outcome {
    let topic = fixture.topic("t")?;
    let session = fixture.session(Auto).await?;
    let early = session.create_consumer(&topic).await?;
    send(&session, &topic, &["a"]).await?;
    let late = session.create_consumer(&topic).await?;
    send(&session, &topic, &["b"]).await?;
    expect(&early, &["a", "b"]).await?;
    expect(&late, &["b"]).await
}

pub(super) async fn durable_subscription_keeps_messages_until_it_is_deleted(
    fixture: &Fixture,
) -> Outcome {
    let topic = fixture.topic("t")?;
    let client_id = format!("jms.clientID={}", fixture.name());
    let session = fixture.session_with(&client_id, Auto).await?;
    session
        .create_durable_consumer(&topic, "audit")
        .await?
        .close()
        .await?;
    send(&session, &topic, &["offline"]).await?;
    session.connection().close().await?;

    let session = fixture.session_with(&client_id, Auto).await?;
    let consumer = session.create_durable_consumer(&topic, "audit").await?;
    expect(&consumer, &["offline"]).await?;
    check(
        session.unsubscribe("audit").await.is_err(),
        "a subscription in use was deleted",
    )?;
    consumer.close().await?;

    send(&session, &topic, &["deleted"]).await?;
    session.unsubscribe("audit").await?;
    let consumer = session.create_durable_consumer(&topic, "audit").await?;
    send(&session, &topic, &["new"]).await?;
    expect(&consumer, &["new"]).await
}

pub(super) async fn shared_subscription_divides_its_messages(fixture: &Fixture) -> Outcome {
    let topic = fixture.topic("t")?;
    let session = fixture.session(Auto).await?;
    let other = fixture.session(Auto).await?;
    let name = fixture.name();
    let consumers = [
        session
            .create_shared_durable_consumer(&topic, &name)
            .await?,
        other.create_shared_durable_consumer(&topic, &name).await?,
    ];
    let mut seen = HashSet::new();
    let mut duplicates = 0;
    for number in 0..10 {
        send(&session, &topic, &[number.to_string().as_str()]).await?;
        while seen.len() <= number {
            let (_, delivery) = next_of(&consumers).await?;
            if !seen.insert(text(&delivery).to_owned()) {
                duplicates += 1;
            }
        }
    }
    // A rebalance may repeat a message, but separate subscriptions would repeat nearly all.
    check(duplicates < 5, "both consumers receive every message")
}

pub(super) async fn wildcard_matches_several_topics(fixture: &Fixture) -> Outcome {
    let session = fixture.session(Auto).await?;
    let consumer = session.create_consumer(&fixture.topic("prices.*")?).await?;
    send(&session, &fixture.topic("news.eu")?, &["other"]).await?;
    for name in ["prices.eu", "prices.us"] {
        send(&session, &fixture.topic(name)?, &[name]).await?;
        expect(&consumer, &[name]).await?;
    }
    Ok(())
}

pub(super) async fn selector_filters_a_subscription(fixture: &Fixture) -> Outcome {
    let topic = fixture.topic("t")?;
    let session = fixture.session(Auto).await?;
    let consumer = session
        .create_consumer_with_selector(&topic, "region = 'eu'")
        .await?;
    for region in ["us", "eu"] {
        send_with(&session, &topic, region, ("region", region)).await?;
    }
    expect(&consumer, &["eu"]).await
}

pub(super) async fn no_local_skips_the_messages_of_its_connection(fixture: &Fixture) -> Outcome {
    let topic = fixture.topic("t")?;
    let session = fixture.session(Auto).await?;
    let consumer = session
        .create_consumer_with(&topic, &ConsumerOptions::default().with_no_local(true))
        .await?;
    send(&session, &topic, &["own"]).await?;
    send(&fixture.session(Auto).await?, &topic, &["foreign"]).await?;
    expect(&consumer, &["foreign"]).await
}

pub(super) async fn temporary_topic_reaches_each_subscriber(fixture: &Fixture) -> Outcome {
    let session = fixture.session(Auto).await?;
    let topic = session.create_temporary_topic().await?;
    let consumers = [
        session.create_consumer(&topic).await?,
        session.create_consumer(&topic).await?,
    ];
    send(&fixture.session(Auto).await?, &topic, &["a"]).await?;
    expect(&consumers[0], &["a"]).await?;
    expect(&consumers[1], &["a"]).await
}
