//! Gives each member a network namespace. The test's own namespace routes between them, and can
//! drop packets. The test also has a mount namespace, in which it gives each member a disk that can
//! be filled.

use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::{Child, Command, Stdio};

/// Set in the copy of the test that runs in a namespace of its own.
const INSIDE_VARIABLE: &str = "CORRIERE_TEST_IN_NAMESPACE";
/// The capacity of a member's disk. Only the files use memory.
const DISK_SIZE: &str = "2g";

/// The processes that keep the namespaces alive. They exit when their input is closed.
pub(super) struct Namespaces(Vec<Child>);

/// Where a test that wants namespaces runs.
pub(super) enum Isolation {
    Inside(Namespaces),
    /// The test has passed in a child process.
    Finished,
}

fn succeeds(script: &str) -> bool {
    let mut shell = Command::new("sh");
    shell
        .args(["-ec", &format!("PATH=$PATH:/usr/sbin:/sbin; {script}")])
        .status()
        .unwrap()
        .success()
}

impl Namespaces {
    /// Runs the test `name` again in a new namespace, so that it does not change the host's network
    /// and mounts.
    pub(super) fn isolate(name: &str, count: usize) -> Isolation {
        if std::env::var_os(INSIDE_VARIABLE).is_some() {
            return Isolation::Inside(Self::create(count));
        }
        let probe = "ip link add probe type veth peer name peer && ip rule add iif probe blackhole && \
                     echo 1 > /proc/sys/net/ipv4/ip_forward && unshare -n true && nsenter --version && \
                     mount -t tmpfs probe /tmp && mount -o remount,size=1m /tmp";
        let is_usable =
            |flags: &&str| succeeds(&format!("unshare {flags} sh -c '{probe}' > /dev/null 2>&1"));
        let flags = ["-nm", "-rnm"].into_iter().find(is_usable);
        let flags = flags.expect(
            "this test needs `unshare`, `ip`, and either root or unprivileged user namespaces",
        );
        let mut test = Command::new("unshare");
        test.arg(flags).arg(std::env::current_exe().unwrap()).args([
            "--ignored",
            "--nocapture",
            "--exact",
            name,
        ]);
        let output = test
            .env(INSIDE_VARIABLE, "1")
            .stderr(Stdio::inherit())
            .output()
            .unwrap();
        let text = String::from_utf8_lossy(&output.stdout);
        println!("{text}");
        assert!(output.status.success() && text.contains("1 passed"));
        Isolation::Finished
    }

    fn create(count: usize) -> Self {
        assert!(succeeds(
            "ip link set lo up; echo 1 > /proc/sys/net/ipv4/ip_forward"
        ));
        let mut holders = Vec::new();
        for index in 0..count {
            let mut command = Command::new("unshare");
            command
                .args(["-n", "sh", "-c", "echo; exec cat"])
                .stdin(Stdio::piped())
                .stdout(Stdio::piped());
            let mut holder = command.spawn().unwrap();
            BufReader::new(holder.stdout.as_mut().unwrap())
                .lines()
                .next();
            let (pid, host) = (holder.id(), Self::host(index));
            holders.push(holder);
            assert!(succeeds(&format!(
                "ip link add member{index} type veth peer name eth0 netns {pid}
                 ip address add 10.0.{index}.1/24 dev member{index}
                 ip link set member{index} up
                 nsenter -t {pid} -n sh -ec 'ip link set lo up; ip address add {host}/24 dev eth0
                     ip link set eth0 up; ip route add default via 10.0.{index}.1'"
            )));
        }
        Self(holders)
    }

    pub(super) fn host(index: usize) -> String {
        format!("10.0.{index}.2")
    }

    pub(super) fn command(&self, index: usize, program: &str) -> Command {
        let mut command = Command::new("nsenter");
        command.args(["-t", &self.0[index].id().to_string(), "-n", program]);
        command
    }

    /// Silently drops the packets from one member to another. The clients still reach both.
    pub(super) fn block(&self, from: usize, to: usize) {
        assert!(succeeds(&format!(
            "ip rule add priority 100 iif member{from} to {} blackhole",
            Self::host(to)
        )));
    }

    /// Passes all packets that a member sends through a token bucket filter with the given options
    /// of `tc`.
    pub(super) fn limit_uplink(&self, index: usize, options: &str) {
        assert!(succeeds(&format!(
            "nsenter -t {} -n tc qdisc add dev eth0 root tbf {options}",
            self.0[index].id()
        )));
    }

    pub(super) fn restore_uplink(&self, index: usize) {
        assert!(succeeds(&format!(
            "nsenter -t {} -n tc qdisc delete dev eth0 root",
            self.0[index].id()
        )));
    }

    pub(super) fn heal(&self) {
        assert!(succeeds(
            "while ip rule delete priority 100 2> /dev/null; do :; done"
        ));
    }
}

/// Mounts an empty file system on the new directory `path`.
pub(super) fn mount_disk(path: &Path) {
    assert!(succeeds(&format!(
        "mkdir '{0}'; mount -t tmpfs -o size={DISK_SIZE} disk '{0}'",
        path.display()
    )));
}

/// Shrinks a disk to the size of its files. Returns `false` if they have grown meanwhile.
pub(super) fn fill_disk(path: &Path) -> bool {
    succeeds(&format!(
        "mount -o remount,size=$(($(df -k --output=used '{0}' | tail -n 1)))k '{0}'",
        path.display()
    ))
}

pub(super) fn enlarge_disk(path: &Path) {
    assert!(succeeds(&format!(
        "mount -o remount,size={DISK_SIZE} '{}'",
        path.display()
    )));
}

pub(super) fn unmount_disk(path: &Path) {
    // A failure only leaves an empty directory behind.
    succeeds(&format!("umount '{}'", path.display()));
}

impl Drop for Namespaces {
    fn drop(&mut self) {
        for holder in &mut self.0 {
            // This closes the input first.
            _ = holder.wait();
        }
    }
}
