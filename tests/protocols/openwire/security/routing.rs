//! Tests that wildcards, composites, virtual topics and shared subscriptions do not bypass
//! permissions.

use corriere::broker::BrokerAccess;
use corriere_core::{AcknowledgeMode, Destination, Message, SendOptions, Session};
use corriere_tests::client_helpers::{next, queue, send_text, text};

use super::*;

const CONFIG: &str = r#"
listen = ["tcp://127.0.0.1:0"]
users = { alice = { password = "hunter2" }, bob = { password = "hunter2" } }
virtual_topics = { events = { topic = "events.>" } }
[broker.permissions]
shop = { queue = "shop.>", read = ["*"], write = ["*"] }
secret = { queue = "shop.secret" }
flat = { queue = "flat.*", read = ["*"] }
consumers = { queue = "Consumer.>", read = ["*"] }
public = { topic = "VirtualTopic.public.>", read = ["*"], write = ["*"] }
"#;

async fn session(app: &Application, user: &str) -> Session {
    connect_as(app, user)
        .await
        .unwrap()
        .create_session(AcknowledgeMode::Auto)
        .await
        .unwrap()
}

#[tokio::test]
async fn user_needs_permission_for_every_destination_that_a_name_can_match() {
    let app = start("routing-permissions", CONFIG).await;
    let session = session(&app, "alice").await;
    let sent = session
        .send(
            &queue("shop.a,shop.secret"),
            &Message::from_text("x"),
            &SendOptions::default(),
        )
        .await;
    assert_fails(
        sent,
        "no write permission on queue://shop.secret (rule `secret`)",
    );

    for (name, reason) in [
        ("shop.a,shop.secret", "rule `secret`"),
        ("shop.*", "rule `secret`"),
        ("shop.>", "rule `secret`"),
        ("flat.>", "no rule matches"),
        ("topic://VirtualTopic.>", "no rule matches"),
        (
            "Consumer.a.VirtualTopic.private",
            "topic://VirtualTopic.private",
        ),
        ("Consumer.a.*.private", "topic://VirtualTopic.private"),
        ("Consumer.>", "topic://VirtualTopic.>"),
        ("Consumer.a.events.x", "topic://events.x"),
    ] {
        assert_fails(
            session.create_consumer(&name.parse().unwrap()).await,
            reason,
        );
    }

    assert_eq!(app.broker().unwrap().destinations(), []);
    let allowed = queue("shop.eu.>,flat.*,Consumer.a.VirtualTopic.public.*");
    let consumer = session.create_consumer(&allowed).await.unwrap();
    send_text(
        &session,
        &Destination::topic("VirtualTopic.public.news").unwrap(),
        "news",
    )
    .await;
    assert_eq!(text(next(&consumer).await.message()), "news");
}

#[tokio::test]
async fn user_cannot_access_the_shared_subscription_of_another_user() {
    let app = start("shared-owner", CONFIG).await;
    let (alice, bob) = (session(&app, "alice").await, session(&app, "bob").await);
    let topic = Destination::topic("VirtualTopic.public").unwrap();
    alice
        .create_shared_durable_consumer(&topic, "s")
        .await
        .unwrap()
        .close()
        .await
        .unwrap();
    send_text(&alice, &topic, "private").await;
    for name in ["s", "alice/s"] {
        assert_fails(bob.unsubscribe_shared(name).await, "not found");
        let consumer = bob
            .create_shared_durable_consumer(&topic, name)
            .await
            .unwrap();
        assert!(consumer.receive_no_wait().await.unwrap().is_none());
    }

    assert_eq!(
        app.broker()
            .unwrap()
            .subscription("@shared", "alice/s")
            .unwrap()
            .counts()
            .pending,
        1
    );
    alice.unsubscribe_shared("s").await.unwrap();
}
