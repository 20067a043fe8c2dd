//! Tests batch listeners.

use corriere::core::{AcknowledgeMode, Release, SendOptions};
use corriere::prelude::*;
use corriere_container::listener_container::ContainerSettings;
use corriere_core::provider::Cause;

use crate::listeners::support::{Fixture, Log, json, queue, text_of, wait_until};

#[jms_listener(queue = "in", auto_start = false, batch(size = 20, linger = "10ms"))]
async fn bulk(
    batch: Batch<String>,
    log: Bean<Log>,
    template: Bean<JmsTemplate>,
) -> Result<(), ListenerError> {
    for text in &batch {
        template.convert_and_send_to("out", text).await?;
    }
    if batch.iter().any(|text| text == "bad") {
        return Err(ListenerError::redeliver("constraint violated"));
    }
    log.add(batch.join(" "));
    Ok(())
}

#[corriere::test]
async fn batch_linger_time_does_not_delay_full_batches_or_shutdown(app: TestApp) {
    let app = app
        .set("listeners.bulk.batch.linger", "1h")
        .listeners([bulk::DEF]);
    let app = app.bean(Log::default()).start().await;
    let (registry, log) = (
        app.application().listener_registry(),
        app.bean_by_type::<Bean<Log>>(),
    );
    for _ in 0..43 {
        app.send("in", "x").await;
    }
    registry.start("bulk").await.unwrap();
    assert_eq!(log.wait_for(2).await, vec![["x"; 20].join(" "); 2]);
    wait_until("the full batches are acknowledged", || {
        app.broker().counts(&queue("in")).unwrap().pending == 3
    })
    .await;
    assert!(registry.stop("bulk").await.unwrap().is_clean());
}

/// Returns the TCP or the in-process URL of the broker `name`, which runs in `server`.
fn broker_url(server: &Application, name: &str, is_remote: bool) -> String {
    if is_remote {
        server.listen_urls().remove(0)
    } else {
        format!("vm://{name}")
    }
}

#[tokio::test]
async fn only_the_bad_messages_of_a_batch_are_dead_lettered() {
    for (mode, is_remote) in [
        ("auto", false),
        ("client", false),
        ("transacted", false),
        ("auto", true),
        ("transacted", true),
    ] {
        let name = format!("batches-{mode}-{is_remote}");
        let server = Application::without_config()
            .listeners([])
            .set("broker.name", name.as_str());
        let server = server
            .set("broker.listen", vec!["tcp://127.0.0.1:0"])
            .start()
            .await
            .unwrap();
        let url = broker_url(&server, &name, is_remote);
        let app = Application::without_config()
            .set("connection_factories.main.url", url)
            .listeners([bulk::DEF]);
        let app = app
            .set("listeners.bulk.ack", mode)
            .set("listeners.bulk.redelivery.maximum_redeliveries", 0);
        let app = app.bean(Log::default()).start().await.unwrap();
        let template = server.template().unwrap();
        let good: Vec<_> = (0..45).map(|number| number.to_string()).collect();
        let mut messages: Vec<_> = good.iter().map(|text| json(text)).collect();
        messages.insert(7, json("bad"));
        messages.insert(30, Message::from_bytes(vec![0xff]));
        for message in &messages {
            template.to("in").send(message).await.unwrap();
        }
        app.listener_registry().start("bulk").await.unwrap();
        let pending = |name| {
            server
                .broker()
                .unwrap()
                .counts(&queue(name))
                .unwrap_or_default()
                .pending
        };
        wait_until("the queue is empty", || pending("in") == 0).await;
        assert_eq!(
            app.bean_by_type::<Bean<Log>>().unwrap().all().join(" "),
            good.join(" "),
            "{name}"
        );
        app.stop().await;
        assert_eq!(pending("DLQ.in"), 2, "{name}");
        assert_eq!(
            text_of(&template.from("DLQ.in").receive().await.unwrap().unwrap()),
            "bad"
        );
        assert_eq!(
            pending("out") == 45,
            mode == "transacted",
            "only a transaction undoes a failed batch"
        );
    }
}

