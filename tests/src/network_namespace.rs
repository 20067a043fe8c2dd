//! Runs a test in a network namespace of its own, so that its multicast datagrams reach no real
//! network.

use std::process::{Command, Stdio};

/// Set in the copy of the test that runs in the namespace.
const INSIDE_VARIABLE: &str = "CORRIERE_TEST_IN_NETWORK_NAMESPACE";

/// The addresses of the namespace's interface.
pub const ADDRESSES: [&str; 3] = ["10.0.0.1", "10.0.0.2", "10.0.0.3"];

/// Returns whether [`run_test`] has started this process.
#[must_use]
pub fn is_inside() -> bool {
    std::env::var_os(INSIDE_VARIABLE).is_some()
}

/// Runs the ignored test `name` of the current binary in a new namespace, with further environment
/// variables.
///
/// # Panics
/// Panics if that test fails or does not exist, or if no namespace can be created.
pub fn run_test(name: &str, variables: &[(&str, &str)]) {
    // ActiveMQ does not use multicast on a loopback interface.
    let setup = format!(
        "PATH=$PATH:/usr/sbin:/sbin; ip link set lo up; ip link add eth0 type veth peer name eth1
         for address in {}; do ip address add $address/24 dev eth0; done
         ip link set eth0 up; ip link set eth1 up; ip route add default dev eth0",
        ADDRESSES.join(" ")
    );
    let unshare = |flags: &str, script: &str| {
        let mut command = Command::new("unshare");
        command
            .args([flags, "sh", "-ec", script])
            .stderr(Stdio::inherit());
        command
    };
    let is_usable = |flags: &&str| {
        unshare(flags, &setup)
            .status()
            .is_ok_and(|status| status.success())
    };
    let flags = ["-n", "-rn"].into_iter().find(is_usable);
    let flags = flags
        .expect("this test needs `unshare`, `ip`, and either root or unprivileged user namespaces");

    let mut test = unshare(
        flags,
        &format!("{setup}; exec \"$0\" --ignored --nocapture --exact {name}"),
    );
    test.arg(std::env::current_exe().expect("the test binary should exist"));
    let output = test
        .env(INSIDE_VARIABLE, "1")
        .envs(variables.iter().copied())
        .output();
    let output = output.expect("`unshare` should start again");
    let report = String::from_utf8_lossy(&output.stdout);
    assert!(
        output.status.success() && report.contains("1 passed"),
        "{report}"
    );
}
