//! Which missing streams the provider creates, and which it leaves to their owners.

use corriere::observability::HealthStatus;
use corriere::prelude::*;
use corriere::service::State;
use corriere_core::Message;

use crate::server::Nats;
use crate::support::{
    assert_fails, connect, consume, destination, native, next_text, or_timeout, send, start,
    wait_for_health, wait_until,
};

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs NATS; run `cargo xtask interop`"]
async fn deleted_queue_is_left_to_its_owner_but_a_dead_letter_queue_returns() {
    let nats = Nats::start(1, "");
    let jetstream = native(&nats).await;
    let rejects = async |_: u32| Err::<(), _>(ListenerError::dead_letter("no"));
    let app = start(&nats.url(), [ListenerDef::new("q", rejects).queue("q")]).await;
    let template = app.template().unwrap();
    template.to("q").convert_and_send(&1).await.unwrap();
    wait_until(async || {
        app.service()
            .listener("q")
            .unwrap()
            .messages(State::Dead)
            .causes()
            .await
            .unwrap()
            .messages
            == 1
    })
    .await;
    jetstream
        .delete_stream(jetstream.stream_by_subject("DLQ.q").await.unwrap())
        .await
        .unwrap();

    let config = jetstream
        .get_stream("corriere-queue-q")
        .await
        .unwrap()
        .cached_info()
        .config
        .clone();
    jetstream.delete_stream("corriere-queue-q").await.unwrap();
    assert_fails(
        or_timeout(template.to("q").convert_and_send(&2)).await,
        "has been deleted on NATS",
    );
    wait_until(async || {
        wait_for_health(&app, "q", HealthStatus::Down)
            .await
            .contains("has been deleted on NATS")
    })
    .await;
    assert!(jetstream.get_stream("corriere-queue-q").await.is_err());

    jetstream.create_stream(config).await.unwrap();
    template.to("q").convert_and_send(&3).await.unwrap();
    wait_until(async || jetstream.stream_by_subject("DLQ.q").await.is_ok()).await;
    or_timeout(app.stop()).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs NATS; run `cargo xtask interop`"]
async fn answer_to_a_missing_queue_is_dropped_and_creates_nothing() {
    let nats = Nats::start(1, "");
    let app = start(
        &nats.url(),
        [ListenerDef::new("echo", async |number: u32| number).queue("questions")],
    )
    .await;
    let session = connect(&nats.url()).await.unwrap();
    let answers = consume(&session, "answers").await.unwrap();
    for (text, reply_to) in [("1", "gone"), ("2", "answers")] {
        let mut request = Message::from_text(text);
        request.headers_mut().reply_to = Some(destination(reply_to));
        send(&session, "questions", &request).await.unwrap();
    }

    assert_eq!(next_text(&answers).await, "2");
    assert_eq!(
        app.service()
            .listener("echo")
            .unwrap()
            .messages(State::Dead)
            .causes()
            .await
            .unwrap()
            .messages,
        0
    );

    for subject in ["gone", "DLQ.questions"] {
        assert!(
            native(&nats)
                .await
                .stream_by_subject(subject)
                .await
                .is_err(),
            "{subject}"
        );
    }
    or_timeout(app.stop()).await;
}
