//! Tests a running consumer while an operator resets, deletes or recreates what it reads.

use async_nats::jetstream::AckKind;
use async_nats::jetstream::consumer::{DeliverPolicy, pull};
use async_nats::jetstream::stream::{Config, RetentionPolicy};
use corriere::observability::HealthStatus;
use corriere::prelude::*;
use corriere::service::State;
use futures_util::StreamExt;
use tokio::sync::{Semaphore, mpsc};

use crate::server::Nats;
use crate::support::{
    connect, native, next, next_text, or_timeout, send, start, wait_for_health, wait_until,
};
use crate::work_queues::{consume_as, group};

fn team(retention: RetentionPolicy) -> Config {
    Config {
        name: "TEAM".to_owned(),
        subjects: vec!["team.>".to_owned()],
        retention,
        ..Config::default()
    }
}

fn workers(deliver_policy: DeliverPolicy) -> pull::Config {
    pull::Config {
        durable_name: Some("workers".to_owned()),
        filter_subject: "team.jobs".to_owned(),
        deliver_policy,
        ..pull::Config::default()
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs NATS; run `cargo xtask interop`"]
async fn retry_after_a_reset_is_not_taken_for_an_acknowledged_message() {
    let nats = Nats::start(1, "");
    let jetstream = native(&nats).await;
    let stream = jetstream.create_stream(team(RetentionPolicy::Limits));
    let stream = stream.await.unwrap();
    let other = stream.create_consumer(workers(DeliverPolicy::All));
    let other = other.await.unwrap();
    let session = connect(&nats.url()).await.unwrap();
    let queue = "team.jobs?consumer.prefetchSize=0";
    let consumer = consume_as(&session, queue, group("TEAM.workers"));
    let consumer = consumer.await.unwrap();
    let job = Message::from_text("job");
    send(&session, "team.jobs", &job).await.unwrap();
    next(&consumer).await.acknowledge().await.unwrap();
    wait_until(async || other.get_info().await.unwrap().num_ack_pending == 0).await;

    // Another process gets the first delivery of the replay, and fails.
    let reset = serde_json::json!({ "seq": 1 });
    let reset = jetstream.request("CONSUMER.RESET.TEAM.workers", &reset);
    let reset: serde_json::Value = reset.await.unwrap();
    assert!(reset.get("error").is_none(), "{reset}");
    let mut batch = other.batch().max_messages(1).messages().await.unwrap();
    let failed = or_timeout(batch.next()).await.unwrap().unwrap();
    failed.ack_with(AckKind::Nak(None)).await.unwrap();

    assert_eq!(next_text(&consumer).await, "job");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs NATS; run `cargo xtask release-check slow`"]
async fn new_message_of_a_recreated_stream_is_not_taken_for_a_held_one() {
    static RELEASE: Semaphore = Semaphore::const_new(0);
    let nats = Nats::start(1, "");
    let jetstream = native(&nats).await;
    let create = async || {
        let stream = jetstream.create_stream(team(RetentionPolicy::WorkQueue));
        let stream = stream.await.unwrap();
        let consumer = stream.create_consumer(workers(DeliverPolicy::All));
        consumer.await.unwrap()
    };
    let publish = async |number: &'static str| {
        let sent = jetstream.publish("team.jobs", number.into()).await;
        sent.unwrap().await.unwrap();
    };
    create().await;
    let (sender, mut started) = mpsc::unbounded_channel();
    let handler = move |number: u32| {
        _ = sender.send(number);
        async { drop(RELEASE.acquire().await) }
    };
    let listener = ListenerDef::new("jobs", handler)
        .queue("team.jobs")
        .set("consumer_group", "TEAM.workers")
        .set("concurrency", "2-2");
    let app = start(&nats.url(), [listener]).await;
    publish("1").await;
    assert_eq!(or_timeout(started.recv()).await, Some(1));

    jetstream.delete_stream("TEAM").await.unwrap();
    let consumer = create().await;
    publish("2").await;
    wait_until(async || consumer.get_info().await.unwrap().num_pending == 0).await;
    // The delivery is on its way by now, and a round trip later it has arrived.
    consumer.get_info().await.unwrap();
    RELEASE.close();
    assert_eq!(or_timeout(started.recv()).await, Some(2));
    or_timeout(app.stop()).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs NATS; run `cargo xtask interop`"]
async fn deleted_consumer_is_left_to_its_operator_if_a_new_one_would_replay() {
    let nats = Nats::start(1, "");
    let jetstream = native(&nats).await;
    let create_stream = || jetstream.create_stream(team(RetentionPolicy::Limits));
    let stream = create_stream().await.unwrap();
    let (sender, mut handled) = mpsc::unbounded_channel();
    let handler = move |number: u32| std::future::ready(_ = sender.send(number));
    let listener = ListenerDef::new("jobs", handler)
        .queue("team.jobs")
        .set("consumer_group", "TEAM.workers")
        .set("maximum_recovery_interval", "1s");
    let app = start(&nats.url(), [listener]).await;
    let template = app.template().unwrap();
    for number in 1..=2 {
        let sent = template.convert_and_send_to("team.jobs", &number);
        sent.await.unwrap();
        assert_eq!(or_timeout(handled.recv()).await, Some(number));
    }

    stream.delete_consumer("workers").await.unwrap();
    wait_until(async || {
        assert!(handled.is_empty(), "the stream is being replayed");
        let health = format!("{:?}", app.health().readiness().await);
        health.contains("would replay the stream")
    })
    .await;
    let replay = workers(DeliverPolicy::ByStartSequence { start_sequence: 2 });
    stream.create_consumer(replay).await.unwrap();
    assert_eq!(or_timeout(handled.recv()).await, Some(2));
    wait_for_health(&app, "jobs", HealthStatus::Up).await;

    jetstream.delete_stream("TEAM").await.unwrap();
    create_stream().await.unwrap();
    template.convert_and_send_to("team.jobs", &3).await.unwrap();
    assert_eq!(or_timeout(handled.recv()).await, Some(3));

    // An interest stream replays nothing, and drops messages while it has no consumer.
    jetstream.delete_stream("TEAM").await.unwrap();
    let stream = jetstream.create_stream(team(RetentionPolicy::Interest));
    let stream = stream.await.unwrap();
    wait_until(async || stream.consumer_info("workers").await.is_ok()).await;
    template.convert_and_send_to("team.jobs", &4).await.unwrap();
    assert_eq!(or_timeout(handled.recv()).await, Some(4));
    stream.delete_consumer("workers").await.unwrap();
    wait_until(async || stream.consumer_info("workers").await.is_ok()).await;
    or_timeout(app.stop()).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs NATS; run `cargo xtask interop`"]
async fn stream_with_interest_retention_keeps_the_first_job_and_its_dead_letter() {
    let nats = Nats::start(1, "");
    let jetstream = native(&nats).await;
    let stream = jetstream.create_stream(team(RetentionPolicy::Interest));
    let stream = stream.await.unwrap();
    let rejects = async |_: u32| Err::<(), _>(ListenerError::dead_letter("no"));
    let listener = ListenerDef::new("jobs", rejects)
        .queue("team.jobs")
        .set("dead_letter_queue", "team.failed");
    let app = start(&nats.url(), [listener]).await;
    let state = async || stream.get_info().await.unwrap().state;
    assert_eq!(state().await.consumer_count, 1, "a job would be dropped");
    let template = app.template().unwrap();
    template.convert_and_send_to("team.jobs", &1).await.unwrap();
    // The letter is the second message, and the job is acknowledged after it.
    wait_until(async || state().await.first_sequence >= 2).await;
    assert_eq!(state().await.messages, 1);

    let letters = app
        .service()
        .listener("jobs")
        .unwrap()
        .messages(State::Dead);
    assert_eq!(letters.causes().await.unwrap().messages, 1);
    letters.delete().await.unwrap();
    wait_until(async || state().await.messages == 0).await;
    or_timeout(app.stop()).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs NATS; run `cargo xtask interop`"]
async fn stream_with_interest_retention_keeps_a_dead_letter_although_it_is_slow_to_answer() {
    let nats = Nats::start(1, r#"mappings { "$JS.API.STREAM.INFO.TEAM": "slow" }"#);
    let jetstream = native(&nats).await;
    let client = jetstream.client();
    let config = serde_json::to_vec(&team(RetentionPolicy::Interest)).unwrap();
    let info = client.request("$JS.API.STREAM.CREATE.TEAM", config.into());
    let info = info.await.unwrap().payload;
    let mut requests = client.subscribe("slow").await.unwrap();
    client.flush().await.unwrap();
    tokio::spawn(async move {
        while let Some(request) = requests.next().await {
            tokio::time::sleep(secs(3)).await;
            let reply = request.reply.unwrap();
            client.publish(reply, info.clone()).await.unwrap();
        }
    });

    let rejects = async |_: u32| Err::<(), _>(ListenerError::dead_letter("no"));
    let listener = ListenerDef::new("jobs", rejects)
        .queue("team.jobs")
        .set("dead_letter_queue", "team.failed");
    let app = start(&nats.url(), [listener]).await;
    let template = app.template().unwrap();
    template.convert_and_send_to("team.jobs", &1).await.unwrap();
    let state = async || jetstream.streams().next().await.unwrap().unwrap().state;
    wait_until(async || state().await.first_sequence >= 2).await;
    assert_eq!(state().await.messages, 1);
    or_timeout(app.stop()).await;
}
