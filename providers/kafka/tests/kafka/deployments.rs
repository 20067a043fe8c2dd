//! What is done stays done: across restarts, failing commits, a lost node and a forgotten group.

use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::time::{Duration, Instant};

use corriere::observability::HealthStatus;
use corriere::prelude::*;
use corriere::service::State;
use parking_lot::Mutex;
use rdkafka::admin::{AdminClient, AdminOptions};
use rdkafka::mocking::{MockCluster, MockCoordinator};
use rdkafka::types::{RDKafkaApiKey, RDKafkaRespErr};

use crate::partitions::fill;
use crate::support::{
    connect, create_topics, native_client, or_timeout, problem, queue, start, url, wait_until,
};

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Kafka; run `cargo xtask interop`"]
async fn restart_behind_a_failing_key_repeats_nothing_and_keeps_the_delay() {
    static CALLS: Mutex<Vec<u32>> = Mutex::new(Vec::new());
    let handler = async |number: u32| -> anyhow::Result<()> {
        CALLS.lock().push(number);
        anyhow::ensure!(number != 0, "down");
        Ok(())
    };
    let listener = ListenerDef::new("gaps", handler).queue("gaps");
    create_topics(&["gaps"], 1).await;
    for numbers in [0..5_000, 5_000..5_010, 5_010..5_020] {
        fill(
            "gaps",
            0,
            numbers
                .clone()
                .map(|number| ((number % 5).to_string(), number)),
        );
        let app = start(
            &url("&jms.redeliveryPolicy.initialRedeliveryDelay=3600000"),
            listener.clone(),
        )
        .await;
        let expected = Vec::from_iter(numbers.filter(|number| *number == 0 || number % 5 != 0));
        wait_until("the other keys are handled", || {
            CALLS.lock().len() >= expected.len()
        })
        .await;
        or_timeout(app.stop()).await;
        let mut calls = std::mem::take(&mut *CALLS.lock());
        calls.sort_unstable();
        assert_eq!(calls, expected);
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Kafka; run `cargo xtask interop`"]
async fn removed_letters_stay_removed_after_kafka_has_forgotten_their_group() {
    static IS_REPAIRED: AtomicBool = AtomicBool::new(false);
    let handler = async |_: u32| {
        if IS_REPAIRED.load(Ordering::Relaxed) {
            Ok(())
        } else {
            Err(ListenerError::dead_letter("down"))
        }
    };
    create_topics(&["quiet", "DLQ.quiet"], 2).await;
    let app = start(
        &url("&kafka.group.id=quiet"),
        ListenerDef::new("quiet", handler).queue("quiet"),
    )
    .await;
    let letters = app
        .service()
        .listener("quiet")
        .unwrap()
        .messages(State::Dead);
    let admin: AdminClient<_> = native_client("admin").create().unwrap();
    let forget_and_count = async |expected: u64| {
        while letters.causes().await.unwrap().messages != expected
            || admin
                .delete_groups(&["quiet.dlq.quiet"], &AdminOptions::new())
                .await
                .unwrap()[0]
                .is_err()
        {
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    };
    fill(
        "quiet",
        0,
        (0..20).map(|number| (number.to_string(), number)),
    );
    or_timeout(forget_and_count(20)).await;
    assert_eq!(
        letters.clone().limit(5).delete().await.unwrap().succeeded,
        5
    );
    or_timeout(forget_and_count(15)).await;
    assert_eq!(letters.clone().delete().await.unwrap().succeeded, 15);
    fill("quiet", 0, [("new".to_owned(), 20)].into_iter());
    or_timeout(forget_and_count(1)).await;
    IS_REPAIRED.store(true, Ordering::Relaxed);
    assert_eq!(letters.clone().retry().await.unwrap().succeeded, 1);
    or_timeout(app.stop()).await;

    // An ordinary consumer sees the letters, and none of the bookmarks.
    let consumer = connect(&url(""))
        .await
        .unwrap()
        .create_consumer(&queue("DLQ.quiet"))
        .await
        .unwrap();
    for _ in 0..21 {
        assert!(
            or_timeout(consumer.receive())
                .await
                .unwrap()
                .unwrap()
                .original_destination()
                .is_some()
        );
    }
    assert!(consumer.receive_no_wait().await.unwrap().is_none());
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Kafka; run `cargo xtask interop`"]
async fn listeners_share_a_group_and_an_instance_id() {
    static HANDLED: AtomicU32 = AtomicU32::new(0);
    let topics = ["static.a", "static.b"];
    create_topics(&topics, 1).await;
    let listener = |(id, topic): (&str, &str)| {
        ListenerDef::new(id, async |_: u32| {
            _ = HANDLED.fetch_add(1, Ordering::Relaxed);
        })
        .queue(topic)
    };
    let listeners = [("a", topics[0]), ("b", topics[1]), ("c", topics[1])].map(listener);
    let url = url("&kafka.group.id=static&kafka.group.instance.id=pod");
    let app = or_timeout(
        Application::without_config()
            .url(&url)
            .listeners(listeners)
            .start(),
    )
    .await
    .unwrap();
    for topic in topics {
        fill(topic, 0, [("key".to_owned(), 1)].into_iter());
    }

    let admin: AdminClient<_> = native_client("admin").create().unwrap();
    wait_until("all three are members at once", || {
        let list = admin
            .inner()
            .fetch_group_list(Some("static"), Duration::from_secs(5));
        list.is_ok_and(|list| {
            list.groups()
                .iter()
                .any(|it| it.state() == "Stable" && it.members().len() == 3)
        })
    })
    .await;
    wait_until("both topics are read", || {
        HANDLED.load(Ordering::Relaxed) == 2
    })
    .await;
    or_timeout(app.stop()).await;
}

/// librdkafka's mock cluster refuses commits, which a real one does only for moments, or behind a
/// slow member.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "waits for timeouts; run `cargo xtask interop`"]
async fn deliveries_pause_while_commits_fail_and_a_stop_waits_for_the_last_one() {
    static HANDLED: Mutex<Vec<u32>> = Mutex::new(Vec::new());
    let cluster = MockCluster::new(1).unwrap();
    cluster.create_topic("unrecorded", 1, 1).unwrap();
    let url = format!(
        "kafka://{}?kafka.session.timeout.ms=60000",
        cluster.bootstrap_servers()
    );
    let listener = ListenerDef::new("paused", async |number: u32| HANDLED.lock().push(number));
    let app = start(&url, listener.queue("unrecorded")).await;
    let template = app.template().unwrap();
    let handle = async |number: u32| {
        template
            .to("unrecorded")
            .convert_and_send(&number)
            .await
            .unwrap();
        wait_until("the record is handled", || HANDLED.lock().contains(&number)).await;
    };
    let refusals = vec![RDKafkaRespErr::RD_KAFKA_RESP_ERR_REBALANCE_IN_PROGRESS; 5_000];
    handle(0).await;
    cluster.request_errors(RDKafkaApiKey::OffsetCommit, &refusals);
    template
        .to("unrecorded")
        .convert_and_send(&1)
        .await
        .unwrap();
    wait_until("the listener says so", || {
        problem(&app, "paused").is_some_and(|it| it.contains("have paused"))
    })
    .await;
    template
        .to("unrecorded")
        .convert_and_send(&2)
        .await
        .unwrap();
    tokio::time::sleep(Duration::from_secs(1)).await;
    assert!(!HANDLED.lock().contains(&2));
    cluster.clear_request_errors(RDKafkaApiKey::OffsetCommit);
    handle(3).await;
    assert_eq!(*HANDLED.lock(), [0, 1, 2, 3]);

    // Commits are 100 ms apart, so these last for 4 s or more.
    let began = Instant::now();
    cluster.request_errors(RDKafkaApiKey::OffsetCommit, &refusals[..40]);
    or_timeout(app.stop()).await;
    assert!(
        began.elapsed() > Duration::from_secs(3),
        "the stop has not waited for the commit"
    );
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "waits for timeouts; run `cargo xtask release-check slow`"]
async fn listener_stays_ready_while_the_cluster_replaces_its_coordinator_and_leader() {
    static HANDLED: AtomicU32 = AtomicU32::new(0);
    let cluster = MockCluster::new(3).unwrap();
    cluster.create_topic("spare", 1, 3).unwrap();
    let move_to = |node: i32| {
        cluster
            .coordinator(MockCoordinator::Group("spare".to_owned()), node)
            .unwrap();
        cluster.partition_leader("spare", 0, Some(node)).unwrap();
    };
    move_to(1);
    let listener = ListenerDef::new("spare", async |number: u32| {
        HANDLED.store(number, Ordering::Relaxed);
    });
    let app = start(
        &format!(
            "kafka://{}?kafka.group.id=spare",
            cluster.bootstrap_servers()
        ),
        listener.queue("spare"),
    )
    .await;
    let handle = async |number: u32| {
        app.template()
            .unwrap()
            .to("spare")
            .convert_and_send(&number)
            .await
            .unwrap();
        wait_until("the record is handled", || {
            HANDLED.load(Ordering::Relaxed) == number
        })
        .await;
    };
    let watch = async |seconds: u32| {
        for _ in 0..seconds {
            tokio::time::sleep(Duration::from_secs(1)).await;
            let report = app.health().readiness().await;
            assert_ne!(
                report.components["listeners.spare"].status,
                HealthStatus::Down,
                "{report:?}"
            );
        }
    };
    handle(1).await;
    watch(5).await;
    cluster.broker_down(1).unwrap();
    watch(18).await;
    assert!(problem(&app, "spare").is_some());
    move_to(2);
    handle(2).await;
    or_timeout(app.stop()).await;
}
