//! Compares dead letters with the messages that native clients have sent.

use std::collections::HashMap;
use std::hash::{BuildHasher, RandomState};
use std::sync::atomic::{AtomicUsize, Ordering};

use async_nats::HeaderMap;
use async_nats::jetstream::Context;
use async_nats::jetstream::consumer::pull;
use async_nats::jetstream::stream::{Config, Stream};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use corriere::observability::HealthStatus;
use corriere::prelude::*;
use futures_util::StreamExt;
use proptest::prelude::{Strategy, any, prop_oneof};
use proptest::sample::select;
use proptest::strategy::ValueTree;
use proptest::test_runner::{RngAlgorithm, TestRng, TestRunner};
use proptest::{collection, test_runner};

use crate::server::Nats;
use crate::support::{native, or_timeout, publish_raw, start, wait_for_health, wait_until};

const GENERATED_MESSAGES: usize = 200;
/// Names that mean something to Corriere or to the server, and few enough that they repeat.
const KNOWN_NAMES: &[&str] = &[
    "hop",
    "Hop",
    "X-Request-ID",
    "Content-Type",
    "content_type",
    "__TypeId__",
    "JMSXGroupID",
    "corriereMessageKey",
    "jms-message-id",
    "jms-destination",
    "jms-timestamp",
    "jms-priority",
    "jms-reply-to",
    "jms-reply-subject",
    "jms-body",
    "Nats-Custom",
];
const KNOWN_VALUES: &[&str] = &[
    "",
    "7",
    "text",
    "application/json",
    "ID:a:1",
    "in",
    "100%25",
    "a  b: c",
];

async fn create_stream(
    jetstream: &Context,
    name: &str,
    subject: &str,
    max_message_size: i32,
) -> Stream {
    let subjects = vec![subject.to_owned()];
    let config = Config {
        name: name.to_owned(),
        subjects,
        max_message_size,
        ..Config::default()
    };
    jetstream.create_stream(config).await.unwrap()
}

async fn reject(_: Message) -> Result<(), ListenerError> {
    Err(ListenerError::dead_letter("rejected"))
}

/// Waits for the first `count` messages of `stream`. A consumer keeps repeated headers, unlike
/// `get_raw_message`.
async fn read(stream: &Stream, count: usize) -> Vec<async_nats::Message> {
    let consumer = or_timeout(stream.create_consumer(pull::OrderedConfig::default()))
        .await
        .unwrap();
    let messages = or_timeout(consumer.messages()).await.unwrap().take(count);
    or_timeout(messages.map(|message| message.unwrap().message).collect()).await
}

fn header<'a>(message: &'a async_nats::Message, name: &str) -> &'a str {
    let value = message
        .headers
        .as_ref()
        .and_then(|headers| headers.get_last(name));
    value
        .unwrap_or_else(|| panic!("no `{name}` in {message:?}"))
        .as_str()
}

