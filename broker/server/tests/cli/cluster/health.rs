//! Faults that slow or stall replication while heartbeats arrive, and checks of what the probes
//! say.

use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use super::members::{Members, NAMES};
use super::workload::{confirm, send_bulk, wait_for, wait_until};
use super::{get, get_from};
use crate::support::corriere;

/// How long a leader may stay ready while it applies none of its outstanding entries. No transfer
/// in these tests takes that long.
const STALL_LIMIT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Watches in the background that no member is ready while it is stuck.
pub(super) struct HealthChecker(Vec<(mpsc::Sender<()>, JoinHandle<()>)>);

impl HealthChecker {
    pub(super) fn start(members: &Members) -> Self {
        let start = |index| {
            let (address, (stop, stopped)) = (members.management(index), mpsc::channel());
            (stop, thread::spawn(move || watch(&address, &stopped)))
        };
        Self((0..3).map(start).collect())
    }

    /// Checks the time so far, and that the cluster, which must be whole again, reports its health.
    #[track_caller]
    pub(super) fn check(&self, members: &Members) {
        assert!(
            !self.0.iter().any(|(_, thread)| thread.is_finished()),
            "a stuck member was ready"
        );
        let passing = |path| {
            (0..3)
                .filter(|index| passes(&members.management(*index), path))
                .count()
        };
        wait_until("the probes pass", || {
            passing("/health/ready") == 1 && passing("/health/cluster") == 3
        });
    }
}

fn watch(address: &str, stopped: &mpsc::Receiver<()>) {
    let (mut last_applied, mut since) = (None, Instant::now());
    while stopped.recv_timeout(POLL_INTERVAL) == Err(RecvTimeoutError::Timeout) {
        let waited = since.elapsed();
        let [applied, pending] = gauges(address, ["applied_entries", "pending_entries"]);
        if applied != last_applied || pending == Some(0) || !passes(address, "/health/ready") {
            (last_applied, since) = (applied, Instant::now());
        } else {
            assert!(
                waited < STALL_LIMIT,
                "{address} is ready, but has applied nothing for {waited:?}"
            );
        }
    }
}

fn passes(address: &str, path: &str) -> bool {
    get_from(address, path).is_some_and(|(code, _)| code == 200)
}

fn gauges<const N: usize>(address: &str, names: [&str; N]) -> [Option<u64>; N] {
    let (_, metrics) = get_from(address, "/metrics").unwrap_or_default();
    names.map(|name| {
        let prefix = format!("corriere_member_{name} ");
        metrics
            .lines()
            .find_map(|line| line.strip_prefix(&prefix)?.parse().ok())
    })
}

/// Sends a message whose two copies occupy the leader's uplink for longer than a stall may last.
/// The leader must stay ready throughout.
pub(super) fn limit_bandwidth(members: &Members) {
    let namespaces = members.namespaces.as_ref().unwrap();
    (0..3).for_each(|index| namespaces.limit_uplink(index, "rate 4mbit burst 16kb latency 1s"));
    let stays_ready = || {
        let leader = members.management(ready_member(members));
        let (send, mut was_ready) = (send_bulk(&members.broker_urls(), 1_500_000), true);
        wait_until("the link has carried the message", || {
            was_ready &= passes(&leader, "/health/ready");
            send.is_finished()
        });
        confirm(send);
        was_ready
    };
    // A busy machine can cause a takeover too.
    assert!(
        (0..3).any(|_| stays_ready()),
        "the leader was not ready during an advancing transfer"
    );
    (0..3).for_each(|index| namespaces.restore_uplink(index));
    purge_bulk(members);
}

/// Drops the victim's packets above 1,400 bytes. If it leads, the message is confirmed only after
/// it has given way.
pub(super) fn limit_packet_size(members: &Members, victim: usize) {
    let namespaces = members.namespaces.as_ref().unwrap();
    // The filter silently drops what does not fit in its bucket.
    namespaces.limit_uplink(victim, "rate 100mbit burst 1400 limit 1mb");
    confirm(send_bulk(&members.broker_urls(), 10_000));
    namespaces.restore_uplink(victim);
    purge_bulk(members);
}

fn ready_member(members: &Members) -> usize {
    wait_for("a member is ready", || {
        (0..3).find(|index| passes(&members.management(*index), "/health/ready"))
    })
}

/// Removes the messages that the history does not know.
fn purge_bulk(members: &Members) {
    wait_until("the queue is purged", || {
        let leader = ready_member(members);
        let mut command = members
            .namespaces
            .as_ref()
            .unwrap()
            .command(leader, env!("CARGO_BIN_EXE_corriere"));
        command.args([
            "purge",
            "bulk",
            "--yes",
            &format!("--admin=127.0.0.1:{}", members.ports[leader].admin),
        ]);
        command.output().unwrap().status.success()
    });
}

#[test]
fn follower_names_the_leader_and_says_whether_another_member_may_be_stopped() {
    let mut members = Members::new(3, None);
    members.start_all();
    wait_until("a follower names the leader", || {
        let leader = members.settle();
        let admin = members.ports[(leader + 1) % 3].admin;
        let output = corriere(
            members.directory.path(),
            &format!("queues --admin 127.0.0.1:{admin}"),
        )
        .output();
        let expected = format!("the leader is member `{}` on 127.0.0.1", NAMES[leader]);
        let probes = ["/health", "/ready"].map(|path| get(admin, path).map(|(code, _)| code));
        String::from_utf8_lossy(&output.unwrap().stderr).contains(&expected)
            && probes == [Some(200), Some(503)]
    });

    let leader = members.settle();
    let follower = (leader + 1) % 3;
    let expect = |members: &Members, exit_code, probe, caught_up| {
        wait_until(&format!("the exit code is {exit_code}"), || {
            let (arguments, address) = (
                format!("cluster status --address {}", members.address(follower)),
                members.management(follower),
            );
            corriere(members.directory.path(), &arguments)
                .output()
                .unwrap()
                .status
                .code()
                == Some(exit_code)
                && get_from(&address, "/health/cluster").is_some_and(|(code, _)| code == probe)
                && gauges(&address, ["caught_up"]) == [Some(caught_up)]
        });
    };
    expect(&members, 0, 200, 1);
    members.kill((leader + 2) % 3);
    expect(&members, 3, 503, 1);
    members.kill(leader);
    expect(&members, 1, 503, 0);
}