/// The first call ignores a send to a full queue, so its commit fails.
#[jms_listener(queue = "in", ack = "transacted", auto_start = false, batch(size = 5))]
async fn ignores_full_queue(batch: Batch<String>, session: Session, log: Bean<Log>) {
    if log.all().is_empty() {
        let options = SendOptions::default();
        _ = session
            .send(&queue("out"), &json("surplus"), &options)
            .await;
    }
    log.add(batch.join(" "));
}

/// The embedded broker rejects the send at once, and a remote broker rejects only the commit.
#[tokio::test]
async fn failed_commit_returns_the_whole_batch_ahead_of_later_messages() {
    for is_remote in [false, true] {
        let name = format!("batch-commit-{is_remote}");
        let server = Application::without_config()
            .listeners([])
            .set("broker.name", name.as_str())
            .set("broker.policies.out.queue", "out")
            .set("broker.policies.out.max_messages", 1)
            .set("broker.policies.out.full_policy", "fail")
            .set("broker.listen", vec!["tcp://127.0.0.1:0"]);
        let server = server.start().await.unwrap();
        let url = broker_url(&server, &name, is_remote);
        let app = Application::without_config()
            .set("connection_factories.main.url", url)
            .listeners([ignores_full_queue::DEF]);
        let app = app.bean(Log::default()).start().await.unwrap();
        let template = server.template().unwrap();
        template.convert_and_send_to("out", "filler").await.unwrap();
        let texts: Vec<_> = (0..12).map(|number| number.to_string()).collect();
        for text in &texts {
            template.convert_and_send_to("in", text).await.unwrap();
        }

        let registry = app.listener_registry();
        registry.start("ignores_full_queue").await.unwrap();
        let counts = || server.broker().unwrap().counts(&queue("in")).unwrap();
        wait_until("the queue is empty", || counts().pending == 0).await;

        let calls = app.bean_by_type::<Bean<Log>>().unwrap().all();
        assert_eq!(calls[1..].join(" "), texts.join(" "), "{name}: {calls:?}");
        app.stop().await;
    }
}

/// Ignores the broker's refusal of the send for `bad`, so that the commit fails.
#[jms_listener(
    queue = "in",
    ack = "transacted",
    auto_start = false,
    batch(size = 5),
    redelivery(maximum_redeliveries = 0, initial_delay = "10ms")
)]
async fn sends_to_a_wildcard(batch: Batch<String>, session: Session) {
    for text in &batch {
        let target = queue(if text == "bad" { "out.*" } else { "out" });
        let options = SendOptions::default();
        _ = session.send(&target, &json(text), &options).await;
    }
}

#[tokio::test]
async fn rejected_commit_of_a_batch_costs_only_the_responsible_message_an_attempt() {
    for is_remote in [false, true] {
        let name = format!("batch-rejection-{is_remote}");
        let server = Application::without_config()
            .listeners([])
            .set("broker.name", name.as_str())
            .set("broker.listen", vec!["tcp://127.0.0.1:0"]);
        let server = server.start().await.unwrap();
        let url = broker_url(&server, &name, is_remote);
        let app = Application::without_config()
            .set("connection_factories.main.url", url)
            .listeners([sends_to_a_wildcard::DEF]);
        let app = app.start().await.unwrap();
        let template = server.template().unwrap();
        for text in ["a", "b", "bad", "c", "d"] {
            template.convert_and_send_to("in", text).await.unwrap();
        }

        let registry = app.listener_registry();
        registry.start("sends_to_a_wildcard").await.unwrap();
        let counts = |name| server.broker().unwrap().counts(&queue(name));
        let pending = |name| counts(name).unwrap_or_default().pending;
        wait_until("the queue is empty", || pending("in") == 0).await;
        app.stop().await;

        assert_eq!((pending("out"), pending("DLQ.in")), (4, 1), "{name}");
        for expected in ["a", "b", "c", "d"] {
            let output = template.from("out").receive().await.unwrap().unwrap();
            assert_eq!(text_of(&output), expected, "{name}");
        }
    }
}

