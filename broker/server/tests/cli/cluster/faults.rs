//! Injects faults into three processes while Rust, Java and AMQP clients use them.
//!
//! `CORRIERE_SEED` selects the faults and their victims, and `CORRIERE_FAULTS` is their number.

mod files;

use nix::sys::signal::Signal;

use super::file_faults::{self, FileFault};
use super::health::{self, HealthChecker};
use super::history::{History, Id};
use super::java::JavaClients;
use super::members::{Members, NAMES};
use super::namespaces::{Isolation, Namespaces, enlarge_disk, fill_disk};
use super::pipeline::Pipeline;
use super::random::{Random, env_u64};
use super::workload::{Clients, wait_until};

const SENDS_PER_STEP: usize = 20;

#[derive(Clone, Copy, Debug)]
enum Fault {
    Kill,
    KillAll,
    Pause,
    SlowLinks,
    SmallPackets,
    Terminate,
    DeletedDirectory,
    Files(FileFault),
    Transfer,
    RemoveAndAdd,
    FullDisk,
    Partition { outgoing: bool, incoming: bool },
}

const FAULTS: [Fault; 19] = [
    Fault::Kill,
    Fault::KillAll,
    Fault::Pause,
    Fault::SlowLinks,
    Fault::SmallPackets,
    Fault::Terminate,
    Fault::DeletedDirectory,
    Fault::Files(FileFault::CorruptMessage),
    Fault::Files(FileFault::BitRot),
    Fault::Files(FileFault::RandomDamage),
    Fault::Files(FileFault::TruncatedLog),
    Fault::Files(FileFault::KnownRollback),
    Fault::Files(FileFault::UnnoticedRollback),
    Fault::Transfer,
    Fault::RemoveAndAdd,
    Fault::FullDisk,
    Fault::Partition {
        outgoing: true,
        incoming: true,
    },
    Fault::Partition {
        outgoing: true,
        incoming: false,
    },
    Fault::Partition {
        outgoing: false,
        incoming: true,
    },
];

/// The clients in all languages. Each group gets every permit.
struct AllClients {
    rust: Clients,
    java: JavaClients,
    pipeline: Pipeline,
}

impl AllClients {
    fn start(members: &Members) -> Self {
        let brokers = members.broker_urls();
        Self {
            rust: Clients::start(&brokers),
            java: JavaClients::start(&brokers),
            pipeline: Pipeline::start(members),
        }
    }

    fn allow(&mut self, count: usize) {
        self.pipeline.allow(count);
        self.java.allow(count);
        self.rust.allow(count);
    }

    fn outstanding(&mut self) -> usize {
        self.rust
            .outstanding()
            .max(self.java.outstanding())
            .max(self.pipeline.outstanding())
    }

    fn finish(self) -> History {
        let pipeline = self.pipeline.finish();
        // Java also sends to the queue that the Rust consumer drains.
        let java = self.java.finish();
        let mut history = self.rust.finish();
        history.sends.extend(java.sends);
        history.sends.extend(pipeline.sends);
        // Each queue has one consumer, so the order between the languages does not matter.
        history.events.extend(java.events);
        history
    }
}

