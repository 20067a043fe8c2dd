//! What must hold on each broker.

use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::ops::Range;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use corriere::core::{Body, Cause, NativeRecord, SendOptions};
use corriere::listener::ListenerDef;
use corriere::prelude::*;
use corriere::service::{Edit, QueuedMessage, ServiceError};
use corriere_container::internal::ListenerContainerInternals;
use corriere_core::internal::MessageInternals;
use corriere_core::{
    AcknowledgeMode, ConsumerOptions, Destination, Message, RedeliveryOverrides, Release,
};
use corriere_tests::application_helpers::DeadLettersOf;
use corriere_tests::client_helpers::{or_timeout, queue, wait_until, with_timeout};

use super::support::{Handler, OUTAGE, Setup, causes, outage, sorted, tally, wait_for_count};

fn number_of(letter: &QueuedMessage) -> u64 {
    letter.message.text().unwrap().parse().unwrap()
}

pub(super) async fn letters_are_listed_edited_and_deleted(setup: Setup) {
    let handler = Handler::failing(|number| {
        if number < 5 {
            outage(number)
        } else {
            Some("too\0large".into())
        }
    });
    let app = setup
        .start([handler.listener("orders").queue(&setup.name)])
        .await;
    let letters = app.service();
    setup.send(&app, &setup.name, 0..8).await;
    let summary = wait_for_count(&letters, "orders", 8).await;
    assert_eq!(
        (
            summary.can_list,
            summary.is_complete,
            summary.advice.as_deref()
        ),
        (true, true, None)
    );
    assert_eq!(causes(&summary), [(OUTAGE, 5), ("too\0large", 3)]);

    let (mut listed, mut cursor) = (Vec::new(), None::<String>);
    loop {
        let two = letters.dead("orders").cause(OUTAGE).limit(2);
        let page = match &cursor {
            Some(cursor) => two.list_after(cursor).await.unwrap(),
            None => two.list().await.unwrap(),
        };
        assert!(page.messages.len() <= 2);
        listed.extend(page.messages);
        cursor = page.next;
        if cursor.is_none() {
            break;
        }
    }
    listed.sort_by_key(number_of);
    assert_eq!(
        Vec::from_iter(listed.iter().map(number_of)),
        [0, 1, 2, 3, 4]
    );
    let letter = letters.dead("orders").get(&listed[3].id).await.unwrap();
    assert_eq!(
        letter.last_error.as_deref(),
        Some("payment for order 3 timed out")
    );
    assert_eq!(
        letter.message.headers().destination.as_ref(),
        Some(&queue(&setup.name))
    );
    assert!(
        letter
            .message
            .properties()
            .names()
            .all(|name| !name.starts_with("dlq")),
        "{letter:?}"
    );
    let invalid = letters.dead("orders").list_after("x").await;
    assert!(
        matches!(invalid, Err(ServiceError::Invalid(_))),
        "{invalid:?}"
    );

    // They fail again, with fresh attempts and another cause.
    handler.fail(|_| Some("still down".into()));
    assert_eq!(
        tally(letters.dead("orders").cause(OUTAGE).retry().await.unwrap()),
        [0, 5]
    );
    let mut calls = handler.calls();
    calls.sort_unstable();
    assert_eq!(
        calls,
        Vec::from_iter((0..5).flat_map(|number| [(number, 1), (number, 2)]))
    );
    assert_eq!(
        causes(&wait_for_count(&letters, "orders", 8).await),
        [("still down", 5), ("too\0large", 3)]
    );

    handler.fail(|number| (5..100).contains(&number).then(|| "too large".into()));
    let large = letters
        .dead("orders")
        .cause("too\0large")
        .limit(10)
        .list()
        .await
        .unwrap()
        .messages;
    let forged = letters
        .dead("orders")
        .ids([&large[0].id])
        .retry_edited(Edit::default().remove_property("dlqListener"))
        .await;
    assert!(
        matches!(forged, Err(ServiceError::Invalid(_))),
        "{forged:?}"
    );
    let edit = Edit::default()
        .body(Body::text("100"))
        .set_property("edited", true);
    assert_eq!(
        tally(
            letters
                .dead("orders")
                .ids([&large[0].id])
                .retry_edited(edit)
                .await
                .unwrap()
        ),
        [1, 0]
    );
    assert_eq!(handler.handled(), [100]);
    let gone = letters.dead("orders").ids([&large[0].id]).retry().await;
    assert!(matches!(gone, Err(ServiceError::NotFound(_))), "{gone:?}");

    assert_eq!(
        tally(
            letters
                .dead("orders")
                .ids([&large[1].id])
                .delete()
                .await
                .unwrap()
        ),
        [1, 0]
    );
    let edit = Edit::default()
        .body(Body::text("99"))
        .set_property("edited", true);
    assert_eq!(
        tally(
            letters
                .dead("orders")
                .ids([&large[2].id])
                .retry_edited(edit)
                .await
                .unwrap()
        ),
        [0, 1]
    );
    let kept = letters.dead("orders").get(&large[2].id).await.unwrap();
    assert_eq!(
        (number_of(&kept), &kept.last_error),
        (number_of(&large[2]), &large[2].last_error)
    );
    assert_eq!(kept.message.property::<bool>("edited").unwrap(), None);
    let by_text = letters.dead("orders").search(number_of(&kept).to_string());
    assert_eq!(tally(by_text.delete().await.unwrap()), [1, 0]);

    let reported = Arc::new(AtomicU64::new(0));
    let counter = Arc::clone(&reported);
    let retry = letters.dead("orders").limit(2).retry();
    let retry =
        retry.on_progress(move |progress| counter.store(progress.succeeded, Ordering::Relaxed));
    assert_eq!(
        (
            tally(retry.await.unwrap()),
            reported.load(Ordering::Relaxed)
        ),
        ([2, 0], 2)
    );
    assert_eq!(tally(letters.dead("orders").retry().await.unwrap()), [3, 0]);
    assert_eq!(sorted(handler.handled()), [0, 1, 2, 3, 4, 100]);
    assert_eq!(letters.dead("orders").causes().await.unwrap().messages, 0);
    or_timeout(app.stop()).await;
}

