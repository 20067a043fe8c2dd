//! Tests queues with wildcards, and consumers that a listener names.

use std::time::Duration;

use async_nats::jetstream::AckKind;
use async_nats::jetstream::consumer::{AckPolicy, DeliverPolicy, pull};
use async_nats::jetstream::stream::{Config, RetentionPolicy, Source};
use corriere_core::message::NativeRecord;
use corriere_core::provider::{Cursor, StartPosition};
use corriere_core::{Consumer, ConsumerOptions, JmsError, Message, Session, Timestamp};
use futures_util::StreamExt;

use crate::server::Nats;
use crate::support::{
    assert_fails, connect, consume, destination, native, next, next_text, or_timeout, send,
    wait_until,
};

fn jobs(retention: RetentionPolicy) -> Config {
    Config {
        name: "JOBS".to_owned(),
        subjects: vec!["jobs.>".to_owned()],
        retention,
        ..Config::default()
    }
}

pub(crate) async fn consume_as(
    session: &Session,
    queue: &str,
    cursor: Cursor,
) -> Result<Consumer, JmsError> {
    let options = ConsumerOptions::default().with_cursor(cursor);
    or_timeout(session.create_consumer_with(&destination(queue), &options)).await
}

pub(crate) fn group(name: &str) -> Cursor {
    Cursor::default().with_group(name)
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs NATS; run `cargo xtask interop`"]
async fn wildcard_queue_has_one_stream_for_its_subjects_and_one_for_their_dead_letters() {
    let nats = Nats::start(1, "");
    let url = format!("{}?jms.redeliveryPolicy.maximumRedeliveries=0", nats.url());
    let jetstream = native(&nats).await;
    let session = connect(&url).await.unwrap();
    let consumer = consume(&session, "jobs.>").await.unwrap();
    send(&session, "jobs.mail", &Message::from_text("ours"))
        .await
        .unwrap();
    jetstream
        .publish("jobs.pdf.7", "native".into())
        .await
        .unwrap()
        .await
        .unwrap();
    let expected = [("jobs.mail", 1), ("jobs.pdf.7", 2)];
    for (subject, sequence) in expected {
        let delivery = next(&consumer).await;
        let record = NativeRecord::from(delivery.message());
        assert_eq!(
            (record.subject(), record.sequence()),
            (subject, Some(sequence))
        );
        assert_eq!(delivery.headers().destination, Some(destination(subject)));
    }
    session.recover().await.unwrap();
    let letters = consume(&session, "DLQ.jobs.>").await.unwrap();
    // The letters go to two destinations, between which there is no order.
    let origins = [
        next(&letters).await.original_destination(),
        next(&letters).await.original_destination(),
    ];
    for (subject, _) in expected {
        assert!(origins.contains(&Some(destination(subject))), "{origins:?}");
    }
    assert_eq!(jetstream.stream_names().count().await, 2);

    send(&session, "tasks.a", &Message::from_text("m"))
        .await
        .unwrap();
    assert_fails(
        consume(&session, "tasks.*").await,
        "stores only a part of `tasks.*`",
    );
    assert_fails(
        consume(&session, "*.a").await,
        "cannot start with a wildcard",
    );
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs NATS; run `cargo xtask interop`"]
async fn consumer_is_taken_over_without_changing_it_or_taking_a_native_workers_message() {
    let nats = Nats::start(1, "");
    let jetstream = native(&nats).await;
    let session = connect(&nats.url()).await.unwrap();
    let stream = jetstream
        .create_stream(jobs(RetentionPolicy::WorkQueue))
        .await
        .unwrap();
    let config = pull::Config {
        durable_name: Some("workers".to_owned()),
        filter_subject: "jobs.*".to_owned(),
        ack_wait: Duration::from_hours(1),
        ..pull::Config::default()
    };
    let native_worker = or_timeout(stream.create_consumer(config)).await.unwrap();
    for text in ["in progress", "next"] {
        send(&session, "jobs.mail", &Message::from_text(text))
            .await
            .unwrap();
    }
    let taken = native_worker
        .batch()
        .max_messages(1)
        .messages()
        .await
        .unwrap();
    assert_eq!(or_timeout(taken.count()).await, 1);

    assert_fails(
        consume(&session, "jobs.*").await,
        "take that over with `consumer_group`",
    );
    assert_fails(
        consume_as(&session, "jobs.mail", group("workers")).await,
        "must not select `jobs.*`",
    );
    assert_fails(
        consume_as(&session, "jobs.*", group("OTHER.workers")).await,
        "create the stream",
    );
    for queue in ["tasks.*", "jobs"] {
        let expected = format!("stream `JOBS` does not store the subject `{queue}`");
        assert_fails(
            consume_as(&session, queue, group("JOBS.idle")).await,
            &expected,
        );
    }
    assert!(stream.consumer_info("idle").await.is_err());
    assert_fails(
        consume_as(&session, "jobs.*", group("a b")).await,
        "`NAME` or `STREAM.NAME`",
    );
    let consumer = consume_as(&session, "jobs.*", group("workers"))
        .await
        .unwrap();
    assert_eq!(next_text(&consumer).await, "next");
    session.connection().close().await.unwrap();
    assert_eq!(
        stream.consumer_info("workers").await.unwrap().config,
        native_worker.cached_info().config
    );
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs NATS; run `cargo xtask interop`"]
async fn new_consumer_begins_at_its_start_position_and_an_unsuitable_one_is_refused() {
    let nats = Nats::start(1, "");
    let jetstream = native(&nats).await;
    let session = connect(&nats.url()).await.unwrap();
    let stream = jetstream
        .create_stream(jobs(RetentionPolicy::Limits))
        .await
        .unwrap();
    send(&session, "jobs.mail", &Message::from_text("old"))
        .await
        .unwrap();
    for (name, start, expected) in [
        ("earliest", StartPosition::Earliest, "old"),
        ("past", StartPosition::Time(Timestamp(1_000)), "old"),
        ("latest", StartPosition::Latest, "latest"),
        (
            "future",
            StartPosition::Time(Timestamp(9_000_000_000_000)),
            "future",
        ),
    ] {
        let consumer = consume_as(&session, "jobs.mail", group(name).with_start(start))
            .await
            .unwrap();
        send(&session, "jobs.mail", &Message::from_text(name))
            .await
            .unwrap();
        assert_eq!(next_text(&consumer).await, expected);
    }

    assert_fails(
        consume_as(&session, "jobs.*", group("earliest")).await,
        "was created for another",
    );

    // A mirror has no subjects of its own.
    let mirror = Some(Source {
        name: "JOBS".to_owned(),
        ..Source::default()
    });
    jetstream
        .create_stream(Config {
            name: "COPY".to_owned(),
            mirror,
            ..Config::default()
        })
        .await
        .unwrap();
    assert_eq!(
        next_text(
            &consume_as(&session, "jobs.mail", group("COPY.reader"))
                .await
                .unwrap()
        )
        .await,
        "old"
    );

    let named = |name: &str| pull::Config {
        durable_name: Some(name.to_owned()),
        ..pull::Config::default()
    };
    for config in [
        pull::Config {
            headers_only: true,
            ..named("headers_only")
        },
        pull::Config {
            ack_policy: AckPolicy::All,
            ..named("ack_policy")
        },
        pull::Config {
            max_deliver: 5,
            ..named("max_deliver")
        },
    ] {
        let name = config.durable_name.clone().unwrap();
        or_timeout(stream.create_consumer(config)).await.unwrap();
        let error = consume_as(&session, "jobs.>", group(&name))
            .await
            .unwrap_err()
            .to_string();
        assert!(
            error.split_once(" must ").unwrap().1.contains(&name),
            "{error}"
        );
    }
    or_timeout(stream.create_consumer(named("all")))
        .await
        .unwrap();
    let received = async {
        consume_as(&session, "jobs.pdf", group("all"))
            .await?
            .receive()
            .await
    };
    assert_fails(
        or_timeout(received).await,
        "has no filter, and has delivered `jobs.mail`",
    );
    or_timeout(stream.create_consumer(pull::Config {
        max_bytes: 10,
        ..named("small")
    }))
    .await
    .unwrap();
    let received = async {
        consume_as(&session, "jobs.>", group("small"))
            .await?
            .receive()
            .await
    };
    assert_fails(or_timeout(received).await, "exceeds its `max_bytes` of 10");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs NATS; run `cargo xtask interop`"]
async fn message_that_fails_elsewhere_in_a_replay_is_retried_although_it_was_once_acknowledged() {
    let nats = Nats::start(1, "");
    let jetstream = native(&nats).await;
    let stream = jetstream
        .create_stream(jobs(RetentionPolicy::Limits))
        .await
        .unwrap();
    let config = |start_sequence| pull::Config {
        durable_name: Some("workers".to_owned()),
        deliver_policy: DeliverPolicy::ByStartSequence { start_sequence },
        ..pull::Config::default()
    };
    let original = stream.create_consumer(config(2)).await.unwrap();
    let session = connect(&nats.url()).await.unwrap();
    let queue = "jobs.mail?consumer.prefetchSize=0";
    let consumer = consume_as(&session, queue, group("JOBS.workers"))
        .await
        .unwrap();
    for text in ["1", "2"] {
        send(&session, "jobs.mail", &Message::from_text(text))
            .await
            .unwrap();
    }
    next(&consumer).await.acknowledge().await.unwrap();
    wait_until(async || original.get_info().await.unwrap().num_ack_pending == 0).await;

    // Another process gets the first deliveries of the replay. Our consumer therefore does not see
    // that the numbering of the deliveries has restarted.
    stream.delete_consumer("workers").await.unwrap();
    let replay = stream.create_consumer(config(1)).await.unwrap();
    let mut batch = replay.batch().max_messages(2).messages().await.unwrap();
    let handled = or_timeout(batch.next()).await.unwrap().unwrap();
    handled.ack().await.unwrap();
    let failed = or_timeout(batch.next()).await.unwrap().unwrap();
    failed.ack_with(AckKind::Nak(None)).await.unwrap();

    assert_eq!(next_text(&consumer).await, "2");
}
