//! Tests that the order pipeline survives when the leader of a replicated cluster is killed and loses its disk.

use std::collections::BTreeSet;

use corriere_tests::{free_port, java};
use serde_json::Value;

use crate::examples::distributed::DistributedRun;
use crate::examples::program::Program;

/// Three members. Each has its data in the temporary directory of its process.
struct Cluster {
    members: Vec<Program>,
    /// The replication port and the client port of each member.
    ports: Vec<[u16; 2]>,
}

impl Cluster {
    fn start() -> Self {
        let mut ports = BTreeSet::new();
        while ports.len() < 6 {
            ports.insert(free_port());
        }
        let ports = Vec::from_iter(ports).chunks(2).map(|pair| [pair[0], pair[1]]).collect();
        let mut cluster = Self { members: Vec::new(), ports };
        cluster.members = (0..3).map(|index| cluster.start_member(index)).collect();
        cluster.wait_for_leader();
        cluster
    }

    fn start_member(&self, index: usize) -> Program {
        let members = self
            .ports
            .iter()
            .enumerate()
            .map(|(name, [port, _])| format!("--member={name}=127.0.0.1:{port}"));
        let own = [format!("--node={index}"), format!("--listen=tcp://127.0.0.1:{}", self.ports[index][1])];
        let arguments = ["broker", "--admin=off"].map(str::to_owned).into_iter().chain(own).chain(members);
        let environment = [("CORRIERE__BROKER__REPLICATION__ELECTION_TIMEOUT", "2s")];
        Program::start_with(tempfile::tempdir().unwrap(), "corriere", arguments, &environment)
    }

    fn url(&self) -> String {
        let urls: Vec<_> = self.ports.iter().map(|[_, port]| format!("tcp://127.0.0.1:{port}")).collect();
        format!("failover:({})?maxReconnectDelay=50", urls.join(","))
    }

    /// Waits until the other two members are followers with data, and returns the leader.
    fn wait_for_leader(&mut self) -> usize {
        let addresses = self.ports.iter().map(|[port, _]| format!("--address=127.0.0.1:{port}"));
        let arguments: Vec<_> =
            ["cluster", "--json"].map(str::to_owned).into_iter().chain(addresses).collect();
        let mut leader = None;
        self.members[0].wait_until(|_| {
            let output = Program::start("corriere", &arguments).wait();
            let status: Value = serde_json::from_str(&output.stdout).unwrap_or_default();
            let members = status["members"].as_array().cloned().unwrap_or_default();
            leader = members.iter().position(|it| it["role"] == "leader");
            let is_voter = |it: &Value| it["role"] != "learner" && it["is_up"] == true && it["lag"].is_u64();
            leader.is_some() && members.len() == 3 && members.iter().all(is_voter)
        });
        leader.unwrap()
    }

    fn process_orders(&mut self, repeat: usize, kills: usize) {
        let mut run = DistributedRun::start(&self.url(), repeat);
        for kill in 1..=kills {
            run.wait_for_emails(run.expected_emails() * kill / (kills + 2));
            let leader = self.wait_for_leader();
            drop(self.members.remove(leader).kill());
            self.members.insert(leader, self.start_member(leader));
        }
        run.finish();
    }
}

#[test]
#[ignore = "needs Java and ActiveMQ; run `cargo xtask interop`"]
fn rust_and_java_clients_lose_nothing_when_the_leader_is_killed_and_its_directory_is_deleted() {
    let mut cluster = Cluster::start();
    let mut java =
        Program::spawn(tempfile::tempdir().unwrap(), &mut java::command("FailoverLoad", &[cluster.url()]));
    java.wait_for_line("started");
    cluster.process_orders(1, 2);
    let output = java.wait();
    assert_eq!(output.code, Some(0), "{output:?}");
}