#[corriere::test]
async fn idempotent_consumer_removes_duplicates_from_a_batch(app: TestApp) {
    let app = app
        .set("listeners.bulk.idempotent.key", "JMSCorrelationID")
        .set("listeners.bulk.batch.size", 3);
    let app = app
        .set("listeners.bulk.batch.linger", "1h")
        .listeners([bulk::DEF])
        .bean(Log::default())
        .start()
        .await;
    for key in ["a", "a", "b", "b", "c", "a"] {
        let mut message = json(key);
        message.headers_mut().correlation_id = Some(key.into());
        app.send_message("in", &message).await;
    }

    app.application()
        .listener_registry()
        .start("bulk")
        .await
        .unwrap();
    app.settled(bulk::DEF).await.acked().times(6);
    assert_eq!(app.bean_by_type::<Bean<Log>>().all(), ["a b", "c"]);
}

/// Logs the length of each batch that succeeds. It fails while the gate has a permit.
#[jms_listener(queue = "in")]
async fn sized(batch: Batch<String>, log: Bean<Log>) -> Result<(), ListenerError> {
    if log.gate.available_permits() > 0 {
        return Err(ListenerError::redeliver("the database is down"));
    }
    log.add(batch.len().to_string());
    Ok(())
}

fn sizes(fixture: &Fixture) -> Vec<usize> {
    fixture
        .log
        .all()
        .iter()
        .map(|size| size.parse().unwrap())
        .collect()
}

/// Lets each message of the queue fail as often as `failures` says, in the order of the queue.
async fn send_failed_messages(fixture: &Fixture, failures: &[u32]) {
    for count in failures {
        fixture.send("in", &count.to_string()).await;
    }
    let session = fixture
        .session
        .connection()
        .create_session(AcknowledgeMode::Individual)
        .await
        .unwrap();
    let consumer = session.create_consumer(&queue("in")).await.unwrap();
    let mut finished = Vec::new();
    while finished.len() < failures.len() {
        let delivery = consumer.receive().await.unwrap().unwrap();
        if delivery.delivery_count() < text_of(&delivery).parse().unwrap() {
            let release = Release::Redeliver {
                delay: Some(secs(0)),
                cause: Cause::failure("failed"),
            };
            delivery.release(release).await.unwrap();
        } else {
            finished.push(delivery);
        }
    }
    // This is the last failure of each.
    session.close().await.unwrap();
    fixture.clock.advance(secs(60));
}

#[tokio::test]
async fn redelivered_messages_start_in_small_batches_and_a_last_attempt_runs_alone() {
    for (failures, expected) in [
        (vec![1; 63], vec![1, 2, 4, 8, 16, 20, 12]),
        (vec![1, 1, 1, 1, 1, 6, 1, 1], vec![1, 2, 2, 1, 2]),
    ] {
        let fixture = Fixture::new().await;
        send_failed_messages(&fixture, &failures).await;
        let configure = |settings: &mut ContainerSettings| {
            settings.options.batch.size = 20;
            // Redelivered messages must not wait for this.
            settings.options.batch.linger = secs(3_600);
        };
        let _container = fixture.start_with(sized::DEF, configure).await;
        fixture.wait_until_empty("in").await;
        assert_eq!(sizes(&fixture), expected);
    }
}

#[tokio::test]
async fn batches_fill_again_soon_after_an_outage() {
    let fixture = Fixture::new().await;
    fixture.log.gate.add_permits(1);
    for _ in 0..300 {
        fixture.send("in", "x").await;
    }
    let _container = fixture
        .start_with(sized::DEF, |settings| {
            settings.concurrency = "2-2".parse().unwrap();
        })
        .await;
    fixture.reports.wait_for(300).await;
    fixture.clock.advance(secs(1));
    fixture.reports.wait_for(600).await;

    fixture.log.pass_gate().await;
    fixture.clock.advance(secs(3));
    fixture.wait_until_empty("in").await;
    assert_eq!(sizes(&fixture).iter().sum::<usize>(), 300);
    assert!(sizes(&fixture).len() <= 30, "{:?}", sizes(&fixture));
}
