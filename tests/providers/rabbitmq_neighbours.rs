//! Tests an application that shares RabbitMQ with other teams: exchanges, dead letters and
//! permissions.

use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use corriere::observability::HealthStatus;
use corriere::prelude::*;
use corriere::service::ServiceError;
use corriere::sql::Inbox;
use corriere_container::internal::SuspendInternals;
use corriere_core::{AcknowledgeMode, DiscardReason, NativeRecord, identity};
use corriere_tests::application_helpers::DeadLettersOf;
use corriere_tests::application_helpers::application_builder;
use corriere_tests::fault_proxy::FaultProxy;
use corriere_tests::log_capture::LogCapture;
use futures_util::future::join_all;
use lapin::BasicProperties;
use lapin::options::{
    BasicGetOptions, BasicPublishOptions, ExchangeDeleteOptions, QueueDeclareOptions,
    QueueDeleteOptions,
};
use lapin::types::{AMQPValue, FieldTable};

use crate::peer::{Peer, next, or_timeout, queue, shared_rabbitmq, wait_until};
use crate::rabbitmq::{amqp_url, declare_quorum_queue, double, raw_channel};
use crate::rabbitmq_returns::wait_for_ready;

/// Starts an application. `config` continues the table of its connection factory, `mq`.
pub(crate) async fn start(
    url: &str,
    config: &str,
    listeners: impl IntoIterator<Item = ListenerDef>,
) -> Application {
    let builder = application_builder(&format!(
        "[connection_factories.mq]\nurl = '{url}'\n{config}"
    ));
    let app = or_timeout(builder.listeners(listeners).start())
        .await
        .unwrap();
    for container in app.listener_registry().all() {
        or_timeout(container.ready()).await;
    }
    app
}

pub(crate) async fn publish(
    peer: &Peer,
    exchange: &str,
    key: &str,
    body: &[u8],
    properties: BasicProperties,
) {
    let channel = raw_channel(peer).await;
    channel
        .basic_publish(
            exchange.into(),
            key.into(),
            BasicPublishOptions::default(),
            body,
            properties,
        )
        .await
        .unwrap();
    channel.close(200, "OK".into()).await.unwrap();
}

async fn take(peer: &Peer, queue: &str) -> lapin::message::Delivery {
    let taken = raw_channel(peer)
        .await
        .basic_get(queue.into(), BasicGetOptions { no_ack: true })
        .await;
    taken.unwrap().unwrap().delivery
}

pub(crate) async fn exists(peer: &Peer, queue: &str) -> bool {
    let passive = QueueDeclareOptions {
        passive: true,
        ..QueueDeclareOptions::default()
    };
    raw_channel(peer)
        .await
        .queue_declare(queue.into(), passive, FieldTable::default())
        .await
        .is_ok()
}

async fn run(mut command: Command) {
    let output = tokio::task::spawn_blocking(move || command.output())
        .await
        .unwrap()
        .unwrap();
    assert!(
        output.status.success(),
        "{}",
        String::from_utf8_lossy(&output.stderr)
    );
}

pub(crate) fn refusing() -> ListenerDef {
    ListenerDef::new("orders", async || {
        Err::<(), _>(ListenerError::dead_letter("refused"))
    })
}

