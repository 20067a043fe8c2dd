//! Follows the guide's procedure for restoring a cluster.

use std::collections::BTreeSet;
use std::sync::Arc;

use corriere_broker_store::fs::Disk;

use super::history::Outcome;
use super::members::Members;
use super::workload::{Clients, stored_messages, wait_for, wait_until};
use crate::support::{corriere, finish};

#[test]
fn destroyed_cluster_is_restored_from_a_backup_that_was_taken_under_load() {
    let mut members = Members::new(3, None);
    let directory = members.directory.path().to_owned();
    members.start_all();
    members.settle();
    // Only the leader serves the admin API, and an election may interrupt the backup.
    let admin_ports = Vec::from_iter(members.ports.iter().map(|ports| ports.admin));
    let on_leader = |arguments: &str| {
        admin_ports.iter().find_map(|port| {
            let mut command =
                corriere(&directory, &format!("{arguments} --admin 127.0.0.1:{port}"));
            let output = command.output().unwrap();
            if output.status.success() {
                Some(String::from_utf8(output.stdout).unwrap())
            } else {
                None
            }
        })
    };
    let check_paused = |event: &str| {
        let queue = wait_for("the leader shows the queue", || {
            on_leader("queues show held")
        });
        assert!(
            queue.contains("paused: An operator"),
            "after the {event}: {queue}"
        );
    };
    for arguments in ["queues create held", "queues pause held"] {
        wait_until(arguments, || on_leader(arguments).is_some());
    }
    let leader = members.settle();
    members.kill(leader);
    check_paused("takeover");
    members.start_all();
    members.settle();

    let mut clients = Clients::start(&members.broker_urls());
    let confirmed_before = clients.archive();
    wait_until("a backup has been taken", || {
        if clients.outstanding() < 100 {
            clients.allow(300);
        }
        on_leader("backup cluster.backup").is_some()
    });
    clients.archive();
    let confirmed_after = clients.archive();
    let history = clients.finish();
    (0..3).for_each(|index| members.wipe(index));

    for data in ["b", "single"] {
        finish(
            &mut corriere(&directory, &format!("restore cluster.backup --data {data}")),
            "",
            0,
        );
    }
    members.start_all();
    members.settle();
    wait_until("the new cluster serves its queues", || {
        on_leader("browse archive").is_some()
    });
    check_paused("restore");
    members.settle();
    (0..3).for_each(|index| members.kill(index));

    let restored = stored_messages(Arc::new(Disk), &directory.join("single/local"));
    for index in 0..3 {
        assert_eq!(
            stored_messages(Arc::new(Disk), &members.store(index)),
            restored,
            "member {index}"
        );
    }
    let archived = BTreeSet::from_iter(
        restored
            .iter()
            .filter(|it| it.0 == "archive")
            .map(|it| it.2),
    );
    assert!(archived.contains(&confirmed_before) && !archived.contains(&confirmed_after));
    // Nobody consumes from `archive`, so it has exactly the transactions up to one point in time.
    for (messages, outcome) in &history.sends {
        let ids = Vec::from_iter(
            messages
                .iter()
                .filter(|it| it.0 == "archive")
                .map(|it| it.1),
        );
        let present = ids.iter().filter(|id| archived.contains(*id)).count();
        let expected = match outcome {
            Outcome::Confirmed if ids.first() <= archived.last() => ids.len(),
            Outcome::Unknown if present > 0 => ids.len(),
            _ => 0,
        };
        assert_eq!(present, expected, "{messages:?}: {outcome:?}");
    }
}