/// The other service has a listener with the same id, and the same name for its subscription.
pub(super) async fn letters_of_another_service_are_left_alone(setup: Setup) {
    let subscriber = |handler: &Handler, service: &str| {
        let client_id = format!("{}-{service}", setup.name);
        handler
            .listener("orders")
            .topic(&setup.name)
            .set("durable", "true")
            .set("client_id", client_id)
    };
    let failing_on = |remainder| {
        Handler::failing(move |number| {
            if number % 2 == remainder {
                outage(number)
            } else {
                None
            }
        })
    };
    let (theirs, ours) = (failing_on(0), failing_on(1));
    // The services take turns, because an embedded broker serves one process.
    or_timeout(setup.start([subscriber(&ours, "ours")]).await.stop()).await;
    let app = setup
        .start_without_database([subscriber(&theirs, "theirs")])
        .await;
    setup
        .send(&app, &format!("topic://{}", setup.name), 0..6)
        .await;
    wait_for_count(&app.service(), "orders", 3).await;
    wait_until("they have handled the others", || {
        theirs.handled().len() == 3
    })
    .await;
    or_timeout(app.stop()).await;

    let app = setup.start([subscriber(&ours, "ours")]).await;
    let letters = app.service();
    let is_ordered = !letters.dead("orders").causes().await.unwrap().can_list;
    wait_for_count(&letters, "orders", if is_ordered { 6 } else { 3 }).await;
    wait_until("we have handled the others", || ours.handled().len() == 3).await;
    ours.repair();
    assert_eq!(tally(letters.dead("orders").retry().await.unwrap()), [3, 0]);
    assert_eq!(sorted(ours.handled()), [0, 1, 2, 3, 4, 5]);
    assert_eq!(letters.dead("orders").delete().await.unwrap().succeeded, 0);
    or_timeout(app.stop()).await;

    theirs.repair();
    let app = setup
        .start_without_database([subscriber(&theirs, "theirs")])
        .await;
    assert_eq!(
        app.service()
            .dead("orders")
            .retry()
            .await
            .unwrap()
            .succeeded,
        3
    );
    assert_eq!(sorted(theirs.handled()), [0, 1, 2, 3, 4, 5]);
    or_timeout(app.stop()).await;
}