#[test]
#[ignore = "needs Java, Proton and namespaces, and injects faults at random times; run `cargo xtask release-check slow`"]
fn real_cluster_keeps_its_guarantees_despite_faults() {
    let name = "cluster::faults::real_cluster_keeps_its_guarantees_despite_faults";
    let namespaces = match Namespaces::isolate(name, 3) {
        Isolation::Finished => return,
        Isolation::Inside(namespaces) => namespaces,
    };
    let (seed, count) = (
        env_u64("CORRIERE_SEED").unwrap_or(1),
        env_u64("CORRIERE_FAULTS"),
    );
    let (mut members, mut random) = (Members::new(3, Some(namespaces)), Random::new(seed));
    members.start_all();
    members.settle();
    let mut clients = AllClients::start(&members);
    let archived = clients.rust.archive();
    let checker = HealthChecker::start(&members);
    let mut faults = Vec::new();
    for number in 1..=count.unwrap_or(FAULTS.len() as u64) {
        if faults.is_empty() {
            faults = FAULTS.to_vec();
            random.shuffle(&mut faults);
        }
        let (fault, leader) = (faults.pop().unwrap(), members.settle());
        let victim = if random.one_in(4) {
            (leader + 1) % 3
        } else {
            leader
        };
        eprintln!(
            "seed {seed}, fault {number}: {fault:?} on member {victim}; the leader is {leader}"
        );
        clients.allow(SENDS_PER_STEP);
        wait_until("the clients are sending", || {
            clients.outstanding() < SENDS_PER_STEP
        });
        clients.allow(SENDS_PER_STEP);
        inject(
            &mut members,
            &mut clients,
            archived,
            fault,
            victim,
            &mut random,
        );
        serve(&mut clients);
        clients.allow(SENDS_PER_STEP);
        members.namespaces.as_ref().unwrap().heal();
        members.start_all();
        serve(&mut clients);
        checker.check(&members);
    }
    assert_eq!(members.check_history(&clients.finish()), [], "seed {seed}");
}

#[track_caller]
fn serve(clients: &mut AllClients) {
    clients.allow(SENDS_PER_STEP);
    wait_until("the cluster serves the clients", || {
        clients.outstanding() == 0
    });
}

/// `archived` is a message that every member holds.
fn inject(
    members: &mut Members,
    clients: &mut AllClients,
    archived: Id,
    fault: Fault,
    victim: usize,
    random: &mut Random,
) {
    let others = [(victim + 1) % 3, (victim + 2) % 3];
    let wait_for_another_leader = |members: &Members| {
        wait_until("another member leads", || {
            others.iter().any(|other| members.status(*other).is_leader)
        });
    };
    match fault {
        Fault::Kill => members.kill(victim),
        Fault::KillAll => {
            (0..3).for_each(|index| members.signal(index, Signal::SIGKILL));
            (0..3).for_each(|index| members.kill(index));
            members.start_all();
        }
        Fault::Pause => {
            members.signal(victim, Signal::SIGSTOP);
            wait_for_another_leader(members);
            members.signal(victim, Signal::SIGCONT);
        }
        Fault::SlowLinks => health::limit_bandwidth(members),
        Fault::SmallPackets => health::limit_packet_size(members, victim),
        Fault::Terminate => members.terminate(victim),
        Fault::DeletedDirectory => members.wipe(victim),
        Fault::Files(fault) => {
            file_faults::inject(
                &mut files::Processes { members, clients },
                fault,
                victim,
                archived,
                random,
            );
        }
        Fault::Transfer => {
            wait_until("leadership is transferred", || {
                members.operate("transfer").0 == Some(0)
            });
        }
        Fault::RemoveAndAdd => {
            let name = NAMES[victim];
            // The certificate of a removed member cannot change the cluster.
            members.operator = others[0];
            // The leader cannot be removed, and an election can interrupt either request.
            wait_until("the victim is removed", || {
                members.operate(&format!("transfer {}", NAMES[others[0]]));
                members
                    .operate(&format!("remove {name} --yes"))
                    .1
                    .contains("is not a member")
            });
            serve(clients);
            members.wipe(victim);
            members.operate_until(
                &format!("add {name}={}", members.address(victim)),
                "already exists",
            );
        }
        Fault::FullDisk => {
            let disk = members.disk(victim);
            wait_until("the disk is full", || fill_disk(&disk));
            // The member first uses up its preallocated segments.
            wait_until("the victim exits", || {
                serve(clients);
                members.has_exited(victim)
            });
            let log = members.failure(victim);
            assert!(
                log.contains("this member of the cluster has stopped"),
                "{log}"
            );
            enlarge_disk(&disk);
        }
        Fault::Partition { outgoing, incoming } => {
            let namespaces = members.namespaces.as_ref().unwrap();
            for other in others {
                if outgoing {
                    namespaces.block(victim, other);
                }
                if incoming {
                    namespaces.block(other, victim);
                }
            }
            wait_for_another_leader(members);
        }
    }
}