/// The permissions are those that the guide lists. pika declares everything.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs RabbitMQ, Spring AMQP and pika; run `cargo xtask interop`"]
async fn service_with_the_least_permissions_works_with_spring_amqp_and_pika() {
    let (peer, broker) = (Peer::rabbitmq(), shared_rabbitmq());
    broker.control(0, "add_user billing se/cret");
    broker.control(
        0,
        r"set_permissions billing ^$ ^(shop|amq\.default)$ ^orders$",
    );
    let pika = |step: &str| {
        let mut python = Command::new("/usr/bin/python3");
        python.args([
            "-c",
            include_str!("rabbitmq_shop.py"),
            &amqp_url(&peer),
            step,
        ]);
        python
    };
    run(pika("declare")).await;

    let orders = ListenerDef::new(
        "orders",
        async |amount: u32, record: NativeRecord, template: Bean<JmsTemplate>| {
            let request = template.to("topic://shop/").routing_key("price.asked");
            let price: u32 = request
                .convert_send_and_receive(&amount)
                .await
                .or_dead_letter()?;
            let route = format!("{} {}", record.exchange().unwrap(), record.routing_key());
            Ok::<_, ListenerError>(serde_json::json!({ "price": price, "route": route }))
        },
    );
    let orders = orders
        .queue("orders")
        .set("send_to", "topic://shop/invoice.created");
    let url = amqp_url(&peer).replace("//", "//billing:se%2Fcret@") + "/%2F?heartbeat=60";
    let config = "[templates.default]\nreply_timeout = '100s'";
    let app = start(
        &url,
        config,
        [orders.set("use_dead_letter_exchange", "true")],
    )
    .await;
    run(pika("trade")).await;

    let jars = corriere_tests::target_dir::root().join("spring-amqp/*");
    let mut java = Command::new("java");
    java.args(["-XX:TieredStopAtLevel=1", "-cp"]).arg(jars);
    java.args([
        concat!(
            env!("CARGO_MANIFEST_DIR"),
            "/providers/spring_amqp/Shop.java"
        ),
        &amqp_url(&peer),
    ]);
    run(java).await;
    or_timeout(app.stop()).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs RabbitMQ; run `cargo xtask interop`"]
async fn declared_exchanges_route_sends_and_an_unroutable_one_is_counted_or_fails() {
    let peer = Peer::rabbitmq();
    let config = "exchanges.Events = {}\n\
        exchanges.regions = { type = 'headers', bindings = ['Events/user.#'] }\n\
        queues.'events.eu' = { type = 'classic', bindings = ['regions?region=eu'], arguments = { x-max-length = 9 } }\n";
    let subscriber = double()
        .topic("Events/user.*")
        .set("send_to", "events.doubled");
    let app = start(&format!("failover:({})", peer.url()), config, [subscriber]).await;
    let template = app.template().unwrap();
    let send = |region| {
        template
            .to("topic://Events/other")
            .routing_key("user.new")
            .property("region", region)
    };
    or_timeout(send("us").convert_and_send(&1)).await.unwrap();
    let id = or_timeout(send("eu").convert_and_send(&2)).await.unwrap();
    let session = peer.session(AcknowledgeMode::Auto).await;
    let routed = next(&session.create_consumer(&queue("events.eu")).await.unwrap()).await;
    assert_eq!(
        identity::sender_key(&routed),
        Some(id.to_string()),
        "an inbox would not recognise a repetition"
    );
    assert_eq!(peer.drain(&queue("events.doubled"), 2).await[1].text, "4");

    or_timeout(template.to("topic://Events/unbound").convert_and_send(&3))
        .await
        .unwrap();
    assert_eq!(DiscardReason::Unroutable.total(), 1);
    let strict = start(peer.url(), "mandatory = true", []).await;
    let template = strict.template().unwrap();
    for (to, reason) in [
        ("topic://nowhere/", "exchange does not exist"),
        ("topic://Events/", "no queue is bound"),
        ("q", "needs an exchange"),
    ] {
        let error = or_timeout(template.to(to).routing_key("unbound").convert_and_send(&4))
            .await
            .unwrap_err();
        assert!(error.to_string().contains(reason), "{error}");
    }
    or_timeout(async { tokio::join!(app.stop(), strict.stop()) }).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs RabbitMQ; run `cargo xtask interop`"]
async fn rejected_message_without_an_id_is_collected_and_retried_with_its_route() {
    let (peer, directory) = (Peer::rabbitmq(), tempfile::tempdir().unwrap());
    let config = format!(
        "exchanges = {{ mail = {{}}, 'mail.dead' = {{ type = 'fanout' }} }}\n\
         queues.mails = {{ bindings = ['mail/#'], arguments = {{ x-dead-letter-exchange = 'mail.dead' }} }}\n\
         queues.'mails.dead'.bindings = ['mail.dead']\n\
         [data_sources.db]\nurl = 'sqlite:{}/db'\ncollect_dead_letters = true",
        directory.path().display()
    );
    let (routes, is_first) = (
        Arc::new(Mutex::new(Vec::new())),
        Arc::new(AtomicBool::new(true)),
    );
    let seen = Arc::clone(&routes);
    let listener = ListenerDef::new("mails", async move |record: NativeRecord, _inbox: Inbox| {
        seen.lock().unwrap().push(format!(
            "{}/{}",
            record.exchange().unwrap(),
            record.routing_key()
        ));
        if is_first.swap(false, Ordering::Relaxed) {
            Err(ListenerError::dead_letter("no"))
        } else {
            Ok(())
        }
    });
    let listener = listener
        .queue("mails")
        .set("use_dead_letter_exchange", "true")
        .set("dead_letter_queue", "mails.dead");
    let app = start(peer.url(), &config, [listener]).await;
    publish(
        &peer,
        "mail",
        "welcome",
        b"1",
        BasicProperties::default().with_delivery_mode(1),
    )
    .await;
    let letters = app.service();
    let letter = or_timeout(async {
        loop {
            if let Some(letter) = letters
                .dead("mails")
                .limit(1)
                .list()
                .await
                .unwrap()
                .messages
                .pop()
            {
                break letter;
            }
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    })
    .await;
    assert_eq!(
        letter.last_error.as_deref(),
        Some("dead-lettered by RabbitMQ: rejected")
    );
    assert_eq!(letter.message.headers().destination, Some(queue("mails")));
    assert!(letter.failed_at.is_some());
    assert_eq!(letters.dead("mails").retry().await.unwrap().succeeded, 1);
    assert_eq!(*routes.lock().unwrap(), ["mail/welcome"; 2]);
    or_timeout(app.stop()).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs RabbitMQ; run `cargo xtask interop`"]
async fn transient_message_becomes_a_letter_that_stays_intact_in_a_failed_retry() {
    let peer = Peer::rabbitmq();
    let config = "queues = { zipped.bindings = ['amq.direct/zip'], 'DLQ.zipped' = {} }";
    let app = start(peer.url(), config, [refusing().queue("zipped")]).await;
    let mut headers = FieldTable::default();
    headers.insert(
        "nested".into(),
        AMQPValue::FieldArray(vec![AMQPValue::LongInt(1)].into()),
    );
    headers.insert("small".into(), AMQPValue::ShortShortUInt(1));
    let sent = BasicProperties::default()
        .with_content_encoding("gzip".into())
        .with_message_id("m-1".into());
    let sent = sent
        .with_app_id("shop".into())
        .with_timestamp(7)
        .with_headers(headers.clone());
    publish(
        &peer,
        "amq.direct",
        "zip",
        b"\x1f\x8b",
        sent.clone().with_delivery_mode(1),
    )
    .await;
    wait_for_ready(&peer, "DLQ.zipped", 1).await;
    assert_eq!(
        app.service().dead("orders").retry().await.unwrap().failed,
        1
    );

    let letter = take(&peer, "DLQ.zipped").await;
    let kept = letter.properties.headers().clone().unwrap();
    headers.insert(
        "amqp_receivedRoutingKey".into(),
        AMQPValue::LongString("zip".into()),
    );
    for (name, value) in &headers {
        assert_eq!(kept.inner().get(name), Some(value), "{name}");
    }
    assert!(kept.contains_key("dlqRetry"), "{kept:?}");
    assert_eq!(
        letter.properties,
        sent.with_delivery_mode(2).with_headers(kept)
    );
    assert_eq!(letter.data, b"\x1f\x8b");
    or_timeout(app.stop()).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs RabbitMQ; run `cargo xtask interop`"]
async fn dead_letter_queue_with_a_delivery_limit_is_refused_unless_it_is_claimed() {
    let peer = Peer::rabbitmq();
    for (name, is_claimed) in [("shared", false), ("claimed", true)] {
        let (dead, mut arguments) = (peer.queue(name), FieldTable::default());
        arguments.insert("x-delivery-limit".into(), AMQPValue::LongInt(1));
        declare_quorum_queue(&peer, &dead, arguments).await;
        peer.send_numbered(&dead, 2).await;
        let mut listener = refusing()
            .queue(peer.queue("q").name())
            .set("dead_letter_queue", dead.name());
        if is_claimed {
            listener = listener.set("owns_dead_letter_queue", "true");
        }
        let app = start(peer.url(), "", [listener]).await;
        if is_claimed {
            assert_eq!(
                app.service()
                    .dead("orders")
                    .delete()
                    .await
                    .unwrap()
                    .succeeded,
                2
            );
        } else {
            for _ in 0..3 {
                let error = app.service().dead("orders").delete().await.unwrap_err();
                assert!(
                    matches!(&error, ServiceError::Refused(reason) if reason.contains("of others")),
                    "{error}"
                );
            }
            wait_for_ready(&peer, dead.name(), 2).await;
            for _ in 0..2 {
                assert!(!take(&peer, dead.name()).await.redelivered);
            }
        }
        or_timeout(app.stop()).await;
    }
}

#[tokio::test]
#[ignore = "needs RabbitMQ; run `cargo xtask interop`"]
async fn configured_queue_is_declared_again_and_a_missing_dead_letter_queue_is_reported() {
    let (log, _guard) = LogCapture::capture();
    let peer = Peer::rabbitmq();
    let config = "create_destinations = false\nexchanges.returning = {}\nqueues.returning.bindings = ['returning/#']";
    let app = start(
        peer.url(),
        config,
        [ListenerDef::new("jobs", async || {}).queue("returning")],
    )
    .await;
    assert_eq!(
        log.lines_containing(&["DLQ.returning", "will be stuck"])
            .len(),
        1
    );

    let channel = raw_channel(&peer).await;
    channel
        .exchange_delete("returning".into(), ExchangeDeleteOptions::default())
        .await
        .unwrap();
    channel
        .queue_delete("returning".into(), QueueDeleteOptions::default())
        .await
        .unwrap();
    wait_until("the listener is back", || {
        log.lines_containing(&["DLQ.returning", "will be stuck"])
            .len()
            > 1
    })
    .await;
    publish(&peer, "returning", "key", b"1", BasicProperties::default()).await;
    wait_until("the message is handled", || {
        app.listener_registry().all()[0].status().handled == 1
    })
    .await;
    or_timeout(app.stop()).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs RabbitMQ; run `cargo xtask interop`"]
async fn full_queue_delays_no_send_to_another() {
    let peer = Peer::rabbitmq();
    let config = "queues.full = { type = 'classic', arguments = { x-max-length = 0, x-overflow = 'reject-publish' } }";
    let app = start(peer.url(), config, []).await;
    let template = app.template().unwrap();
    let healthy = peer.queue("healthy");

    // The provider retries a rejected send for several seconds, in case its queue is electing a
    // leader.
    let blocked = template.to("full").convert_and_send(&1);
    let others = async {
        for number in 0..20 {
            template
                .to(healthy.name())
                .convert_and_send(&number)
                .await
                .unwrap();
        }
    };
    tokio::select! {
        biased;
        result = blocked => panic!("the other sends have waited for {result:?}"),
        () = others => {}
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs RabbitMQ; run `cargo xtask interop`"]
async fn chosen_priorities_keep_their_order_and_the_default_is_the_lowest() {
    let peer = Peer::rabbitmq();
    let app = start(
        peer.url(),
        "queues.ranked = { type = 'classic', arguments = { x-max-priority = 9 } }",
        [],
    )
    .await;
    let template = app.template().unwrap();
    or_timeout(template.to("ranked").convert_and_send(&0))
        .await
        .unwrap();
    for level in [1, 3, 4, 5] {
        or_timeout(
            template
                .to("ranked")
                .priority(level)
                .convert_and_send(&level),
        )
        .await
        .unwrap();
    }

    let order = peer
        .drain(&queue("ranked"), 5)
        .await
        .into_iter()
        .map(|it| it.text);
    assert_eq!(Vec::from_iter(order), ["5", "4", "3", "1", "0"]);
    or_timeout(app.stop()).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs RabbitMQ; run `cargo xtask interop`"]
async fn handler_ends_a_loop_through_a_delay_queue_by_its_death_count() {
    let peer = Peer::rabbitmq();
    let config = "queues.looping.arguments = { x-dead-letter-exchange = '', x-dead-letter-routing-key = 'delay' }\n\
        queues.delay.arguments = { x-message-ttl = 1, x-dead-letter-exchange = '', x-dead-letter-routing-key = 'looping' }";
    let listener = ListenerDef::new("jobs", async |delivery: Delivery| {
        match delivery.property::<i64>("x-death-count").unwrap() {
            Some(2) => Ok(()),
            _ => Err(ListenerError::dead_letter("later")),
        }
    });
    let app = start(
        peer.url(),
        config,
        [listener
            .queue("looping")
            .set("use_dead_letter_exchange", "true")],
    )
    .await;
    publish(&peer, "", "looping", b"1", BasicProperties::default()).await;
    wait_until("the loop has ended", || {
        app.listener_registry().all()[0].status().handled == 1
    })
    .await;
    or_timeout(app.stop()).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs RabbitMQ; run `cargo xtask interop`"]
async fn wildcard_subscription_has_one_dead_letter_queue() {
    let peer = Peer::rabbitmq();
    let app = start(
        peer.url(),
        "exchanges.wild = {}",
        [refusing().topic("wild/order.*")],
    )
    .await;
    for key in ["order.created", "order.paid"] {
        publish(&peer, "wild", key, b"1", BasicProperties::default()).await;
    }

    or_timeout(async {
        while app
            .service()
            .dead("orders")
            .causes()
            .await
            .unwrap()
            .messages
            != 2
        {
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    })
    .await;
    assert!(exists(&peer, "DLQ.topic.wild/order.ANY").await);
    or_timeout(app.stop()).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs RabbitMQ; run `cargo xtask interop`"]
async fn retry_from_a_queue_with_a_single_active_consumer_is_not_stored() {
    let peer = Peer::rabbitmq();
    let directory = tempfile::tempdir().unwrap();
    let config = format!(
        "queues.turns.arguments.x-single-active-consumer = true\n\
         [data_sources.db]\nurl = 'sqlite:{}/db'\nstore_retries = true",
        directory.path().display()
    );
    let listener = ListenerDef::new("jobs", async |number: u32| {
        if number == 0 {
            Err(ListenerError::postpone(Duration::from_mins(10), "later"))
        } else {
            Ok(())
        }
    });
    let app = start(
        peer.url(),
        &config,
        [listener.queue("turns").set("prefetch", "2")],
    )
    .await;
    for body in [b"0", b"1"] {
        publish(&peer, "", "turns", body, BasicProperties::default()).await;
    }

    wait_until("the second message is handled", || {
        app.listener_registry().all()[0].status().handled == 1
    })
    .await;
    or_timeout(app.stop()).await;
    wait_for_ready(&peer, "turns", 1).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs RabbitMQ; run `cargo xtask interop`"]
async fn queues_of_others_are_neither_created_nor_recreated() {
    let peer = Peer::rabbitmq();
    for (name, url) in [
        ("plain", peer.url()),
        ("failover", &format!("failover:({})", peer.url())),
    ] {
        let (q, gone) = (peer.queue(name), peer.queue("gone"));
        let app = start(
            url,
            "",
            [double()
                .queue(q.name())
                .set("maximum_recovery_interval", "1s")],
        )
        .await;
        let status = || app.listener_registry().all()[0].status();
        raw_channel(&peer)
            .await
            .queue_delete(q.name().into(), QueueDeleteOptions::default())
            .await
            .unwrap();
        let is_down = || {
            status()
                .connection_error
                .is_some_and(|error| error.contains("create it again"))
        };
        wait_until("the listener is down", is_down).await;
        assert!(!exists(&peer, q.name()).await);

        declare_quorum_queue(&peer, &q, FieldTable::default()).await;
        for reply_to in [gone.name(), "gone/key"] {
            publish(
                &peer,
                "",
                q.name(),
                b"1",
                BasicProperties::default().with_reply_to(reply_to.into()),
            )
            .await;
        }
        wait_until("the requests are handled", || status().handled == 2).await;
        assert_eq!(status().failed, 0);
        or_timeout(app.stop()).await;

        let app = start(url, "create_destinations = false", []).await;
        let error = or_timeout(app.template().unwrap().to(gone.name()).convert_and_send(&1))
            .await
            .unwrap_err();
        assert!(
            error.to_string().contains("`create_destinations`"),
            "{error}"
        );
        assert!(!exists(&peer, gone.name()).await);
        or_timeout(app.stop()).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs RabbitMQ; run `cargo xtask interop`"]
async fn request_with_an_unusable_reply_address_runs_once() {
    let peer = Peer::rabbitmq();
    let addresses = [
        "a,b",
        "amq.gen-a,b",
        "a.*",
        "shop/a.>",
        "a?consumer.priority=1",
        "amq.rabbitmq.trace/a",
    ];
    for ack in ["auto", "transacted"] {
        let q = peer.queue(ack);
        let app = start(peer.url(), "", [double().queue(q.name()).set("ack", ack)]).await;
        let status = || app.listener_registry().all()[0].status();
        for address in addresses {
            let earlier = status().handled;
            publish(
                &peer,
                "",
                q.name(),
                b"1",
                BasicProperties::default().with_reply_to(address.into()),
            )
            .await;
            wait_until("the request has run", || {
                status().handled > earlier || status().failed > 0
            })
            .await;
            assert_eq!(status().failed, 0, "{ack} {address}");
        }
        or_timeout(app.stop()).await;
        peer.drain(&q, 0).await;
    }
}

/// Waits until the readiness check gives `component` this `status`, and returns the detail.
pub(crate) async fn wait_for_health(
    app: &Application,
    component: &str,
    status: HealthStatus,
) -> String {
    or_timeout(async {
        loop {
            let health = app
                .health()
                .readiness()
                .await
                .components
                .remove(component)
                .unwrap();
            if health.status == status {
                break health.detail.unwrap_or_default();
            }
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    })
    .await
}

pub(crate) async fn delete_queue(peer: &Peer, queue: &str) {
    raw_channel(peer)
        .await
        .queue_delete(queue.into(), QueueDeleteOptions::default())
        .await
        .unwrap();
}

#[derive(Clone, Copy, Debug)]
enum Sender {
    SendTo,
    Template,
    BatchWithTemplate,
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs RabbitMQ; run `cargo xtask interop`"]
async fn full_queue_does_not_make_a_listener_flood_the_other_queues_of_its_exchange() {
    let peer = Peer::rabbitmq();
    let cases = [
        (Sender::SendTo, "ack", "auto"),
        (Sender::SendTo, "ack", "client"),
        (Sender::SendTo, "ack", "dups_ok"),
        (Sender::SendTo, "ack", "individual"),
        (Sender::SendTo, "ack", "transacted"),
        (Sender::SendTo, "concurrency", "1-4"),
        (Sender::SendTo, "redelivery.non_blocking", "true"),
        (Sender::Template, "ack", "auto"),
        (Sender::Template, "ack", "manual"),
        (Sender::Template, "ack", "transacted"),
        (Sender::BatchWithTemplate, "ack", "auto"),
        (Sender::BatchWithTemplate, "ack", "transacted"),
    ];
    join_all(
        cases.map(|(sender, key, value)| check_backoff_of_partial_sends(&peer, sender, key, value)),
    )
    .await;
}

async fn check_backoff_of_partial_sends(
    peer: &Peer,
    sender: Sender,
    key: &'static str,
    value: &str,
) {
    const INPUTS: u64 = 4;
    /// More than the first delay, so only a delay that has grown is this long.
    const GROWN_DELAY: Duration = Duration::from_millis(1_500);

    let log = LogCapture::global(tracing::Level::WARN);
    let name = format!("flood.{sender:?}.{key}.{value}");
    let topic = format!("topic://{name}/key");
    let calls = Arc::new(Mutex::new(Vec::new()));
    let recorded = Arc::clone(&calls);
    let record_call = move || recorded.lock().unwrap().push(Instant::now());
    let listener = match sender {
        Sender::SendTo => ListenerDef::new("jobs", async move || {
            record_call();
            1
        })
        .set("send_to", &topic),
        Sender::Template => ListenerDef::new(
            "jobs",
            async move |delivery: Delivery, template: Bean<JmsTemplate>| {
                record_call();
                template.convert_and_send(&1).await?;
                if !delivery.session().is_transacted() {
                    delivery.acknowledge().await?;
                }
                Ok::<_, ListenerError>(())
            },
        ),
        Sender::BatchWithTemplate => ListenerDef::new(
            "jobs",
            async move |_: Batch<u32>, template: Bean<JmsTemplate>| {
                record_call();
                template.convert_and_send(&1).await?;
                Ok::<_, ListenerError>(())
            },
        ),
    };
    let listener = listener.queue(&name).set(key, value);
    let listener = listener
        .set("redelivery.initial_delay", "10ms")
        .set("stall_threshold", "1h");

    let queues = format!(
        "exchanges.'{name}'.type = 'fanout'\n\
         queues.'{name}'.type = 'classic'\n\
         queues.'{name}.other' = {{ type = 'classic', bindings = ['{name}'] }}\n\
         queues.'{name}.full' = {{ type = 'classic', bindings = ['{name}'], \
             arguments = {{ x-max-length = 0, x-overflow = 'reject-publish' }} }}"
    );
    let owner = start(peer.url(), &queues, []).await;
    for input in 0..INPUTS {
        or_timeout(
            owner
                .template()
                .unwrap()
                .to(name.as_str())
                .convert_and_send(&input),
        )
        .await
        .unwrap();
    }
    or_timeout(owner.stop()).await;

    let config = format!("[templates.default]\ndefault_destination = '{topic}'");
    let app = start(peer.url(), &config, [listener]).await;
    wait_until("the delay has grown", || {
        let calls = calls.lock().unwrap();
        assert!(
            calls.len() as u64 <= 8 * INPUTS,
            "{name} floods the other queue"
        );
        calls
            .last()
            .is_some_and(|last| last.elapsed() >= GROWN_DELAY)
    })
    .await;
    let detail = wait_for_health(&app, "listeners.jobs", HealthStatus::Degraded).await;
    assert!(detail.contains("another copy"), "{detail}");
    assert_ne!(log.lines_with(&topic), 0, "{name}");

    delete_queue(peer, &format!("{name}.full")).await;
    let status = || app.listener_registry().all()[0].status();
    wait_until("all inputs are handled", || status().handled == INPUTS).await;
    assert_eq!(status().hold.map(|hold| hold.to_string()), None, "{name}");
    or_timeout(app.stop()).await;
}

/// The test's runtime has one thread.
#[tokio::test]
#[ignore = "needs RabbitMQ; run `cargo xtask interop`"]
async fn handler_that_blocks_the_runtime_beyond_the_heartbeat_runs_once() {
    let peer = Peer::rabbitmq();
    let jobs = peer.queue("jobs");
    let calls = Arc::new(Mutex::new(Vec::new()));
    let recorded = Arc::clone(&calls);
    let listener = ListenerDef::new("jobs", async move |job: u32| {
        let mut calls = recorded.lock().unwrap();
        if calls.is_empty() {
            std::thread::sleep(Duration::from_secs(7));
        }
        calls.push(job);
    });
    let app = start(
        &format!("{}?heartbeat=2", peer.url()),
        "",
        [listener.queue(jobs.name())],
    )
    .await;

    let sender = start(peer.url(), "", []).await;
    for job in [1, 2] {
        or_timeout(
            sender
                .template()
                .unwrap()
                .to(jobs.name())
                .convert_and_send(&job),
        )
        .await
        .unwrap();
        wait_until("the job has run", || calls.lock().unwrap().contains(&job)).await;
    }

    assert_eq!(*calls.lock().unwrap(), [1, 2]);
    or_timeout(async { tokio::join!(app.stop(), sender.stop()) }).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs RabbitMQ; run `cargo xtask interop`"]
async fn refused_declaration_only_degrades_health_until_it_is_accepted() {
    let peer = Peer::rabbitmq();
    let proxy = FaultProxy::start(&peer.url().replace("rabbitmq", "tcp")).await;
    let config = "queues.'refusal.changed' = { type = 'classic', bindings = ['amq.direct/refusal'] }\n\
        queues.'refusal.later' = { type = 'classic', bindings = ['amq.direct/refusal'] }\n\
        queues.'refusal.work'.type = 'classic'";
    let listener = double()
        .queue("refusal.work")
        .set("send_to", "topic://amq.direct/refusal");
    let app = start(&proxy.url().replace("tcp", "rabbitmq"), config, [listener]).await;

    delete_queue(&peer, "refusal.later").await;
    delete_queue(&peer, "refusal.changed").await;
    declare_quorum_queue(&peer, &queue("refusal.changed"), FieldTable::default()).await;
    proxy.cut();
    let detail = wait_for_health(&app, "connection_factories.mq", HealthStatus::Degraded).await;
    assert!(detail.contains("refusal.changed"), "{detail}");

    or_timeout(
        app.template()
            .unwrap()
            .to("refusal.work")
            .convert_and_send(&1),
    )
    .await
    .unwrap();
    wait_for_ready(&peer, "refusal.changed", 1).await;
    wait_for_ready(&peer, "refusal.later", 1).await;

    delete_queue(&peer, "refusal.changed").await;
    wait_for_health(&app, "connection_factories.mq", HealthStatus::Up).await;
    assert!(exists(&peer, "refusal.changed").await);
    or_timeout(app.stop()).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs RabbitMQ; run `cargo xtask interop`"]
async fn queue_that_is_recreated_during_a_pause_is_bound_again() {
    let peer = Peer::rabbitmq();
    // Health belongs to a URL, so the proxy separates this test from the others.
    let proxy = FaultProxy::start(&peer.url().replace("rabbitmq", "tcp")).await;
    let config = "exchanges.rebound = {}\n\
        queues.rebound = { type = 'classic', bindings = ['rebound/#'] }";
    let listener = ListenerDef::new("jobs", async || {}).queue("rebound");
    let app = start(&proxy.url().replace("tcp", "rabbitmq"), config, [listener]).await;
    let containers = app.listener_registry().all();
    let container = &containers[0];
    let channel = raw_channel(&peer).await;

    let rounds = [
        (1, "classic", false, HealthStatus::Up),
        (2, "classic", true, HealthStatus::Up),
        (3, "quorum", false, HealthStatus::Degraded),
    ];
    for (round, kind, deletes_exchange, health) in rounds {
        container.pause().unwrap();
        wait_for_consumers(&channel, "rebound", 0).await;
        if deletes_exchange {
            channel
                .exchange_delete("rebound".into(), ExchangeDeleteOptions::default())
                .await
                .unwrap();
        }
        delete_queue(&peer, "rebound").await;
        let mut arguments = FieldTable::default();
        arguments.insert("x-queue-type".into(), AMQPValue::LongString(kind.into()));
        channel
            .queue_declare("rebound".into(), QueueDeclareOptions::durable(), arguments)
            .await
            .unwrap();

        container.resume().unwrap();
        wait_for_consumers(&channel, "rebound", 1).await;
        publish(&peer, "rebound", "key", b"1", BasicProperties::default()).await;
        wait_until("the message is handled", || {
            container.status().handled == round
        })
        .await;
        wait_for_health(&app, "connection_factories.mq", health).await;
    }
    or_timeout(app.stop()).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs RabbitMQ; run `cargo xtask interop`"]
async fn listener_without_prefetch_binds_its_queue_again_after_a_pause() {
    let peer = Peer::rabbitmq();
    let config = "exchanges.pulled = {}\n\
        queues.pulled = { type = 'classic', bindings = ['pulled/#'] }";
    let listener = ListenerDef::new("jobs", async || {})
        .queue("pulled")
        .set("prefetch", "0");
    let app = start(peer.url(), config, [listener]).await;
    let containers = app.listener_registry().all();
    let container = &containers[0];
    let channel = raw_channel(&peer).await;
    let send = || publish(&peer, "pulled", "key", b"1", BasicProperties::default());
    send().await;
    wait_until("the message is handled", || container.status().handled == 1).await;

    container.pause().unwrap();
    wait_until("the consumer is closed", || {
        container.status().subscribed == 0
    })
    .await;
    delete_queue(&peer, "pulled").await;
    let options = QueueDeclareOptions::durable();
    let mut arguments = FieldTable::default();
    arguments.insert(
        "x-queue-type".into(),
        AMQPValue::LongString("classic".into()),
    );
    channel
        .queue_declare("pulled".into(), options, arguments)
        .await
        .unwrap();

    container.resume().unwrap();
    wait_for_consumers(&channel, "pulled", 1).await;
    send().await;
    wait_until("the next one is handled", || {
        container.status().handled == 2
    })
    .await;
    or_timeout(app.stop()).await;
}

async fn wait_for_consumers(channel: &lapin::Channel, queue: &str, count: u32) {
    let passive = QueueDeclareOptions {
        passive: true,
        ..QueueDeclareOptions::default()
    };
    let inspect = || channel.queue_declare(queue.into(), passive, FieldTable::default());
    or_timeout(async {
        while inspect().await.unwrap().consumer_count() != count {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs RabbitMQ; run `cargo xtask interop`"]
async fn exchange_takes_no_send_while_a_configured_binding_is_missing() {
    let peer = Peer::rabbitmq();
    let config = "exchanges.'unbound.outer' = {}\n\
        queues.'unbound.other' = { type = 'classic', bindings = ['amq.topic/unbound'] }\n\
        exchanges.'unbound.inner'.bindings = ['unbound.outer/#']\n\
        queues.'unbound.queue' = { arguments = { x-max-length = 'many' }, bindings = ['unbound.inner/#'] }";
    let app = start(peer.url(), config, []).await;
    let template = app.template().unwrap();

    for topic in ["topic://unbound.inner/a", "topic://unbound.outer/a"] {
        let error = or_timeout(template.to(topic).convert_and_send(&1))
            .await
            .unwrap_err();
        assert!(error.to_string().contains("binding"), "{error}");
    }
    or_timeout(
        template
            .to("topic://amq.topic/unbound")
            .convert_and_send(&1),
    )
    .await
    .unwrap();

    declare_quorum_queue(&peer, &queue("unbound.queue"), FieldTable::default()).await;
    or_timeout(async {
        while template
            .to("topic://unbound.outer/a")
            .convert_and_send(&1)
            .await
            .is_err()
        {
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    })
    .await;
    wait_for_ready(&peer, "unbound.queue", 1).await;
    or_timeout(app.stop()).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs RabbitMQ; run `cargo xtask interop`"]
async fn listener_does_not_receive_while_its_queue_lacks_the_configured_dead_letter_exchange() {
    let peer = Peer::rabbitmq();
    let proxy = FaultProxy::start(&peer.url().replace("rabbitmq", "tcp")).await;
    let url = proxy.url().replace("tcp", "rabbitmq");
    let config = "exchanges.lacking.type = 'fanout'\n\
        queues.'lacking.failed'.bindings = ['lacking']\n";
    let argument = "queues.lacking.arguments.x-dead-letter-exchange = 'lacking'";
    let orders = refusing()
        .queue("lacking")
        .set("use_dead_letter_exchange", "true");
    let assert_refused = async |app: &Application| {
        let container = app.listener_registry().get("orders").unwrap();
        or_timeout(async {
            loop {
                assert_eq!(container.status().failed, 0, "the order was destroyed");
                let health = &app.health().readiness().await.components["listeners.orders"];
                if health.detail.iter().any(|text| text.contains("policy")) {
                    return assert_eq!(health.status, HealthStatus::Down);
                }
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
        })
        .await;
    };

    // The queue loses its exchange during a pause.
    let app = start(&url, &format!("{config}{argument}"), [orders.clone()]).await;
    let container = app.listener_registry().get("orders").unwrap();
    container.pause().unwrap();
    wait_for_consumers(&raw_channel(&peer).await, "lacking", 0).await;
    delete_queue(&peer, "lacking").await;
    declare_quorum_queue(&peer, &queue("lacking"), FieldTable::default()).await;
    publish(&peer, "", "lacking", b"1", BasicProperties::default()).await;
    container.resume().unwrap();
    assert_refused(&app).await;
    or_timeout(app.stop()).await;

    // A deployment finds the queue without its exchange. Its other listener works.
    let other = double().queue("lacking.in").set("send_to", "lacking.out");
    let builder = application_builder(&format!(
        "[connection_factories.mq]\nurl = '{url}'\n{config}{argument}"
    ));
    let app = or_timeout(builder.listeners([orders.clone(), other]).start())
        .await
        .unwrap();
    assert_refused(&app).await;
    let template = app.template().unwrap();
    template
        .convert_and_send_to("lacking.in", &1)
        .await
        .unwrap();
    peer.drain(&queue("lacking.out"), 1).await;
    or_timeout(app.stop()).await;

    // The operator follows the error's advice.
    let policy = r#"set_policy lacking ^lacking$ {"dead-letter-exchange":"lacking"}"#;
    shared_rabbitmq().control(0, policy);
    let app = start(&url, &format!("{config}queues.lacking = {{}}"), [orders]).await;
    wait_for_ready(&peer, "lacking.failed", 1).await;
    or_timeout(app.stop()).await;
}

#[tokio::test]
#[ignore = "needs RabbitMQ; run `cargo xtask interop`"]
async fn listener_warns_once_unless_it_knows_that_its_queue_has_a_dead_letter_exchange() {
    let (log, _guard) = LogCapture::capture();
    let peer = Peer::rabbitmq();
    // RabbitMQ truncates the errors from which Corriere would learn this queue's arguments.
    let long_name = "unseen".repeat(19);
    declare_quorum_queue(&peer, &queue(&long_name), FieldTable::default()).await;
    declare_quorum_queue(&peer, &queue("without_argument"), FieldTable::default()).await;
    let config = "queues.with_argument.arguments.x-dead-letter-exchange = 'amq.fanout'\n\
        queues.without_argument = {}";

    for (name, warnings) in [
        ("with_argument", 0),
        ("without_argument", 1),
        (&long_name, 1),
    ] {
        let orders = refusing().queue(name).set("concurrency", "2-2");
        let orders = orders.set("use_dead_letter_exchange", "true");
        let app = start(peer.url(), config, [orders]).await;
        let container = app.listener_registry().get("orders").unwrap();
        or_timeout(container.stop()).await;
        or_timeout(app.listener_registry().start("orders"))
            .await
            .unwrap();
        or_timeout(container.ready()).await;

        let lines = log.lines_containing(&[name, "cannot see policies"]);
        assert_eq!(lines.len(), warnings, "{name}");
        assert_eq!(app.health().readiness().await.status, HealthStatus::Up);
        or_timeout(app.stop()).await;
    }
}

/// This follows the guide's steps, with the guide's virtual host.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs RabbitMQ; run `cargo xtask interop`"]
async fn dead_letter_exchange_is_added_to_a_queue_that_was_created_on_first_use() {
    const GUIDE: &str = include_str!("../../docs/reference/rabbitmq.md");
    let run_from_guide = |verb: &str| {
        let prefix = format!("rabbitmqctl {verb}");
        let line = GUIDE.lines().find(|it| it.starts_with(&prefix)).unwrap();
        let arguments = line["rabbitmqctl ".len()..].replace("\": ", "\":");
        shared_rabbitmq().control(0, &arguments.replace('\'', ""))
    };
    let peer = Peer::rabbitmq();
    shared_rabbitmq().control(0, "add_vhost shop");
    shared_rabbitmq().control(0, "set_permissions -p shop guest .* .* .*");
    let url = format!("{}/shop", peer.url().trim_end_matches('/'));
    let app = start(&url, "", []).await;
    let template = app.template().unwrap();
    template.convert_and_send_to("orders", &1).await.unwrap();
    or_timeout(app.stop()).await;

    let config = "exchanges.failed.type = 'fanout'\nqueues.'orders.failed'.bindings = ['failed']\n";
    let orders = refusing().queue("orders");
    let orders = orders.set("use_dead_letter_exchange", "true");
    let builder = application_builder(&format!(
        "[connection_factories.mq]\nurl = '{url}'\n{config}\
         queues.orders.arguments.x-dead-letter-exchange = 'failed'"
    ));
    let app = or_timeout(builder.listeners([orders.clone()]).start());
    let app = app.await.unwrap();
    let advice = or_timeout(async {
        loop {
            let health = format!("{:?}", app.health().readiness().await);
            if health.contains("would destroy failed messages") {
                return health;
            }
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    })
    .await;
    or_timeout(app.stop()).await;
    let argument = "x-delivery-limit = 2147483647";
    assert!(advice.contains(argument), "{advice}");

    run_from_guide("set_policy");
    let queues = run_from_guide("list_queues");
    assert!(queues.contains("orders\torders"), "{queues}");
    let policies = run_from_guide("list_policies");
    assert!(policies.contains("dead-letter-exchange"), "{policies}");
    let config = format!("{config}queues.orders.arguments.{argument}");
    let app = start(&url, &config, [orders]).await;
    let template = app.template().unwrap();
    let letter = or_timeout(template.receive_and_convert_from::<u32>("orders.failed")).await;
    assert!(letter.unwrap().is_some());
    assert_eq!(app.health().readiness().await.status, HealthStatus::Up);
    or_timeout(app.stop()).await;
}