/// Dead-letters `number` as the listener `orders` of an earlier release, which names no service.
async fn dead_letter_without_a_service(setup: &Setup, number: u64) {
    let app = setup.start([]).await;
    let template = app.template().unwrap();
    let connection = template
        .connection_factory()
        .create_connection()
        .await
        .unwrap();
    connection.start().unwrap();
    let session = connection
        .create_session(AcknowledgeMode::Individual)
        .await
        .unwrap();
    let mut redelivery = RedeliveryOverrides::default();
    redelivery.listener = Some("orders".into());
    if setup.config().contains("dead_letter_queue") {
        let queue = Destination::queue(&format!("{}.failed", setup.name)).unwrap();
        redelivery = redelivery.with_dead_letter_queue(queue);
    }
    let options = ConsumerOptions::default().with_redelivery(redelivery);
    let topic = Destination::topic(&setup.name).unwrap();
    let consumer = session
        .create_consumer_with(&topic, &options)
        .await
        .unwrap();

    setup.send(&app, &topic.to_string(), [number]).await;
    let delivery = or_timeout(consumer.receive()).await.unwrap().unwrap();
    let cause = Cause::failure("out of stock");
    delivery
        .release(Release::DeadLetter { cause })
        .await
        .unwrap();
    connection.close().await.unwrap();
    or_timeout(app.stop()).await;
}

/// The other service has a listener with the same id, and neither subscription has a name.
pub(super) async fn letters_of_a_namesake_are_left_alone(setup: Setup) {
    let start = async |handler: &Handler, service| {
        let mut listener = handler.listener("orders").topic(&setup.name);
        listener.module = service;
        setup.start([listener]).await
    };
    let topic = format!("topic://{}", setup.name);
    let (theirs, ours) = (Handler::failing(outage), Handler::failing(outage));
    dead_letter_without_a_service(&setup, 9).await;

    // The services take turns, because an embedded broker serves one process.
    let app = start(&theirs, "billing_eu").await;
    setup.send(&app, &topic, 0..3).await;
    let is_ordered = !wait_for_count(&app.service(), "orders", 4).await.can_list;
    or_timeout(app.stop()).await;

    let app = start(&ours, "billing::orders").await;
    let letters = app.service();
    setup.send(&app, &topic, 3..5).await;
    wait_until("both have failed twice", || ours.calls().len() == 4).await;
    wait_for_count(&letters, "orders", if is_ordered { 6 } else { 3 }).await;
    ours.repair();
    assert_eq!(tally(letters.dead("orders").retry().await.unwrap()), [3, 0]);
    assert_eq!(sorted(ours.handled()), [3, 4, 9]);
    assert_eq!(letters.dead("orders").delete().await.unwrap().succeeded, 0);
    or_timeout(app.stop()).await;

    theirs.repair();
    let app = start(&theirs, "billing_eu").await;
    let retried = app.service().dead("orders").retry().await.unwrap();
    assert_eq!(tally(retried), [3, 0]);
    assert_eq!(sorted(theirs.handled()), [0, 1, 2]);
    or_timeout(app.stop()).await;
}

pub(super) async fn failed_edit_keeps_the_original_without_a_table(setup: Setup) {
    let (setup, handler) = (setup.without_groups(), Handler::failing(outage));
    let app = setup
        .start([handler.listener("orders").queue(&setup.name)])
        .await;
    let letters = app.service();
    setup.send(&app, &setup.name, [1]).await;
    wait_for_count(&letters, "orders", 1).await;
    let edit = Edit::default().body(Body::text("2"));
    let edited = letters.dead("orders").retry_edited(edit).await;
    assert_eq!(tally(edited.unwrap()), [0, 1]);

    handler.repair();
    wait_for_count(&letters, "orders", 1).await;
    assert_eq!(tally(letters.dead("orders").retry().await.unwrap()), [1, 0]);
    assert_eq!(handler.handled(), [1]);
    or_timeout(app.stop()).await;
}

