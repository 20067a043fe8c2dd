//! Tests `failover:` connections. A proxy in front of the broker injects the failures.

use std::sync::Arc;
use std::time::Duration;

use corriere::Application;
use corriere::listener::ListenerDef;
use corriere::observability::HealthStatus;
use corriere::prelude::JmsTemplate;
use corriere_broker::internal::BrokerInternals;
use corriere_broker::{Broker, BrokerConfig};
use corriere_broker_store::MemoryStore;
use corriere_core::AcknowledgeMode::{Auto, Individual, Transacted};
use corriere_core::internal::ConsumerInternals;
use corriere_core::provider::ProviderError;
use corriere_core::{
    AcknowledgeMode, Clock, ConnectionFactory, JmsError, Message, SendOptions, Session,
};
use corriere_tests::fault_proxy::FaultProxy;
use futures_util::FutureExt;

use crate::peer::*;

/// A session on a failover connection whose only broker is behind a proxy.
struct Client {
    proxy: FaultProxy,
    broker_url: String,
    session: Session,
}

impl Client {
    async fn connect(peer: &Peer, mode: AcknowledgeMode, options: &str) -> Self {
        let broker_url = peer.url().replace("localhost", "127.0.0.1");
        let proxy = FaultProxy::start(&broker_url).await;
        let session = open_session(&proxy.url(), mode, options).await;
        Self {
            proxy,
            broker_url,
            session,
        }
    }

    async fn go_offline(&self) {
        self.proxy.go_offline();
        wait_until("the connection is interrupted", || {
            self.session.connection().is_interrupted()
        })
        .await;
    }

    async fn go_online(&self) {
        self.proxy.cut_after_receiving(usize::MAX);
        self.proxy.set_target(&self.broker_url);
        wait_until("the connection has resumed", || {
            !self.session.connection().is_interrupted()
        })
        .await;
        // The response to this request proves that the broker has restored all resources.
        or_timeout(self.session.create_producer(None))
            .await
            .unwrap();
    }

    async fn reconnect(&self) {
        self.go_offline().await;
        self.go_online().await;
    }
}

async fn open_session(brokers: &str, mode: AcknowledgeMode, options: &str) -> Session {
    let url = format!("failover:({brokers})?maxReconnectDelay=20&{UNLIMITED_REDELIVERY}&{options}");
    let connection = or_timeout(
        ConnectionFactory::from_url(&url)
            .unwrap()
            .create_connection(),
    )
    .await
    .unwrap();
    connection.start().unwrap();
    or_timeout(connection.create_session(mode)).await.unwrap()
}

async fn resources_are_restored(peer: &Peer) {
    let client = Client::connect(peer, Auto, &peer.client_id("restored")).await;
    let (session, queue, topic) = (
        &client.session,
        peer.queue("restored"),
        peer.topic("restored"),
    );
    let temporary = session.create_temporary_queue().await.unwrap();
    let producer = session.create_producer(Some(&temporary)).await.unwrap();
    let replies = session.create_consumer(&temporary).await.unwrap();
    let durable = session
        .create_durable_consumer(&topic, "audit")
        .await
        .unwrap();
    // If this closed consumer were restored, it would take the message of the pull consumer.
    session
        .create_consumer(&queue)
        .await
        .unwrap()
        .close()
        .await
        .unwrap();
    let pull = session
        .create_consumer_with_prefetch(&queue, 0)
        .await
        .unwrap();
    let mut pulled = Box::pin(next(&pull));
    assert!((&mut pulled).now_or_never().is_none());

    client.go_offline().await;
    peer.send_numbered(&topic, 1).await;
    peer.send_numbered(&queue, 1).await;
    assert!(
        or_timeout(durable.receive_timeout(Duration::from_millis(1)))
            .await
            .unwrap()
            .is_none()
    );
    client.go_online().await;

    or_timeout(producer.send(&Message::from_text("m1")))
        .await
        .unwrap();
    for delivery in [pulled.await, next(&durable).await, next(&replies).await] {
        assert_eq!(text(&delivery), "m1");
    }
}

