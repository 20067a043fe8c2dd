//! Slow and stalled replication, and what the members report about it.

use corriere_broker::Broker;
use corriere_broker_replication::{Condition, Role};
use corriere_broker_simulation::CrashMode;

use crate::cluster::{Cluster, DIRECTORY};
use crate::uplinks::{Limit, Uplinks};
use crate::workload::{RUNTIME, confirm, send_bulk, wait_for, wait_until};

fn started(name: &str) -> (Cluster, Uplinks) {
    let mut cluster = Cluster::new(name, 3);
    let uplinks = Uplinks::start(&mut cluster);
    confirm(send_bulk(&cluster.broker_urls(), 1));
    (cluster, uplinks)
}

#[test]
fn entry_that_outlasts_every_timeout_on_a_slow_link_is_confirmed_by_the_same_leader() {
    let (mut cluster, uplinks) = started("slow-link");
    uplinks.limit_all(Limit::BytesPerSecond(300_000));
    // A busy machine can cause an election too.
    wait_until("a send causes no election", || {
        let leader = cluster.settle();
        let term = cluster.status(leader).term;
        confirm(send_bulk(&cluster.broker_urls(), 1_000_000));
        cluster.status(leader).term == term
    });
}

#[test]
fn heartbeats_do_not_wait_for_the_write_of_a_large_entry() {
    let (mut cluster, _uplinks) = started("slow-write");
    wait_until("the leader keeps its majority during a write", || {
        let leader = cluster.settle();
        let [first, second] = [1, 2].map(|offset| &cluster.machines[(leader + offset) % 3].files);
        let write_slowly = || {
            let send = send_bulk(&cluster.broker_urls(), 5 << 20);
            // Too short a time could only hide a fault.
            std::thread::sleep(4 * cluster.options.election_timeout);
            (send, cluster.status(leader).is_leader)
        };
        let (send, has_led) = first.stall(|| second.stall(write_slowly));
        confirm(send);
        has_led
    });
}

#[test]
fn leader_whose_heartbeats_arrive_but_whose_entries_do_not_gives_way() {
    let (mut cluster, uplinks) = started("small-packets");
    uplinks.limit(cluster.settle(), Limit::PacketBytes(1_400));
    confirm(send_bulk(&cluster.broker_urls(), 10_000));
}

#[test]
fn leader_whose_transfers_keep_restarting_stops_its_broker_and_resumes_if_nobody_else_can_lead() {
    let (mut cluster, uplinks) = started("restarting");
    let leader = cluster.settle();
    cluster.crash((leader + 1) % 3, CrashMode::Process);
    uplinks.limit_all(Limit::ConnectionBytes(100_000));
    let send = send_bulk(&cluster.broker_urls(), 300_000);
    wait_until("no member claims to work", || {
        !Broker::running().contains(&cluster.machines[leader].member.name)
            && (0..3).all(|index| cluster.status(index).condition == Condition::NoLeader)
    });
    uplinks.limit_all(Limit::None);
    confirm(send);
}

#[test]
fn each_member_reports_whether_it_and_the_others_have_caught_up() {
    use Condition::{CatchingUp, Complete, Degraded, NoLeader};

    let mut cluster = Cluster::new("conditions", 3);
    let expect = |cluster: &Cluster, expected: [Condition; 3]| {
        wait_until(&format!("{expected:?}"), || {
            [0, 1, 2].map(|it| cluster.status(it).condition) == expected
        });
    };
    cluster.start_all();
    expect(&cluster, [Complete; 3]);
    cluster.cut(2, true, true);
    expect(&cluster, [Degraded, Degraded, NoLeader]);

    cluster.wipe(2);
    cluster.network.heal();
    cluster.machines[2]
        .files
        .make_read_only(format!("{DIRECTORY}/replication/incoming"));
    cluster.start(2);
    expect(&cluster, [Degraded, Degraded, CatchingUp]);
    let status = wait_for("the leader answers", || {
        RUNTIME
            .block_on(cluster.operator().status())
            .ok()
            .filter(|it| it.is_leader)
    });
    assert_eq!(
        (status.members.len(), status.members[2].role),
        (3, Role::Learner)
    );

    // The restart makes the disk writable.
    cluster.crash(2, CrashMode::Process);
    cluster.start(2);
    expect(&cluster, [Complete; 3]);
}
