//! Runs an operation sequence while injecting crashes or I/O faults, and verifies the result.

use std::time::Duration;

use corriere_broker::machine::StepLimits;
use corriere_broker::{BrokerConfig, ForwardRule};
use corriere_broker_simulation::CrashMode;
use corriere_core::internal::SelectorInternals;
use corriere_core::{Destination, DestinationPattern, RedeliveryPolicy, Selector};
use corriere_tests::random::Random;

use crate::crash::clients::MessageSpec;
use crate::crash::coverage::Coverage;
use crate::crash::disk::{Disk, DiskFault};
use crate::crash::drain;
use crate::crash::harness::Harness;
use crate::crash::history::{Action, Pick, Target};
use crate::crash::oracle::{CheckResult, Definition, Violation};

/// Specifies when a crash occurs and which data survives.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Crash {
    /// The 1-based number of the disk operation that the crash interrupts. Numbering restarts after
    /// each crash.
    pub(crate) operation: u64,
    pub(crate) crash_mode: CrashMode,
    /// The random seed that decides how much of the interrupted write reaches the disk.
    pub(crate) seed: u64,
}

/// The result of a test run in which a disk fault was injected.
#[derive(Debug)]
pub(crate) struct FaultReport {
    pub(crate) coverage: Coverage,
    /// The disk operations that failed.
    pub(crate) failures: Vec<String>,
    /// The number of bytes by which the store's files grew after the fault was injected.
    pub(crate) bytes: u64,
}

/// An invariant violation, with the event trace and the log of disk operations that preceded it.
#[derive(Debug)]
pub(crate) struct Failure {
    pub(crate) text: String,
    pub(crate) log: Vec<String>,
    pub(crate) disk_log: Vec<String>,
}

/// The queue whose messages are forwarded to the members of [`Target::All`].
pub(crate) const FORWARDING_QUEUE: &str = "forwarded.to.everything";

fn forward(from: &str, to: &str, selector: &str) -> ForwardRule {
    ForwardRule {
        name: from.to_owned(),
        from: DestinationPattern::queue(from).expect("valid pattern"),
        to: Destination::queue(to)
            .expect("valid destinations")
            .members()
            .collect(),
        selector: Selector::parse_optional(selector).expect("valid selector"),
        is_forward_only: true,
    }
}

/// Returns a configuration with little memory, to force paging of bodies and index entries.
pub(crate) fn config() -> BrokerConfig {
    BrokerConfig {
        memory_limit: 24 * 1024,
        index_cache_size: 0,
        send_timeout: Duration::from_millis(500),
        // Two routes lead to `a`, and no message has the color that leads to `nowhere`.
        forwards: vec![
            forward(FORWARDING_QUEUE, "a,topic://t,further", ""),
            forward("further", "b,topic://u,a", "color IS NOT NULL"),
            forward("further", "nowhere", "color = 'none'"),
        ],
        ..BrokerConfig::default()
    }
}

/// Runs `actions` with the given crashes, then drains the broker. Returns the coverage counters and
/// the number of disk operations.
pub(crate) fn run(
    disk: Box<dyn Disk>,
    actions: &[Action],
    crashes: &[Crash],
    limits: StepLimits,
) -> Result<(Coverage, u64), Failure> {
    run_with_oracles(disk, actions, crashes, limits, false)
}

/// Like `run`, but skips the comparison with the store model if `clients_only` is set.
pub(crate) fn run_with_oracles(
    disk: Box<dyn Disk>,
    actions: &[Action],
    crashes: &[Crash],
    limits: StepLimits,
    clients_only: bool,
) -> Result<(Coverage, u64), Failure> {
    let mut harness =
        Harness::start(disk, config(), limits).map_err(|Violation(text)| Failure {
            text,
            log: Vec::new(),
            disk_log: Vec::new(),
        })?;
    harness.clients_only = clients_only;
    match drive_with_crashes(&mut harness, actions, crashes) {
        Ok(operations) => Ok((harness.coverage, operations)),
        Err(Violation(text)) => Err(Failure {
            text,
            disk_log: harness.disk_log(),
            log: harness.log,
        }),
    }
}

/// Runs the first `fault_start` actions normally, restarts the broker with `disk_fault` injected,
/// and then runs the remaining actions.
pub(crate) fn run_with_fault(
    disk: Box<dyn Disk>,
    actions: &[Action],
    fault_start: usize,
    disk_fault: DiskFault,
    crash_mode: CrashMode,
) -> Result<FaultReport, Failure> {
    let mut harness =
        Harness::start(disk, config(), StepLimits::default()).map_err(|Violation(text)| {
            Failure {
                text,
                log: Vec::new(),
                disk_log: Vec::new(),
            }
        })?;
    match drive_with_fault(
        &mut harness,
        actions,
        fault_start.min(actions.len()),
        disk_fault,
        crash_mode,
    ) {
        Ok((failures, bytes)) => Ok(FaultReport {
            coverage: harness.coverage,
            failures,
            bytes,
        }),
        Err(Violation(text)) => Err(Failure {
            text,
            disk_log: harness.disk_log(),
            log: harness.log,
        }),
    }
}