fn generate(seed: u64) -> Vec<(HeaderMap, Vec<u8>)> {
    let name =
        prop_oneof![3 => select(KNOWN_NAMES).prop_map(str::to_owned), 1 => "x[!-9;-~]{0,12}"];
    let value = prop_oneof![select(KNOWN_VALUES).prop_map(str::to_owned), "\\PC{0,20}"];
    let payload = prop_oneof![
        collection::vec(any::<u8>(), 0..300),
        "\\PC{0,40}".prop_map(String::into_bytes)
    ];
    let messages = collection::vec(
        (collection::vec((name, value), 0..8), payload),
        GENERATED_MESSAGES,
    );
    let random = TestRng::from_seed(RngAlgorithm::ChaCha, &seed.to_le_bytes().repeat(4));
    let mut runner = TestRunner::new_with_rng(test_runner::Config::default(), random);
    let mut generated = Vec::new();
    for (entries, payload) in messages.new_tree(&mut runner).unwrap().current() {
        let mut headers = HeaderMap::new();
        for (name, value) in entries {
            // As in HTTP, the whitespace around a value is not part of it.
            headers.append(name, value.trim());
        }
        generated.push((headers, payload));
    }
    generated
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs NATS; run `cargo xtask interop`"]
async fn dead_letters_of_generated_messages_have_their_payloads_headers_and_origins() {
    let seed = std::env::var("CORRIERE_SEED")
        .map_or(RandomState::new().hash_one(0), |it| it.parse().unwrap());
    println!("CORRIERE_SEED={seed}");
    let nats = Nats::start(1, "");
    let jetstream = native(&nats).await;
    create_stream(&jetstream, "IN", "in", -1).await;
    let failed = create_stream(&jetstream, "FAILED", "failed", -1).await;
    let mut originals = HashMap::new();
    for (headers, payload) in generate(seed) {
        let stored = jetstream
            .publish_with_headers("in", headers.clone(), payload.clone().into())
            .await;
        originals.insert(
            stored.unwrap().await.unwrap().sequence.to_string(),
            (headers, payload),
        );
    }

    let listener = ListenerDef::new("reject", reject)
        .queue("in")
        .set("dead_letter_queue", "failed");
    let app = start(&nats.url(), [listener]).await;
    for letter in read(&failed, GENERATED_MESSAGES).await {
        let (headers, payload) = originals
            .remove(header(&letter, "dlqOriginalOffset"))
            .unwrap();
        assert_eq!(letter.payload, payload);
        assert_eq!(
            (
                header(&letter, "dlqOriginalTopic"),
                header(&letter, "dlqListener")
            ),
            ("in", "reject")
        );
        for (name, values) in headers.iter() {
            let name = name.to_string().replace("Nats-Custom", "dlq-Nats-Custom");
            let kept = Vec::from_iter(
                letter
                    .headers
                    .as_ref()
                    .unwrap()
                    .get_all(name.as_str())
                    .cloned(),
            );
            assert!(
                kept.starts_with(values),
                "`{name}` of {headers:?} in {letter:?}"
            );
            // Only the ids of a copy are followed by those that identify it here.
            assert!(
                kept.len() == values.len() || headers.get("jms-destination").is_some(),
                "{letter:?}"
            );
        }
    }
    or_timeout(app.stop()).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs NATS; run `cargo xtask interop`"]
async fn messages_that_the_client_cannot_parse_are_dead_lettered_and_the_others_are_handled() {
    static HANDLED: AtomicUsize = AtomicUsize::new(0);
    let malformed: [(&[u8], &[u8]); 5] = [
        (b"in.a", b"NATS/1.0\r\nCity: Li\xe8ge\r\nhop: 1\r\n\r\n"),
        (b"in.a", b"NATS/1.0\r\nGr\xc3\xb6\xc3\x9fe: 1\r\n\r\n"),
        (b"in.a", b"NATS/1.0\r\nno colon\r\n\r\n"),
        (b"in.a", b"HTTP/1.1\r\n\r\n"),
        (b"in.\xe9", b"NATS/1.0\r\nhop: 1\r\n\r\n"),
    ];
    let nats = Nats::start(1, "");
    let jetstream = native(&nats).await;
    create_stream(&jetstream, "IN", "in.*", -1).await;
    let failed = create_stream(&jetstream, "FAILED", "failed", -1).await;
    for (subject, headers) in malformed {
        publish_raw(&nats, subject, headers, b"bad").await;
        for _ in 0..5 {
            publish_raw(
                &nats,
                b"in.a",
                b"NATS/1.0\r\nnote: folded\r\n line\r\n\r\n",
                b"1",
            )
            .await;
        }
    }

    let listener = ListenerDef::new("count", async |_: u32| {
        _ = HANDLED.fetch_add(1, Ordering::SeqCst);
    });
    let app = start(
        &nats.url(),
        [listener.queue("in.*").set("dead_letter_queue", "failed")],
    )
    .await;
    wait_until(async || HANDLED.load(Ordering::SeqCst) >= 25).await;
    let letters = read(&failed, malformed.len()).await;
    for (index, (letter, (_, headers))) in letters.iter().zip(malformed).enumerate() {
        assert_eq!(letter.payload, "bad");
        assert_eq!(
            STANDARD
                .decode(header(letter, "dlqOriginalHeaders"))
                .unwrap(),
            headers
        );
        let position = format!("sequence {} of stream `IN`", 6 * index + 1);
        assert!(
            header(letter, "dlqDeliveryFailureCause").contains(&position),
            "{letter:?}"
        );
    }
    assert_eq!(
        (header(&letters[0], "City"), header(&letters[0], "hop")),
        ("Li?ge", "1")
    );
    wait_for_health(&app, "count", HealthStatus::Up).await;
    or_timeout(app.stop()).await;
    assert_eq!(failed.get_info().await.unwrap().state.messages, 5);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs NATS; run `cargo xtask interop`"]
async fn letter_sheds_its_cause_to_fit_and_one_that_never_fits_degrades_health_until_it_does() {
    let nats = Nats::start(1, "");
    let jetstream = native(&nats).await;
    create_stream(&jetstream, "IN", "in", -1).await;
    let failed = create_stream(&jetstream, "FAILED", "DLQ.in", 1_000).await;
    for size in [2_000, 990] {
        jetstream
            .publish("in", vec![0; size].into())
            .await
            .unwrap()
            .await
            .unwrap();
    }
    let app = start(
        &nats.url(),
        [ListenerDef::new("reject", reject).queue("in")],
    )
    .await;
    assert_eq!(read(&failed, 1).await[0].payload.len(), 990);
    let health = wait_for_health(&app, "reject", HealthStatus::Degraded).await;
    assert!(
        health.contains("DLQ.in") && health.contains("`max_msg_size`"),
        "{health}"
    );

    jetstream
        .update_stream(Config {
            max_message_size: -1,
            ..failed.cached_info().config.clone()
        })
        .await
        .unwrap();
    assert_eq!(read(&failed, 2).await[1].payload.len(), 2_000);
    wait_for_health(&app, "reject", HealthStatus::Up).await;
    or_timeout(app.stop()).await;
}
