//! Tests handlers that copy their message, with all its properties, back to a queue that it has
//! passed.

use corriere::prelude::*;
use corriere_core::identity::MESSAGE_KEY;
use corriere_tests::databases::Database;

use super::brokers::with_database_url;

const ROUNDS: i32 = 5;

/// Returns a copy of `input` for the next round, and its queue. The last copy goes to `done`.
fn next_round(input: &Message) -> (String, Message) {
    let mut copy = Message::new(input.body().clone());
    for (name, value) in input.properties().iter() {
        copy.set_property(name, value.clone()).unwrap();
    }
    let round = input.property::<i32>("round").unwrap().unwrap();
    copy.set_property("round", round + 1).unwrap();

    let own = input.headers().destination.as_ref().unwrap().name();
    let queue = if round < ROUNDS { own } else { "done" };
    (queue.to_owned(), copy)
}

async fn resend(input: Message, template: Bean<JmsTemplate>) {
    let (queue, copy) = next_round(&input);
    template.to(&*queue).send(&copy).await.unwrap();
}

async fn by_template(input: Message, _: Inbox, template: Bean<JmsTemplate>) {
    resend(input, template).await;
}

async fn by_send_in(input: Message, mut inbox: Inbox, template: Bean<JmsTemplate>) {
    let (queue, copy) = next_round(&input);
    let send = template.to(&*queue);
    send.send_in(&mut *inbox, &copy).await.unwrap();
}

async fn by_reply(input: Message, _: Inbox, template: Bean<JmsTemplate>) -> Option<Message> {
    let (queue, copy) = next_round(&input);
    if queue != "done" {
        return Some(copy);
    }
    resend(input, template).await;
    None
}

async fn by_task(input: Message, _: Inbox, template: Bean<JmsTemplate>) {
    tokio::spawn(resend(input, template));
}

async fn by_task_with_delivery(input: Delivery, _: Inbox, template: Bean<JmsTemplate>) {
    tokio::spawn(resend(input.into_message(), template));
}

async fn by_task_with_batch(batch: Batch<i32>, _: Inbox, template: Bean<JmsTemplate>) {
    for input in batch.deliveries() {
        tokio::spawn(resend(input.message().clone(), template.clone()));
    }
}

/// Sends each round through the queue `checks`, whose handler copies it back.
async fn by_detour(input: Message, _: Inbox, template: Bean<JmsTemplate>) {
    let (queue, copy) = next_round(&input);
    let queue = match &*queue {
        "detour" => "checks",
        "checks" => "detour",
        done => done,
    };
    template.to(queue).send(&copy).await.unwrap();
}

async fn check_rounds(url: &str) {
    let listeners = [
        ListenerDef::new("template", by_template),
        ListenerDef::new("send_in", by_send_in),
        ListenerDef::new("reply", by_reply).set("send_to", "reply"),
        ListenerDef::new("task", by_task),
        ListenerDef::new("delivery", by_task_with_delivery),
        ListenerDef::new("batch", by_task_with_batch),
        ListenerDef::new("detour", by_detour),
        ListenerDef::new("checks", by_detour),
        ListenerDef::new("idempotent", resend).set("idempotent.key", "JMSMessageID"),
    ];
    let queues = listeners.each_ref().map(|listener| listener.id);
    let listeners = listeners.into_iter().zip(queues);
    let builder = with_database_url(url).listeners(listeners.map(|(it, queue)| it.queue(queue)));
    let app = builder.start().await.unwrap();
    let template = app.template().unwrap().with_receive_timeout(secs(60));
    let run_from = async |queue: &str, round: i32, key: &str| {
        let send = template.to(queue).property("round", round);
        let send = send.property(MESSAGE_KEY, key);
        send.convert_and_send(&1).await.unwrap();
        let done = template.from("done").receive().await.unwrap();
        done.unwrap_or_else(|| panic!("`{queue}` has skipped a round"))
    };

    for queue in queues {
        let passed_on = run_from(queue, ROUNDS, "kept").await;
        let key = passed_on.property::<String>(MESSAGE_KEY).unwrap();
        assert_eq!(key.as_deref(), Some("kept"), "{queue}");

        run_from(queue, 1, &format!("copied from {queue}")).await;
    }
    app.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn handler_that_resends_its_message_runs_every_round() {
    let directory = tempfile::tempdir().unwrap();
    check_rounds(&format!("sqlite:{}/shop.db", directory.path().display())).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs PostgreSQL; run `cargo xtask test-framework`"]
async fn handler_that_resends_its_message_runs_every_round_on_postgres() {
    check_rounds(&Database::shared_postgres().create_unique()).await;
}
