//! Tests for the totals that `order_pipeline` reports at the end of a run.

use std::collections::{BTreeMap, BTreeSet};

use corriere_tests::short_or_full;

use crate::expected::{invalid_counts_by_category, invalid_orders, northwind_dir, valid_orders};
use crate::program::{Output, Program};

fn run(arguments: &[&str]) -> Output {
    Program::start("order_pipeline", arguments).wait()
}

#[test]
fn every_sample_order_becomes_an_email_or_a_dead_letter() {
    let output = run(&["--json", "--outbox", "outbox"]);
    assert_eq!(output.code, Some(0), "{output:?}");
    let json = output.json();
    assert_eq!(
        (json.orders, json.emails, json.dead_letters),
        (320, 300, 20)
    );
    assert_eq!(json.redeliveries, 0);
    assert!(json.seconds > 0.0);
    assert!(
        (json.orders_per_s * json.seconds - 320.0).abs() < 1e-6,
        "{json:?}"
    );

    let expected: BTreeSet<_> = valid_orders()
        .iter()
        .map(|row| format!("order-{}.eml", row["order_id"]))
        .collect();
    let names: BTreeSet<_> = output
        .files("outbox")
        .into_iter()
        .map(|(name, _)| name)
        .collect();
    assert_eq!(expected.len(), 300);
    assert_eq!(names, expected);
}

#[test]
fn dead_letter_categories_match_those_documented_for_the_sample_data() {
    assert_eq!(invalid_orders().len(), 20);
    let output = run(&["--sink", "count"]);
    assert_eq!(output.code, Some(0), "{output:?}");
    let reasons: BTreeMap<_, _> = output
        .stdout
        .lines()
        .filter_map(|line| line.strip_prefix("  ")?.rsplit_once(' '))
        .map(|(reason, count)| (reason.trim().to_owned(), count.parse::<u64>().unwrap()))
        .collect();
    assert_eq!(reasons, invalid_counts_by_category());
    assert!(reasons.len() >= 8);
}

#[test]
fn each_repetition_of_the_input_creates_distinct_orders() {
    let rounds: u64 = short_or_full(2, 3);
    let output = run(&[
        "--json",
        "--outbox",
        "outbox",
        "--repeat",
        &rounds.to_string(),
    ]);
    assert_eq!(output.code, Some(0), "{output:?}");
    let json = output.json();
    assert_eq!(
        (json.orders, json.emails, json.dead_letters),
        (320 * rounds, 300 * rounds, 20 * rounds)
    );
    assert_eq!(output.files("outbox").len() as u64, 300 * rounds);
}

#[test]
fn emails_are_counted_but_not_written_to_files_if_the_sink_option_is_count() {
    let output = run(&["--json", "--outbox", "outbox", "--sink", "count"]);
    assert_eq!(output.code, Some(0), "{output:?}");
    assert_eq!(output.json().emails, 300);
    assert!(!output.directory.path().join("outbox").exists());
}

#[test]
#[ignore = "needs the Northwind orders in `CORRIERE_ORDERS_DIR`"]
fn every_order_in_the_northwind_data_set_is_processed() {
    let folder = northwind_dir();
    let orders = folder
        .join("orders.csv")
        .into_os_string()
        .into_string()
        .unwrap();
    let lines = folder
        .join("order_lines.csv")
        .into_os_string()
        .into_string()
        .unwrap();
    let output = run(&[
        "--json", "--outbox", "outbox", "--orders", &orders, "--lines", &lines,
    ]);
    assert_eq!(output.code, Some(0), "{output:?}");
    let json = output.json();
    assert_eq!(json.orders, json.emails + json.dead_letters);
    assert_eq!(output.files("outbox").len() as u64, json.emails);
    assert!(json.emails > 0);
}

#[test]
fn default_output_mentions_invalid_orders_and_the_outbox_path() {
    let output = run(&[]);
    assert_eq!(output.code, Some(0), "{output:?}");
    assert!(
        output.stderr.contains("20 of them are invalid on purpose"),
        "{output:?}"
    );
    let (_, outbox) = output.stdout.split_once("The e-mails are in ").unwrap();
    assert_eq!(std::fs::read_dir(outbox.trim_end()).unwrap().count(), 300);
}
