//! Runs the JMS compatibility suite in `java/suite` against Corriere. It is also run against
//! ActiveMQ, to validate the suite itself.

use corriere_tests::java::ActiveMq;

use crate::java::{ProgramOutput, run};
use crate::test_broker::TestBroker;

const POLICIES: &str = include_str!("java/suite/policies.toml");

fn assert_all_passed(min_cases: usize, result: &ProgramOutput) {
    let failed: Vec<&str> = result
        .stdout
        .lines()
        .filter(|line| !line.starts_with("ok "))
        .collect();
    assert!(
        failed.is_empty() && result.status.success(),
        "{}:\n{}\n{}",
        result.status,
        failed.join("\n"),
        result.stderr
    );
    assert!(
        result.stdout.lines().count() >= min_cases,
        "expected at least {min_cases} cases:\n{}",
        result.stdout
    );
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Java and ActiveMQ; run `cargo xtask release-check slow`"]
async fn java_test_suite_passes_against_activemq() {
    let activemq = ActiveMq::start();
    assert_all_passed(
        130,
        &run(
            "suite.CurrentSuite",
            &[activemq.url(), "--peer", "activemq"],
        )
        .await,
    );
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Java and ActiveMQ; run `cargo xtask interop`"]
async fn java_test_suite_passes_against_a_persistent_corriere_broker() {
    let directory = tempfile::tempdir().unwrap();
    let data = format!(
        "data_directory = {:?}\n{POLICIES}",
        directory.path().to_str().unwrap()
    );
    let broker = TestBroker::start("interop-journal", &data).await;
    assert_all_passed(130, &run("suite.CurrentSuite", &[broker.url()]).await);
    let stats = broker.stats("suite.concurrent_connections_share_queue");
    assert_eq!(
        (stats.enqueued, stats.acknowledged, stats.pending),
        (3_200, 3_200, 0),
        "{stats:?}"
    );
    let stats = broker.stats("suite.repeated_rollback_dead_letters");
    assert_eq!(
        (stats.enqueued, stats.acknowledged, stats.dead_lettered),
        (2, 1, 1),
        "{stats:?}"
    );
    broker.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Java and ActiveMQ; run `cargo xtask release-check slow`"]
async fn java_test_suite_passes_against_an_in_memory_broker_with_the_activemq_preset() {
    let broker = TestBroker::start(
        "interop-memory",
        &format!("preset = \"activemq\"\n{POLICIES}"),
    )
    .await;
    assert_all_passed(
        130,
        &run(
            "suite.CurrentSuite",
            &[
                broker.url(),
                "--dead-letters",
                "shared",
                "--priorities",
                "off",
            ],
        )
        .await,
    );
    broker.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Java and ActiveMQ; run `cargo xtask release-check slow`"]
async fn activemq_5_client_passes_its_part_of_the_suite_against_both_brokers() {
    let activemq = ActiveMq::start();
    assert_all_passed(
        30,
        &run("suite.LegacySuite", &[activemq.url(), "--peer", "activemq"]).await,
    );
    activemq.kill();

    let directory = tempfile::tempdir().unwrap();
    let data = format!(
        "data_directory = {:?}\n{POLICIES}",
        directory.path().to_str().unwrap()
    );
    let broker = TestBroker::start("interop-legacy", &data).await;
    assert_all_passed(30, &run("suite.LegacySuite", &[broker.url()]).await);
    broker.stop().await;
}
