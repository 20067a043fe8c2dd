//! Tests applications on an ActiveMQ whose operators have changed its defaults.

use corriere::prelude::*;
use corriere_core::{AcknowledgeMode, ConnectionFactory, Destination};
use corriere_tests::application_helpers::application_builder;
use corriere_tests::java::ActiveMq;
use futures_util::future::join_all;

use crate::peer::{Peer, next, or_timeout, queue, wait_until};

async fn start(url: &str, listener: ListenerDef) -> Application {
    let builder = application_builder("").set("connection_factories.main.url", url);
    let app = builder.add_listener(listener).start().await.unwrap();
    or_timeout(app.listener_registry().all()[0].ready()).await;
    app
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Java and ActiveMQ; run `cargo xtask interop`"]
async fn stop_keeps_the_filter_of_a_virtual_topic() {
    const QUEUE: &str = "Consumer.eu.VirtualTopic.orders";
    let directory = tempfile::tempdir().unwrap();
    let broker = ActiveMq::start_selector_aware(&directory.path().join("selectors"));
    let listener = ListenerDef::new("eu", async || {})
        .queue(QUEUE)
        .set("selector", "region = 'eu'");
    let app = start(broker.url(), listener).await;
    or_timeout(app.listener_registry().all()[0].stop()).await;

    let template = app.template().unwrap().with_receive_timeout(secs(60));
    for region in ["us", "eu"] {
        let send = template.to("topic://VirtualTopic.orders");
        let send = send.property("region", region);
        send.convert_and_send(region).await.unwrap();
    }
    let first = template.receive_and_convert_from(QUEUE).await.unwrap();
    assert_eq!(first, Some("eu".to_owned()));
    or_timeout(app.stop()).await;
}

/// The broker's policies set each kind of prefetch to the number in a destination's name.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Java and ActiveMQ; run `cargo xtask interop`"]
async fn prefetch_policy_stalls_no_consumer() {
    const COUNT: usize = 20;
    let peer = Peer::activemq();
    for policy in ["prefetch0", "prefetch1"] {
        let name = format!("{policy}.jobs");
        peer.send_numbered(&queue(&name), COUNT).await;
        let listener = ListenerDef::new("jobs", async || {})
            .set("queue", &*name.leak())
            .set("prefetch", "1000");
        let app = start(peer.url(), listener).await;
        wait_until("the jobs have run", || {
            app.listener_registry().all()[0].status().handled == COUNT as u64
        })
        .await;

        let browsed = queue(&format!("{policy}.browsed"));
        peer.send_numbered(&browsed, COUNT).await;
        let mut browser = app.template().unwrap().browse(&browsed).await.unwrap();
        for _ in 0..COUNT {
            or_timeout(browser.next()).await.unwrap().unwrap();
        }
        or_timeout(app.stop()).await;

        for prefetch in [100, 1_000, 32_767] {
            let name = format!("{policy}.{prefetch}");
            let topic = Destination::topic(&name).unwrap();
            let options = format!("jms.prefetchPolicy.all={prefetch}&jms.clientID={name}");
            let connection = peer.connect(&options).await;
            let session = connection.create_session(AcknowledgeMode::Client).await;
            let session = session.unwrap();
            let consumers = [
                session.create_consumer(&topic).await.unwrap(),
                session.create_durable_consumer(&topic, "d").await.unwrap(),
            ];
            peer.send_numbered(&topic, COUNT).await;
            for consumer in consumers {
                for _ in 0..COUNT {
                    next(&consumer).await;
                }
            }
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Java and ActiveMQ; run `cargo xtask interop`"]
async fn url_can_turn_off_the_inactivity_timeout_for_a_broker_without_keep_alives() {
    const OFF: &str = "wireFormat.maxInactivityDuration=0";
    let broker = ActiveMq::start_with_options(
        "transport.useInactivityMonitor=false&wireFormat.maxInactivityDuration=2000\
         &wireFormat.maxInactivityDurationInitalDelay=2000",
    );
    let url = broker.url();
    let connect = async |url: String| {
        let factory = ConnectionFactory::from_url(&url).unwrap();
        (or_timeout(factory.create_connection()).await.unwrap(), url)
    };

    let patient = [
        format!("{url}?{OFF}"),
        format!("{url}?useInactivityMonitor=false"),
        format!("failover:(tcp://127.0.0.1:1,{url}?{OFF})?maxReconnectAttempts=0"),
        format!("failover:({url})?maxReconnectAttempts=0&nested.{OFF}"),
    ];
    let patient = join_all(patient.map(connect)).await;
    let watchful = [
        url.to_owned(),
        format!("failover:(tcp://127.0.0.1:1?{OFF},{url})?maxReconnectAttempts=0"),
    ];
    for (connection, url) in join_all(watchful.map(connect)).await {
        wait_until(&format!("{url} times out"), || !connection.is_open()).await;
    }
    for (connection, url) in patient {
        assert!(connection.is_open(), "{url}");
    }
}