/// `large` is a setup that may send more than a Kafka topic takes by default.
pub(super) async fn letter_without_room_for_its_new_cause_does_not_end_a_retry(
    usual: Setup,
    large: Setup,
) {
    const TOPIC_LIMIT: usize = 1_048_588;
    let (setup, handler) = (
        large.without_groups().with_named_queue(),
        Handler::failing(outage),
    );
    // A reader creates the dead-letter topic without the room that a listener would give it.
    let reader = usual.start([]).await;
    let template = reader.template().unwrap();
    let template = template.with_receive_timeout(ReceiveTimeout::NoWait);
    let failed = format!("{}.failed", setup.name);
    template.from(&*failed).receive().await.unwrap();
    or_timeout(reader.stop()).await;

    let inner = handler.clone();
    let listener = ListenerDef::new("orders", async move |message: Message| {
        let number = message.text().map_or(0, |text| text.parse().unwrap());
        inner.call(number, 0)
    });
    let app = setup.start([listener.queue(&setup.name)]).await;
    let (letters, template) = (app.service(), app.template().unwrap());
    // The limit applies after compression.
    let hasher = BuildHasherDefault::<DefaultHasher>::new();
    let noise = |bytes: usize| (0..bytes).map(|index| hasher.hash_one(index) as u8);
    let large = Message::from_bytes(Vec::from_iter(noise(TOPIC_LIMIT - 3_000)));
    template.to(&*setup.name).send(&large).await.unwrap();
    setup.send(&app, &setup.name, 1..4).await;
    wait_for_count(&letters, "orders", 4).await;

    let cause = String::from_iter(noise(4_000).map(|byte| char::from(b'!' + byte % 90)));
    handler.fail(move |number| (number == 0).then(|| cause.clone()));
    let progress = letters.dead("orders").retry().await.unwrap();
    assert_eq!([progress.succeeded, progress.failed], [3, 1]);
    assert!(!progress.is_complete, "Kafka has not rejected the copy");
    wait_for_count(&letters, "orders", 1).await;

    handler.repair();
    assert_eq!(tally(letters.dead("orders").retry().await.unwrap()), [1, 0]);
    assert_eq!(sorted(handler.handled()), [0, 1, 2, 3]);
    or_timeout(app.stop()).await;
}

pub(super) async fn without_a_table_letters_are_counted_and_retried_in_order(setup: Setup) {
    let (setup, handler) = (setup.without_groups(), Handler::failing(outage));
    let app = setup
        .start([handler.listener("orders").queue(&setup.name)])
        .await;
    let letters = app.service();
    assert_eq!(tally(letters.dead("orders").retry().await.unwrap()), [0, 0]);
    setup.send(&app, &setup.name, 0..10).await;
    let summary = wait_for_count(&letters, "orders", 10).await;
    assert_eq!((summary.can_list, causes(&summary)), (false, Vec::new()));
    assert!(summary.advice.unwrap().contains("collect_dead_letters"));
    for refusal in [
        letters.dead("orders").limit(10).list().await.unwrap_err(),
        letters
            .dead("orders")
            .cause(OUTAGE)
            .retry()
            .await
            .unwrap_err(),
        letters
            .dead("orders")
            .ids(["1"])
            .delete()
            .await
            .unwrap_err(),
    ] {
        assert!(matches!(refusal, ServiceError::Refused(_)), "{refusal}");
        assert!(
            refusal.to_string().contains("collect_dead_letters"),
            "{refusal}"
        );
    }

    handler.repair();
    assert_eq!(
        tally(letters.dead("orders").limit(3).retry().await.unwrap()),
        [3, 0]
    );
    assert_eq!(handler.handled(), [0, 1, 2]);
    let counted = letters.dead("orders").limit(2).count().await.unwrap();
    assert_eq!(
        tally(letters.dead("orders").only(counted).delete().await.unwrap()),
        [2, 0]
    );
    handler.fail(|_| Some("still down".into()));
    wait_for_count(&letters, "orders", 5).await;
    assert_eq!(tally(letters.dead("orders").retry().await.unwrap()), [0, 5]);
    assert_eq!(handler.calls().len(), 10);
    wait_for_count(&letters, "orders", 5).await;
    or_timeout(app.stop()).await;

    // Following the advice also brings in the letters from before.
    let setup = setup.collecting();
    let app = setup
        .start([handler.listener("orders").queue(&setup.name)])
        .await;
    assert_eq!(
        causes(&wait_for_count(&app.service(), "orders", 5).await),
        [("still down", 5)]
    );
    let listed = app
        .service()
        .dead("orders")
        .limit(10)
        .list()
        .await
        .unwrap()
        .messages;
    assert_eq!(
        sorted(listed.iter().map(number_of).collect()),
        [5, 6, 7, 8, 9]
    );
    or_timeout(app.stop()).await;
}

