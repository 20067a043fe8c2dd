//! A listener without a durable subscription finishes its backlog when it stops, on every broker.

use std::sync::{Arc, Mutex};

use ::corriere::listener::{ListenerDef, Shutdown};
use corriere_tests::application_helpers::application_builder;
use corriere_tests::client_helpers::or_timeout;
use corriere_tests::kafka::Kafka;
use corriere_tests::nats::Nats;

use crate::peer::Peer;

over_each_peer! {
    listener_finishes_what_was_published_before_the_stop,
}

async fn listener_finishes_what_was_published_before_the_stop(peer: &Peer) {
    finishes_backlog(peer.url(), peer.topic("events").name()).await;
}

async fn finishes_backlog(url: &str, topic: &str) {
    let settings = [
        ("ack", "auto"),
        ("ack", "transacted"),
        ("rate_limit.messages", "200"),
    ];
    for (key, value) in settings {
        let handled = Arc::new(Mutex::new(Vec::new()));
        let log = Arc::clone(&handled);
        let handler = move |number: u32, shutdown: Shutdown| {
            let log = Arc::clone(&log);
            async move {
                shutdown.requested().await;
                log.lock().unwrap().push(number);
            }
        };
        let listener = ListenerDef::new("plain", handler)
            .topic(topic)
            .set(key, value);
        let builder = application_builder(&format!("connection_factories.default.url = '{url}'"));
        let app = or_timeout(builder.add_listener(listener).start())
            .await
            .unwrap();
        or_timeout(app.listener_registry().all()[0].ready()).await;

        let (template, to) = (app.template().unwrap(), format!("topic://{topic}"));
        for number in 0..100_u32 {
            let sent = template.convert_and_send_to(to.as_str(), &number);
            or_timeout(sent).await.unwrap();
        }
        assert!(or_timeout(app.stop()).await.is_clean());

        let mut handled = handled.lock().unwrap().clone();
        handled.sort_unstable();
        assert_eq!(handled, Vec::from_iter(0..100), "{key} = {value}");
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs NATS; run `cargo xtask interop`"]
async fn listener_finishes_its_backlog_on_nats() {
    finishes_backlog(&Nats::start(1, "").url(), "events").await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Java and Kafka; run `cargo xtask interop`"]
async fn listener_finishes_its_backlog_on_kafka() {
    finishes_backlog(&Kafka::shared().url(), "plain-topic-events").await;
}
