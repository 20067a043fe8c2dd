//! The test broker accepts what the configured provider would, and refuses the rest. No server
//! runs.

use corriere::prelude::*;
use corriere::testing::RunningTestApp;
use corriere_core::internal::MessageInternals;
use corriere_tests::application_helpers::DeadLettersOf;

use super::{Effects, drain};

fn on(url: &str) -> TestApp {
    TestApp::new().set("connection_factories.main.url", url)
}

fn echo(id: &str) -> ListenerDef {
    ListenerDef::new(id, async |number: i64| number)
        .queue("in")
        .set("send_to", "out")
}

/// Returns the features that the application's own template cannot use.
async fn refused_features(app: &RunningTestApp) -> Vec<&'static str> {
    let template = app
        .application()
        .template()
        .unwrap()
        .with_receive_timeout(ReceiveTimeout::NoWait);
    let large = Message::from_bytes(vec![0; 1_100_000]);
    let refusals = [
        (
            "group",
            template
                .to("a")
                .group("g")
                .convert_and_send(&1)
                .await
                .is_err(),
        ),
        (
            "delay",
            template
                .to("a")
                .delay(secs(1))
                .convert_and_send(&1)
                .await
                .is_err(),
        ),
        (
            "replace",
            template
                .to("a")
                .replace_key("k")
                .convert_and_send(&1)
                .await
                .is_err(),
        ),
        (
            "selector",
            template
                .from("b")
                .selector("x = 1")
                .receive()
                .await
                .is_err(),
        ),
        (
            "composite",
            template
                .to("queue://a,b")
                .convert_and_send(&1)
                .await
                .is_err(),
        ),
        (
            "space",
            template.to("a b").convert_and_send(&1).await.is_err(),
        ),
        ("large", template.to("a").send(&large).await.is_err()),
        (
            "header",
            template
                .to("a")
                .property("X-Request-ID", "1")
                .convert_and_send(&1)
                .await
                .is_err(),
        ),
    ];
    refusals
        .into_iter()
        .filter_map(|(feature, is_refused)| is_refused.then_some(feature))
        .collect()
}

#[corriere::test]
async fn url_or_name_selects_the_rules(_: TestApp) {
    let providers: [(&str, &str, &[&str]); 6] = [
        ("corriere", "vm://local", &["header"]),
        (
            "activemq",
            "failover:(tcp://a.invalid:61616,tcp://b.invalid:61616)",
            &["delay", "replace", "header"],
        ),
        (
            "postgres",
            "postgres://db.invalid/shop",
            &["selector", "composite"],
        ),
        (
            "rabbitmq",
            "rabbitmq://mq.invalid",
            &["group", "delay", "replace", "selector", "composite"],
        ),
        (
            "nats",
            "nats://nats.invalid",
            &[
                "group",
                "replace",
                "selector",
                "composite",
                "space",
                "large",
            ],
        ),
        (
            "kafka",
            "kafka://kafka.invalid",
            &[
                "delay",
                "replace",
                "selector",
                "composite",
                "space",
                "large",
            ],
        ),
    ];
    for (name, url, refused) in providers {
        assert_eq!(
            refused_features(&on(url).start().await).await,
            refused,
            "{url}"
        );
        let named = on("${env:BROKER_URL}").provider(name).start().await;
        assert_eq!(refused_features(&named).await, refused, "{name}");
    }
}

#[corriere::test]
async fn options_of_the_url_apply(_: TestApp) {
    let app = on("kafka://kafka.invalid?kafka.message.max.bytes=2000000")
        .provider("kafka")
        .start()
        .await;
    assert!(!refused_features(&app).await.contains(&"large"));
    let app = on("tcp://mq.invalid:61616?jms.schedulerSupport=true")
        .start()
        .await;
    assert!(!refused_features(&app).await.contains(&"delay"));
}

#[corriere::test]
async fn queues_that_default_to_postgres_have_its_rules(app: TestApp) {
    let app = app
        .config("data_sources.shop.url = 'postgres://db.invalid/shop'")
        .start()
        .await;
    assert_eq!(refused_features(&app).await, ["selector", "composite"]);
}

