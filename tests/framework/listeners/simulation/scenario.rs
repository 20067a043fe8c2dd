//! Generates a listener, a provider, the messages and the faults that they meet.

use std::time::Duration;

use corriere::listener::Disposition;
use corriere_container::listener::AckMode;
use corriere_container::settlement::{Remedy, Setup};
use corriere_tests::random::Random;

use super::trace::Fault;

pub(super) const MAX_ATTEMPTS: u32 = 3;
pub(super) const MESSAGE_BYTES: usize = 500;

#[derive(Debug)]
pub(super) struct Scenario {
    pub(super) setup: Setup,
    pub(super) prefetch: u32,
    /// Whether the broker reports a rejected transacted send only at the commit.
    pub(super) defers_rejections: bool,
    /// Whether a full target blocks a send for a while before it rejects it.
    pub(super) blocks_when_full: bool,
    /// Whether the error handler dead-letters a message whose output is invalid.
    pub(super) dead_letters_rejections: bool,
    /// How many times the worker is likely to act for each time that the broker does.
    pub(super) broker_slowness: u64,
    /// The messages, indexed by their numbers.
    pub(super) scripts: Vec<Script>,
    /// Each fault and the number of handler calls after which it begins, last first.
    pub(super) faults: Vec<(usize, Fault)>,
}

/// What the handler does with a message.
#[derive(Clone, Debug)]
pub(super) struct Script {
    pub(super) group: Option<u64>,
    pub(super) operations: Vec<Operation>,
    pub(super) has_reply: bool,
    pub(super) has_participant: bool,
    pub(super) output_bytes: usize,
    /// Whether the broker always rejects the call's last output.
    pub(super) has_invalid_output: bool,
    /// The number of calls that end with `failure`.
    pub(super) failures: u32,
    pub(super) failure: Failure,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Operation {
    /// Suspends.
    Wait,
    /// Suspends until the earlier messages are settled, without telling the machine.
    Outlast,
    /// Sends through the worker's session.
    Send,
    /// Sends through another session.
    SendDetached,
    TakeSession,
    /// Acknowledges the message before the handler returns.
    Acknowledge,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Failure {
    Error(Disposition),
    /// The participant cannot commit.
    Participant,
    Crash,
}

impl Scenario {
    pub(super) fn generate(seed: u64) -> Self {
        let random = &mut Random::with_stream(seed, 0);
        let modes = [
            AckMode::Auto,
            AckMode::Auto,
            AckMode::Transacted,
            AckMode::Transacted,
        ];
        let is_batch = random.one_in(10);
        let prefetch = *random.pick(&[1, 4, 100, 100, 100, 100]);
        let remedies = [
            None,
            Some(Remedy::CloseConsumer),
            Some(Remedy::GiveUp(Duration::from_secs(1))),
        ];
        let has_atomic_commits = !random.one_in(4);
        let is_non_blocking = random.one_in(4);
        let setup = Setup {
            listener: "simulated",
            mode: if !is_batch && random.one_in(15) {
                AckMode::Manual
            } else {
                *random.pick(&modes)
            },
            is_batch,
            can_reply: !is_batch,
            prefetch: Some(prefetch),
            waits_for_acks: random.one_in(15),
            is_non_blocking,
            orders_ungrouped: !is_non_blocking && !random.one_in(4),
            has_atomic_commits,
            can_pipeline_outputs: has_atomic_commits || random.one_in(2),
            remedy: *random.pick(&remedies),
        };
        let scripts = generate_scripts(random, is_batch);
        let kinds = [
            Fault::FullTarget(0),
            Fault::FullTarget(3),
            Fault::Stall,
            Fault::LostConnection,
            Fault::Pause,
            Fault::Stop,
        ];
        let mut faults = Vec::new();
        for _ in 0..random.below(5) {
            let calls = random.below(scripts.len() as u64) as usize;
            // Faults are at their worst in pairs, such as a stop while the target is full.
            for _ in 0..random.between(1, 2) {
                faults.push((calls + random.below(4) as usize, *random.pick(&kinds)));
            }
        }

        faults.sort_by_key(|(calls, _)| std::cmp::Reverse(*calls));
        Self {
            setup,
            prefetch,
            defers_rejections: !has_atomic_commits || random.one_in(2),
            blocks_when_full: random.one_in(2),
            dead_letters_rejections: random.one_in(3),
            broker_slowness: *random.pick(&[1, 4, 20]),
            scripts,
            faults,
        }
    }

    pub(super) fn is_transacted(&self) -> bool {
        self.setup.mode == AckMode::Transacted
    }
}

fn generate_scripts(random: &mut Random, is_batch: bool) -> Vec<Script> {
    let delay = Duration::from_millis(100);
    // Each scenario omits most behaviours, because one that empties the window would hide the
    // others.
    let operations = [
        Operation::Wait,
        Operation::Outlast,
        Operation::Send,
        Operation::SendDetached,
        Operation::TakeSession,
    ];
    let mut operations = subset(random, &operations);
    if is_batch {
        // A batch has no reply, so only its sends can make its commit fail.
        operations.push(Operation::Send);
    } else if random.one_in(3) {
        operations.push(Operation::Acknowledge);
    }
    let failures = [
        Failure::Error(Disposition::Redeliver { delay: None }),
        Failure::Error(Disposition::Postpone { delay }),
        Failure::Error(Disposition::RateLimited { delay }),
        Failure::Error(Disposition::DeadLetter),
        Failure::Error(Disposition::Discard),
        Failure::Participant,
        Failure::Crash,
    ];
    let failures = subset(random, &failures);
    let (groups, has_participants, has_invalid_outputs) =
        (random.below(4), random.one_in(5), random.one_in(2));
    let output_bytes = *random.pick(&[2_000, 2_000, 2_000, 100_000, 300_000]);
    let script = |random: &mut Random| {
        let mut script = Script {
            // The highest number stands for no group.
            group: Some(random.below(groups + 1)).filter(|group| *group < groups),
            operations: subset(random, &operations),
            has_reply: !is_batch && !random.one_in(4),
            has_participant: has_participants && random.one_in(5),
            output_bytes,
            has_invalid_output: has_invalid_outputs && random.one_in(if is_batch { 2 } else { 15 }),
            failures: 0,
            failure: Failure::Crash,
        };
        random.shuffle(&mut script.operations);
        if !failures.is_empty() && random.one_in(15) {
            script.failure = *random.pick(&failures);
            script.failures = *random.pick(&[1, MAX_ATTEMPTS - 1, 2 * MAX_ATTEMPTS]);
        }
        script
    };
    (0..random.between(10, 60))
        .map(|_| script(random))
        .collect()
}

/// Returns about a third of `items`.
fn subset<T: Copy>(random: &mut Random, items: &[T]) -> Vec<T> {
    items.iter().copied().filter(|_| random.one_in(3)).collect()
}
