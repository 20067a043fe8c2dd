//! What a native client writes reaches a handler and a dead letter intact, and the reverse.

use std::collections::HashMap;

use corriere::prelude::*;
use corriere_core::internal::MessageInternals;
use corriere_core::{Clock, SendOptions, dead_letter};
use parking_lot::Mutex;
use proptest::collection::vec;
use proptest::option;
use proptest::prelude::*;
use proptest::sample::select;
use proptest::strategy::ValueTree;
use proptest::test_runner::{RngAlgorithm, TestRng, TestRunner};
use rdkafka::Message as _;
use rdkafka::message::{BorrowedMessage, Header, Headers as _, OwnedHeaders};
use rdkafka::producer::{FutureProducer, FutureRecord};

use crate::support::{
    TIMEOUT, connect, create_topics, native_client, native_reader, or_timeout, problem, queue,
    start, url, wait_until,
};

const GENERATED_RECORDS: usize = 500;

#[derive(Clone, Debug, Default, PartialEq)]
struct Raw {
    key: Option<Vec<u8>>,
    payload: Option<Vec<u8>>,
    headers: Vec<(String, Option<Vec<u8>>)>,
}

impl Raw {
    fn of(record: &BorrowedMessage<'_>) -> Self {
        let headers = record
            .headers()
            .into_iter()
            .flat_map(|headers| headers.iter());
        Self {
            key: record.key().map(Vec::from),
            payload: record.payload().map(Vec::from),
            headers: headers
                .map(|header| (header.key.to_owned(), header.value.map(Vec::from)))
                .collect(),
        }
    }

    fn text(&self, name: &str) -> &str {
        let (_, value) = self
            .headers
            .iter()
            .rfind(|(other, _)| other == name)
            .unwrap();
        str::from_utf8(value.as_ref().unwrap()).unwrap()
    }

    /// Returns the record's offset.
    async fn send(&self, producer: &FutureProducer, topic: &str) -> i64 {
        let mut headers = OwnedHeaders::new();
        for (key, value) in &self.headers {
            headers = headers.insert(Header {
                key,
                value: value.as_deref(),
            });
        }
        let mut record = FutureRecord::<[u8], [u8]>::to(topic).headers(headers);
        (record.key, record.payload) = (self.key.as_deref(), self.payload.as_deref());
        producer.send(record, TIMEOUT).await.unwrap().offset
    }
}

/// Generates records whose names and values often mean something to the decoder.
fn raw_record() -> impl Strategy<Value = Raw> {
    const NAMES: &[&str] = &[
        "hop",
        "",
        "größe: a=b,%41",
        "content-type",
        "__TypeId__",
        "kafka_correlationId",
        "JMSXGroupID",
        "jms-body",
        "jms-message-id",
        "jms-priority",
        "jms-timestamp",
    ];
    const TEXTS: &[&str] = &[
        "",
        "1",
        " padded\n",
        "map",
        "stream",
        "empty",
        "text",
        "text/plain",
        "[ ]",
        "ID:p:1",
        "corriere-bytes:00",
    ];
    let bytes = || {
        option::of(prop_oneof![
            select(TEXTS).prop_map(Vec::from),
            vec(any::<u8>(), 0..40)
        ])
    };
    let name = prop_oneof![3 => select(NAMES).prop_map(String::from), 1 => "x\\PC{0,12}"];
    (bytes(), bytes(), vec((name, bytes()), 0..6)).prop_map(|(key, payload, headers)| Raw {
        key,
        payload,
        headers,
    })
}