#[corriere::test]
async fn message_above_the_default_limit_of_the_server_is_refused(app: TestApp) {
    let app = app.provider("rabbitmq").start().await;
    let error = app
        .template()
        .to("a")
        .send(&Message::from_bytes(vec![0; 17 << 20]))
        .await
        .unwrap_err();
    assert!(
        format!("{error:?}").contains("default limit is 16777216"),
        "{error:?}"
    );
}

#[corriere::test]
async fn duplicate_id_works_or_is_refused(_: TestApp) {
    for (provider, works) in [
        ("nats", true),
        ("postgres", true),
        ("kafka", false),
        ("rabbitmq", false),
        ("activemq", false),
    ] {
        let app = TestApp::new().provider(provider).start().await;
        for _ in 0..2 {
            let sent = app
                .template()
                .to("a")
                .duplicate_id("same")
                .convert_and_send(&1)
                .await;
            assert_eq!(sent.is_ok(), works, "{provider}");
        }
        // Another sender's id does not keep a handler from forwarding its message.
        let mut foreign = Message::from_text("2");
        foreign
            .set_property(corriere_core::message::DUPLICATE_ID, "theirs")
            .unwrap();
        app.template()
            .to("a")
            .send(&foreign.received(1))
            .await
            .unwrap();
        let expected: &[i64] = if works { &[1, 2] } else { &[2] };
        assert_eq!(drain::<i64>(&app, "a").await, expected, "{provider}");
    }
}

#[corriere::test]
#[should_panic(expected = "message selectors on queues")]
async fn listener_that_the_provider_refuses_fails_the_start(app: TestApp) {
    app.provider("kafka")
        .listeners([echo("echo").set("selector", "x = 1")])
        .start()
        .await;
}

#[corriere::test]
#[should_panic(
    expected = "note: NATS refuses a send to `out`: the provider does not support message groups"
)]
async fn test_without_faults_also_names_the_refusal(app: TestApp) {
    let group = ListenerDef::new("group", async |number: i64| Reply::new(number).group("g"));
    let app = app
        .provider("nats")
        .listeners([group.queue("in").set("send_to", "out")])
        .start()
        .await;
    app.send("in", &7).await;
    assert_eq!(drain::<i64>(&app, "out").await, [7]);
}

#[corriere::test]
#[should_panic(expected = "unknown provider `kafak`; expected `kafka`, `nats`")]
async fn unknown_provider_is_refused(app: TestApp) {
    app.provider("kafak").start().await;
}

#[corriere::test]
async fn requests_are_answered_under_all_rules(_: TestApp) {
    for provider in ["activemq", "postgres", "rabbitmq", "nats", "kafka"] {
        let app = TestApp::new()
            .provider(provider)
            .listeners([echo("echo")])
            .start()
            .await;
        let template = app.application().template().unwrap();
        let reply: i64 = template
            .to("in")
            .convert_send_and_receive(&7)
            .await
            .unwrap();
        assert_eq!(reply, 7, "{provider}");
    }
}

#[corriere::test]
async fn failed_message_is_retried_by_the_clock_and_dead_lettered_under_all_rules(_: TestApp) {
    for provider in ["activemq", "postgres", "rabbitmq", "nats", "kafka"] {
        let fail = ListenerDef::new("fail", async || {
            Err::<(), _>(ListenerError::redeliver("no"))
        })
        .queue("in");
        let fail = fail.set("redelivery.maximum_redeliveries", "1");
        let app = TestApp::new()
            .provider(provider)
            .listeners([fail.clone()])
            .start()
            .await;
        app.send("in", &7).await;
        app.settled(fail.clone()).await.failed().times(1);
        app.advance(secs(10));
        app.settled(fail).await.failed().times(2);
        assert_eq!(app.dead_letters("in").await.len(), 1, "{provider}");
    }
}

#[corriere::test(faults)]
async fn each_consumer_group_gets_every_message(app: TestApp) {
    let member = |group: &str, sign: i64| {
        let record = move |number: i64, effects: Bean<Effects>| async move {
            effects.add_once(sign * number);
        };
        let listener = ListenerDef::new(group, record).queue("in");
        listener
            .set("consumer_group", group)
            .set("start_position", "earliest")
    };
    let listeners = [member("billing", 1), member("audit", -1)];
    let app = app
        .provider("kafka")
        .listeners(listeners)
        .bean(Effects::default())
        .start()
        .await;
    app.send("in", &7).await;
    let mut effects = Effects::of(app.idle().await);
    effects.sort_unstable();
    assert_eq!(effects, [-7, 7]);
}