fn drive_with_fault(
    harness: &mut Harness,
    actions: &[Action],
    fault_start: usize,
    disk_fault: DiskFault,
    crash_mode: CrashMode,
) -> Result<(Vec<String>, u64), Violation> {
    apply_until_crash(harness, &actions[..fault_start])?;
    harness.disk_fault = Some(disk_fault);
    harness.restart()?;
    let before = harness.disk.bytes();
    apply_until_crash(harness, &actions[fault_start..])?;
    harness.write()?;
    let bytes = harness.disk.bytes().saturating_sub(before);
    let failures = harness.failures();
    let must_fail = harness
        .disk
        .log()
        .iter()
        .any(|line| is_segment_failure(line));
    if must_fail && !harness.has_failed {
        return Err(Violation(
            "the store kept running after a segment write or fsync failed".to_owned(),
        ));
    }

    if matches!(disk_fault, DiskFault::FreeSpace(_)) {
        if harness.has_failed {
            return Err(Violation(
                "the store failed on a full disk instead of blocking".to_owned(),
            ));
        }
        drain::check_sends_resume(harness)?;
    }

    harness.crash_mode = crash_mode;
    harness.restart()?;
    drain::drain_and_verify(harness)?;
    Ok((failures, bytes))
}

/// Returns whether a disk log line reports a failed write or fsync of a journal segment. Spare
/// segments, which are preallocated but not yet in use, are ignored.
fn is_segment_failure(line: &str) -> bool {
    let is_write = line.contains(" write ") || line.contains(" sync /");
    is_write && line.contains(" fails: ") && line.contains(".journal") && !line.contains("spare")
}

fn apply_until_crash(harness: &mut Harness, actions: &[Action]) -> CheckResult {
    for action in actions {
        if harness.has_crashed() {
            return Ok(());
        }
        harness.log.push(format!("{action:?}"));
        apply(harness, *action)?;
    }
    Ok(())
}

fn drive_with_crashes(
    harness: &mut Harness,
    actions: &[Action],
    crashes: &[Crash],
) -> Result<u64, Violation> {
    harness.crash_at(crashes);
    for action in actions {
        while harness.has_crashed() {
            harness.restart()?;
        }
        harness.log.push(format!("{action:?}"));
        apply(harness, *action)?;
    }
    let operations = harness.disk.operations();
    harness.restart()?;
    while harness.has_crashed() {
        harness.restart()?;
    }
    harness.disarm();
    drain::drain_and_verify(harness)?;
    Ok(operations)
}

/// Generates a schedule of one to three crashes. The first crash interrupts disk operation number
/// `first`. Each later crash interrupts a random operation after the restart, usually among the
/// first `operations`.
pub(crate) fn crashes(
    first: u64,
    operations: u64,
    crash_mode: CrashMode,
    random: &mut Random,
) -> Vec<Crash> {
    let mut crashes = vec![Crash {
        operation: first,
        crash_mode,
        seed: random.next(),
    }];
    for _ in 0..random.below(3) {
        // A low operation number makes the crash happen during recovery.
        let operation = if random.one_in(2) {
            random.between(1, 12)
        } else {
            random.between(1, operations.max(1))
        };
        crashes.push(Crash {
            operation,
            crash_mode: random_crash_mode(random),
            seed: random.next(),
        });
    }
    crashes
}

/// Draws limits that are mostly so small that a few messages need several tasks and batches.
pub(crate) fn random_step_limits(random: &mut Random) -> StepLimits {
    let work = *random.pick(&[2, 200, 2_000, 20_000, StepLimits::default().work]);
    StepLimits {
        work,
        batch_operations: *random.pick(&[1, 2, 64]),
        skips: *random.pick(&[1, 2, 64]),
        loads: *random.pick(&[1, 2, 64]),
        replay_topics: *random.pick(&[1, 2, 64]),
        ..StepLimits::default()
    }
}

pub(crate) fn random_crash_mode(random: &mut Random) -> CrashMode {
    match random.below(4) {
        0 | 1 => CrashMode::PowerCut {
            seed: random.next(),
        },
        2 => CrashMode::OnlySynced,
        _ => CrashMode::Process,
    }
}

pub(crate) fn destination(target: Target) -> Destination {
    let result = match target {
        Target::A => Destination::queue("a"),
        Target::B => Destination::queue("b"),
        Target::Topic => Destination::topic("t"),
        Target::OtherTopic => Destination::topic("u"),
        Target::All => Destination::queue("a,topic://t,b,topic://u"),
        Target::DlqA => Destination::queue("DLQ.a"),
        Target::DlqB => Destination::queue("DLQ.b"),
    };
    result.expect("valid destination name")
}