pub(super) async fn reply_is_sent_once_in_each_ack_mode(setup: Setup) {
    const MODES: [&str; 4] = ["auto", "client", "transacted", "manual"];
    let (handler, replies) = (Handler::failing(outage), Handler::failing(|_| None));
    let (replies_queue, input) = (format!("{}.replies", setup.name), |mode: &str| {
        format!("{}.{mode}", setup.name)
    });
    let forwarder = |mode: &'static str| {
        let handler = handler.clone();
        let forward = async move |number: u64, delivery: Delivery| {
            handler.call(number, delivery.delivery_count())?;
            if mode == "manual" {
                // The worker has long moved on.
                tokio::spawn(async move {
                    tokio::time::sleep(std::time::Duration::from_millis(50)).await;
                    delivery.acknowledge().await.unwrap();
                });
            }
            Ok::<_, ListenerError>(number)
        };
        ListenerDef::new(mode, forward)
            .queue(input(mode))
            .set("ack", mode)
            .set("send_to", &replies_queue)
    };
    let listeners = MODES
        .map(forwarder)
        .into_iter()
        .chain([replies.listener("replies").queue(&replies_queue)]);
    let app = setup.start(listeners).await;
    let letters = app.service();
    for (number, mode) in (0..).zip(MODES) {
        setup.send(&app, &input(mode), [number]).await;
    }

    for mode in MODES {
        wait_for_count(&letters, mode, 1).await;
    }
    assert_eq!(
        tally(letters.dead("transacted").retry().await.unwrap()),
        [0, 1]
    );

    handler.repair();
    for mode in MODES {
        assert_eq!(
            tally(letters.dead(mode).retry().await.unwrap()),
            [1, 0],
            "{mode}"
        );
        wait_for_count(&letters, mode, 0).await;
    }

    wait_until("the replies have arrived", || {
        replies.handled().len() >= MODES.len()
    })
    .await;
    assert_eq!(sorted(replies.handled()), [0, 1, 2, 3]);
    or_timeout(app.stop()).await;
}

pub(super) async fn id_and_timestamp_outlast_a_failed_retry(setup: Setup) {
    let seen = Arc::new(Mutex::new(Vec::new()));
    let calls = Arc::clone(&seen);
    let listener = ListenerDef::new("orders", async move |headers: Headers| {
        calls
            .lock()
            .unwrap()
            .push((headers.jms_message_id(), headers.timestamp));
        Err::<(), _>(ListenerError::dead_letter("down"))
    });
    let app = setup.start([listener.queue(&setup.name)]).await;
    setup.send(&app, &setup.name, [0]).await;
    let letters = app.service();
    for _ in 0..3 {
        wait_for_count(&letters, "orders", 1).await;
        assert_eq!(tally(letters.dead("orders").retry().await.unwrap()), [0, 1]);
    }
    or_timeout(app.stop()).await;
    let seen = seen.lock().unwrap();
    assert_eq!(seen[2..], [seen[1].clone(), seen[1].clone()]);
}

pub(super) async fn raw_headers_outlast_a_failed_retry(setup: Setup) {
    let (handler, seen) = (Handler::failing(outage), Arc::new(Mutex::new(Vec::new())));
    let (inner, records) = (handler.clone(), Arc::clone(&seen));
    let listener = ListenerDef::new("orders", async move |record: NativeRecord| {
        records.lock().unwrap().push(record);
        inner.call(0, 0)
    });
    let app = setup.start([listener.queue(&setup.name)]).await;
    let hops = [Some(&b"one"[..]), None, Some(&b"\xff"[..])];
    let mut record = NativeRecord::new("ignored".into(), None, 0, None, None);
    for hop in hops {
        record.push_header("hop", hop);
    }
    let mut message = Message::from_bytes(vec![0, 255]);
    message.set_header("hop", vec![255_u8]).unwrap();
    message
        .set_header(
            "JMSXGroupID",
            corriere_core::message::group_of_key(b"\xfe\x00").to_string(),
        )
        .unwrap();
    message.set_native_record(record);
    message.keep_native_record();
    let connection = app.listener_registry().all()[0]
        .settings()
        .factory
        .create_connection()
        .await
        .unwrap();
    let session = connection
        .create_session(AcknowledgeMode::Auto)
        .await
        .unwrap();
    session
        .send(&queue(&setup.name), &message, &SendOptions::default())
        .await
        .unwrap();

    let letters = app.service();
    wait_for_count(&letters, "orders", 1).await;
    assert_eq!(tally(letters.dead("orders").retry().await.unwrap()), [0, 1]);
    handler.repair();
    assert_eq!(tally(letters.dead("orders").retry().await.unwrap()), [1, 0]);
    let seen = seen.lock().unwrap().clone();
    assert_eq!(seen.len(), 5);
    for record in seen {
        let actual = record
            .headers()
            .filter(|(name, _)| *name == "hop")
            .map(|(_, value)| value);
        assert_eq!(Vec::from_iter(actual), hops, "{record:?}");
        assert_eq!(
            (record.topic(), record.offset(), record.key()),
            (&*setup.name, Some(0), Some(&b"\xfe\x00"[..]))
        );
        assert!(
            record.headers().all(|(name, _)| !name.starts_with("dlq")),
            "{record:?}"
        );
    }
    or_timeout(app.stop()).await;
}

