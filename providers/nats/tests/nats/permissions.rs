//! Tests users who have exactly the permissions that the guide lists.

use std::time::Duration;

use async_nats::jetstream::consumer::pull;
use async_nats::jetstream::stream::{Config, Stream};
use corriere::observability::HealthStatus;
use corriere::prelude::*;
use corriere_core::Schedule;
use parking_lot::Mutex;

use crate::server::Nats;
use crate::support::{
    assert_fails, connect, consume, native, next_text, or_timeout, publish_raw, send, start,
    wait_for_health, wait_until,
};
use crate::work_queues::{consume_as, group};

const GUIDE: &str = include_str!("../../../../docs/reference/nats.md");

/// The subjects of the guide's worker, each with the user who lacks it.
const REVOKED: [(&str, &str); 4] = [
    ("no_info", "$JS.API.CONSUMER.INFO.TEAM.workers"),
    ("no_pull", "$JS.API.CONSUMER.MSG.NEXT.TEAM.workers"),
    ("no_ack", "$JS.ACK.TEAM.workers.>"),
    ("no_inbox", "_INBOX.>"),
];

/// Returns the guide's text from `start` up to `end`.
fn excerpt(start: &str, end: &str) -> &'static str {
    GUIDE[GUIDE.find(start).unwrap()..]
        .split_once(end)
        .unwrap()
        .0
}

/// Starts a server with the guide's users, and creates the stream and the consumer that they rely
/// on.
async fn start_team_server() -> (Nats, Stream) {
    let lists = excerpt("WORKER = {", "```");
    let mut users = "{ user: admin, password: p }\n".to_owned();
    for name in ["WORKER", "SENDER", "SERVICE"] {
        users += &format!("{{ user: {name}, password: p, permissions: ${name} }}\n");
    }

    let worker = excerpt("WORKER = {", "\n\n").trim_start_matches("WORKER = ");
    for (name, subject) in REVOKED {
        users += &format!(
            "{{ user: {name}, password: p, permissions: {} }}\n",
            worker.replace(subject, "other")
        );
    }

    let config = format!(
        "{lists}\nno_auth_user: admin\nauthorization {{ timeout: 60, users: [\n{users}] }}"
    );
    let nats = Nats::start_with("domain: hub", 1, &config);
    let subjects = vec!["team.>".to_owned()];
    let config = Config {
        name: "TEAM".to_owned(),
        subjects,
        allow_message_schedules: true,
        ..Config::default()
    };
    let stream = native(&nats).await.create_stream(config).await.unwrap();
    let config = pull::Config {
        durable_name: Some("workers".to_owned()),
        filter_subject: "team.jobs.*".to_owned(),
        ack_wait: Duration::from_secs(3),
        ..pull::Config::default()
    };
    or_timeout(stream.create_consumer(config)).await.unwrap();
    (nats, stream)
}

fn url(nats: &Nats, user: &str) -> String {
    format!("{}?jms.userName={user}&jms.password=p", nats.url())
}

