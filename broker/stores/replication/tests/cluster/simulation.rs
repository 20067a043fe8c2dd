//! Injects faults into a cluster of three while clients use it.
//!
//! `CORRIERE_SEED` selects the faults, their victims and the data that a power failure loses. It
//! does not control the threads, so two runs with one seed differ in their timing.
//! `CORRIERE_FAULTS` is the number of faults.

use std::time::Duration;

use corriere_broker_replication::{ClusterStatus, Error};
use corriere_broker_simulation::CrashMode;

use crate::cluster::{Cluster, Machine};
use crate::file_faults::{self, Directory, FileFault, Testbed};
use crate::history::{Id, Violation};
use crate::random::{Random, env_u64};
use crate::workload::{Clients, RUNTIME, wait_until};

const SENDS_PER_STEP: usize = 20;

#[derive(Clone, Copy, Debug)]
enum Fault {
    Kill,
    PowerFailure,
    PowerFailureEverywhere,
    PowerFailureWhileAnotherIsCutOff,
    Partition,
    CannotCall,
    CannotBeCalled,
    LossyNetwork,
    DeletedDirectory,
    InterruptedSnapshot,
    Files(FileFault),
    FullDisk,
    Restart,
    RemoveAndAdd,
}

const FAULTS: [Fault; 19] = [
    Fault::Kill,
    Fault::PowerFailure,
    Fault::PowerFailureEverywhere,
    Fault::PowerFailureWhileAnotherIsCutOff,
    Fault::Partition,
    Fault::CannotCall,
    Fault::CannotBeCalled,
    Fault::LossyNetwork,
    Fault::DeletedDirectory,
    Fault::InterruptedSnapshot,
    Fault::Files(FileFault::CorruptMessage),
    Fault::Files(FileFault::BitRot),
    Fault::Files(FileFault::RandomDamage),
    Fault::Files(FileFault::TruncatedLog),
    Fault::Files(FileFault::KnownRollback),
    Fault::Files(FileFault::UnnoticedRollback),
    Fault::FullDisk,
    Fault::Restart,
    Fault::RemoveAndAdd,
];

struct Simulation {
    cluster: Cluster,
    clients: Clients,
    random: Random,
    /// A message that every member holds.
    archived: Id,
}

impl Simulation {
    /// Waits until the clients have finished some more sends.
    #[track_caller]
    fn serve(&mut self) {
        self.clients.allow(SENDS_PER_STEP);
        wait_until("the cluster serves the clients", || {
            self.clients.outstanding() == 0
        });
    }

    /// Returns while the clients are sending.
    fn begin_traffic(&mut self) {
        self.clients.allow(SENDS_PER_STEP);
        let remaining = self.random.between(5, SENDS_PER_STEP as u64 - 1) as usize;
        wait_until("the clients are sending", || {
            self.clients.outstanding() <= remaining
        });
        self.clients.allow(SENDS_PER_STEP);
    }

    /// Returns how often the members have set files aside on their present disks.
    fn repairs(&self) -> usize {
        self.cluster.machines.iter().map(Machine::repairs).sum()
    }

    fn power_failure(&mut self, index: usize) {
        let mode = if self.random.one_in(2) {
            CrashMode::OnlySynced
        } else {
            CrashMode::PowerCut {
                seed: self.random.next(),
            }
        };
        self.cluster.crash(index, mode);
    }

    fn inject(&mut self, fault: Fault, victim: usize) {
        let other = (victim + 1 + self.random.below(2) as usize) % 3;
        match fault {
            Fault::Kill => self.cluster.crash(victim, CrashMode::Process),
            Fault::PowerFailure => self.power_failure(victim),
            Fault::PowerFailureEverywhere => {
                // All disks stop before any member can notice.
                for machine in &self.cluster.machines {
                    machine
                        .files
                        .crash_at(machine.files.operations(), self.random.next());
                }
                (0..3).for_each(|index| self.power_failure(index));
                self.cluster.start_all();
            }
            Fault::PowerFailureWhileAnotherIsCutOff => {
                // The third member is then cut off, so only the victim's fsyncs preserve what was
                // confirmed.
                self.cluster.cut(other, true, true);
                self.serve();
                self.begin_traffic();
                self.power_failure(victim);
                self.cluster.network.heal();
                self.cluster.cut(3 - victim - other, true, true);
                self.cluster.start(victim);
            }
            Fault::Partition | Fault::CannotCall => {
                self.cluster
                    .cut(victim, true, matches!(fault, Fault::Partition));
                wait_until("the victim does not lead", || {
                    !self.cluster.status(victim).is_leader
                });
            }
            Fault::CannotBeCalled => self.cluster.cut(victim, false, true),
            Fault::LossyNetwork => self.cluster.network.add_noise(self.random.fork()),
            Fault::DeletedDirectory => self.cluster.wipe(victim),
            Fault::InterruptedSnapshot => {
                self.cluster.wipe(victim);
                self.cluster.start_with_stalled_snapshot(victim);
                // The disk then fails during the next attempt.
                let files = &self.cluster.machines[victim].files;
                files.crash_at(
                    files.operations() + self.random.below(100),
                    self.random.next(),
                );
                self.cluster.network.heal();
                self.serve();
                self.power_failure(victim);
            }
            Fault::Files(fault) => {
                let (archived, mut random) = (self.archived, self.random.fork());
                file_faults::inject(self, fault, victim, archived, &mut random);
            }
            Fault::FullDisk => {
                self.cluster.machines[victim].files.fill();
                for _ in 0..20 {
                    if !self.cluster.has_failed(victim) {
                        self.serve();
                    }
                }
                self.cluster.crash(victim, CrashMode::Process);
                self.cluster.machines[victim].files.limit(None);
            }
            Fault::Restart => self.cluster.stop(victim),
            Fault::RemoveAndAdd => {
                let (operator, member) = (
                    self.cluster.operator(),
                    self.cluster.machines[victim].member.clone(),
                );
                let successor = self.cluster.machines[other].member.name.clone();
                let has_victim = || {
                    RUNTIME
                        .block_on(operator.status())
                        .map(|it| it.members.iter().any(|it| it.name == member.name))
                };
                // An election can interrupt any of these requests.
                wait_until("the victim is removed", || {
                    _ = RUNTIME.block_on(operator.transfer(Some(&successor)));
                    RUNTIME.block_on(operator.remove(&member.name)).is_ok()
                        || has_victim() == Ok(false)
                });
                self.serve();
                wait_until("the victim is added", || {
                    _ = RUNTIME.block_on(operator.add(member.clone()));
                    let status = RUNTIME.block_on(operator.status()).unwrap_or_default();
                    status.is_leader
                        && status
                            .members
                            .iter()
                            .any(|it| it.name == member.name && it.is_up)
                });
            }
        }
    }
}