#[corriere::test]
async fn dead_letters_of_each_group_are_found(_: TestApp) {
    for provider in ["kafka", "nats"] {
        let member = |group: &str| {
            let refuse = async || Err::<(), _>(ListenerError::dead_letter("no"));
            ListenerDef::new(group, refuse)
                .queue("in")
                .set("consumer_group", group)
        };
        let listeners = [
            member("a"),
            member("b"),
            member("c").set("dead_letter_queue", "{destination}-failed"),
        ];
        let app = TestApp::new()
            .provider(provider)
            .listeners(listeners)
            .start()
            .await;
        app.send("in", &7).await;
        let letters = app.idle().await.dead_letters("in").await;
        let origins = Vec::from_iter(
            letters
                .iter()
                .map(|letter| letter.original_destination().unwrap().to_string()),
        );
        assert_eq!(origins, ["queue://in"; 3], "{provider}");
    }
}

#[jms_listener(queue = "in", ack = "transacted", send_to = "out")]
async fn refuse_at_first(number: i64, seen: Bean<Effects>) -> Result<i64, ListenerError> {
    let is_known = seen.0.lock().unwrap().contains(&number);
    seen.add(number);
    if is_known {
        Ok(number)
    } else {
        Err(ListenerError::dead_letter("unknown"))
    }
}

#[corriere::test]
async fn dead_letters_can_be_retried_and_discarded_under_all_rules(_: TestApp) {
    for provider in [
        "corriere", "activemq", "postgres", "rabbitmq", "nats", "kafka",
    ] {
        let app = TestApp::new()
            .provider(provider)
            .listeners([refuse_at_first::DEF]);
        let app = app.bean(Effects::default()).start().await;
        app.send("in", &1).await;
        app.send("in", &2).await;
        let (letters, id) = (
            app.idle().await.application().service(),
            refuse_at_first::DEF.id,
        );
        assert_eq!(
            letters.dead(id).causes().await.unwrap().messages,
            2,
            "{provider}"
        );

        assert_eq!(
            letters.dead(id).limit(1).retry().await.unwrap().succeeded,
            1,
            "{provider}"
        );
        assert_eq!(
            letters.dead(id).delete().await.unwrap().succeeded,
            1,
            "{provider}"
        );
        assert_eq!(drain::<i64>(&app, "out").await, [1], "{provider}");
        assert!(app.dead_letters("in").await.is_empty(), "{provider}");
    }
}

#[corriere::test]
#[should_panic(expected = "`consumer_group` has a meaning only on Kafka and NATS")]
async fn consumer_group_is_refused_elsewhere(app: TestApp) {
    app.provider("rabbitmq")
        .listeners([echo("echo").set("consumer_group", "billing")])
        .start()
        .await;
}

#[corriere::test]
#[should_panic(expected = "a Kafka topic's name has at most")]
async fn dead_letter_queue_must_have_a_name_that_the_provider_accepts(app: TestApp) {
    app.provider("kafka")
        .listeners([echo("echo").set("dead_letter_queue", "in/failed")])
        .start()
        .await;
}

#[corriere::test]
async fn listener_reads_a_binary_key_and_a_header_from_the_native_record(app: TestApp) {
    let read = async |record: NativeRecord| {
        assert_eq!(record.key(), Some(&[0xFF, 0][..]));
        assert!(record.header("X-Request-ID").is_some());
        record.topic().to_owned()
    };
    let listener = ListenerDef::new("read", read)
        .queue("in")
        .set("send_to", "out");
    let app = app.provider("kafka").listeners([listener]).start().await;
    let send = app
        .template()
        .to("in")
        .key([0xFF, 0])
        .property("X-Request-ID", "1");
    send.convert_and_send(&7).await.unwrap();
    assert_eq!(drain::<String>(&app, "out").await, ["in"]);
}