fn worker(listener: ListenerDef, dead_letter_queue: &str) -> ListenerDef {
    let listener = listener
        .queue("team.jobs.*")
        .set("consumer_group", "TEAM.workers");
    listener
        .set("dead_letter_queue", dead_letter_queue)
        .set("redelivery.maximum_redeliveries", "0")
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs NATS; run `cargo xtask interop`"]
async fn worker_and_sender_need_only_their_lists_and_each_missing_permission_is_named() {
    static JOBS: Mutex<Vec<(u32, String)>> = Mutex::new(Vec::new());
    async fn run(job: u32, record: NativeRecord) {
        JOBS.lock().push((job, record.subject().to_owned()));
    }

    let (nats, stream) = start_team_server().await;
    let sender = connect(&url(&nats, "SENDER")).await.unwrap();
    send(&sender, "team.jobs.ours", &Message::from_text("1"))
        .await
        .unwrap();
    assert_fails(
        send(&sender, "team.other", &Message::from_text("1")).await,
        "may not publish to `team.other`",
    );
    for (user, subject) in REVOKED {
        for options in ["", "&nats.domain=hub"] {
            let url = url(&nats, user) + options;
            let consumer = async {
                consume_as(&connect(&url).await?, "team.jobs.*", group("TEAM.workers")).await
            };
            let error = Box::pin(consumer).await.unwrap_err().to_string();
            assert!(
                error.contains("may not") && error.contains(subject.trim_end_matches('>')),
                "{user}: {error}"
            );
        }
    }

    let app = start(
        &url(&nats, "WORKER"),
        [worker(ListenerDef::new("jobs", run), "team.failed")],
    )
    .await;
    let jetstream = native(&nats).await;
    for payload in ["no number", "2"] {
        jetstream
            .publish("team.jobs.native", payload.into())
            .await
            .unwrap()
            .await
            .unwrap();
    }
    wait_until(async || {
        stream
            .consumer_info("workers")
            .await
            .unwrap()
            .ack_floor
            .stream_sequence
            >= 3
    })
    .await;
    assert_eq!(
        *JOBS.lock(),
        [
            (1, "team.jobs.ours".to_owned()),
            (2, "team.jobs.native".to_owned())
        ]
    );
    assert_eq!(
        stream
            .get_last_raw_message_by_subject("team.failed")
            .await
            .unwrap()
            .payload,
        "no number"
    );
    wait_for_health(&app, "jobs", HealthStatus::Up).await;

    // The worker may not look at the stream, so it can only say where the culprit is.
    publish_raw(
        &nats,
        b"team.jobs.bad",
        b"NATS/1.0\r\nCity: Li\xe8ge\r\n\r\n",
        b"3",
    )
    .await;
    for _ in 0..20 {
        jetstream
            .publish("team.jobs.native", "4".into())
            .await
            .unwrap()
            .await
            .unwrap();
    }
    wait_until(async || JOBS.lock().len() >= 22).await;
    let health = wait_for_health(&app, "jobs", HealthStatus::Degraded).await;
    assert!(
        health.contains("stream `TEAM`") && health.contains("sequences "),
        "{health}"
    );
    assert!(health.contains("$JS.API.STREAM.MSG.GET.TEAM"), "{health}");
    or_timeout(app.stop()).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs NATS; run `cargo xtask interop`"]
async fn forbidden_dead_letter_queue_degrades_health_while_the_other_messages_flow() {
    static JOBS: Mutex<Vec<u32>> = Mutex::new(Vec::new());
    let (nats, _stream) = start_team_server().await;
    let listener = ListenerDef::new("jobs", async |job: u32| JOBS.lock().push(job));
    let app = start(&url(&nats, "WORKER"), [worker(listener, "team.forbidden")]).await;
    let jetstream = native(&nats).await;
    for payload in ["no number", "1"] {
        jetstream
            .publish("team.jobs.native", payload.into())
            .await
            .unwrap()
            .await
            .unwrap();
    }
    wait_until(async || *JOBS.lock() == [1]).await;
    let health = wait_for_health(&app, "jobs", HealthStatus::Degraded).await;
    assert!(
        health.contains("may not publish to `team.forbidden`"),
        "{health}"
    );
    or_timeout(app.stop()).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs NATS; run `cargo xtask interop`"]
async fn service_requests_subscribes_and_delays_within_its_teams_subjects() {
    let (nats, stream) = start_team_server().await;
    let options = excerpt("nats.topicPrefix=&", "\"");
    let url = format!(
        "{}&jms.createDestinations=false&{options}",
        url(&nats, "SERVICE")
    );
    let double = ListenerDef::new("double", async |number: u32| 2 * number).queue("team.questions");
    let app = start(&url, [double.set("dead_letter_queue", "team.failed")]).await;
    let factory = corriere_core::ConnectionFactory::from_url(&url).unwrap();
    let builder = || JmsTemplate::builder(factory.clone());
    for template in [
        builder().build().unwrap(),
        builder().reply_destination("team.replies").build().unwrap(),
    ] {
        let answer: u32 = or_timeout(template.to("team.questions").convert_send_and_receive(&21))
            .await
            .unwrap();
        assert_eq!(answer, 42);
        or_timeout(template.close()).await.unwrap();
    }
    assert_eq!(
        stream
            .get_last_raw_message_by_subject("team.replies")
            .await
            .unwrap()
            .payload,
        "42"
    );

    let session = connect(&url).await.unwrap();
    let subscriber = consume(&session, "topic://team.news").await.unwrap();
    let mut message = Message::from_text("later");
    Schedule::after(Duration::from_millis(500)).apply_to(&mut message);
    send(&session, "topic://team.news", &message).await.unwrap();
    assert_eq!(next_text(&subscriber).await, "later");
    session.connection().close().await.unwrap();

    publish_raw(
        &nats,
        b"team.questions",
        b"NATS/1.0\r\nCity: Li\xe8ge\r\n\r\n",
        b"3",
    )
    .await;
    wait_until(async || {
        stream
            .get_last_raw_message_by_subject("team.failed")
            .await
            .is_ok()
    })
    .await;
    or_timeout(app.stop()).await;
    // Only the workers' and the listener's consumers remain.
    wait_until(async || stream.get_info().await.unwrap().state.consumer_count == 2).await;
}
