//! Tests of behaviour that is specific to the RabbitMQ provider.

use std::collections::HashSet;
use std::process::Command;
use std::time::Duration;

use corriere::ApplicationBuilder;
use corriere::prelude::*;
use corriere_core::AcknowledgeMode::{Auto, Client, Transacted};
use corriere_core::internal::{ConnectionFactoryInternals, ConsumerInternals};
use corriere_core::provider::ProviderError;
use corriere_core::{ConnectionFactory, Destination, JmsError, SendOptions, identity};
use corriere_tests::certificates::Certificates;
use corriere_tests::http_client::get;
use corriere_tests::log_capture::LogCapture;
use corriere_tests::rabbitmq::{RabbitMq, free_port};
use futures_util::future::join_all;
use lapin::options::{
    BasicGetOptions, BasicPublishOptions, QueueDeclareOptions, QueueDeleteOptions,
};
use lapin::types::{AMQPValue, FieldTable};

use crate::peer::{
    Peer, first_deliveries, next, next_unacked, nth, or_timeout, receive_summaries, redeliver,
    send_text, text, wait_until,
};

/// A URL at which no broker listens, to show that startup validation needs no connection.
const UNREACHABLE: &str = "rabbitmq://127.0.0.1:1";

pub(crate) fn application(url: &str, listener: ListenerDef) -> ApplicationBuilder {
    Application::without_config()
        .set("connection_factories.main.url", url)
        .listeners([listener])
}

pub(crate) fn double() -> ListenerDef {
    ListenerDef::new("double", async |number: u32| 2 * number)
}

pub(crate) fn amqp_url(peer: &Peer) -> String {
    peer.url().replace("rabbitmq", "amqp")
}

pub(crate) async fn raw_channel(peer: &Peer) -> lapin::Channel {
    let connection =
        lapin::Connection::connect(&amqp_url(peer), lapin::ConnectionProperties::default()).await;
    connection.unwrap().create_channel().await.unwrap()
}

pub(crate) async fn declare_quorum_queue(
    peer: &Peer,
    queue: &Destination,
    mut arguments: FieldTable,
) {
    arguments.insert(
        "x-queue-type".into(),
        AMQPValue::LongString("quorum".into()),
    );
    let channel = raw_channel(peer).await;
    channel
        .queue_declare(
            queue.name().into(),
            QueueDeclareOptions::durable(),
            arguments,
        )
        .await
        .unwrap();
}

#[tokio::test]
async fn startup_fails_and_names_the_listener_that_needs_an_unsupported_feature() {
    for url in [UNREACHABLE, &format!("failover:({UNREACHABLE})")] {
        for (listener, feature) in [
            (
                double().queue("q").set("selector", "a = 1"),
                "message selectors",
            ),
            (
                double().queue("q?consumer.priority=5"),
                "consumer priorities",
            ),
            (
                double().topic("t").set("use_dead_letter_exchange", "true"),
                "only a queue on RabbitMQ",
            ),
            (double().queue("orders.>"), "wildcards in queue names"),
            (
                double().queue("q").set("send_to", "topic://VirtualTopic.t"),
                "virtual topics",
            ),
        ] {
            let error = or_timeout(application(url, listener).start())
                .await
                .unwrap_err()
                .to_string();
            assert!(
                error.contains("listener `double`") && error.contains(feature),
                "{error}"
            );
        }
    }
}

#[test]
fn native_url_is_accepted_unless_an_option_would_be_a_false_promise() {
    for (url, address) in [
        (
            "amqp://shop:s%2Fe&cret@mq/v?heartbeat=5&connection_timeout=9",
            "rabbitmq://mq/v",
        ),
        ("amqps://mq?auth_mechanism=external", "rabbitmq+ssl://mq"),
        (
            "amqps://mq?cacertfile=ca.pem&verify=verify_peer",
            "rabbitmq+ssl://mq",
        ),
        (
            "failover:(amqp://a,amqp://b)?rabbitmq.mandatory=true",
            "failover:(rabbitmq://a,rabbitmq://b)",
        ),
    ] {
        let factory = ConnectionFactory::from_url(url).unwrap();
        assert_eq!(factory.url(), address);
        assert!(factory.profile().limits_returns, "{url}");
    }

    let factory =
        ConnectionFactory::from_url("amqps://shop:secret@mq?auth_mechanism=gssapi").unwrap();
    let error = factory.provider().unwrap_err().to_string();
    assert!(
        error.contains("auth_mechanism") && !error.contains("secret"),
        "{error}"
    );
}

