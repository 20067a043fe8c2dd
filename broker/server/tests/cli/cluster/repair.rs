//! What an operator sees of damaged files.

use std::fs;

use super::get;
use super::members::{Members, NAMES};
use super::workload::{Clients, wait_until};

/// Waits until the leader has a series that starts with `prefix` and has the given value.
#[track_caller]
fn wait_for_series(members: &Members, prefix: &str, value: u64) {
    let is_wanted = |line: &str| line.starts_with(prefix) && line.ends_with(&format!(" {value}"));
    wait_until(prefix, || {
        let mut pages = members
            .ports
            .iter()
            .filter_map(|ports| get(ports.admin, "/metrics"));
        pages.any(|(_, text)| text.lines().any(is_wanted))
    });
}

#[test]
fn leader_reports_the_files_that_a_follower_has_set_aside_until_they_are_deleted() {
    let mut members = Members::new(3, None);
    members.start_all();
    let mut clients = Clients::start(&members.broker_urls());
    let archived = clients.archive();
    let victim = (members.settle() + 1) % 3;
    members.files(victim).corrupt_message(archived);
    let series = format!(
        "corriere_cluster_member_set_aside_directories{{member=\"{}\"",
        NAMES[victim]
    );
    wait_for_series(&members, &series, 1);
    members.settle();
    let log = fs::read_to_string(members.log(victim)).unwrap();
    assert!(
        log.contains("queue://archive") && log.contains("may hold confirmed messages"),
        "{log}"
    );
    fs::remove_dir_all(members.store(victim).join("damaged-1")).unwrap();
    wait_for_series(&members, &series, 0);
    assert_eq!(members.check(clients), []);
}

#[test]
fn damage_without_a_good_copy_is_reported_by_queue_and_is_no_configuration_error() {
    let mut members = Members::new(1, None);
    members.start_all();
    let archived = Clients::start(&members.broker_urls()).archive();
    members.files(0).corrupt_message(archived);
    wait_for_series(&members, "corriere_broker_store_damaged", 1);
    wait_for_series(&members, "corriere_cluster_member_damaged", 1);
    wait_for_series(
        &members,
        r#"corriere_destination_damaged_messages{kind="queue",destination="archive"}"#,
        1,
    );
    let health = "/api/jolokia/read/org.apache.activemq:service=Health,*/CurrentStatus";
    let (_, answer) = get(members.ports[0].admin, health).unwrap();
    assert!(
        answer.contains("Getting Worried") && answer.contains("the store is damaged"),
        "{answer}"
    );

    let (code, output) = members.operate("status");
    assert!(code == Some(3) && output.contains("damaged"), "{output}");
    members.terminate(0);
    members.start(0);
    let log = members.failure(0);
    assert!(
        log.contains("this member of the cluster has stopped: the data in"),
        "{log}"
    );
}
