//! What an application does differently because its broker is ActiveMQ or Artemis.

use std::collections::HashSet;
use std::sync::Mutex;
use std::time::Duration;

use corriere::prelude::*;
use corriere::sql::sqlx::AnyPool;
use corriere_core::message::DUPLICATE_ID;
use corriere_core::{AcknowledgeMode, ConnectionFactory, Message, Schedule, SendOptions};
use corriere_tests::application_helpers::DeadLettersOf;
use corriere_tests::artemis::Artemis;
use corriere_tests::client_helpers::queue;
use corriere_tests::fault_proxy::FaultProxy;

use crate::peer::{Peer, or_timeout, wait_until};

const HOUR: Duration = Duration::from_hours(1);

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Java and ActiveMQ; run `cargo xtask interop`"]
async fn send_options_that_activemq_may_ignore_use_the_data_source_or_are_refused() {
    let (peer, directory) = (Peer::activemq(), tempfile::tempdir().unwrap());
    let q = peer.queue("q");
    let plain = JmsTemplate::builder(peer.factory("")).build().unwrap();
    let error = plain
        .to(&q)
        .delay(HOUR)
        .convert_and_send(&1)
        .await
        .unwrap_err()
        .to_string();
    assert!(error.contains("jms.schedulerSupport=true"), "{error}");
    let error = plain
        .to(&q)
        .duplicate_id("a")
        .convert_and_send(&1)
        .await
        .unwrap_err()
        .to_string();
    assert!(error.contains("`duplicate_id`"), "{error}");

    let database = format!("sqlite://{}/db?mode=rwc", directory.path().display());
    let pasted = format!(
        "failover:({}?wireFormat.maxInactivityDuration=0)?backup=true&jms.useAsyncSend=true",
        peer.url()
    );
    let builder = Application::without_config()
        .set("connection_factories.main.url", pasted)
        .set("connection_factories.main.send_timeout", "2m")
        .set("data_sources.db.url", database.as_str());
    let app = or_timeout(builder.listeners([]).start()).await.unwrap();
    let template = app.template().unwrap();
    let id = template
        .to(&q)
        .delay(HOUR)
        .convert_and_send(&2)
        .await
        .unwrap();
    // ActiveMQ's scheduler would have given it another id.
    assert_eq!(template.scheduled(&q).await.unwrap()[0].id, id.to_string());

    let mut transaction = AnyPool::connect(&database)
        .await
        .unwrap()
        .begin()
        .await
        .unwrap();
    for send in [
        template.to(&q).duplicate_id("a"),
        template.to(&q).schedule(Schedule::every(HOUR)),
    ] {
        let error = send
            .convert_and_send_in(&mut transaction, &3)
            .await
            .unwrap_err()
            .to_string();
        assert!(error.contains("does not support"), "{error}");
    }
    transaction.commit().await.unwrap();
    template
        .to(&q)
        .delay(Duration::from_millis(100))
        .convert_and_send(&4)
        .await
        .unwrap();
    assert_eq!(peer.drain(&q, 1).await[0].text, "4");
    or_timeout(app.stop()).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Java and ActiveMQ; run `cargo xtask interop`"]
async fn transacted_workers_have_connections_of_their_own_only_on_activemq() {
    static CONNECTIONS: Mutex<Vec<corriere_core::Connection>> = Mutex::new(Vec::new());
    let all_are_busy = || {
        wait_until("each worker has a message", || {
            CONNECTIONS.lock().unwrap().len() == 4
        })
    };
    for (peer, expected) in [(Peer::activemq(), 4), (Peer::corriere().await, 1)] {
        let q = peer.queue("q");
        let listener = ListenerDef::new("spread", async move |delivery: Delivery| {
            CONNECTIONS
                .lock()
                .unwrap()
                .push(delivery.session().connection());
            all_are_busy().await;
        });
        let listener = listener
            .queue(q.name())
            .set("ack", "transacted")
            .set("concurrency", "4-4")
            .set("prefetch", "0");
        let app = or_timeout(
            Application::without_config()
                .url(peer.url())
                .listeners([listener])
                .start(),
        )
        .await
        .unwrap();
        peer.send_numbered(&q, 4).await;
        all_are_busy().await;
        or_timeout(app.stop()).await;
        let connections = std::mem::take(&mut *CONNECTIONS.lock().unwrap());
        assert_eq!(
            connections
                .iter()
                .map(|it| it.id().to_string())
                .collect::<HashSet<_>>()
                .len(),
            expected
        );
        wait_until("all are closed", || {
            connections.iter().all(|it| !it.is_open())
        })
        .await;
        peer.drain(&q, 0).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Java and ActiveMQ; run `cargo xtask interop`"]
async fn row_from_before_the_first_connection_is_not_published_without_its_duplicate_id() {
    let (peer, directory) = (Peer::activemq(), tempfile::tempdir().unwrap());
    let address = peer
        .url()
        .split('?')
        .next()
        .unwrap()
        .replace("localhost", "127.0.0.1");
    let (q, proxy) = (peer.queue("q"), FaultProxy::start(&address).await);
    proxy.go_offline();
    let database = format!("sqlite://{}/db?mode=rwc", directory.path().display());
    let builder = Application::without_config()
        .set("connection_factories.main.url", proxy.url())
        .set("data_sources.db.url", database.as_str());
    let app = or_timeout(builder.listeners([]).start()).await.unwrap();
    let (template, pool) = (
        app.template().unwrap(),
        AnyPool::connect(&database).await.unwrap(),
    );
    let mut transaction = pool.begin().await.unwrap();
    template
        .to(&q)
        .duplicate_id("a")
        .convert_and_send_in(&mut transaction, &1)
        .await
        .unwrap();
    template
        .to(&q)
        .convert_and_send_in(&mut transaction, &2)
        .await
        .unwrap();
    transaction.commit().await.unwrap();

    proxy.set_target(&address);
    or_timeout(async {
        let refused = "SELECT 1 FROM corriere_outbox WHERE last_error LIKE '%duplicate_id%'";
        while sqlx::query(refused)
            .fetch_optional(&pool)
            .await
            .unwrap()
            .is_none()
        {
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    })
    .await;
    assert_eq!(peer.drain(&q, 1).await[0].text, "2");
    or_timeout(app.stop()).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Java and Artemis; run `cargo xtask release-check versions`"]
async fn artemis_is_recognised_and_what_it_lacks_is_refused() {
    let server = Artemis::start();
    let connection = ConnectionFactory::from_url(server.url())
        .unwrap()
        .create_connection()
        .await
        .unwrap();
    let session = connection
        .create_session(AcknowledgeMode::Auto)
        .await
        .unwrap();
    let exclusive = "queue://q?consumer.exclusive=true".parse().unwrap();
    let error = session
        .create_consumer(&exclusive)
        .await
        .unwrap_err()
        .to_string();
    assert!(error.contains("`consumer.exclusive`"), "{error}");

    let listener = ListenerDef::new("transacted", async |delivery: Delivery| {
        let mut output = Message::from_text("1");
        output.set_property(DUPLICATE_ID, "a").unwrap();
        let sent = delivery
            .session()
            .send(&queue("out"), &output, &SendOptions::default())
            .await;
        sent.map(drop)
            .map_err(|error| ListenerError::redeliver(error.to_string()))
    });
    let listener = listener
        .queue("q")
        .set("ack", "transacted")
        .set("redelivery.maximum_redeliveries", "0");
    let builder = Application::without_config().url(format!("failover:({})", server.url()));
    let app = or_timeout(builder.listeners([listener]).start())
        .await
        .unwrap();
    app.template()
        .unwrap()
        .to("q")
        .duplicate_id("b")
        .convert_and_send(&0)
        .await
        .unwrap();
    let summary = or_timeout(async {
        loop {
            let summary = app.service().dead("transacted").causes().await.unwrap();
            if summary.messages > 0 {
                return summary;
            }
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    })
    .await;
    assert_eq!(summary.queues, [queue("DLQ")]);
    assert!(
        summary.groups[0]
            .cause
            .contains("cannot have a `duplicate_id`"),
        "{summary:?}"
    );
    or_timeout(app.stop()).await;
}
