//! Members that find their files damaged, or their entries contradicted.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use corriere_replication::Error;
use corriere_simulation::CrashMode;

use crate::cluster::{Cluster, DIRECTORY};
use crate::history::Id;
use crate::workload::{Clients, RUNTIME, stored_messages, wait_until};

const OFTEN: Duration = Duration::from_millis(100);
const NEVER: Duration = Duration::from_secs(3_600);

/// Returns a settled cluster, its clients, and a message that every member holds.
fn started(mut cluster: Cluster, scrub_interval: Duration) -> (Cluster, Clients, Id) {
    cluster.journal.scrub_interval = scrub_interval;
    // Compaction could replace a damaged record with a copy that it has read before.
    cluster.journal.cleanup_interval = NEVER;
    cluster.start_all();
    let mut clients = Clients::start(&cluster.broker_urls());
    let archived = clients.archive();
    cluster.settle();
    (cluster, clients, archived)
}

#[track_caller]
fn serve(clients: &mut Clients) {
    clients.allow(30);
    wait_until("the cluster serves the clients", || clients.outstanding() == 0);
}

/// Waits until the member has set its files aside, and returns the reason.
#[track_caller]
fn repair_reason(cluster: &Cluster, index: usize) -> String {
    let (files, path) = (&cluster.machines[index].files, Path::new(DIRECTORY).join("damaged-1/reason.txt"));
    wait_until("the files are set aside", || {
        cluster.status(index).integrity.set_aside == 1 && files.paths().contains(&path)
    });
    String::from_utf8(files.contents(path)).unwrap()
}

#[test]
fn contradicted_member_is_not_elected_and_keeps_its_messages_aside() {
    let (mut cluster, mut clients, _) = started(Cluster::new("forked", 3), NEVER);
    (0..3).for_each(|index| cluster.crash(index, CrashMode::Process));
    let copy = cluster.directory(1).copy();
    let at_risk = cluster.send_at_risk(&mut clients, [0, 1]);
    // With a second term, member 0 has the log that Raft prefers.
    cluster.send_at_risk(&mut clients, [0, 1]);
    cluster.directory(1).restore(&copy);
    cluster.start(1);
    cluster.start(2);
    serve(&mut clients);

    cluster.crash(1, CrashMode::Process);
    wait_until("there is no leader", || !cluster.status(2).is_leader);
    cluster.start(0);
    // Too short a time could only hide a fault.
    std::thread::sleep(3 * cluster.options.election_timeout);
    assert!(!cluster.status(0).is_leader && !cluster.status(2).is_leader);

    cluster.start(1);
    assert!(repair_reason(&cluster, 0).contains("contradicts"));
    cluster.settle();
    wait_until("the member leads", || {
        RUNTIME.block_on(cluster.operator().transfer(Some("forked-0"))).is_ok()
    });
    serve(&mut clients);
    assert_eq!(cluster.check(clients), []);
    let kept =
        stored_messages(Arc::new(cluster.machines[0].files.clone()), &Path::new(DIRECTORY).join("damaged-1"));
    assert!(kept.iter().any(|(_, _, id)| *id == at_risk));
}

#[test]
fn scrubbing_repairs_a_leader_and_a_follower_one_after_the_other() {
    let (mut cluster, mut clients, archived) = started(Cluster::new("scrubbed", 3), OFTEN);
    let leader = cluster.settle();
    let victims = [leader, (leader + 1) % 3];
    for victim in victims {
        cluster.directory(victim).corrupt_message(archived);
    }
    // If both gave up their votes together, the cluster would never have a leader again.
    for victim in victims {
        assert!(repair_reason(&cluster, victim).contains("queue://archive"));
    }
    serve(&mut clients);
    assert_eq!(cluster.check(clients), []);
}

#[test]
fn repair_waits_while_another_member_answers_heartbeats_but_stores_nothing() {
    let (mut cluster, mut clients, archived) = started(Cluster::new("postponed", 3), OFTEN);
    let leader = cluster.settle();
    let (victim, stuck) = ((leader + 1) % 3, (leader + 2) % 3);
    cluster.machines[stuck].files.stall(|| {
        cluster.directory(victim).corrupt_message(archived);
        wait_until("the damage is found", || cluster.status(victim).integrity.damage.is_some());
        // Too short a time could only hide a fault.
        std::thread::sleep(2 * cluster.options.election_timeout);
        assert_eq!(cluster.status(victim).integrity.set_aside, 0);
        serve(&mut clients);
    });
    repair_reason(&cluster, victim);
    assert_eq!(cluster.check(clients), []);
}

#[test]
fn leader_whose_snapshot_is_corrupt_hands_over_and_votes_until_the_copy_is_made() {
    let mut cluster = Cluster::new("source", 3);
    // After an election that the test has not asked for, an intact member would send the snapshot.
    cluster.options.election_timeout = Duration::from_secs(10);
    let (mut cluster, mut clients, archived) = started(cluster, NEVER);
    let leader = cluster.settle();
    cluster.directory(leader).corrupt_message(archived);
    cluster.wipe((leader + 1) % 3);
    cluster.start_all();
    repair_reason(&cluster, leader);
    serve(&mut clients);
    assert_eq!(cluster.check(clients), []);
}

#[test]
fn damaged_member_serves_while_it_is_needed_but_does_not_restart_without_a_leader() {
    let (mut cluster, mut clients, archived) = started(Cluster::new("needed", 2), OFTEN);
    cluster.directory(0).corrupt_message(archived);
    wait_until("the damage is found", || cluster.status(0).integrity.damage.is_some());
    serve(&mut clients);

    cluster.stop(0);
    cluster.options.election_timeout = Duration::from_millis(100);
    cluster.start(0);
    let error = cluster.failure(0);
    assert!(
        matches!(error, Error::Damaged { .. }) && error.to_string().contains("cluster promote"),
        "{error}"
    );
    assert!(!cluster.machines[0].files.paths().iter().any(|path| path.ends_with("reason.txt")));
}
