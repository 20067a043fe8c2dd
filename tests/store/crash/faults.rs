//! Fault injection tests. A short workload is replayed many times, with an I/O error or a full disk
//! injected at a different point each time. A failed write must stop the store, and a full disk
//! must block producers. In both cases, no data may be missing after a restart.

use std::io::ErrorKind;

use corriere_broker::machine::StepLimits;
use corriere_broker_simulation::{CrashMode, Fault, Operation};
use corriere_tests::random::{Random, env_u64};

use crate::crash::coverage::Coverage;
use crate::crash::disk::{DiskFault, JournalDisk};
use crate::crash::history::history;
use crate::crash::runner::{FaultReport, crashes, run_with_fault};

const HISTORY_LEN: usize = 90;
/// How many further histories may run to reach a rare operation, such as the truncation for a large
/// message.
const SPARE_HISTORIES: u64 = 50;

/// Runs the random history generated from `seed`, and injects `disk_fault` at the action with index
/// `fault_start`. Panics if an invariant is violated.
fn run_case(
    seed: u64,
    fault_start: usize,
    disk_fault: DiskFault,
    crash_mode: CrashMode,
    coverage: &mut Coverage,
) -> FaultReport {
    let disk = Box::new(JournalDisk::new(4 * 1024).with_maintenance(seed));
    match run_with_fault(
        disk,
        &history(seed, HISTORY_LEN),
        fault_start,
        disk_fault,
        crash_mode,
    ) {
        Ok(report) => {
            coverage.add(&report.coverage);
            report
        }
        Err(failure) => panic!(
            "seed {seed}, {HISTORY_LEN} actions, {disk_fault:?} injected at action \
             {fault_start}\n\ntrace:\n{}\n\ndisk log:\n{}\n\n{}",
            failure.log.join("\n"),
            failure.disk_log.join("\n"),
            failure.text
        ),
    }
}

/// Returns the number of histories to run: `CORRIERE_CASES` divided by 500, and at least two.
fn history_count() -> u64 {
    env_u64("CORRIERE_CASES").unwrap_or(0).div_ceil(500).max(2)
}

fn history_seed(index: u64) -> u64 {
    let seed = env_u64("CORRIERE_SEED").unwrap_or(1);
    Random::with_stream(seed ^ 0x0002_0000, index).next()
}

/// Maps `number` to a crash mode. Consecutive numbers cycle through the modes.
fn crash_mode(number: u64) -> CrashMode {
    match number % 3 {
        0 => CrashMode::Process,
        1 => CrashMode::PowerCut { seed: number },
        _ => CrashMode::OnlySynced,
    }
}

/// Injects an I/O error into each disk call of type `operation` in turn: the first run of a history
/// fails the first such call, the next run fails the second, and so on.
fn fail_each(operation: Operation) {
    let mut coverage = Coverage::default();
    let mut injected = 0;
    for index in 0..history_count() + SPARE_HISTORIES {
        if index >= history_count() && injected > 0 {
            break;
        }
        let seed = history_seed(index);
        for fault_start in [0, HISTORY_LEN / 2] {
            for nth in 1.. {
                let fault = Fault {
                    operation,
                    nth,
                    error: ErrorKind::Other,
                    persistent: nth % 2 == 0,
                };
                let report = run_case(
                    seed,
                    fault_start,
                    DiskFault::Io(fault),
                    crash_mode(nth),
                    &mut coverage,
                );
                if report.failures.is_empty() {
                    break;
                }
                injected += 1;
            }
        }
    }

    println!("{injected} faults injected, {coverage:?}");
    assert!(
        injected > 0,
        "{injected} {operation:?} faults were injected, expected at least one"
    );
}

#[test]
fn write_failure_stops_store_without_data_loss() {
    fail_each(Operation::Write);
}

#[test]
fn fsync_failure_stops_store_without_data_loss() {
    fail_each(Operation::SyncData);
}

#[test]
fn no_data_is_lost_if_a_file_system_metadata_operation_fails() {
    for operation in [
        Operation::Create,
        Operation::Rename,
        Operation::SyncDirectory,
        Operation::SetLen,
    ] {
        fail_each(operation);
    }
}

#[test]
fn no_data_is_lost_if_a_disk_read_fails() {
    fail_each(Operation::Read);
}

#[test]
fn full_disk_blocks_producers_but_not_consumers() {
    let step = if env_u64("CORRIERE_CASES").is_some_and(|cases| cases >= 500) {
        512
    } else {
        4_096
    };
    let mut coverage = Coverage::default();
    for seed in (0..history_count()).map(history_seed) {
        for fault_start in [0, HISTORY_LEN / 2] {
            let needed = run_case(
                seed,
                fault_start,
                DiskFault::FreeSpace(1 << 40),
                CrashMode::Process,
                &mut coverage,
            )
            .bytes;
            for free_bytes in (0..=needed).step_by(step) {
                run_case(
                    seed,
                    fault_start,
                    DiskFault::FreeSpace(free_bytes),
                    crash_mode(free_bytes / step as u64),
                    &mut coverage,
                );
            }
        }
    }
    assert!(coverage.crashes < 300 || coverage.full > 3, "{coverage:?}");
    println!("{coverage:?}");
}

/// In this history, a durable and a non-durable subscriber hold a prefetched message that is larger
/// than the memory limit.
#[test]
fn sends_resume_after_a_full_disk_although_consumers_hold_all_the_memory() {
    let (seed, disk_fault) = (13_984_104_490_236_757_490, DiskFault::FreeSpace(212_992));
    run_case(
        seed,
        0,
        disk_fault,
        CrashMode::Process,
        &mut Coverage::default(),
    );
}

/// In this history, an open transaction holds a topic message that is not stored and exceeds the
/// memory limit.
#[test]
fn sends_resume_once_a_transaction_that_holds_all_the_memory_ends() {
    let (seed, disk_fault) = (9_844_548_244_485_643_222, DiskFault::FreeSpace(1 << 40));
    run_case(
        seed,
        0,
        disk_fault,
        CrashMode::Process,
        &mut Coverage::default(),
    );
}

#[test]
fn producers_are_blocked_by_a_full_store_until_the_backlog_is_consumed() {
    let mut coverage = Coverage::default();
    let seed = env_u64("CORRIERE_SEED").unwrap_or(1);
    for case in 0..env_u64("CORRIERE_CASES").map_or(30, |cases| cases.div_ceil(20)) {
        let mut random = Random::with_stream(seed ^ 0x0003_0000, case);
        let mut disk = JournalDisk::new(4 * 1024).with_maintenance(case);
        disk.options.store_limit =
            Some(disk.options.store_overhead() + 4 * 1024 * random.between(2, 6));
        let (seed, length) = (random.next(), 40 + 4 * usize::try_from(case % 40).unwrap());
        let crash_mode = crash_mode(case);
        let crashes = crashes(random.between(1, 400), 300, crash_mode, &mut random);
        match crate::crash::runner::run(
            Box::new(disk),
            &history(seed, length),
            &crashes,
            StepLimits::default(),
        ) {
            Ok((case_coverage, _)) => coverage.add(&case_coverage),
            Err(failure) => panic!(
                "seed {seed}, {length} actions, {crashes:?}\n\ntrace:\n{}\n\ndisk log:\n{}\n\n{}",
                failure.log.join("\n"),
                failure.disk_log.join("\n"),
                failure.text
            ),
        }
    }
    println!("{coverage:?}");
    assert!(coverage.crashes < 300 || coverage.full > 10, "{coverage:?}");
}
