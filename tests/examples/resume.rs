//! Tests that the pipeline resumes from its data directory after the previous run completed, was
//! shut down or crashed.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;
use std::thread;
use std::time::Duration;

use corriere_templates::{JsonConverter, MessageConverter};
use corriere_tests::random::{Random, env_u64};
use corriere_tests::short_or_full;
use mailparse::MailHeaderMap;
use serde::Deserialize;
use tempfile::TempDir;

use crate::dead_letters;
use crate::expected::{invalid_counts_by_category, invalid_orders, valid_orders};
use crate::program::{Output, Program};

/// The number of invalid orders in the sample data.
const INVALID: u64 = 20;
const VALID: u64 = 300;

fn start(directory: TempDir, arguments: &[&str]) -> Program {
    let durable = ["--data", "data", "--outbox", "outbox"];
    Program::start_in(directory, "order_pipeline", durable.iter().chain(arguments))
}

fn run(directory: TempDir, arguments: &[&str]) -> Output {
    start(directory, arguments).wait()
}

/// Returns the lines of the printed summary that hold totals across all runs. Per-run figures, such
/// as the elapsed time, are omitted.
fn totals(output: &Output) -> Vec<&str> {
    let per_run = ["redeliveries", "seconds", "orders per second"];
    output
        .stdout
        .lines()
        .filter(|line| per_run.iter().all(|name| !line.starts_with(name)))
        .collect()
}

#[test]
fn rerun_after_completion_publishes_nothing_and_reports_same_totals() {
    let rounds: u64 = short_or_full(1, 2);
    let repeat = rounds.to_string();
    let first = run(tempfile::tempdir().unwrap(), &["--repeat", &repeat]);
    assert_eq!(first.code, Some(0), "{first:?}");
    let expected: Vec<_> = totals(&first).into_iter().map(str::to_owned).collect();
    assert!(
        expected[0].ends_with(&format!(" {}", 320 * rounds)),
        "{expected:?}"
    );
    fs::remove_dir_all(first.directory.path().join("outbox")).unwrap();

    let second = run(first.directory, &["--repeat", &repeat]);
    assert_eq!(second.code, Some(0), "{second:?}");
    assert_eq!(totals(&second), expected);
    assert_eq!(second.files("outbox"), []);
    let third = run(second.directory, &["--repeat", &repeat, "--json"]);
    let json = third.json();
    assert_eq!(
        (
            json.orders,
            json.emails,
            json.dead_letters,
            json.redeliveries
        ),
        (320 * rounds, 300 * rounds, 20 * rounds, 0)
    );
    assert!(json.orders_per_s.abs() < f64::EPSILON, "{json:?}");
}

#[test]
fn startup_fails_without_modifying_a_data_directory_created_for_different_input() {
    let first = run(tempfile::tempdir().unwrap(), &[]);
    assert_eq!(first.code, Some(0), "{first:?}");
    let other = run(first.directory, &["--repeat", "2"]);
    assert_eq!(other.code, Some(1), "{other:?}");
    assert!(
        other
            .stderr
            .contains("the data directory was created for different input: found 320 orders"),
        "{other:?}"
    );
    assert_eq!(other.stdout, "");
    let again = run(other.directory, &["--json"]);
    assert_eq!(again.code, Some(0), "{again:?}");
    assert_eq!(again.json().orders, 320);
}

#[test]
fn pipeline_fails_to_start_if_its_data_directory_is_in_use() {
    let directory = tempfile::tempdir().unwrap();
    let data = directory.path().join("data");
    let data = data.to_str().unwrap();
    let mut first = start(directory, &["--repeat", "1000000"]);
    first.wait_until(|program| program.count_files("outbox") > 10);
    let second = Program::start("order_pipeline", ["--data", data]).wait();
    assert_eq!(second.code, Some(1), "{second:?}");
    assert!(second.stderr.contains("order_pipeline: "), "{second:?}");
    assert_eq!(second.stdout, "");
    first.kill();
}

#[cfg(unix)]
#[test]
fn temporary_data_directory_is_removed_on_exit() {
    let directory = tempfile::tempdir().unwrap();
    let temporary = directory.path().join("tmp");
    fs::create_dir(&temporary).unwrap();
    let environment = [("TMPDIR", temporary.to_str().unwrap())];
    let output = Program::start_with(
        directory,
        "order_pipeline",
        ["--sink", "count"],
        &environment,
    )
    .wait();
    assert_eq!(output.code, Some(0), "{output:?}");
    assert!(
        output
            .stdout
            .contains("temporary (use `--data DIR` to keep it)"),
        "{output:?}"
    );
    assert_eq!(fs::read_dir(temporary).unwrap().count(), 0);
}