/// `count` exceeds what the broker or the summary's limit lets one scan see.
pub(super) async fn actions_reach_beyond_what_a_summary_counts(setup: Setup, count: u64) {
    let handler = Handler::failing(|_| None);
    let app = setup
        .start([handler.listener("orders").queue(&setup.name)])
        .await;
    add_letters(&app, &setup, &setup.name, "old", 0..count - 10).await;
    add_letters(&app, &setup, &setup.name, "new", count - 10..count).await;

    let letters = app.service();
    let summary = letters.dead("orders").causes().await.unwrap();
    assert!(!summary.is_complete && summary.messages > 0, "{summary:?}");
    assert!(summary.advice.unwrap().contains("collect_dead_letters"));
    assert_eq!(
        tally(letters.dead("orders").cause("old").delete().await.unwrap()),
        [count - 10, 0]
    );
    assert_eq!(
        tally(letters.dead("orders").cause("new").retry().await.unwrap()),
        [10, 0]
    );
    assert_eq!(handler.handled(), Vec::from_iter(count - 10..count));
    or_timeout(app.stop()).await;
}

/// Puts letters from the queue `origin` into the scenario's dead-letter queue.
async fn add_letters(
    app: &Application,
    setup: &Setup,
    origin: &str,
    cause: &'static str,
    numbers: Range<u64>,
) {
    let (origin, dead) = (queue(origin), queue(&format!("DLQ.{}", setup.name)));
    let connection = app.listener_registry().all()[0]
        .settings()
        .factory
        .create_connection()
        .await
        .unwrap();
    let session = connection
        .create_session(AcknowledgeMode::Auto)
        .await
        .unwrap();
    let cause = Cause::failure(cause);
    for number in numbers {
        let message = Message::from_text(number.to_string());
        let letter = corriere_core::dead_letter::build(
            &message,
            &origin,
            &cause,
            1,
            connection.clock().now(),
        );
        session
            .send(
                &dead,
                &letter,
                &SendOptions::default().with_synchronous(true),
            )
            .await
            .unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn new_cause_is_shown_behind_ten_thousand_old_letters() {
    let setup = Setup::embedded().in_memory();
    let app = setup
        .start([Handler::failing(outage)
            .listener("orders")
            .queue(&setup.name)])
        .await;
    add_letters(&app, &setup, &setup.name, "old", 0..10_000).await;
    add_letters(&app, &setup, &setup.name, "new", 0..30).await;
    assert_eq!(
        causes(&app.service().dead("orders").causes().await.unwrap()),
        [("old", 10_000), ("new", 30)]
    );
}

pub(super) async fn renamed_listener_keeps_its_letters(setup: Setup) {
    let handler = Handler::failing(outage);
    let app = setup
        .start([handler.listener("before").queue(&setup.name)])
        .await;
    setup.send(&app, &setup.name, 0..5).await;
    wait_for_count(&app.service(), "before", 5).await;
    or_timeout(app.stop()).await;

    handler.repair();
    let app = setup
        .start([handler.listener("after").queue(&setup.name)])
        .await;
    wait_for_count(&app.service(), "after", 5).await;
    assert_eq!(
        tally(app.service().dead("after").retry().await.unwrap()),
        [5, 0]
    );
    or_timeout(app.stop()).await;
}

pub(super) async fn count_is_unknown_behind_many_letters_of_others(setup: Setup) {
    let listener = || {
        Handler::failing(outage)
            .listener("orders")
            .queue(&setup.name)
    };
    let app = setup.start_without_database([listener()]).await;
    add_letters(&app, &setup, "theirs", "down", 0..1_100).await;
    add_letters(&app, &setup, &setup.name, "down", 0..10).await;
    or_timeout(app.stop()).await;

    let app = setup.start([listener()]).await;
    with_timeout("the summary says why it is incomplete", async {
        loop {
            let summary = app.service().dead("orders").causes().await.unwrap();
            let advice = summary.advice.unwrap_or_default();
            // On a busy machine, the collector can run out of time before it has passed 1,000
            // letters.
            let has_reason =
                advice.contains("letters of others") || advice.contains("did not respond");
            if !summary.is_complete && has_reason {
                return;
            }
            tokio::time::sleep(std::time::Duration::from_millis(200)).await;
        }
    })
    .await;
    or_timeout(app.stop()).await;
}
