//! Tests batch listeners.

use corriere::prelude::*;

use crate::listeners::support::{Log, json, queue, text_of, wait_until};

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
    let app = app.set("listeners.bulk.batch.linger", "1h").listeners([bulk::DEF]);
    let app = app.bean(Log::default()).start().await;
    let (registry, log) = (app.application().listener_registry(), app.bean_by_type::<Bean<Log>>());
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

#[tokio::test]
async fn only_the_bad_messages_of_a_batch_are_dead_lettered() {
    for (mode, is_remote) in
        [("auto", false), ("client", false), ("transacted", false), ("auto", true), ("transacted", true)]
    {
        let name = format!("batches-{mode}-{is_remote}");
        let server = Application::builder().listeners([]).set("broker.name", name.as_str());
        let server = server.set("broker.listen", vec!["tcp://127.0.0.1:0"]).start().await.unwrap();
        let url = if is_remote { server.listen_urls().remove(0) } else { format!("vm://{name}") };
        let app = Application::builder().set("connection_factories.main.url", url).listeners([bulk::DEF]);
        let app =
            app.set("listeners.bulk.ack", mode).set("listeners.bulk.redelivery.maximum_redeliveries", 0);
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
        let pending = |name| server.broker().unwrap().counts(&queue(name)).unwrap_or_default().pending;
        wait_until("the queue is empty", || pending("in") == 0).await;
        assert_eq!(app.bean_by_type::<Bean<Log>>().unwrap().all().join(" "), good.join(" "), "{name}");
        app.stop().await;
        assert_eq!(pending("DLQ.in"), 2, "{name}");
        assert_eq!(text_of(&template.from("DLQ.in").receive().await.unwrap().unwrap()), "bad");
        assert_eq!(pending("out") == 45, mode == "transacted", "only a transaction undoes a failed batch");
    }
}

#[corriere::test]
async fn idempotent_consumer_removes_duplicates_from_a_batch(app: TestApp) {
    let app =
        app.set("listeners.bulk.idempotent.key", "JMSCorrelationID").set("listeners.bulk.batch.size", 3);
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
    app.application().listener_registry().start("bulk").await.unwrap();
    app.settled(bulk::DEF).await.acked().times(6);
    assert_eq!(app.bean_by_type::<Bean<Log>>().all(), ["a b", "c"]);
}
