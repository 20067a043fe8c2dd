//! Tests of a replicated cluster of `corriere broker` processes.

mod backup;
mod bridge;
mod faults;
#[path = "../../../../stores/replication/tests/cluster/file_faults.rs"]
mod file_faults;
mod health;
#[path = "../../../../stores/replication/tests/cluster/history.rs"]
mod history;
mod java;
mod members;
mod namespaces;
mod pipeline;
mod program;
#[path = "../../../../../tests/src/random.rs"]
#[allow(
    dead_code,
    unreachable_pub,
    unfulfilled_lint_expectations,
    reason = "the file is shared with the other integration tests"
)]
mod random;
mod repair;
#[path = "../../../../stores/replication/tests/cluster/workload.rs"]
mod workload;

use std::time::Duration;

use nix::sys::signal::Signal;
use serde_json::Value;
use tempfile::tempdir;

use self::members::Members;
use self::workload::{Clients, wait_for, wait_until};
use crate::support::{corriere, finish};

fn get(port: u16, path: &str) -> Option<(u16, String)> {
    get_from(&format!("127.0.0.1:{port}"), path)
}

fn get_from(address: &str, path: &str) -> Option<(u16, String)> {
    let request = ureq::get(format!("http://{address}{path}"))
        .config()
        .proxy(None)
        .http_status_as_error(false);
    let mut response = request
        .timeout_global(Some(Duration::from_secs(5)))
        .build()
        .call()
        .ok()?;
    Some((
        response.status().as_u16(),
        response.body_mut().read_to_string().ok()?,
    ))
}

#[test]
fn rolling_restart_fails_no_send_and_only_the_leader_is_ready() {
    let mut members = Members::new(3, None);
    members.start_all();
    let mut clients = Clients::start(&members.broker_urls());
    for _ in 0..2 {
        let leader = members.settle();
        clients.allow(20);
        wait_until("the clients are sending", || clients.outstanding() < 20);
        clients.allow(100);
        members.terminate(leader);
        wait_until("the sends have finished", || clients.outstanding() == 0);
        members.start_all();
    }

    let status =
        |index: usize, path| get(members.ports[index].management, path).map(|(status, _)| status);
    let metrics = wait_for("only the leader is ready", || {
        let leader = members.leader()?;
        let follower = (leader + 1) % 3;
        let statuses = [
            (leader, "/health/ready"),
            (follower, "/health/ready"),
            (follower, "/health/live"),
        ];
        let is_ready =
            statuses.map(|(index, path)| status(index, path)) == [Some(200), Some(503), Some(200)];
        let (_, listed) = get(members.ports[leader].admin, "/api/v1/members")?;
        let listed: Value = serde_json::from_str(&listed).ok()?;
        let is_listed = listed[leader]["role"] == "leader" && listed[follower]["lag"] == 0;
        let (code, metrics) = get(members.ports[leader].admin, "/metrics")?;
        (is_ready && is_listed && code == 200).then_some(metrics)
    });
    assert!(
        metrics.contains("corriere_cluster_member_up{member=\"a\",role="),
        "{metrics}"
    );
    assert_eq!(members.check(clients), []);
}

#[test]
fn mqtt_session_and_exactly_once_delivery_survive_a_takeover() {
    let mut members = Members::new(3, None);
    members.start_all();
    let addresses = Vec::from_iter(
        members
            .ports
            .iter()
            .map(|ports| format!("127.0.0.1:{}", ports.mqtt)),
    );
    crate::mqtt::check_exactly_once(&addresses, || {
        // The killed leader stays down until the next crash, so another member has to take over.
        members.start_all();
        let leader = members.settle();
        members.kill(leader);
        addresses.clone()
    });
}

#[test]
fn operator_changes_the_members_and_promotes_a_survivor() {
    let mut members = Members::new(2, None);
    members.start_all();
    members.settle();
    members.operate_until("transfer b", "Transferred");
    members.operate_until(
        "add c=127.0.0.1:1",
        "member `c` at 127.0.0.1:1 already exists",
    );
    members.operate_until("status", "learner");
    members.operate_until("remove c --yes", "`c` is not a member");
    let mut clients = Clients::start(&members.broker_urls());
    clients.allow(30);
    wait_until("the sends have finished", || clients.outstanding() == 0);

    members.settle();
    members.kill(1);
    wait_until("the survivor has no leader", || {
        members.operate("status").0 == Some(1)
    });
    assert!(
        members
            .operate("promote a/local --yes")
            .1
            .contains("in use")
    );
    members.terminate(0);
    assert_eq!(members.operate("promote a/local --yes").0, Some(0));
    let single = finish(
        &mut corriere(members.directory.path(), "broker --data a"),
        "",
        2,
    );
    assert!(
        single.contains("belongs to a member of a replicated cluster"),
        "{single}"
    );
    members.start_all();
    assert!(
        members
            .failure(1)
            .contains("`corriere cluster promote` has replaced")
    );
    members.wipe(1);
    members.start_all();
    assert_eq!(members.check(clients), []);
}

#[test]
fn handover_is_not_logged_as_a_failure() {
    let mut members = Members::new(2, None);
    members.start_all();
    let paths = [members.log(0), members.log(1)];
    let logs = || {
        paths
            .each_ref()
            .map(|path| std::fs::read_to_string(path).unwrap())
            .concat()
    };
    wait_until("a broker has handed over", || {
        let leader = members.settle();
        // Only the leader's broker serves the admin API.
        if get(members.ports[leader].admin, "/api/v1/members").is_some_and(|(code, _)| code == 200)
        {
            members.operate("transfer");
        }
        logs().contains("waiting until this member leads again")
    });
    let logs = logs();
    assert!(
        logs.contains("this member no longer leads the cluster; stopping broker"),
        "{logs}"
    );
    assert!(
        !logs.contains("message store failed") && !logs.contains("not closed cleanly"),
        "{logs}"
    );
}

#[test]
fn member_that_waits_for_the_others_exits_successfully_on_sigterm() {
    let mut members = Members::new(2, None);
    members.start(0);
    wait_until("the member answers", || {
        members.operate("status").0 == Some(1)
    });
    members.signal(0, Signal::SIGHUP);
    members.terminate(0);
}

#[test]
fn unusable_replication_settings_are_rejected() {
    let directory = tempdir().unwrap();
    let check = |options: &str, code| {
        finish(
            &mut corriere(directory.path(), &format!("check {options}")),
            "",
            code,
        )
    };
    assert!(check("--node a --member a=127.0.0.1:1", 0).contains("a=127.0.0.1:1"));

    std::fs::write(
        directory.path().join("unsynced.toml"),
        "[broker]\nsync_on_write = false",
    )
    .unwrap();
    for (options, reason) in [
        ("--member a=127.0.0.1:1", "pass --node"),
        ("--node a --member a=192.0.2.1:1", "requires TLS"),
        (
            "--node a --member a=192.0.2.1:1 --cluster-ca ca.pem",
            "requires both",
        ),
        (
            "--node a --member a=127.0.0.1:1 --config unsynced.toml",
            "cannot be combined",
        ),
    ] {
        let output = check(options, 2);
        assert!(output.contains(reason), "{options}: {output}");
    }
}