#[tokio::test]
async fn transacted_listener_logs_a_warning_about_at_least_once_delivery() {
    for (url, mode, warnings) in [
        (UNREACHABLE, "transacted", 1),
        (&format!("failover:({UNREACHABLE})"), "transacted", 1),
        (UNREACHABLE, "client", 0),
        ("tcp://127.0.0.1:1", "transacted", 0),
    ] {
        let (log, _guard) = LogCapture::capture();
        let _app = or_timeout(application(url, double().queue("q").set("ack", mode)).start())
            .await
            .unwrap();
        assert_eq!(
            log.lines_containing(&["at-least-once", "double"]).len(),
            warnings,
            "{url} {mode}"
        );
    }
}

#[tokio::test]
#[ignore = "needs RabbitMQ and pika; run `cargo xtask interop`"]
async fn python_pika_client_exchanges_messages_with_an_application() {
    let peer = Peer::rabbitmq();
    let app = or_timeout(application(peer.url(), double().queue("pika.double")).start())
        .await
        .unwrap();
    let template = app.template().unwrap();
    let reply: u32 = or_timeout(template.to("pika.double").convert_send_and_receive(&4))
        .await
        .unwrap();
    assert_eq!(reply, 8);
    let payload = serde_json::json!({ "city": "Köln" });
    or_timeout(
        template
            .to("pika.inbox")
            .property("region", "eu")
            .convert_and_send(&payload),
    )
    .await
    .unwrap();

    let mut python = Command::new("/usr/bin/python3");
    python.args(["-c", include_str!("rabbitmq_client.py"), &amqp_url(&peer)]);
    let output = tokio::task::spawn_blocking(move || python.output())
        .await
        .unwrap()
        .unwrap();
    assert!(
        output.status.success(),
        "{}",
        String::from_utf8_lossy(&output.stderr)
    );
    or_timeout(app.stop()).await;
}

#[tokio::test]
#[ignore = "needs RabbitMQ; run `cargo xtask interop`"]
async fn copies_of_a_message_are_duplicates_only_in_the_queue_that_it_was_sent_to() {
    let peer = Peer::rabbitmq();
    let (source, target, session) = (
        peer.queue("source"),
        peer.queue("target"),
        peer.session(Auto).await,
    );
    let copies = or_timeout(session.create_consumer(&target)).await.unwrap();
    peer.send_numbered(&source, 1).await;
    let channel = raw_channel(&peer).await;
    let original = channel
        .basic_get(source.name().into(), BasicGetOptions { no_ack: true })
        .await;
    let original = original.unwrap().unwrap().delivery;
    for queue in [&source, &source, &target, &target] {
        let (options, properties) = (BasicPublishOptions::default(), original.properties.clone());
        channel
            .basic_publish(
                "".into(),
                queue.name().into(),
                options,
                &original.data,
                properties,
            )
            .await
            .unwrap();
    }

    let repetitions = or_timeout(session.create_consumer(&source)).await.unwrap();
    for (consumer, are_duplicates) in [(repetitions, true), (copies, false)] {
        let (first, second) = (next(&consumer).await, next(&consumer).await);
        assert_eq!(
            identity::of(&first).unwrap() == identity::of(&second).unwrap(),
            are_duplicates
        );
        assert_eq!(
            first.headers().jms_message_id(),
            second.headers().jms_message_id()
        );
    }
}

#[tokio::test]
#[ignore = "needs RabbitMQ; run `cargo xtask interop`"]
async fn exclusive_consumer_is_rejected_on_a_queue_without_a_single_active_consumer() {
    let peer = Peer::rabbitmq();
    peer.send_numbered(&peer.queue("q"), 1).await;
    let (exclusive, session) = (
        peer.queue("q?consumer.exclusive=true"),
        peer.session(Auto).await,
    );
    let error = or_timeout(session.create_consumer(&exclusive))
        .await
        .unwrap_err();
    assert!(
        error.to_string().contains("x-single-active-consumer"),
        "{error}"
    );

    let (theirs, mut arguments) = (
        peer.queue("theirs?consumer.exclusive=true"),
        FieldTable::default(),
    );
    arguments.insert("x-single-active-consumer".into(), AMQPValue::Boolean(true));
    declare_quorum_queue(&peer, &theirs, arguments).await;
    or_timeout(session.create_consumer(&theirs)).await.unwrap();
}

