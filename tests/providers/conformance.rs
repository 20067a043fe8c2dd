//! Runs the published conformance suite, and generates the guide's capability table from the
//! features that it verifies. The NATS and Kafka providers run the suite in their own crates.

use std::io::{BufRead, BufReader};
use std::process::{Command, Stdio};

use corriere_conformance::{Feature, Suite};
use corriere_tests::process::CloseStdinOnDrop;
use corriere_tests::rabbitmq::free_port;

use crate::peer::Peer;
use crate::scenario::check_table;

const BROKERS: &[(&str, &str)] = &[
    ("Corriere", "tests/providers/features/corriere.txt"),
    ("ActiveMQ", "tests/providers/features/activemq.txt"),
    ("Artemis", "tests/providers/features/artemis.txt"),
    ("PostgreSQL", "providers/postgres/features.txt"),
    ("RabbitMQ", "providers/rabbitmq/features.txt"),
    ("NATS", "providers/nats/features.txt"),
    ("Kafka", "providers/kafka/features.txt"),
];

fn features(broker: &str) -> Vec<Feature> {
    let (_, path) = BROKERS.iter().find(|(name, _)| *name == broker).unwrap();
    let text =
        std::fs::read_to_string(format!("{}/../{path}", env!("CARGO_MANIFEST_DIR"))).unwrap();
    Feature::parse_list(&text).unwrap()
}

#[test]
fn capability_table_lists_the_declared_features() {
    let names: Vec<_> = BROKERS.iter().map(|(name, _)| *name).collect();
    let columns: Vec<_> = names.iter().copied().map(features).collect();
    let mut rows = Vec::new();
    for feature in Feature::ALL {
        let cells: Vec<_> = columns
            .iter()
            .map(|it| {
                if it.contains(feature) {
                    "Yes"
                } else {
                    "**No**"
                }
            })
            .collect();
        rows.push(format!("| {} | {} |", feature.title(), cells.join(" | ")));
    }
    check_table(&names, &rows);
}

#[tokio::test]
async fn wrong_declaration_fails_the_suite() {
    let peer = Peer::vm();
    let report = Suite::new(peer.url(), &[]).only("browser").run().await;
    assert!(
        !report.has_passed() && report.to_string().contains("declare `Browsers`"),
        "{report}"
    );
    assert!(
        !Suite::new("vm://missing", Feature::ALL)
            .only("browser")
            .run()
            .await
            .has_passed()
    );
}

#[tokio::test]
async fn corriere_conforms() {
    for peer in [Peer::vm(), Peer::corriere().await] {
        Suite::new(peer.url(), &features("Corriere"))
            .run()
            .await
            .assert_passed();
    }
}

#[tokio::test]
#[ignore = "needs Java and ActiveMQ; run `cargo xtask interop`"]
async fn activemq_conforms() {
    let url = format!("{}?jms.schedulerSupport=true", Peer::activemq().url());
    Suite::new(&url, &features("ActiveMQ"))
        .run()
        .await
        .assert_passed();
}

#[tokio::test]
#[ignore = "needs RabbitMQ; run `cargo xtask interop`"]
async fn rabbitmq_conforms() {
    Suite::new(Peer::rabbitmq().url(), &features("RabbitMQ"))
        .run()
        .await
        .assert_passed();
}

#[tokio::test]
#[ignore = "needs PostgreSQL; run `cargo xtask interop`"]
async fn postgres_conforms() {
    Suite::new(Peer::postgres().url(), &features("PostgreSQL"))
        .run()
        .await
        .assert_passed();
}

#[tokio::test]
#[ignore = "needs Java and Artemis; run `cargo xtask release-check versions`"]
async fn artemis_conforms() {
    const LAUNCHER: &str = concat!(
        env!("CARGO_MANIFEST_DIR"),
        "/providers/artemis/Artemis.java"
    );
    // The suite needs a dead-letter queue for each queue, which the stock configuration lacks.
    let jars = format!("{}/lib/*", corriere_tests::artemis::home().display());
    let url = format!("tcp://127.0.0.1:{}", free_port());
    let mut java = Command::new("java");
    java.args(["-cp", &jars, LAUNCHER, &url])
        .stdin(Stdio::piped())
        .stdout(Stdio::piped());
    let mut server = CloseStdinOnDrop(java.spawn().unwrap());
    let mut lines = BufReader::new(server.0.stdout.take().unwrap()).lines();
    assert!(
        lines.any(|line| line.unwrap().starts_with("url ")),
        "Artemis failed to start"
    );

    let url = format!("{url}?jms.schedulerSupport=true");
    Suite::new(&url, &features("Artemis"))
        .dead_letter_prefix("DLQ::DLQ.")
        .run()
        .await
        .assert_passed();
}