async fn stale_deliveries_settle_nothing(peer: &Peer) {
    let (client, queue) = (
        Client::connect(peer, Individual, "").await,
        peer.queue("stale"),
    );
    peer.send_numbered(&queue, 3).await;
    let consumer = client.session.create_consumer(&queue).await.unwrap();
    // A release before the failure makes the epochs of the client and of the next link differ.
    next(&consumer)
        .await
        .release(redeliver(None))
        .await
        .unwrap();
    let (acknowledged, released) = (next(&consumer).await, next(&consumer).await);
    client.go_offline().await;
    assert_eq!(consumer.buffered(), 0);
    client.go_online().await;
    wait_until("the messages are dispatched again", || {
        consumer.buffered() == 3
    })
    .await;

    let error = acknowledged.acknowledge().await.unwrap_err();
    assert!(
        matches!(error, JmsError::Provider(ProviderError::Interrupted { .. })),
        "{error}"
    );
    released.release(redeliver(None)).await.unwrap();
    let mut texts = Vec::new();
    for _ in 0..3 {
        let delivery = next(&consumer).await;
        texts.push(text(&delivery).to_owned());
        delivery.acknowledge().await.unwrap();
    }
    texts.sort();
    assert_eq!(texts, ["m1", "m2", "m3"]);
    client.session.close().await.unwrap();
    peer.drain(&queue, 0).await;
}

async fn interrupted_transaction_rolls_back(peer: &Peer) {
    let client = Client::connect(peer, Transacted, "").await;
    let (session, input, output) = (&client.session, peer.queue("in"), peer.queue("out"));
    peer.send_numbered(&input, 1).await;
    let consumer = session.create_consumer(&input).await.unwrap();
    for loses_send in [true, false] {
        if loses_send {
            send_text(session, &output, "before").await;
        } else {
            next(&consumer).await;
        }
        client.reconnect().await;
        send_text(session, &output, "after").await;
        let error = or_timeout(session.commit()).await.unwrap_err();
        assert!(
            matches!(error, JmsError::TransactionRolledBack { .. }),
            "{error}"
        );
    }

    next(&consumer).await;
    send_text(session, &output, "retried").await;
    or_timeout(session.commit()).await.unwrap();
    session.close().await.unwrap();
    assert_eq!(peer.drain(&output, 1).await, [first("retried")]);
    peer.drain(&input, 0).await;
}

#[tokio::test]
async fn reconnect_restores_consumers_producers_and_temporary_queues() {
    resources_are_restored(&Peer::corriere().await).await;
}

#[tokio::test]
async fn settling_a_stale_delivery_after_a_reconnect_does_not_affect_other_messages() {
    stale_deliveries_settle_nothing(&Peer::corriere().await).await;
}

#[tokio::test]
async fn transaction_that_spans_a_reconnect_is_rolled_back() {
    interrupted_transaction_rolls_back(&Peer::corriere().await).await;
}

#[tokio::test]
#[ignore = "needs Java and ActiveMQ; run `cargo xtask interop`"]
async fn client_recovers_after_losing_its_activemq_connection() {
    resources_are_restored(&Peer::activemq()).await;
    stale_deliveries_settle_nothing(&Peer::activemq()).await;
    interrupted_transaction_rolls_back(&Peer::activemq()).await;
}

#[tokio::test]
async fn send_whose_confirmation_was_lost_is_stored_once() {
    let peer = Peer::corriere().await;
    let (client, queue) = (Client::connect(&peer, Auto, "").await, peer.queue("resent"));
    send_text(&client.session, &queue, "m1").await;
    client.proxy.cut_after_receiving(0);
    tokio::join!(send_text(&client.session, &queue, "m2"), async {
        wait_until("the response is lost", || {
            client.session.connection().is_interrupted()
        })
        .await;
        client.go_online().await;
    });
    assert_eq!(peer.drain(&queue, 2).await, first_deliveries(1..=2));
}

#[tokio::test]
async fn commit_is_in_doubt_if_the_broker_response_is_lost() {
    let peer = Peer::corriere().await;
    let client = Client::connect(&peer, Transacted, "").await;
    send_text(&client.session, &peer.queue("doubt"), "m1").await;
    client.proxy.cut_after_receiving(0);
    let error = or_timeout(client.session.commit()).await.unwrap_err();
    assert!(
        matches!(
            error,
            JmsError::Provider(ProviderError::CommitInDoubt { .. })
        ),
        "{error}"
    );
}

#[tokio::test]
async fn send_that_timed_out_during_an_outage_is_not_sent_later() {
    // An embedded broker accepts the first connection within any timeout.
    let start = || {
        Broker::start(
            "failover-timeout",
            BrokerConfig::default(),
            Arc::new(MemoryStore),
            Clock::system(),
        )
        .unwrap()
    };
    let (mut broker, queue) = (start(), queue("late"));
    for option in ["timeout=1", "jms.sendTimeout=1"] {
        let session = open_session("vm://failover-timeout", Auto, option).await;
        broker.stop();
        let sent =
            or_timeout(session.send(&queue, &Message::from_text("late"), &SendOptions::default()))
                .await;
        assert!(
            matches!(
                sent,
                Err(JmsError::Provider(ProviderError::Unreachable { .. }))
            ),
            "{sent:?}"
        );
        broker = start();
        wait_until("the connection has resumed", || {
            !session.connection().is_interrupted()
        })
        .await;
        send_text(&session, &queue, "m1").await;
        assert_eq!(broker.counts(&queue).unwrap().pending, 1);
    }
}