impl Testbed for Simulation {
    fn start(&mut self, index: usize) {
        self.cluster.start(index);
    }

    fn kill(&mut self, index: usize) {
        if self.random.one_in(2) {
            self.power_failure(index);
        } else {
            self.cluster.crash(index, CrashMode::Process);
        }
    }

    fn restart_if_stopped(&mut self, index: usize) {
        if self.cluster.has_failed(index) {
            let error = self.cluster.failure(index);
            assert!(matches!(error, Error::Damaged { .. }), "{error}");
            self.start(index);
        }
    }

    fn status(&self, index: usize) -> ClusterStatus {
        self.cluster.status(index)
    }

    fn directory(&self, index: usize) -> Directory {
        self.cluster.directory(index)
    }

    fn settle(&mut self) {
        self.cluster.settle();
    }

    fn serve(&mut self) {
        Simulation::serve(self);
    }

    fn send_at_risk(&mut self, pair: [usize; 2]) {
        self.cluster.send_at_risk(&mut self.clients, pair);
    }
}

#[test]
#[ignore = "injects faults at random times; run `cargo xtask interop`"]
fn simulated_cluster_keeps_its_guarantees_despite_faults() {
    let (seed, count) = (
        env_u64("CORRIERE_SEED").unwrap_or(1),
        env_u64("CORRIERE_FAULTS"),
    );
    let mut cluster = Cluster::new("simulation", 3);

    // Most of the test's time passes in elections, and it tolerates those that no fault has caused.
    cluster.options.election_timeout = Duration::from_millis(600);
    cluster.journal.scrub_interval = Duration::from_millis(500);
    cluster.start_all();
    cluster.settle();
    let mut clients = Clients::start(&cluster.broker_urls());
    let archived = clients.archive();
    let mut simulation = Simulation {
        cluster,
        clients,
        random: Random::new(seed),
        archived,
    };
    let mut faults = Vec::new();
    for number in 1..=count.unwrap_or(FAULTS.len() as u64) {
        if faults.is_empty() {
            faults = FAULTS.to_vec();
            simulation.random.shuffle(&mut faults);
        }
        let (fault, leader) = (faults.pop().unwrap(), simulation.cluster.settle());
        let victim = if simulation.random.one_in(3) {
            (leader + 1) % 3
        } else {
            leader
        };
        println!(
            "seed {seed}, fault {number}: {fault:?} on member {victim}; the leader is {leader}"
        );
        simulation.begin_traffic();
        let repairs = simulation.repairs();
        simulation.inject(fault, victim);
        simulation.serve();
        simulation.clients.allow(SENDS_PER_STEP);
        simulation.cluster.network.heal();
        simulation.cluster.start_all();
        simulation.serve();
        if !matches!(fault, Fault::Files(_)) {
            simulation.cluster.settle();
            assert!(
                simulation.repairs() <= repairs,
                "seed {seed}: intact files were set aside"
            );
        }
    }

    let Simulation {
        mut cluster,
        clients,
        ..
    } = simulation;
    assert_eq!(cluster.check(clients), [], "seed {seed}");
}

#[test]
fn checker_finds_the_loss_if_sends_are_confirmed_before_a_majority_has_them() {
    let mut cluster = Cluster::new("early", 3);
    let election_timeout = std::mem::replace(
        &mut cluster.options.election_timeout,
        Duration::from_secs(60),
    );
    cluster.confirms_early = true;
    cluster.start_all();
    let leader = cluster.settle();
    let mut clients = Clients::start(&cluster.broker_urls());
    clients.allow(10);
    wait_until("the leader runs a broker", || clients.outstanding() == 0);
    cluster.cut(leader, true, true);
    clients.archive();

    cluster.wipe(leader);
    (0..3).for_each(|index| cluster.crash(index, CrashMode::Process));
    (cluster.options.election_timeout, cluster.confirms_early) = (election_timeout, false);
    cluster.network.heal();
    cluster.start_all();
    let violations = cluster.check(clients);
    assert!(
        violations.iter().any(|it| matches!(it, Violation::Lost(_))),
        "{violations:?}"
    );
}
