//! Users who have exactly the permissions that the guide lists.

use std::sync::atomic::{AtomicU32, Ordering};

use corriere::observability::HealthStatus;
use corriere::prelude::*;
use corriere_core::provider::{Cursor, LagGauge};
use corriere_core::{ConsumerOptions, Destination};
use rdkafka::Message as _;

use crate::acls::grant;
use crate::support::{
    connect, create_topics, native_reader, next_text, or_timeout, problem, queue, send, start, url,
    url_of, wait_for_lag, wait_until,
};

const GUIDE: &str = include_str!("../../../../docs/reference/kafka.md");

/// Grants `user` the permissions in the guide's row for `task`, with `names` in place of its
/// placeholders.
fn grant_listed(user: &str, task: &str, names: &[(&str, &str)]) {
    let row = GUIDE
        .lines()
        .find_map(|line| line.strip_prefix(&format!("| {task} |")))
        .unwrap();
    for permission in row.split('`').skip(1).step_by(2) {
        grant(
            user,
            &names
                .iter()
                .fold(permission.to_owned(), |text, (from, to)| {
                    text.replace(from, to)
                }),
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Kafka; run `cargo xtask interop`"]
async fn pure_consumer_needs_only_the_acls_of_a_native_one() {
    static HANDLED: AtomicU32 = AtomicU32::new(0);
    grant_listed(
        "reader",
        "Consume a queue or a named subscription",
        &[("TOPIC", "feed"), ("GROUP", "readers")],
    );
    create_topics(&["feed"], 1).await;
    let count = async |_: u32| _ = HANDLED.fetch_add(1, Ordering::Relaxed);
    let listener = ListenerDef::new("reader", count)
        .queue("feed")
        .set("consumer_group", "readers");
    let app = start(&url_of("reader"), listener).await;
    let session = connect(&url_of("reader")).await.unwrap();
    let subscriber = session
        .create_consumer(&Destination::topic("feed").unwrap())
        .await
        .unwrap();

    let error = send(&session, "feed", "1").await.unwrap_err().to_string();
    assert!(
        error.contains("permission WRITE on the topic `feed`"),
        "{error}"
    );
    send(&connect(&url("")).await.unwrap(), "feed", "2")
        .await
        .unwrap();
    assert_eq!(next_text(&subscriber).await, "2");
    wait_until("the record is handled", || {
        HANDLED.load(Ordering::Relaxed) == 1
    })
    .await;
    wait_for_lag("feed", 0).await;
    assert!(session.connection().is_open());
    wait_until("the listener is healthy", || {
        problem(&app, "reader").is_none()
    })
    .await;
    or_timeout(app.stop()).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Kafka; run `cargo xtask interop`"]
async fn refusal_names_the_resource_and_the_permission() {
    for permission in [
        "READ topic open",
        "DESCRIBE topic listed",
        "WRITE topic absent",
        "READ group strangers",
    ] {
        grant("stranger", permission);
    }

    create_topics(&["open", "listed", "hidden"], 1).await;
    let session = connect(&url_of("stranger")).await.unwrap();
    let receive = async |name: &str, group: &str| {
        let options = ConsumerOptions::default().with_cursor(Cursor::default().with_group(group));
        session
            .create_consumer_with(&queue(name), &options)
            .await?
            .receive()
            .await
            .map(drop)
    };
    for (result, expected) in [
        (
            or_timeout(receive("hidden", "strangers")).await,
            "READ on the topic `hidden`",
        ),
        (
            or_timeout(receive("listed", "strangers")).await,
            "READ on the topic `listed`",
        ),
        (
            or_timeout(receive("open", "others")).await,
            "READ on the group `others`",
        ),
        (
            send(&session, "hidden", "m").await,
            "WRITE on the topic `hidden`",
        ),
        (
            send(&session, "open", "m").await,
            "WRITE on the topic `open`",
        ),
        (
            send(&session, "absent", "m").await,
            "CREATE on the topic `absent`",
        ),
        (
            session.create_temporary_queue().await.map(drop),
            "`reply_destination`",
        ),
    ] {
        let error = result.unwrap_err().to_string();
        assert!(error.contains(expected), "{error}");
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Kafka; run `cargo xtask interop`"]
async fn instances_of_a_team_work_within_its_prefix_and_create_nothing() {
    let names = [
        ("TOPIC", "team.*"),
        ("GROUP", "team.*"),
        ("REPLIES", "team.*"),
    ];
    for task in [
        "Consume a queue or a named subscription",
        "Send, reply or dead-letter",
        "Request with `reply_destination`",
    ] {
        grant_listed("team", task, &names);
    }

    create_topics(
        &["team.questions", "team.answers", "team.questions.failed"],
        1,
    )
    .await;
    let start_instance = async || {
        let halve = async |number: u32| match number % 2 {
            0 => Ok(number / 2),
            _ => Err(ListenerError::dead_letter("odd")),
        };
        let builder = Application::without_config()
            .set("connection_factories.main.url", url_of("team"))
            .set("templates.jms_template.reply_destination", "team.answers")
            .set(
                "listener_containers.default.consumer_group",
                "team.{listener}",
            )
            .set(
                "listener_containers.default.dead_letter_queue",
                "{destination}.failed",
            )
            .listeners([ListenerDef::new("halve", halve).queue("team.questions")]);
        or_timeout(builder.start()).await.unwrap()
    };
    let apps = [start_instance().await, start_instance().await];
    let ask = async |app: &Application, number: u32| {
        app.template()
            .unwrap()
            .to("team.questions")
            .convert_send_and_receive::<_, u32>(&number)
            .await
    };
    for round in 0..5 {
        let (first, second) = tokio::join!(ask(&apps[0], 4 * round), ask(&apps[1], 4 * round + 2));
        assert_eq!(
            (first.unwrap(), second.unwrap()),
            (2 * round, 2 * round + 1)
        );
    }

    assert!(matches!(
        ask(&apps[1], 7).await,
        Err(TemplateError::ResponderFailed { .. })
    ));
    let letters = native_reader("team.questions.failed");
    assert_eq!(
        or_timeout(letters.recv()).await.unwrap().payload(),
        Some(&b"7"[..])
    );

    for app in apps {
        wait_until("the listener is healthy", || {
            problem(&app, "halve").is_none()
        })
        .await;
        or_timeout(app.stop()).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Kafka; run `cargo xtask interop`"]
async fn refused_dead_letter_degrades_health_until_the_permission_is_granted() {
    static HANDLED: AtomicU32 = AtomicU32::new(0);
    grant("latecomer", "READ topic late");
    grant("latecomer", "READ group corriere.queue.late");
    create_topics(&["late", "DLQ.late"], 1).await;
    let count = async |_: u32| _ = HANDLED.fetch_add(1, Ordering::Relaxed);
    let eager = format!(
        "{}&kafka.partition.assignment.strategy=range",
        url_of("latecomer")
    );
    let app = start(&eager, ListenerDef::new("late", count).queue("late")).await;
    let session = connect(&url("")).await.unwrap();
    send(&session, "late", "not a number").await.unwrap();
    let is_stuck = || problem(&app, "late").is_some_and(|it| it.contains("cannot dead-letter"));
    wait_until("the letter is stuck", is_stuck).await;
    let health = app
        .health()
        .readiness()
        .await
        .components
        .remove("listeners.late")
        .unwrap();
    assert_eq!(health.status, HealthStatus::Degraded);
    assert!(
        health
            .detail
            .as_ref()
            .unwrap()
            .contains("WRITE on the topic `DLQ.late`"),
        "{health:?}"
    );
    send(&session, "late", "1").await.unwrap();
    wait_until("a later record is handled", || {
        HANDLED.load(Ordering::Relaxed) == 1
    })
    .await;

    // The letter must not keep its partition from moving. An eager rebalance revokes every
    // partition.
    let second = start(&eager, ListenerDef::new("late", count).queue("late")).await;
    wait_until("the second has begun to join", || {
        LagGauge::all()
            .iter()
            .filter(|(destination, ..)| destination.name() == "late")
            .count()
            == 2
    })
    .await;
    send(&session, "late", "2").await.unwrap();
    wait_until("the rebalance is complete", || {
        HANDLED.load(Ordering::Relaxed) == 2
    })
    .await;
    or_timeout(second.stop()).await;

    grant("latecomer", "WRITE topic DLQ.late");
    let letters = native_reader("DLQ.late");
    assert_eq!(
        or_timeout(letters.recv()).await.unwrap().payload(),
        Some(&b"not a number"[..])
    );
    wait_until("the listener is healthy", || {
        problem(&app, "late").is_none()
    })
    .await;
    or_timeout(app.stop()).await;
}