#[tokio::test]
async fn failover_gives_up_at_the_attempt_limit_or_the_timeout() {
    let peer = Peer::corriere().await;
    let client = Client::connect(&peer, Auto, "maxReconnectAttempts=2").await;
    let consumer = client
        .session
        .create_consumer(&peer.queue("limited"))
        .await
        .unwrap();
    client.proxy.go_offline();
    assert_eq!(
        or_timeout(consumer.receive()).await.unwrap_err(),
        ProviderError::ConnectionLost.into()
    );

    for (option, reason) in [
        ("startupMaxReconnectAttempts=2", "gave up after attempt 2"),
        ("timeout=1", "`timeout`"),
    ] {
        let factory =
            ConnectionFactory::from_url(&format!("failover:({})?{option}", client.proxy.url()))
                .unwrap();
        let error = or_timeout(factory.create_connection())
            .await
            .unwrap_err()
            .to_string();
        assert!(error.contains(reason), "{error}");
    }
}

#[tokio::test]
async fn connection_switches_back_to_the_primary_broker_when_it_recovers() {
    let (primary, backup) = (Peer::corriere().await, Peer::vm());
    let (proxy, queue) = (FaultProxy::start(primary.url()).await, queue("preferred"));
    send_text(&primary.session(Auto).await, &queue, "primary").await;
    send_text(&backup.session(Auto).await, &queue, "backup").await;
    proxy.go_offline();
    let session = open_session(
        &format!("{},{}", proxy.url(), backup.url()),
        Auto,
        "priorityBackup=true",
    )
    .await;
    let consumer = session.create_consumer(&queue).await.unwrap();
    assert_eq!(text(&*next(&consumer).await), "backup");
    proxy.set_target(primary.url());
    assert_eq!(text(&*next(&consumer).await), "primary");
}

#[tokio::test]
async fn application_reports_degraded_health_and_can_stop_during_an_outage() {
    let peer = Peer::corriere().await;
    let proxy = FaultProxy::start(peer.url()).await;
    let app = Application::without_config()
        .url(format!("failover:({})?maxReconnectDelay=20", proxy.url()));
    let app = app
        .listeners([ListenerDef::new("work", async |_: Message| {}).queue("work")])
        .start()
        .await
        .unwrap();
    for _ in 0..2 {
        proxy.set_target(peer.url());
        wait_until("the listener is up", || {
            app.health().liveness().status == HealthStatus::Up
        })
        .await;
        proxy.go_offline();
        wait_until("the outage is reported", || {
            app.health().liveness().status == HealthStatus::Degraded
        })
        .await;
    }
    or_timeout(app.stop()).await;
}

#[tokio::test]
async fn readiness_check_uses_the_backup_broker_if_the_primary_does_not_respond() {
    let (silent, backup) = (
        std::net::TcpListener::bind("127.0.0.1:0").unwrap(),
        Peer::vm(),
    );
    let url = format!(
        "failover:(tcp://{},{})?randomize=false",
        silent.local_addr().unwrap(),
        backup.url()
    );
    let app = Application::without_config()
        .url(url)
        .listeners(Vec::<ListenerDef>::new())
        .start()
        .await
        .unwrap();
    let report = app.health().readiness().await;
    assert_eq!(
        report.components["connection_factories.default"].status,
        HealthStatus::Up,
        "{report:?}"
    );
    or_timeout(app.stop()).await;
}

#[tokio::test]
async fn concurrent_template_calls_fail_together_when_the_connection_attempt_times_out() {
    let factory = ConnectionFactory::from_url("failover:(vm://never-started)?timeout=20").unwrap();
    let template = JmsTemplate::builder(factory).build().unwrap();
    let mut first = Box::pin(template.convert_and_send_to("orders", "m1"));
    let mut second = Box::pin(template.convert_and_send_to("orders", "m2"));
    assert!((&mut first).now_or_never().is_none() && (&mut second).now_or_never().is_none());
    or_timeout(first).await.unwrap_err();
    let error = second
        .now_or_never()
        .expect("the second call should not connect again")
        .unwrap_err();
    assert!(error.to_string().contains("`timeout`"), "{error}");
}