#[tokio::test]
#[ignore = "needs RabbitMQ; run `cargo xtask interop`"]
async fn exclusive_consumer_warns_when_a_transaction_fills_its_window() {
    let (log, _guard) = LogCapture::capture();
    let peer = Peer::rabbitmq();
    let (exclusive, session) = (
        peer.queue("q?consumer.exclusive=true"),
        peer.session(Transacted).await,
    );
    let consumer = or_timeout(session.create_consumer_with_prefetch(&exclusive, 1))
        .await
        .unwrap();
    peer.send_numbered(&exclusive, 3).await;
    assert_eq!(
        receive_summaries(&consumer, 2).await,
        first_deliveries(1..=2)
    );

    let warnings = || log.lines_containing(&[exclusive.name(), "raise `prefetch`"]);
    tokio::select! {
        _ = consumer.receive() => panic!("the window holds only two messages"),
        () = wait_until("the provider warns", || !warnings().is_empty()) => {}
    }
    or_timeout(session.commit()).await.unwrap();
    assert_eq!(
        receive_summaries(&consumer, 1).await,
        first_deliveries(3..=3)
    );
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs RabbitMQ; run `cargo xtask interop`"]
async fn lag_metric_is_the_number_of_ready_messages() {
    let peer = Peer::rabbitmq();
    let (q, session) = (peer.queue("q"), peer.session(Auto).await);
    peer.send_numbered(&q, 3).await;
    let _consumer = or_timeout(session.create_consumer_with_prefetch(&q, 0))
        .await
        .unwrap();
    let builder = Application::without_config()
        .set("management.listen", "127.0.0.1:0")
        .listeners([]);
    let app = builder
        .set("connection_factories.main.url", peer.url())
        .start()
        .await
        .unwrap();
    let url = app.management_url().unwrap();
    let sample =
        format!("corriere_consumer_lag_messages{{destination=\"{q}\",subscription=\"\"}} 3");
    wait_until(&sample, || {
        get(url.trim_start_matches("http://"), "/metrics")
            .1
            .contains(&sample)
    })
    .await;
    app.stop().await;
}

/// Listener containers rely on this behaviour: a busy worker closes its consumer so that other
/// workers can take over its prefetched messages.
#[tokio::test]
#[ignore = "needs RabbitMQ; run `cargo xtask interop`"]
async fn new_consumer_takes_over_the_prefetched_messages_of_the_consumer_it_replaces() {
    let peer = Peer::rabbitmq();
    let (q, session) = (peer.queue("q"), peer.session(Auto).await);
    peer.send_numbered(&q, 30).await;
    let mut consumer = or_timeout(session.create_consumer(&q)).await.unwrap();
    wait_until("all messages are prefetched", || consumer.buffered() == 30).await;
    for number in 1..=30 {
        assert_eq!(
            receive_summaries(&consumer, 1).await,
            first_deliveries(number..=number)
        );
        consumer = or_timeout(session.create_consumer(&q)).await.unwrap();
    }
}

#[tokio::test]
#[ignore = "needs RabbitMQ; run `cargo xtask interop`"]
async fn message_that_keeps_crashing_its_consumers_is_dead_lettered() {
    let peer = Peer::rabbitmq();
    let q = peer.queue("q");
    peer.send_numbered(&q, 1).await;
    // The redelivery policy of the test sessions allows 3 deliveries, and the provider adds a
    // margin of 20.
    for _ in 0..23 {
        let client = crate::spi::Client::connect(&peer).await;
        client.consume(1, &q).await.unwrap();
        client.texts(1).await;
    }

    let _consumer = or_timeout(peer.session(Auto).await.create_consumer(&q))
        .await
        .unwrap();
    let cause = peer.dead_letters(&q, 1).await[0]
        .property::<String>("dlqDeliveryFailureCause")
        .unwrap();
    assert!(
        cause
            .as_ref()
            .unwrap()
            .contains("requeued the message 23 times"),
        "{cause:?}"
    );
}

#[tokio::test]
#[ignore = "needs RabbitMQ; run `cargo xtask interop`"]
async fn commit_does_not_acknowledge_the_received_message_if_rabbitmq_rejects_a_send() {
    let peer = Peer::rabbitmq();
    let (q, full, out) = (peer.queue("q"), peer.queue("full"), peer.queue("out"));
    let mut arguments = FieldTable::default();
    arguments.insert("x-max-length".into(), AMQPValue::LongInt(1));
    arguments.insert(
        "x-overflow".into(),
        AMQPValue::LongString("reject-publish".into()),
    );
    raw_channel(&peer)
        .await
        .queue_declare(
            full.name().into(),
            QueueDeclareOptions::durable(),
            arguments,
        )
        .await
        .unwrap();
    peer.send_numbered(&q, 1).await;
    let session = peer.session(Transacted).await;
    send_text(&session, &full, "accepted").await;
    or_timeout(session.commit()).await.unwrap();
    let consumer = or_timeout(session.create_consumer(&q)).await.unwrap();
    next(&consumer).await;
    send_text(&session, &full, "rejected").await;
    send_text(&session, &out, "m1").await;
    let error = or_timeout(session.commit()).await.unwrap_err();
    assert!(
        matches!(&error, JmsError::TransactionRolledBack { reason, is_full: true, .. } if reason.contains("queue is full")),
        "{error}"
    );

    or_timeout(session.connection().close()).await.unwrap();
    assert_eq!(peer.drain(&q, 1).await, [nth("m1", 2)]);
    assert_eq!(
        peer.drain(&out, 1).await,
        first_deliveries(1..=1),
        "the commit is not atomic"
    );
}

#[tokio::test]
#[ignore = "needs RabbitMQ; run `cargo xtask interop`"]
async fn concurrent_sends_keep_their_order_and_only_the_unroutable_sends_fail() {
    let peer = Peer::rabbitmq();
    let (q, session) = (peer.queue("q"), peer.session(Auto).await);
    let deleted = or_timeout(session.create_temporary_queue()).await.unwrap();
    or_timeout(deleted.delete()).await.unwrap();
    let sends = (1..=100).map(async |number| {
        let (message, options) = (
            Message::from_text(format!("m{number}")),
            SendOptions::default(),
        );
        let (routed, unroutable) = tokio::join!(
            session.send(&q, &message, &options),
            session.send(&deleted, &message, &options)
        );
        (routed.is_ok(), unroutable.is_ok())
    });
    assert_eq!(or_timeout(join_all(sends)).await, [(true, false); 100]);

    let consumer = or_timeout(session.create_consumer(&q)).await.unwrap();
    assert_eq!(
        receive_summaries(&consumer, 100).await,
        first_deliveries(1..=100)
    );
}

#[tokio::test]
#[ignore = "needs RabbitMQ; run `cargo xtask interop`"]
async fn deleting_a_queue_fails_its_consumer_and_all_sends_until_it_returns() {
    let peer = Peer::rabbitmq();
    let (q, sender) = (peer.queue("q"), peer.session(Auto).await);
    let consumer = or_timeout(peer.session(Auto).await.create_consumer(&q))
        .await
        .unwrap();
    send_text(&sender, &q, "before").await;
    next(&consumer).await;
    raw_channel(&peer)
        .await
        .queue_delete(q.name().into(), QueueDeleteOptions::default())
        .await
        .unwrap();
    assert_eq!(
        or_timeout(consumer.receive()).await.unwrap_err(),
        ProviderError::ConnectionLost.into()
    );

    let error = or_timeout(sender.send(&q, &Message::from_text("m"), &SendOptions::default()))
        .await
        .unwrap_err();
    assert!(
        error.to_string().contains("the queue has been deleted"),
        "{error}"
    );

    let error = or_timeout(sender.send(&q, &Message::from_text("m"), &SendOptions::default()))
        .await
        .unwrap_err();
    assert!(error.to_string().contains("create it again"), "{error}");
    declare_quorum_queue(&peer, &q, FieldTable::default()).await;
    send_text(&sender, &q, "m1").await;
    assert_eq!(peer.drain(&q, 1).await, first_deliveries(1..=1));
}

/// Unless its creator sets another limit, a quorum queue of RabbitMQ 4 discards a message after 20
/// requeues.
#[tokio::test]
#[ignore = "needs RabbitMQ; run `cargo xtask interop`"]
async fn message_is_dead_lettered_before_an_existing_queue_reaches_its_default_delivery_limit() {
    let peer = Peer::rabbitmq();
    let q = peer.queue("q");
    declare_quorum_queue(&peer, &q, FieldTable::default()).await;
    peer.send_numbered(&q, 1).await;
    for _ in 0..15 {
        let client = crate::spi::Client::connect(&peer).await;
        client.consume(1, &q).await.unwrap();
        client.texts(1).await;
    }
    let _consumer = or_timeout(peer.session(Auto).await.create_consumer(&q))
        .await
        .unwrap();
    let cause = peer.dead_letters(&q, 1).await[0]
        .property::<String>("dlqDeliveryFailureCause")
        .unwrap();
    assert!(
        cause.as_ref().unwrap().contains("delivery limit"),
        "{cause:?}"
    );
}

#[tokio::test]
#[ignore = "needs RabbitMQ; run `cargo xtask interop`"]
async fn acks_are_sent_at_once_while_other_messages_are_held_beyond_the_window() {
    let peer = Peer::rabbitmq();
    let (q, session) = (peer.queue("q"), peer.session(Client).await);
    peer.send_numbered(&q, 4).await;
    let consumer = or_timeout(session.create_consumer_with_prefetch(&q, 2))
        .await
        .unwrap();
    let mut deliveries = Vec::new();
    for _ in 0..3 {
        deliveries.push(next_unacked(&consumer).await);
    }

    or_timeout(consumer.set_prefetch(10)).await.unwrap();
    deliveries.push(next_unacked(&consumer).await);
    or_timeout(deliveries.remove(0).acknowledge())
        .await
        .unwrap();
    for delivery in deliveries {
        or_timeout(delivery.release(redeliver(Some(Duration::from_secs(3_600)))))
            .await
            .unwrap();
    }

    or_timeout(session.connection().close()).await.unwrap();
    assert_eq!(
        peer.drain(&q, 3).await,
        ["m2", "m3", "m4"].map(|text| nth(text, 2))
    );
}

#[tokio::test]
#[ignore = "needs RabbitMQ; run `cargo xtask interop`"]
async fn consumer_keeps_receiving_while_more_messages_are_delayed_than_its_prefetch() {
    let peer = Peer::rabbitmq();
    let q = peer.queue("q");
    let connection = peer.connect("jms.nonBlockingRedelivery=true").await;
    let session = or_timeout(connection.create_session(Auto)).await.unwrap();
    let consumer = or_timeout(session.create_consumer_with_prefetch(&q, 2))
        .await
        .unwrap();
    // The second round starts with a full window and an empty queue.
    for _ in 0..2 {
        peer.send_numbered(&q, 10).await;
        for number in 1..=10 {
            let delivery = next_unacked(&consumer).await;
            assert_eq!(text(&delivery), format!("m{number}"));
            or_timeout(delivery.release(redeliver(Some(Duration::from_secs(3_600)))))
                .await
                .unwrap();
        }
    }
}

#[tokio::test]
#[ignore = "needs RabbitMQ; run `cargo xtask interop`"]
async fn transactions_larger_than_the_prefetch_window_keep_their_order() {
    let peer = Peer::rabbitmq();
    for (prefetch, is_single_active) in [(0, false), (2, false), (0, true), (2, true)] {
        let q = peer.queue(&format!("{prefetch}.{is_single_active}"));
        if is_single_active {
            let mut arguments = FieldTable::default();
            arguments.insert("x-single-active-consumer".into(), AMQPValue::Boolean(true));
            declare_quorum_queue(&peer, &q, arguments).await;
        }
        peer.send_numbered(&q, 30).await;
        let session = peer.session(Transacted).await;
        let consumer = or_timeout(session.create_consumer_with_prefetch(&q, prefetch))
            .await
            .unwrap();
        for start in [1, 11, 21] {
            assert_eq!(
                receive_summaries(&consumer, 10).await,
                first_deliveries(start..=start + 9),
                "{q}"
            );
            or_timeout(session.commit()).await.unwrap();
        }
        or_timeout(session.connection().close()).await.unwrap();
        assert_eq!(peer.drain(&q, 0).await, [], "{q}");
    }
}

/// RabbitMQ holds a burst of acks back while it replicates the first ones, and discards them if
/// their channel closes.
#[tokio::test]
#[ignore = "needs RabbitMQ; run `cargo xtask interop`"]
async fn burst_of_acks_survives_an_immediate_close() {
    let peer = Peer::rabbitmq();
    for (mode, prefetch, remaining, closes_consumer) in [
        (Transacted, 0, 0, false),
        (Transacted, 0, 5, true),
        (Transacted, 2, 10, true),
        (Client, 200, 5, false),
        (Client, 200, 5, true),
    ] {
        let q = peer.queue(&format!("{mode:?}.{prefetch}.{closes_consumer}"));
        peer.send_numbered(&q, 100 + remaining).await;
        let session = peer.session(mode).await;
        let consumer = or_timeout(session.create_consumer_with_prefetch(&q, prefetch))
            .await
            .unwrap();
        if mode == Transacted {
            receive_summaries(&consumer, 100).await;
            or_timeout(session.commit()).await.unwrap();
        } else {
            let mut deliveries = Vec::new();
            for _ in 0..100 {
                deliveries.push(next_unacked(&consumer).await);
            }
            // In reverse order, the acks cannot share a frame.
            for delivery in deliveries.into_iter().rev() {
                or_timeout(delivery.acknowledge()).await.unwrap();
            }
        }
        if closes_consumer {
            or_timeout(consumer.close()).await.unwrap();
        } else {
            or_timeout(session.connection().close()).await.unwrap();
        }
        let texts: Vec<_> = peer
            .drain(&q, remaining)
            .await
            .into_iter()
            .map(|summary| summary.text)
            .collect();
        assert_eq!(
            texts,
            (101..=100 + remaining)
                .map(|number| format!("m{number}"))
                .collect::<Vec<_>>(),
            "{q}"
        );
    }
}

/// Each added worker enlarges the window with another AMQP consumer, whose acks share a channel
/// with the others.
#[tokio::test]
#[ignore = "needs RabbitMQ; run `cargo xtask interop`"]
async fn workers_that_are_added_later_get_their_own_window_and_acknowledge_only_their_messages() {
    let peer = Peer::rabbitmq();
    let (q, connection) = (peer.queue("q"), peer.connect("").await);
    peer.send_numbered(&q, 100).await;
    let (mut workers, mut held) = (Vec::new(), Vec::new());
    for _ in 0..4 {
        let session = or_timeout(connection.create_session(Auto)).await.unwrap();
        let consumer = or_timeout(session.create_consumer_with_prefetch(&q, 5))
            .await
            .unwrap();
        wait_until("the worker's window is full", || consumer.buffered() == 5).await;
        held.push(next_unacked(&consumer).await);
        workers.push(consumer);
    }

    let mut texts = HashSet::new();
    for consumer in workers.iter().cycle().take(60) {
        texts.insert(text(next(consumer).await.message()).to_owned());
    }
    or_timeout(connection.close()).await.unwrap();
    texts.extend(
        peer.drain(&q, 40)
            .await
            .into_iter()
            .map(|summary| summary.text),
    );
    assert_eq!(texts.len(), 100);
}

#[tokio::test]
#[ignore = "needs RabbitMQ; run `cargo xtask interop`"]
async fn closed_consumer_releases_its_prefetched_messages_while_its_transaction_stays_open() {
    let peer = Peer::rabbitmq();
    let (q, session) = (peer.queue("q"), peer.session(Transacted).await);
    peer.send_numbered(&q, 5).await;
    let consumer = or_timeout(session.create_consumer_with_prefetch(&q, 10))
        .await
        .unwrap();
    next(&consumer).await;
    or_timeout(consumer.close()).await.unwrap();
    peer.assert_requeued(peer.drain(&q, 4).await, &first_deliveries(2..=5));
    or_timeout(session.commit()).await.unwrap();
    or_timeout(session.connection().close()).await.unwrap();
    assert_eq!(peer.drain(&q, 0).await, []);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
#[ignore = "needs RabbitMQ; run `cargo xtask release-check slow`"]
async fn idle_window_shrinks_to_the_prefetch_size() {
    let broker = RabbitMq::start(1, &std::env::temp_dir(), "");
    let peer = Peer::on_rabbitmq(&broker);
    let session = peer.session(Auto).await;
    let consumer = or_timeout(session.create_consumer_with_prefetch(&peer.queue("q"), 100))
        .await
        .unwrap();
    or_timeout(consumer.set_prefetch(1)).await.unwrap();
    wait_until("the prefetch count is 1", || {
        broker.control(0, "list_consumers prefetch_count") == "1\n"
    })
    .await;
}

/// These checks share one test because they need a dedicated node, which takes several seconds to
/// start.
#[tokio::test]
#[ignore = "needs RabbitMQ; run `cargo xtask interop`"]
async fn provider_reports_tls_errors_denied_access_and_resource_alarms() {
    let (certificates, port) = (Certificates::generate(), free_port());
    let (ca, valid) = (certificates.path("ca"), certificates.path("valid"));
    let config = format!(
        "listeners.ssl.1 = 127.0.0.1:{port}\nssl_options.cacertfile = {ca}\nssl_options.certfile = {valid}\n\
         ssl_options.keyfile = {valid}\nssl_options.verify = verify_peer\nssl_options.fail_if_no_peer_cert = true\n\
         ssl_handshake_timeout = 60000"
    );
    let broker = RabbitMq::start(1, &std::env::temp_dir(), &config);
    broker.control(0, "set_permissions guest .* .* allowed$");
    let peer = Peer::on_rabbitmq(&broker);
    let q = peer.queue("allowed");
    peer.send_numbered(&q, 10).await;

    let connect = async |host: &str, options: &str| {
        let factory =
            ConnectionFactory::from_url(&format!("rabbitmq+ssl://{host}:{port}?{options}"))
                .unwrap();
        or_timeout(factory.create_connection()).await
    };
    let trusted = format!("tls.ca={ca}&tls.certificate={valid}");
    let connection = connect("127.0.0.1", &trusted).await.unwrap();
    for (host, options, reason) in [
        (
            "127.0.0.1",
            format!("tls.certificate={valid}"),
            "UnknownIssuer",
        ),
        ("127.0.0.1", format!("tls.ca={ca}"), "cannot connect"),
        ("localhost", trusted, "not valid for name"),
    ] {
        let error = connect(host, &options).await.unwrap_err().to_string();
        assert!(error.contains(reason), "{error}");
    }

    connection.start().unwrap();
    let session = connection.create_session(Client).await.unwrap();
    let error = or_timeout(session.create_consumer(&peer.queue("secret")))
        .await
        .unwrap_err();
    assert!(error.to_string().starts_with("access denied"), "{error}");

    // An alarm blocks the sends of a connection, but not its acks.
    broker.control(0, "set_vm_memory_high_watermark 0");
    let options = SendOptions::default().with_timeout(Duration::from_secs(5));
    let error = or_timeout(session.send(&q, &Message::from_text("blocked"), &options))
        .await
        .unwrap_err();
    assert!(
        matches!(&error, JmsError::Provider(error) if error.is_resource_exhausted()),
        "{error}"
    );
    let consumer = or_timeout(session.create_consumer_with_prefetch(&q, 1))
        .await
        .unwrap();
    for _ in 0..10 {
        or_timeout(next(&consumer).await.acknowledge())
            .await
            .unwrap();
    }

    let builder = Application::without_config()
        .set("management.health_timeout", "60s")
        .listeners([]);
    let url = format!("rabbitmq+ssl://127.0.0.1:{port}?tls.ca={ca}&tls.certificate={valid}");
    let app = builder
        .set("connection_factories.main.url", url)
        .start()
        .await
        .unwrap();
    let health = async || {
        app.health()
            .readiness()
            .await
            .components
            .remove("connection_factories.main")
            .unwrap()
    };
    assert!(
        health()
            .await
            .detail
            .unwrap()
            .contains("resource alarm: low on memory")
    );
    broker.control(0, "set_vm_memory_high_watermark 0.9");
    or_timeout(async { while health().await.detail.is_some() {} }).await;
}
