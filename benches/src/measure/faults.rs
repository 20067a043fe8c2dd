//! The duration of a `#[corriere::test(faults)]`.

use std::process::Command;

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};

use crate::process::run;

/// Each of the test's ten orders takes a commit and an acknowledgement.
const TEST: &str = "tests::ten_orders_get_ten_emails";
const STEPS: u64 = 20;

pub(super) fn measure() -> Result<Value> {
    let mut command = Command::new("cargo");
    command.args([
        "test",
        "--package",
        "corriere-examples",
        "--example",
        "orders",
    ]);
    command
        .args(["--", "--exact", TEST, "--ignored", "--nocapture"])
        .env_remove("CORRIERE_FAULT");
    let output = String::from_utf8(run(&mut command)?)?;

    let summary = output
        .split_once(" passed with ")
        .and_then(|(_, rest)| rest.lines().next());
    let summary = summary.with_context(|| format!("`{TEST}` printed no summary: {output}"))?;
    let numbers = Vec::from_iter(
        summary
            .split(' ')
            .filter_map(|word| word.parse::<u64>().ok()),
    );
    ensure!(
        matches!(numbers[..], [_, STEPS, _]),
        "`{TEST}` should have {STEPS} steps, but passed with {summary}"
    );
    Ok(json!({ "faults": numbers[0], "steps": STEPS, "test_ms": numbers[2] }))
}
