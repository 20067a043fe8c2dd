//! Members that find their files damaged, or their entries contradicted.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use corriere_broker_replication::Error;
use corriere_broker_simulation::CrashMode;
use corriere_core::{AcknowledgeMode, Destination, Message, SendOptions};

use crate::cluster::{Cluster, DIRECTORY, has_partial_snapshot};
use crate::history::Id;
use crate::workload::{
    Clients, DEADLINE, RUNTIME, body, confirm, failover, open_session, send_bulk, stored_messages,
    wait_until,
};

const OFTEN: Duration = Duration::from_millis(100);
const NEVER: Duration = Duration::from_secs(3_600);
/// More messages than the members' indexes keep in memory.
const PAGED_BACKLOG: u64 = 200;
/// The start of a journal record that holds an index page.
const INDEX_PAGE: &[u8] = b"r:\x0c";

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
    wait_until("the cluster serves the clients", || {
        clients.outstanding() == 0
    });
}

/// Waits until the member has set its files aside, and returns the reason.
#[track_caller]
fn repair_reason(cluster: &Cluster, index: usize) -> String {
    let (files, path) = (
        &cluster.machines[index].files,
        Path::new(DIRECTORY).join("damaged-1/reason.txt"),
    );
    wait_until("the files are set aside", || {
        cluster.status(index).integrity.set_aside == 1 && files.paths().contains(&path)
    });
    String::from_utf8(files.contents(path)).unwrap()
}

#[track_caller]
fn transfer(cluster: &Cluster, index: usize) {
    let name = &cluster.machines[index].member.name;
    wait_until("the member leads", || {
        RUNTIME
            .block_on(cluster.operator().transfer(Some(name)))
            .is_ok()
    });
}

fn numbered(number: u64) -> Id {
    Id {
        producer: 7,
        number,
    }
}

/// Sends `messages` to each of the `queues`, in one transaction.
fn send_all(cluster: &Cluster, queues: &[String], messages: &[Message]) {
    RUNTIME.block_on(Box::pin(async {
        let session = open_session(
            &failover(&cluster.broker_urls()),
            AcknowledgeMode::Transacted,
        )
        .await;
        // A takeover rolls the transaction back.
        loop {
            for name in queues {
                let queue = Destination::queue(name).unwrap();
                for message in messages {
                    session
                        .send(&queue, message, &SendOptions::default())
                        .await
                        .unwrap();
                }
            }
            if session.commit().await.is_ok() {
                break;
            }
        }
        _ = session.connection().close().await;
    }));
}

/// Returns a settled cluster that never scrubs, and its leader, which has to read `count`
/// [`numbered`] messages in the queue `backlog` from its disk.
fn with_backlog(name: &str, count: u64) -> (Cluster, usize) {
    let mut cluster = Cluster::new(name, 3);
    (
        cluster.journal.scrub_interval,
        cluster.journal.cleanup_interval,
    ) = (NEVER, NEVER);
    cluster.start_all();
    cluster.settle();
    let messages: Vec<_> = (1..=count)
        .map(|number| Message::from_text(body(numbered(number))))
        .collect();
    send_all(&cluster, &["backlog".to_owned()], &messages);
    let leader = (cluster.settle() + 1) % 3;
    transfer(&cluster, leader);
    let leader = cluster.settle();
    (cluster, leader)
}

/// Checks that the first deliveries of the messages in `backlog` are these.
#[track_caller]
fn expect_backlog(cluster: &Cluster, expected: &[u64]) {
    let receiving = Box::pin(async {
        let session = open_session(&failover(&cluster.broker_urls()), AcknowledgeMode::Auto).await;
        let consumer = session
            .create_consumer(&Destination::queue("backlog").unwrap())
            .await
            .unwrap();
        let mut received = Vec::new();
        while received.len() < expected.len() {
            let delivery = consumer.receive().await.unwrap().unwrap();
            let text = delivery.message().as_text().unwrap().unwrap();
            let number = (1..=PAGED_BACKLOG)
                .find(|number| text == body(numbered(*number)))
                .unwrap();
            if !received.contains(&number) {
                received.push(number);
            }
        }
        _ = session.connection().close().await;
        received
    });
    assert_eq!(
        RUNTIME
            .block_on(async { tokio::time::timeout(DEADLINE, receiving).await })
            .unwrap(),
        expected
    );
}

