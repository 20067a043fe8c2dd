//! Tests the provider together with native clients, and on streams that it did not create.

use std::collections::HashSet;
use std::time::Duration;

use async_nats::HeaderMap;
use async_nats::jetstream::consumer::pull;
use async_nats::jetstream::stream::{Config, DiscardPolicy};
use corriere::prelude::JmsTemplate;
use corriere_core::internal::MessageInternals;
use corriere_core::{ConnectionFactory, JmsError, Message, Schedule, Value, identity};
use futures_util::StreamExt;

use crate::server::{Nats, free_port};
use crate::support::{
    assert_fails, connect, consume, native, next, next_text, or_timeout, send, wait_until,
};

fn shop() -> Config {
    Config {
        name: "SHOP".to_owned(),
        subjects: vec!["shop.>".to_owned()],
        ..Config::default()
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs NATS; run `cargo xtask interop`"]
async fn native_client_requests_and_replies_with_plain_messages() {
    let nats = Nats::start(1, "");
    let jetstream = native(&nats).await;
    let session = connect(&nats.url()).await.unwrap();
    let consumer = consume(&session, "orders").await.unwrap();
    let mut replies = jetstream.client().subscribe("_INBOX.native").await.unwrap();
    let mut headers = HeaderMap::new();
    headers.insert("Content-Type", "application/json");
    headers.insert("__TypeId__", "shop.Order");
    headers.insert("jms-reply-to", "temp-queue://_INBOX.native");
    jetstream
        .publish_with_headers("orders", headers, "{}".into())
        .await
        .unwrap()
        .await
        .unwrap();

    let request = next(&consumer).await.into_message();
    assert_eq!(request.as_text().unwrap(), Some("{}"));
    assert_eq!(
        request.properties().get("_type"),
        Some(&Value::from("shop.Order"))
    );
    let mut reply = Message::from_text("Köln");
    reply.set_property("count", 3).unwrap();
    let temporary = session.create_temporary_queue().await.unwrap();
    reply.headers_mut().reply_to = Some(temporary.destination().clone());
    send(
        &session,
        &request.headers().reply_to.as_ref().unwrap().to_string(),
        &reply,
    )
    .await
    .unwrap();
    let reply = or_timeout(replies.next()).await.unwrap();
    assert_eq!(reply.payload, "Köln");
    let headers = reply.headers.unwrap();
    assert_eq!(headers.get("count").unwrap().as_str(), "3");

    let subject = headers.get("jms-reply-subject").unwrap().to_string();
    jetstream
        .client()
        .publish(subject, "thanks".into())
        .await
        .unwrap();
    let consumer = session
        .create_consumer(temporary.destination())
        .await
        .unwrap();
    assert_eq!(
        next(&consumer).await.message().body(),
        Message::from_bytes("thanks").body()
    );
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs NATS; run `cargo xtask interop`"]
async fn existing_stream_is_used_as_it_is_and_none_is_created() {
    let nats = Nats::start(1, "");
    let config = Config {
        max_messages: 1,
        discard: DiscardPolicy::New,
        ..shop()
    };
    let stream = native(&nats).await.create_stream(config).await.unwrap();
    let session = connect(&format!(
        "{}?jms.createDestinations=false&nats.topicPrefix=",
        nats.url()
    ))
    .await
    .unwrap();
    let subscriber = consume(&session, "topic://shop.*").await.unwrap();
    let mut message = Message::from_text("m");
    send(&session, "shop.orders", &message).await.unwrap();
    assert_eq!(next_text(&subscriber).await, "m");
    assert_eq!(
        next_text(&consume(&session, "shop.orders").await.unwrap()).await,
        "m"
    );

    let error = send(&session, "shop.orders", &message).await.unwrap_err();
    assert!(
        matches!(&error, JmsError::Provider(error) if error.is_full()),
        "{error}"
    );
    assert_fails(
        send(&session, "other", &message).await,
        "`create_destinations` is `false`",
    );
    assert_fails(
        consume(&session, "other").await,
        "`create_destinations` is `false`",
    );
    Schedule::after(Duration::from_hours(1)).apply_to(&mut message);
    assert_fails(
        send(&session, "shop.orders", &message).await,
        "allow_msg_schedules",
    );
    assert_eq!(
        stream.get_info().await.unwrap().config,
        stream.cached_info().config
    );
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs NATS; run `cargo xtask interop`"]
async fn consumer_that_would_strand_messages_is_rejected() {
    let nats = Nats::start(1, "");
    let stream = native(&nats).await.create_stream(shop()).await.unwrap();
    let durable_name = Some("corriere-queue-shop~orders".to_owned());
    let config = pull::Config {
        durable_name,
        max_deliver: 3,
        ..pull::Config::default()
    };
    or_timeout(stream.create_consumer(config)).await.unwrap();
    assert_fails(
        consume(&connect(&nats.url()).await.unwrap(), "shop.orders").await,
        "max_deliver",
    );
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs NATS; run `cargo xtask interop`"]
async fn no_stream_is_created_on_the_subject_of_a_core_service() {
    let nats = Nats::start(1, "");
    let jetstream = native(&nats).await;
    let session = connect(&nats.url()).await.unwrap();
    let client = jetstream.client();
    let message = Message::from_text("m");
    let mut requests = client
        .queue_subscribe("prices.*", "service".to_owned())
        .await
        .unwrap();
    let service = client.clone();
    tokio::spawn(async move {
        while let Some(request) = requests.next().await {
            service
                .publish(request.reply.unwrap(), "42".into())
                .await
                .unwrap();
        }
    });
    let _slow_service = client.subscribe("reports").await.unwrap();
    assert_eq!(
        or_timeout(client.request("prices.tea", "".into()))
            .await
            .unwrap()
            .payload,
        "42"
    );

    assert_fails(
        send(&session, "prices.tea", &message).await,
        "a core NATS service subscribes",
    );
    assert_fails(
        send(&session, "reports", &message).await,
        "a core NATS service subscribes",
    );
    for queue in ["prices.tea", "prices.*"] {
        assert_fails(
            consume(&session, queue).await,
            "a core NATS service subscribes",
        );
    }
    assert_eq!(jetstream.stream_names().count().await, 0);

    let _watcher = client.subscribe(">").await.unwrap();
    assert_eq!(
        or_timeout(client.request("prices.tea", "".into()))
            .await
            .unwrap()
            .payload,
        "42"
    );
    assert_fails(
        send(&session, "prices.tea", &message).await,
        "a core NATS service subscribes",
    );
    send(&session, "orders", &message).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs NATS; run `cargo xtask interop`"]
async fn copied_ids_identify_a_message_only_on_the_subject_that_it_was_sent_to() {
    let nats = Nats::start(1, "");
    let url = format!("{}?jms.redeliveryPolicy.maximumRedeliveries=0", nats.url());
    let jetstream = native(&nats).await;
    let session = connect(&url).await.unwrap();
    let stream = jetstream.create_stream(shop()).await.unwrap();
    let mut message = Message::from_text("order");
    message.set_property("corriereMessageKey", "row 1").unwrap();
    message.set_header("X-Request-ID", "7").unwrap();
    send(&session, "shop.orders", &message).await.unwrap();
    let stored = stream.get_raw_message(1).await.unwrap();
    assert_eq!(stored.headers.get("X-Request-ID").unwrap().as_str(), "7");
    let copies = [
        ("shop.orders", "order"),
        ("shop.orders", "other"),
        ("shop.lines", "line"),
        ("shop.lines", "line"),
    ];
    for (number, (subject, payload)) in copies.into_iter().enumerate() {
        let mut headers = stored.headers.clone();
        headers.insert("Nats-Msg-Id", number.to_string());
        jetstream
            .publish_with_headers(subject, headers, payload.into())
            .await
            .unwrap()
            .await
            .unwrap();
    }

    let consumer = consume(&session, "shop.*").await.unwrap();
    let mut identities = Vec::new();
    for _ in 0..5 {
        let delivery = next(&consumer).await;
        let sent_id = stored
            .headers
            .get("jms-message-id")
            .map(ToString::to_string);
        assert_eq!(delivery.headers().jms_message_id(), sent_id);
        identities.push(identity::of(&delivery).unwrap());
    }
    assert_eq!(identities[0], identities[1]);
    assert_eq!(identities.iter().collect::<HashSet<_>>().len(), 4);

    // A saga recognises the retry of a dead letter as the message that has failed.
    session.recover().await.unwrap();
    let letters = consume(&session, "DLQ.shop.*").await.unwrap();
    let mut of_letters = Vec::new();
    for _ in &identities {
        let letter = next(&letters).await;
        let source = letter.original_destination().unwrap().to_string();
        of_letters.push(identity::at(&letter, &source).unwrap());
    }
    // The two dead-letter queues have no mutual order.
    of_letters.sort_by_key(|identity| identity.starts_with("queue://shop.lines"));
    assert_eq!(of_letters, identities);

    // Neither do the ids of a dead letter count in the copies that are made of it.
    let letter = jetstream
        .get_stream("corriere-queue-DLQ~shop~=2A")
        .await
        .unwrap()
        .get_raw_message(1)
        .await;
    let mut headers = letter.unwrap().headers;
    let copies = consume(&session, "parts").await.unwrap();
    for id in ["a", "b"] {
        headers.insert("Nats-Msg-Id", id);
        jetstream
            .publish_with_headers("parts", headers.clone(), "part".into())
            .await
            .unwrap()
            .await
            .unwrap();
    }
    assert_ne!(
        identity::of(next(&copies).await.message()),
        identity::of(next(&copies).await.message())
    );
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs NATS; run `cargo xtask interop`"]
async fn leaf_node_reaches_the_jetstream_of_its_domain() {
    let port = free_port();
    let hub = Nats::start_with(
        "domain: hub",
        1,
        &format!("leafnodes {{ listen: '127.0.0.1:{port}' }}"),
    );
    let remote = format!("leafnodes {{ remotes: [{{ url: 'nats://127.0.0.1:{port}' }}] }}");
    let leaf = Nats::start_with("domain: edge", 1, &remote);
    let session = connect(&format!("{}?nats.domain=hub", leaf.url()))
        .await
        .unwrap();
    let consumer = consume(&session, "orders").await.unwrap();
    let stream = native(&hub)
        .await
        .get_stream("corriere-queue-orders")
        .await
        .unwrap();
    send(&session, "orders", &Message::from_text("m"))
        .await
        .unwrap();
    next(&consumer).await.acknowledge().await.unwrap();
    wait_until(async || stream.get_info().await.unwrap().state.first_sequence == 2).await;
    assert_eq!(native(&leaf).await.stream_names().count().await, 0);
}

#[tokio::test]
#[ignore = "needs NATS; run `cargo xtask interop`"]
async fn send_timeout_ends_the_wait_for_a_session_that_a_silent_stream_holds() {
    let nats = Nats::start(1, "");
    native(&nats)
        .await
        .create_stream(Config {
            no_ack: true,
            ..shop()
        })
        .await
        .unwrap();
    let factory =
        ConnectionFactory::from_url(&format!("{}?jms.sendTimeout=100", nats.url())).unwrap();
    let template = JmsTemplate::builder(factory)
        .session_pool_size(1)
        .build()
        .unwrap();

    let silent = template
        .to("shop.orders")
        .timeout(Duration::from_mins(1))
        .convert_and_send(&1);
    let waiting = template.to("healthy").convert_and_send(&2);
    tokio::select! {
        biased;
        result = silent => panic!("the other send has waited for {result:?}"),
        result = waiting => assert_fails(result, "`session_pool_size`"),
    }
}