fn failing(id: &'static str, topic: &str) -> ListenerDef {
    let reject =
        async |_: Message| Err::<(), _>(ListenerError::dead_letter("rejected,\nas always"));
    ListenerDef::new(id, reject).queue(topic.to_owned())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Kafka; run `cargo xtask interop`"]
async fn each_dead_letter_has_the_bytes_of_its_original_and_names_it() {
    let seed = std::env::var("CORRIERE_SEED")
        .map_or_else(|_| Clock::system().now().0, |seed| seed.parse().unwrap());
    println!("CORRIERE_SEED={seed}");
    let random = TestRng::from_seed(RngAlgorithm::ChaCha, &seed.to_le_bytes().repeat(4));
    let mut runner = TestRunner::new_with_rng(ProptestConfig::default(), random);
    let records = vec(raw_record(), GENERATED_RECORDS)
        .new_tree(&mut runner)
        .unwrap()
        .current();

    create_topics(&["arbitrary"], 1).await;
    let producer: FutureProducer = native_client("arbitrary")
        .set("linger.ms", "0")
        .create()
        .unwrap();
    let mut originals = HashMap::new();
    for record in records {
        originals.insert(
            record.send(&producer, "arbitrary").await.to_string(),
            record,
        );
    }
    let listener = failing("rejecter", "arbitrary").set("dead_letter_queue", "arbitrary.failed");
    let app = start(&url(""), listener.set("concurrency", "4-4")).await;
    let letters = native_reader("arbitrary.failed");
    while !originals.is_empty() {
        let mut letter = Raw::of(&or_timeout(letters.recv()).await.unwrap());
        let original = originals.remove(letter.text("dlqOriginalOffset")).unwrap();
        let origin = ["dlqOriginalTopic", "dlqOriginalPartition", "dlqListener"]
            .map(|name| letter.text(name));
        assert_eq!(origin, ["arbitrary", "0", "rejecter"]);
        let added = letter.headers.split_off(original.headers.len());
        assert_eq!(letter, original);
        for (name, _) in added {
            assert!(
                name.starts_with("dlq") || name.starts_with("jms-") || name == "JMSXDeliveryCount",
                "{name}"
            );
        }
    }
    or_timeout(app.stop()).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Kafka; run `cargo xtask interop`"]
async fn handler_reads_the_record_and_a_restored_letter_keeps_its_raw_headers() {
    static SEEN: Mutex<Vec<NativeRecord>> = Mutex::new(Vec::new());
    create_topics(&["traced", "traced.again"], 1).await;
    let hops =
        [Some(b"a".to_vec()), None, Some(vec![0, 255])].map(|value| ("hop".to_owned(), value));
    let original = Raw {
        key: Some(vec![255, 0]),
        payload: Some(b"1".to_vec()),
        headers: hops.to_vec(),
    };
    let producer: FutureProducer = native_client("traced").create().unwrap();
    let offset = original.send(&producer, "traced").await;
    let handler = async |record: NativeRecord| {
        SEEN.lock().push(record);
        Err::<(), _>(ListenerError::dead_letter("seen"))
    };
    let app = start(
        &url(""),
        ListenerDef::new("traced", handler).queue("traced"),
    )
    .await;

    let session = connect(&url("")).await.unwrap();
    let letters = session.create_consumer(&queue("DLQ.traced")).await.unwrap();
    let mut letter = or_timeout(letters.receive())
        .await
        .unwrap()
        .unwrap()
        .into_message();
    let seen = SEEN.lock().remove(0);
    assert_eq!(
        (seen.topic(), seen.partition(), seen.offset()),
        ("traced", Some(0), Some(offset))
    );
    assert_eq!(
        (seen.key(), seen.header("hop")),
        (original.key.as_deref(), Some(&[0, 255][..]))
    );
    assert_eq!(
        Vec::from_iter(
            seen.headers()
                .map(|(name, value)| (name.to_owned(), value.map(Vec::from)))
        ),
        hops
    );
    assert_eq!(
        letter.property("dlqOriginalTimestamp").unwrap(),
        Some(seen.timestamp().unwrap().as_millis())
    );

    dead_letter::remove_failure(&mut letter);
    letter.keep_native_record();
    session
        .send(&queue("traced.again"), &letter, &SendOptions::default())
        .await
        .unwrap();
    let mut restored = Raw::of(
        &or_timeout(native_reader("traced.again").recv())
            .await
            .unwrap(),
    );
    restored
        .headers
        .retain(|(name, _)| !name.starts_with("jms-"));
    assert_eq!(restored, original);
    or_timeout(app.stop()).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Kafka; run `cargo xtask interop`"]
async fn template_and_reply_set_a_binary_key_and_any_header() {
    create_topics(&["stamped.in", "stamped.out"], 1).await;
    let stamp = async |number: u32| {
        Reply::new(number)
            .property("X-Stamp", " as is ")
            .key([1, 255])
    };
    let listener = ListenerDef::new("stamp", stamp)
        .queue("stamped.in")
        .set("send_to", "stamped.out");
    let app = start(&url(""), listener).await;
    let template = app.template().unwrap();
    let send = template
        .to("stamped.in")
        .key([0, 255])
        .property("X-Request-ID", "r1");
    send.property("schema.version", vec![0_u8, 0, 0, 1])
        .convert_and_send(&7)
        .await
        .unwrap();

    let input = Raw::of(
        &or_timeout(native_reader("stamped.in").recv())
            .await
            .unwrap(),
    );
    assert_eq!(input.key, Some(vec![0, 255]));
    assert_eq!(
        (input.text("X-Request-ID"), input.text("schema.version")),
        ("r1", "\0\0\0\u{1}")
    );
    let output = Raw::of(
        &or_timeout(native_reader("stamped.out").recv())
            .await
            .unwrap(),
    );
    assert_eq!(
        (output.key.as_deref(), output.text("X-Stamp")),
        (Some(&[1, 255][..]), " as is ")
    );
    or_timeout(app.stop()).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Kafka; run `cargo xtask interop`"]
async fn record_that_fits_only_when_compressed_fits_into_a_dead_letter_topic_with_the_same_limit() {
    create_topics(&["squeezed", "DLQ.squeezed"], 1).await;
    let mut config = native_client("squeezed");
    let producer: FutureProducer = config
        .set("message.max.bytes", "3000000")
        .set("compression.type", "lz4")
        .create()
        .unwrap();
    let original = Raw {
        payload: Some(vec![b'x'; 1_500_000]),
        ..Raw::default()
    };
    original.send(&producer, "squeezed").await;
    let app = start(&url(""), failing("squeezed", "squeezed")).await;
    let letter = Raw::of(
        &or_timeout(native_reader("DLQ.squeezed").recv())
            .await
            .unwrap(),
    );
    assert!(letter.payload == original.payload);

    wait_until("the listener is healthy", || {
        problem(&app, "squeezed").is_none()
    })
    .await;
    or_timeout(app.stop()).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Kafka; run `cargo xtask interop`"]
async fn listeners_of_one_topic_have_their_own_groups_and_starts() {
    static SEEN: Mutex<Vec<(&str, u32)>> = Mutex::new(Vec::new());
    create_topics(&["events"], 1).await;
    let producer: FutureProducer = native_client("events").create().unwrap();
    let send = async |text: &str| {
        Raw {
            payload: Some(text.into()),
            ..Raw::default()
        }
        .send(&producer, "events")
        .await
    };
    send("1").await;
    let listeners = ["earliest", "latest"].map(|position| {
        let listener = ListenerDef::new(position, async move |number: u32| {
            SEEN.lock().push((position, number));
        });
        listener
            .queue("events")
            .set("consumer_group", "events.{listener}")
            .set("start_position", position)
    });
    let builder = Application::without_config()
        .set("connection_factories.main.url", url(""))
        .listeners(listeners);
    let app = or_timeout(builder.start()).await.unwrap();

    // Startup waits only briefly for a remote broker.
    or_timeout(app.listener_registry().get("latest").unwrap().ready()).await;
    send("2").await;
    wait_until("both have the new record", || {
        SEEN.lock()
            .iter()
            .filter(|(_, number)| *number == 2)
            .count()
            == 2
    })
    .await;
    SEEN.lock().sort_unstable();
    assert_eq!(
        *SEEN.lock(),
        [("earliest", 1), ("earliest", 2), ("latest", 2)]
    );
    or_timeout(app.stop()).await;
}

#[tokio::test]
async fn subscriptions_that_would_divide_their_messages_fail_startup() {
    let listeners = ["audit", "mail"].map(|name| {
        ListenerDef::new(name, async |_: u32| {})
            .topic("orders")
            .set("subscription", name)
            .set("shared", "true")
    });
    let builder = Application::without_config()
        .set("connection_factories.main.url", "kafka://127.0.0.1:1")
        .set("listener_containers.default.consumer_group", "shop");
    let error = builder
        .listeners(listeners)
        .start()
        .await
        .unwrap_err()
        .to_string();
    assert!(
        error.contains("a `consumer_group` for each subscription"),
        "{error}"
    );
}

#[tokio::test]
async fn queue_without_a_group_fails_startup() {
    let check = |url: &str, listener: ListenerDef| {
        Application::without_config()
            .set("connection_factories.main.url", url)
            .listeners([listener])
            .check()
    };
    let listener = || ListenerDef::new("billing", async |_: u32| {});
    let error = check("kafka://127.0.0.1:1", listener().queue("orders"))
        .unwrap_err()
        .to_string();
    assert!(
        error.contains("`kafka.group.id=SERVICE.{destination}`"),
        "{error}"
    );

    check("kafka://127.0.0.1:1", listener().topic("orders")).unwrap();
    check(
        "kafka://127.0.0.1:1",
        listener().queue("orders").set("consumer_group", "billing"),
    )
    .unwrap();
    check(
        "kafka://127.0.0.1:1?kafka.group.id=billing",
        listener().queue("orders"),
    )
    .unwrap();
}

#[tokio::test]
async fn startup_warns_of_listeners_that_share_a_group() {
    let notices = |group: &str, queues: [&str; 2]| {
        let listener = |id, queue| ListenerDef::new(id, async |_: u32| {}).queue(queue);
        let builder = Application::without_config()
            .set(
                "connection_factories.main.url",
                format!("kafka://127.0.0.1:1?kafka.group.id={group}"),
            )
            .listeners([listener("first", queues[0]), listener("second", queues[1])]);
        String::from_iter(
            builder
                .check()
                .unwrap()
                .notices
                .iter()
                .map(ToString::to_string),
        )
    };
    assert_eq!(notices("shop.{destination}", ["jobs", "payments"]), "");

    let shared = notices("shop", ["jobs", "payments"]);
    assert!(
        shared.contains("`jobs`, `payments` share the consumer group `shop`"),
        "{shared}"
    );

    let divided = notices("shop.{destination}", ["jobs", "jobs"]);
    assert!(
        divided.contains("`first`, `second` divide the records of `jobs`"),
        "{divided}"
    );
}