#[test]
fn leader_that_cannot_read_a_message_hands_over_and_keeps_voting() {
    let (mut cluster, leader) = with_backlog("unreadable", 5);
    cluster.stop((leader + 1) % 3);
    cluster.directory(leader).corrupt_message(numbered(3));
    expect_backlog(&cluster, &[1, 2, 3, 4, 5]);
    confirm(send_bulk(&cluster.broker_urls(), 1));
    assert!(
        cluster.status(leader).integrity.damage.is_some()
            && cluster.status((leader + 2) % 3).is_leader
    );
    cluster.start_all();
    repair_reason(&cluster, leader);
}

#[test]
#[ignore = "slow; run `cargo xtask release-check slow`"]
fn member_with_a_damaged_index_page_keeps_voting_while_its_messages_are_consumed() {
    for (name, distance) in [("paged-leader", 0), ("paged-follower", 1)] {
        let (mut cluster, leader) = with_backlog(name, PAGED_BACKLOG);
        let victim = (leader + distance) % 3;
        // This many records make the members page their indexes out. These queues are too short for
        // a page.
        let fillers: Vec<_> = (0..70).map(|number| format!("filler.{number}")).collect();
        send_all(&cluster, &fillers, &vec![Message::from_text("x"); 60]);
        cluster.settle();
        cluster.stop((leader + 2) % 3);
        wait_until("a page is written", || {
            cluster.directory(victim).corrupt("journal", INDEX_PAGE)
        });
        expect_backlog(&cluster, &[1, 2, 3, 4, 5]);
        // Each of these makes the members write a checkpoint, which a damaged index prevents.
        for _ in 0..5 {
            confirm(send_bulk(&cluster.broker_urls(), 40_000));
        }
        wait_until("the damage is found", || {
            cluster.status(victim).integrity.damage.is_some()
        });
        confirm(send_bulk(&cluster.broker_urls(), 1));
        cluster.start_all();
        repair_reason(&cluster, victim);
        cluster.settle();
    }
}

#[test]
fn member_that_starts_with_a_damaged_message_votes_while_another_is_down() {
    let (mut cluster, _) = with_backlog("restarted", 5);
    (0..3).for_each(|index| cluster.stop(index));
    cluster.directory(0).corrupt_message(numbered(3));
    (0..2).for_each(|index| cluster.start(index));
    expect_backlog(&cluster, &[1, 2, 3, 4, 5]);
    cluster.start_all();
    repair_reason(&cluster, 0);
}

#[test]
#[ignore = "slow; run `cargo xtask release-check slow`"]
fn members_without_an_intact_copy_keep_their_files_and_serve_what_they_can_read() {
    let (mut cluster, leader) = with_backlog("hopeless", 5);
    let follower = (leader + 1) % 3;
    cluster.stop(follower);
    for index in 0..3 {
        cluster
            .directory(index)
            .corrupt_message(numbered(if index == follower { 2 } else { 3 }));
    }
    // Only the follower knows its damage, until the others verify their copies.
    cluster.start(follower);
    wait_until("all know their damage", || {
        (0..3).all(|it| cluster.status(it).integrity.damage.is_some())
    });
    transfer(&cluster, leader);
    expect_backlog(&cluster, &[1, 2, 4, 5]);
    assert!(
        cluster
            .machines
            .iter()
            .all(|machine| machine.repairs() == 0)
    );

    // The runbook's steps.
    transfer(&cluster, follower);
    expect_backlog(&cluster, &[3]);
    confirm(send_bulk(&cluster.broker_urls(), 1));
    let applied = cluster.status(follower).applied;
    wait_until("all have removed the message", || {
        (0..3).all(|it| cluster.status(it).applied >= applied)
    });
    cluster.stop(leader);
    cluster.start(leader);
    repair_reason(&cluster, follower);
    wait_until("no damage is left", || {
        (0..3).all(|it| cluster.status(it).integrity.damage.is_none())
    });
    cluster.settle();
}

