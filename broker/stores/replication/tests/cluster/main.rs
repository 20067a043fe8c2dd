//! Tests of clusters whose members run in this process, on simulated disks.

#![allow(
    clippy::unwrap_used,
    reason = "a panic in a test helper fails the test"
)]

#[path = "../../../../../tests/src/certificates.rs"]
#[allow(
    unreachable_pub,
    reason = "the file is shared with the other integration tests"
)]
mod certificates;
mod cluster;
mod file_faults;
mod health;
mod history;
#[path = "../../../../../tests/src/random.rs"]
#[allow(
    dead_code,
    unreachable_pub,
    unfulfilled_lint_expectations,
    reason = "the file is shared with the other integration tests"
)]
mod random;
mod repairs;
mod scenarios;
mod simulation;
mod uplinks;
mod versions;
mod workload;