fn choose(pick: Pick, count: usize) -> Option<usize> {
    (count > 0).then(|| usize::from(pick.0) % count)
}

pub(crate) fn apply(harness: &mut Harness, action: Action) -> CheckResult {
    let (connections, sessions, consumers) = (
        harness.clients.connections.len(),
        harness.clients.sessions.len(),
        harness.clients.consumers.len(),
    );
    let connection = |harness: &Harness, pick| {
        choose(pick, connections).map(|index| harness.clients.connections[index].key)
    };
    match action {
        Action::Connect if connections < 4 => harness.connect().map(drop),
        Action::OpenSession {
            connection: pick,
            mode,
        } if sessions < 6 => {
            let key = match connection(harness, pick) {
                Some(key) => key,
                None => harness.connect()?,
            };
            harness.open_session(key, mode)
        }
        Action::Connect | Action::OpenSession { .. } => Ok(()),
        Action::Subscribe {
            session,
            target,
            prefetch,
            maximum_redeliveries,
            delay,
            non_blocking,
            selector,
        } => {
            let Some(session) = choose(session, sessions).filter(|_| consumers < 6) else {
                return Ok(());
            };
            let delay = Duration::from_millis(delay.into());
            let policy = RedeliveryPolicy::default()
                .with_maximum_redeliveries(Some(maximum_redeliveries.into()))
                .with_initial_delay(delay)
                .with_delay(delay)
                .with_non_blocking(non_blocking);
            harness.subscribe(
                session,
                &destination(target),
                selector,
                prefetch.into(),
                &policy,
            )
        }
        Action::SubscribeDurable {
            session,
            name,
            definition,
            prefetch,
            maximum_redeliveries,
        } => {
            let Some(session) = choose(session, sessions).filter(|_| consumers < 6) else {
                return Ok(());
            };
            let policy = RedeliveryPolicy::default()
                .with_maximum_redeliveries(Some(maximum_redeliveries.into()))
                .with_initial_delay(Duration::ZERO)
                .with_delay(Duration::ZERO);
            let definition = definition.map(|(target, no_local, selector)| Definition {
                topic: destination(target),
                no_local,
                selector: selector.map(Into::into),
            });
            harness.subscribe_durable(session, name, definition, prefetch.into(), &policy)
        }
        Action::Unsubscribe {
            connection: pick,
            name,
        } => connection(harness, pick).map_or(Ok(()), |key| harness.unsubscribe(key, name)),
        Action::Send {
            session,
            target,
            priority,
            persistent,
            size,
            ttl_ms,
        } => {
            let Some(session) = choose(session, sessions) else {
                return Ok(());
            };
            harness.send(
                session,
                &destination(target),
                &MessageSpec {
                    priority,
                    persistent,
                    size,
                    ttl_ms,
                },
            )
        }
        Action::Commit { session } => {
            choose(session, sessions).map_or(Ok(()), |index| harness.commit(index))
        }
        Action::RollBack { session } => {
            choose(session, sessions).map_or(Ok(()), |index| harness.roll_back(index))
        }
        Action::Prepare { session } => {
            choose(session, sessions).map_or(Ok(()), |index| harness.prepare(index))
        }
        Action::CloseSession { session } => {
            choose(session, sessions).map_or(Ok(()), |index| harness.close_session(index))
        }
        Action::ResolvePrepared {
            prepared,
            connection: pick,
            commit,
        } => {
            let branches = harness.prepared_branches();
            let branch = choose(prepared, branches.len()).map(|index| branches[index]);
            match (branch, connection(harness, pick)) {
                (Some(branch), Some(key)) => harness.resolve_branch(branch, key, commit),
                _ => Ok(()),
            }
        }
        Action::Close { connection: pick } => {
            connection(harness, pick).map_or(Ok(()), |key| harness.close(key, false))
        }
        Action::Disconnect { connection: pick } => {
            connection(harness, pick).map_or(Ok(()), |key| harness.close(key, true))
        }
        Action::Advance { millis } => harness.advance(millis.into()),
        Action::Write => harness.write(),
        Action::Housekeep => harness.housekeep(),
        Action::Checkpoint => harness.checkpoint(),
        Action::MarkDelivered { consumer, count } => choose(consumer, consumers)
            .map_or(Ok(()), |index| harness.mark_delivered(index, count.into())),
        Action::Acknowledge { consumer, count } => choose(consumer, consumers)
            .map_or(Ok(()), |index| harness.acknowledge(index, count.into())),
        Action::Redeliver {
            consumer,
            count,
            delay,
            failure_kind,
        } => choose(consumer, consumers).map_or(Ok(()), |index| {
            harness.redeliver_last(index, count.into(), delay, failure_kind)
        }),
        Action::Poison { consumer } => {
            choose(consumer, consumers).map_or(Ok(()), |index| harness.poison(index))
        }
        Action::CloseConsumer { consumer } => {
            choose(consumer, consumers).map_or(Ok(()), |index| harness.close_consumer(index))
        }
    }
}