#[test]
fn follower_with_a_damaged_queue_name_in_its_checkpoint_is_repaired() {
    let (mut cluster, mut clients, _) = started(Cluster::new("checkpoint", 3), OFTEN);
    let victim = (cluster.settle() + 1) % 3;
    // Stopping writes a checkpoint.
    cluster.stop(victim);
    cluster.start(victim);
    cluster.settle();
    assert!(cluster.directory(victim).corrupt("kr-store", b"archive"));
    assert!(repair_reason(&cluster, victim).contains("kr-store"));
    cluster.settle();
    transfer(&cluster, victim);
    serve(&mut clients);
    assert_eq!(cluster.check(clients), []);
}

#[test]
fn each_repair_replaces_the_files_of_the_previous_one() {
    let (mut cluster, clients, archived) = started(Cluster::new("repeated", 3), OFTEN);
    let victim = (cluster.settle() + 1) % 3;
    for count in 1..=3 {
        cluster.directory(victim).corrupt_message(archived);
        wait_until("the files are set aside", || {
            cluster.machines[victim].repairs() == count
        });
        cluster.settle();
    }
    let mut kept = cluster.machines[victim].files.paths();
    kept.retain(|path| path.to_string_lossy().contains("damaged-"));
    assert!(
        kept.iter()
            .all(|path| path.starts_with(Path::new(DIRECTORY).join("damaged-3"))),
        "{kept:?}"
    );
    wait_until("one directory is reported", || {
        cluster.status(victim).integrity.set_aside == 1
    });
    assert_eq!(cluster.check(clients), []);
}

#[test]
#[ignore = "slow; run `cargo xtask release-check slow`"]
fn snapshot_that_does_not_fit_is_removed_and_sent_ever_more_rarely() {
    let (mut cluster, leader) = with_backlog("cramped", 5);
    let victim = (leader + 1) % 3;
    cluster.crash(victim, CrashMode::Process);
    let files = &cluster.machines[victim].files;
    let capacity = 2 * files
        .paths()
        .iter()
        .map(|path| files.contents(path).len())
        .sum::<usize>();
    for _ in 0..=capacity >> 20 {
        confirm(send_bulk(&cluster.broker_urls(), 1 << 20));
    }

    cluster.wipe(victim);
    let files = cluster.machines[victim].files.clone();
    files.limit(Some(capacity as u64));
    cluster.start(victim);
    wait_until("the member has joined", || cluster.status(victim).term > 0);
    wait_until("the member is left alone", || {
        let operations = files.operations();
        std::thread::sleep(Duration::from_secs(3));
        files.operations() == operations
    });
    assert!(!cluster.has_failed(victim) && cluster.status(victim).applied == 0);

    wait_until("the partial copy is removed", || {
        !has_partial_snapshot(&files)
    });
    files.limit(None);
    cluster.settle();
}

#[test]
fn contradicted_member_is_not_elected_and_keeps_its_messages_aside() {
    let (mut cluster, mut clients, archived) = started(Cluster::new("forked", 3), NEVER);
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
    // A further repair must not replace these files.
    cluster.stop(0);
    cluster.directory(0).corrupt_message(archived);
    cluster.start(0);
    wait_until("the member is repaired again", || {
        cluster.machines[0].repairs() == 2
    });
    cluster.settle();
    transfer(&cluster, 0);
    serve(&mut clients);
    assert_eq!(cluster.check(clients), []);
    let kept = stored_messages(
        Arc::new(cluster.machines[0].files.clone()),
        &Path::new(DIRECTORY).join("damaged-1"),
    );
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
        wait_until("the damage is found", || {
            cluster.status(victim).integrity.damage.is_some()
        });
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
fn damaged_member_serves_while_it_is_needed_but_does_not_restart_without_its_checkpoint_and_a_leader()
 {
    let (mut cluster, mut clients, archived) = started(Cluster::new("needed", 2), OFTEN);
    cluster.directory(0).corrupt_message(archived);
    wait_until("the damage is found", || {
        cluster.status(0).integrity.damage.is_some()
    });
    serve(&mut clients);

    cluster.stop(0);
    assert!(cluster.directory(0).corrupt("kr-store", b"archive"));
    cluster.options.election_timeout = Duration::from_millis(100);
    cluster.start(0);
    let error = cluster.failure(0);
    assert!(
        matches!(error, Error::Damaged { .. }) && error.to_string().contains("cluster promote"),
        "{error}"
    );
    assert!(
        !cluster.machines[0]
            .files
            .paths()
            .iter()
            .any(|path| path.ends_with("reason.txt"))
    );
}