#[cfg(unix)]
#[test]
fn pipeline_resumes_after_sigterm() {
    let rounds = short_or_full(3, 5);
    let repeat = rounds.to_string();
    let mut program = start(tempfile::tempdir().unwrap(), &["--repeat", &repeat]);
    program.wait_until(|program| program.count_files("outbox") > 100);
    program.signal("TERM");
    let output = program.wait();
    assert_eq!(output.code, Some(1), "{output:?}");
    let output = run(output.directory, &["--repeat", &repeat, "--json"]);
    assert_all_done(&output, rounds);
}

#[test]
#[ignore = "depends on process timing; run `cargo xtask soak`"]
fn killing_the_pipeline_at_random_times_neither_loses_nor_duplicates_orders() {
    let seed = env_u64("CORRIERE_SEED").unwrap_or(1);
    let kills = env_u64("CORRIERE_KILLS").unwrap_or(20);
    println!("to reproduce: CORRIERE_SEED={seed} CORRIERE_KILLS={kills}");
    let rounds = u32::try_from(kills.div_ceil(2)).unwrap();
    let repeat = rounds.to_string();
    let arguments = ["--repeat", &repeat, "--json"];

    let mut random = Random::new(seed);
    let mut directory = tempfile::tempdir().unwrap();
    let mut hits = 0;
    for _ in 0..kills {
        let program = start(directory, &arguments);
        thread::sleep(Duration::from_millis(random.below(700)));
        let was_running;
        (was_running, directory) = program.kill();
        hits += u64::from(was_running);
    }
    println!("{hits} of {kills} kills hit a running process");
    let output = run(directory, &arguments);
    assert_all_done(&output, rounds);
}

/// Asserts that each valid order produced exactly one e-mail and each invalid order exactly one
/// dead letter.
fn assert_all_done(output: &Output, rounds: u32) {
    assert_eq!(output.code, Some(0), "{output:?}");
    let (json, count) = (output.json(), u64::from(rounds));
    assert_eq!(
        (json.orders, json.emails, json.dead_letters),
        (count * (VALID + INVALID), count * VALID, count * INVALID)
    );
    assert_mails(output, rounds);
    assert_dead_letters(&output.directory.path().join("data"), rounds);
}

fn assert_mails(output: &Output, rounds: u32) {
    let mut expected = BTreeSet::new();
    for order in valid_orders() {
        let id = &order["order_id"];
        expected.insert(format!("order-{id}.eml"));
        expected.extend((2..=rounds).map(|round| format!("order-{id}.{round}.eml")));
    }
    let mails = output.files("outbox");
    let names: BTreeSet<_> = mails.iter().map(|(name, _)| name.clone()).collect();
    assert_eq!(names, expected);
    for (name, mail) in &mails {
        let mail = mailparse::parse_mail(mail).unwrap();
        let id = mail.headers.get_first_value("Message-ID").unwrap();
        assert_eq!(
            id,
            format!("<{}@corriere.example>", name.trim_end_matches(".eml"))
        );
        assert_eq!(mail.subparts.len(), 2, "{name} is incomplete");
    }
}

/// The fields of an order message that these tests check.
#[derive(Debug, Deserialize)]
struct Entry {
    order_id: String,
    round: u32,
}

fn assert_dead_letters(data: &Path, rounds: u32) {
    let mut expected_ids: Vec<_> = invalid_orders()
        .into_iter()
        .map(|(id, _)| id.trim_end_matches(" (duplicate)").to_owned())
        .collect();
    expected_ids.sort();
    let json: &dyn MessageConverter = &JsonConverter::default();
    let mut found = BTreeMap::<_, Vec<_>>::new();
    let mut reasons = BTreeMap::<_, u64>::new();
    for message in dead_letters::on_queue(data, "DLQ.shop.orders") {
        let entry: Entry = json.decode(&message).unwrap();
        found.entry(entry.round).or_default().push(entry.order_id);
        let cause: String = message
            .property("dlqDeliveryFailureCause")
            .unwrap()
            .unwrap();
        let (category, _) = cause.split_once(": ").unwrap();
        *reasons.entry(category.to_owned()).or_default() += 1;
    }

    found.values_mut().for_each(|ids| ids.sort());
    assert_eq!(
        found,
        (1..=rounds)
            .map(|round| (round, expected_ids.clone()))
            .collect()
    );

    let expected = invalid_counts_by_category()
        .into_iter()
        .map(|(category, count)| (category, count * u64::from(rounds)));
    assert_eq!(reasons, expected.collect());
    assert!(dead_letters::on_queue(data, "DLQ.shop.emails").is_empty());
}
