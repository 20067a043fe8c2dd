//! Tests that the order pipeline survives when the leader of a replicated cluster loses its disk,
//! hangs or stops.

use std::collections::BTreeSet;

use corriere_tests::{free_port, java};
use serde_json::Value;
use tempfile::TempDir;

use crate::examples::data_set::DataSet;
use crate::examples::distributed::DistributedRun;
use crate::examples::program::Program;

/// What happens to the leader.
#[derive(Clone, Copy)]
enum Fault {
    /// It is killed, and restarted without its directory.
    Wipe,
    /// It is suspended until another member leads.
    Pause,
    /// It hands over on SIGTERM, and is restarted.
    Terminate,
}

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
        let ports = Vec::from_iter(ports)
            .chunks(2)
            .map(|pair| [pair[0], pair[1]])
            .collect();
        let mut cluster = Self {
            members: Vec::new(),
            ports,
        };
        cluster.members = (0..3)
            .map(|index| cluster.start_member(index, tempfile::tempdir().unwrap()))
            .collect();
        cluster.wait_for_leader();
        cluster
    }

    fn start_member(&self, index: usize, directory: TempDir) -> Program {
        let members = self
            .ports
            .iter()
            .enumerate()
            .map(|(name, [port, _])| format!("--member={name}=127.0.0.1:{port}"));
        let own = [
            format!("--node={index}"),
            format!("--listen=tcp://127.0.0.1:{}", self.ports[index][1]),
        ];
        let arguments = ["broker", "--admin=off"]
            .map(str::to_owned)
            .into_iter()
            .chain(own)
            .chain(members);
        let environment = [("CORRIERE__BROKER__REPLICATION__ELECTION_TIMEOUT", "2s")];
        Program::start_with(directory, "corriere", arguments, &environment)
    }

    fn url(&self) -> String {
        let urls: Vec<_> = self
            .ports
            .iter()
            .map(|[_, port]| format!("tcp://127.0.0.1:{port}"))
            .collect();
        format!("failover:({})?maxReconnectDelay=50", urls.join(","))
    }

    /// Asks the members `asked` for the status until `find` returns a member's index.
    fn wait_for_status(
        &mut self,
        asked: &[usize],
        find: impl Fn(&[Value]) -> Option<usize>,
    ) -> usize {
        let addresses = asked
            .iter()
            .map(|index| format!("--address=127.0.0.1:{}", self.ports[*index][0]));
        let arguments: Vec<_> = ["cluster", "--json"]
            .map(str::to_owned)
            .into_iter()
            .chain(addresses)
            .collect();
        let mut found = None;
        self.members[asked[0]].wait_until(|_| {
            let output = Program::start("corriere", &arguments).wait();
            let status: Value = serde_json::from_str(&output.stdout).unwrap_or_default();
            let members = status["members"].as_array().cloned().unwrap_or_default();
            found = find(&members);
            found.is_some()
        });
        found.unwrap()
    }

    /// Waits until the cluster can spare a member, and returns the leader.
    fn wait_for_leader(&mut self) -> usize {
        self.wait_for_status(&[0, 1, 2], |members| {
            let is_caught_up = |it: &Value| it["is_caught_up"] == true;
            if members.len() == 3 && members.iter().all(is_caught_up) {
                leader_among(members)
            } else {
                None
            }
        })
    }

    fn inject(&mut self, fault: Fault) {
        let leader = self.wait_for_leader();
        match fault {
            Fault::Wipe => {
                drop(self.members.remove(leader).kill());
                self.members.insert(
                    leader,
                    self.start_member(leader, tempfile::tempdir().unwrap()),
                );
            }
            Fault::Pause => {
                self.members[leader].signal("STOP");
                let others = [(leader + 1) % 3, (leader + 2) % 3];
                self.wait_for_status(&others, |members| {
                    leader_among(members).filter(|it| *it != leader)
                });
                self.members[leader].signal("CONT");
            }
            Fault::Terminate => {
                self.members[leader].signal("TERM");
                let output = self.members.remove(leader).wait();
                assert_eq!(output.code, Some(0), "{output:?}");
                self.members
                    .insert(leader, self.start_member(leader, output.directory));
            }
        }
    }

    fn process_orders(&mut self, faults: &[Fault]) {
        let mut run = DistributedRun::start(&self.url(), DataSet::sample(), 3);
        for (index, fault) in faults.iter().enumerate() {
            run.wait_for_emails(run.expected_emails() * (index + 1) / (faults.len() + 2));
            self.inject(*fault);
        }
        run.finish();
    }
}

/// Returns the leader's index, which is also its name.
fn leader_among(members: &[Value]) -> Option<usize> {
    members.iter().find(|it| it["role"] == "leader")?["name"]
        .as_str()?
        .parse()
        .ok()
}

#[test]
#[ignore = "needs Java and ActiveMQ; run `cargo xtask release-check slow`"]
fn rust_and_java_clients_lose_nothing_when_the_leader_is_wiped_paused_or_terminated() {
    let mut cluster = Cluster::start();
    let mut java = Program::spawn(
        tempfile::tempdir().unwrap(),
        &mut java::command("FailoverLoad", &[cluster.url()]),
    );
    java.wait_for_line("started");
    cluster.process_orders(&[Fault::Wipe, Fault::Wipe, Fault::Pause, Fault::Terminate]);
    let output = java.wait();
    assert_eq!(output.code, Some(0), "{output:?}");
}

#[test]
#[ignore = "needs Java and Spring Boot; run `cargo xtask release-check slow`"]
fn spring_boot_application_with_a_camel_route_processes_each_order_once_through_takeovers() {
    let mut cluster = Cluster::start();
    let url = format!("--spring.activemq.broker-url={}", cluster.url());
    let mut shop = Program::spawn(
        tempfile::tempdir().unwrap(),
        &mut java::command("BootShop", &[url]),
    );
    for (step, fault) in [Fault::Terminate, Fault::Wipe].into_iter().enumerate() {
        shop.write_input(&format!("step {step}\n"));
        shop.wait_for_line(&format!("working after step {step}"));
        cluster.inject(fault);
    }
    let output = shop.wait();
    assert_eq!(output.code, Some(0), "{}{}", output.stdout, output.stderr);
}
