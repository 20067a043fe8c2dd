//! Sends generated odd names, strings, encodings and frames to ActiveMQ and to Corriere, and
//! compares the outcomes.
//!
//! `Tolerance.java` generates the cases. The differences that it finds must be exactly those that
//! the compatibility page lists. `CORRIERE_SEED` sets the random seed.

use std::collections::BTreeSet;
use std::process::Command;
use std::time::SystemTime;

use corriere::broker::BrokerAccess;
use corriere_tests::application_helpers::start_application;
use corriere_tests::java;
use corriere_tests::random::env_u64;

use crate::external::output_of;

const COMPATIBILITY_PAGE: &str = include_str!("../../docs/broker/activemq-compatibility.md");

/// Returns the first column of the table of odd input.
fn documented_differences() -> BTreeSet<&'static str> {
    let (_, section) = COMPATIBILITY_PAGE.split_once("## Odd input").unwrap();
    let table = section
        .lines()
        .skip_while(|line| !line.starts_with("| ---"))
        .skip(1);
    table
        .map_while(|row| Some(row.strip_prefix("| ")?.split_once(" | ")?.0))
        .collect()
}

async fn compare(default_seed: u64, rounds: u32) {
    let seed = env_u64("CORRIERE_SEED").unwrap_or(default_seed);
    println!("CORRIERE_SEED={seed}");
    let config = format!(
        "[broker]\nname = 'tolerance-{rounds}'\nlisten = ['tcp://127.0.0.1:0', 'stomp://127.0.0.1:0']"
    );
    let app = start_application(&config).await;
    let [openwire, stomp] = app.listen_urls().try_into().unwrap();
    let arguments = [
        openwire,
        stomp,
        seed.cast_signed().to_string(),
        rounds.to_string(),
    ];

    // The run is too short for the optimising compiler to earn its CPU time.
    let mut command = Command::new("java");
    command
        .arg("-XX:TieredStopAtLevel=1")
        .args(java::command("Tolerance", &arguments).get_args());
    let output = output_of(&command);
    assert!(!output.contains("unexpected "), "{output}");

    let found: BTreeSet<_> = output
        .lines()
        .filter_map(|line| line.strip_prefix("listed "))
        .collect();
    assert_eq!(found, documented_differences());
    app.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Java and ActiveMQ; run `cargo xtask interop`"]
async fn odd_input_is_treated_as_by_activemq() {
    compare(1, 1).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Java and ActiveMQ; run `cargo xtask release-check slow`"]
async fn many_rounds_of_odd_input_find_no_further_difference_from_activemq() {
    compare(SystemTime::UNIX_EPOCH.elapsed().unwrap().as_secs(), 8).await;
}
