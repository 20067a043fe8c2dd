//! Starts, stops and inspects the processes of a cluster.

use std::fs::{self, File};
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::sync::{Arc, OnceLock};

use corriere_broker_replication::{ClusterClient, ClusterStatus, Tls};
use corriere_broker_store::fs::Disk;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, IsCa, KeyPair};
use tempfile::TempDir;

use super::file_faults::Directory;
use super::history::{History, Violation};
use super::namespaces::{Namespaces, mount_disk, unmount_disk};
use super::workload::{
    Clients, RUNTIME, free_port, settled_leader, stored_messages, wait_for, wait_until,
};
use crate::support::corriere;

pub(super) const NAMES: [&str; 3] = ["a", "b", "c"];
/// A delayed message would be overtaken, and a dead letter would look lost.
const CONFIG: &str = "
[broker]
allow_anonymous = true
send_timeout = '3m'
redelivery = { maximum_redeliveries = -1, initial_delay = '0s', delay = '0s' }
store = { max_file_length = '256KiB', scrub_interval = '1s' }
replication = { election_timeout = '1s' }
";

pub(super) struct Members {
    processes: Vec<Option<Child>>,
    pub(super) ports: Vec<Ports>,
    /// The members' machines. Without them, the members use the loopback interface and no TLS.
    pub(super) namespaces: Option<Namespaces>,
    pub(super) directory: TempDir,
    /// The member whose certificate the operator uses.
    pub(super) operator: usize,
    /// A client for each member. A TLS handshake for each status would keep the members busy.
    observers: [OnceLock<ClusterClient>; 3],
}

pub(super) struct Ports {
    replication: u16,
    clients: u16,
    amqp: u16,
    pub(super) mqtt: u16,
    pub(super) admin: u16,
    pub(super) management: u16,
}

impl Members {
    pub(super) fn new(count: usize, namespaces: Option<Namespaces>) -> Self {
        let ports = |_| Ports {
            replication: free_port(),
            clients: free_port(),
            amqp: free_port(),
            mqtt: free_port(),
            admin: free_port(),
            management: free_port(),
        };
        let (processes, ports) = (
            (0..count).map(|_| None).collect(),
            (0..count).map(ports).collect(),
        );
        let members = Self {
            processes,
            ports,
            namespaces,
            directory: tempfile::tempdir().unwrap(),
            operator: 0,
            observers: Default::default(),
        };
        let write =
            |name: &str, text: &str| fs::write(members.directory.path().join(name), text).unwrap();
        write("broker.toml", CONFIG);
        let mut params = CertificateParams::default();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let ca = CertifiedIssuer::self_signed(params, KeyPair::generate().unwrap()).unwrap();
        write("ca.pem", &ca.pem());
        for (index, name) in NAMES.iter().enumerate() {
            let key = KeyPair::generate().unwrap();
            let certificate = CertificateParams::new([members.host(index)])
                .unwrap()
                .signed_by(&key, &ca)
                .unwrap();
            write(
                &format!("{name}.pem"),
                &(certificate.pem() + &key.serialize_pem()),
            );
            if members.namespaces.is_some() {
                mount_disk(&members.disk(index));
            }
        }
        members
    }

    fn host(&self, index: usize) -> String {
        if self.namespaces.is_some() {
            Namespaces::host(index)
        } else {
            "127.0.0.1".to_owned()
        }
    }

    pub(super) fn address(&self, index: usize) -> String {
        format!("{}:{}", self.host(index), self.ports[index].replication)
    }

    pub(super) fn management(&self, index: usize) -> String {
        format!("{}:{}", self.host(index), self.ports[index].management)
    }

    pub(super) fn broker_urls(&self) -> Vec<String> {
        self.ports
            .iter()
            .enumerate()
            .map(|(index, it)| format!("tcp://{}:{}", self.host(index), it.clients))
            .collect()
    }

    pub(super) fn amqp_url(&self, index: usize) -> String {
        format!("amqp://{}:{}", self.host(index), self.ports[index].amqp)
    }

    pub(super) fn disk(&self, index: usize) -> PathBuf {
        self.directory.path().join(NAMES[index])
    }

    pub(super) fn store(&self, index: usize) -> PathBuf {
        self.disk(index).join("local")
    }

    pub(super) fn files(&self, index: usize) -> Directory {
        Directory {
            files: Arc::new(Disk),
            root: self.store(index),
        }
    }

    /// Gives the members other client ports from their next start on, and returns the previous
    /// ports.
    pub(super) fn hide_from_clients(&mut self) -> Vec<Ports> {
        let mut fresh = std::mem::take(&mut Self::new(self.ports.len(), None).ports);
        for (new, old) in fresh.iter_mut().zip(&self.ports) {
            (new.replication, new.management) = (old.replication, old.management);
        }
        std::mem::replace(&mut self.ports, fresh)
    }

    pub(super) fn log(&self, index: usize) -> PathBuf {
        self.directory.path().join(format!("{}.log", NAMES[index]))
    }

    pub(super) fn start(&mut self, index: usize) {
        let (program, name, ports) = (
            env!("CARGO_BIN_EXE_corriere"),
            NAMES[index],
            &self.ports[index],
        );
        let mut command = self
            .namespaces
            .as_ref()
            .map_or_else(|| Command::new(program), |it| it.command(index, program));
        command.args([
            "broker",
            "--config=broker.toml",
            "--node",
            name,
            "--data",
            name,
        ]);
        command.args([
            "--listen",
            &self.broker_urls()[index],
            "--admin",
            &format!("127.0.0.1:{}", ports.admin),
        ]);
        command.arg(format!("--listen=mqtt://127.0.0.1:{}", ports.mqtt));

        // Proton's blocking producer sends no heartbeats while it waits for the end of a long
        // fault.
        command.arg(format!(
            "--listen={}?wireFormat.idleTimeout=0",
            self.amqp_url(index)
        ));
        command.args(
            (0..self.ports.len()).map(|it| format!("--member={}={}", NAMES[it], self.address(it))),
        );
        if self.namespaces.is_some() {
            command.args(["--cluster-ca=ca.pem", &format!("--cluster-cert={name}.pem")]);
        }

        command.env("CORRIERE__MANAGEMENT__LISTEN", self.management(index));
        command
            .current_dir(self.directory.path())
            .stdin(Stdio::null())
            .stdout(Stdio::null());
        self.processes[index] = Some(
            command
                .stderr(File::create(self.log(index)).unwrap())
                .spawn()
                .unwrap(),
        );
    }

    /// Starts the members that are not running.
    pub(super) fn start_all(&mut self) {
        for index in 0..self.processes.len() {
            if self.processes[index].is_none() {
                self.start(index);
            }
        }
    }

    pub(super) fn signal(&self, index: usize, signal: Signal) {
        kill(
            Pid::from_raw(self.processes[index].as_ref().unwrap().id().cast_signed()),
            signal,
        )
        .unwrap();
    }

    pub(super) fn kill(&mut self, index: usize) {
        if let Some(mut process) = self.processes[index].take() {
            _ = process.kill();
            _ = process.wait();
        }
    }

    pub(super) fn wipe(&mut self, index: usize) {
        self.kill(index);
        fs::remove_dir_all(self.store(index)).unwrap();
    }

    /// Sends SIGTERM, and checks that the member exits successfully.
    #[track_caller]
    pub(super) fn terminate(&mut self, index: usize) {
        self.signal(index, Signal::SIGTERM);
        assert_eq!(self.exit_code(index), Some(0));
    }

    pub(super) fn has_exited(&mut self, index: usize) -> bool {
        self.processes[index]
            .as_mut()
            .unwrap()
            .try_wait()
            .unwrap()
            .is_some()
    }

    /// Waits until the member exits with an error, and returns its log.
    #[track_caller]
    pub(super) fn failure(&mut self, index: usize) -> String {
        assert_eq!(self.exit_code(index), Some(2));
        fs::read_to_string(self.log(index)).unwrap()
    }

    #[track_caller]
    fn exit_code(&mut self, index: usize) -> Option<i32> {
        let status = wait_for("the member exits", || {
            self.processes[index].as_mut().unwrap().try_wait().unwrap()
        });
        self.processes[index] = None;
        status.code()
    }

    /// Runs `corriere cluster`, and returns its exit code and output.
    pub(super) fn operate(&self, arguments: &str) -> (Option<i32>, String) {
        let mut command = corriere(self.directory.path(), &format!("cluster {arguments}"));
        command
            .args((0..self.ports.len()).map(|index| format!("--address={}", self.address(index))));
        if self.namespaces.is_some() {
            command.args([
                "--cluster-ca=ca.pem",
                &format!("--cluster-cert={}.pem", NAMES[self.operator]),
            ]);
        }
        let output = command.output().unwrap();
        (
            output.status.code(),
            String::from_utf8([output.stdout, output.stderr].concat()).unwrap(),
        )
    }

    /// Repeats a command until its output contains `expected`, because an election can interrupt
    /// it.
    #[track_caller]
    pub(super) fn operate_until(&self, arguments: &str, expected: &str) {
        wait_until(arguments, || self.operate(arguments).1.contains(expected));
    }

    pub(super) fn status(&self, index: usize) -> ClusterStatus {
        let [certificate, ca] = ["a.pem", "ca.pem"].map(|name| self.directory.path().join(name));
        let tls = self.namespaces.as_ref().map(|_| Tls {
            private_key: certificate.clone(),
            certificate,
            ca,
        });
        let client = self.observers[index]
            .get_or_init(|| ClusterClient::new(vec![self.address(index)], tls));
        RUNTIME.block_on(client.member_status()).unwrap_or_default()
    }

    /// Returns the leader if all members are voters with the same entries.
    pub(super) fn leader(&self) -> Option<usize> {
        settled_leader(&Vec::from_iter(
            (0..self.ports.len()).map(|index| self.status(index)),
        ))
    }

    #[track_caller]
    pub(super) fn settle(&mut self) -> usize {
        wait_for("the cluster has settled", || {
            for process in self.processes.iter_mut().flatten() {
                assert_eq!(process.try_wait().unwrap(), None, "a member has exited");
            }
            self.leader()
        })
    }

    /// Drains the queue, kills the members and checks the history.
    pub(super) fn check(&mut self, clients: Clients) -> Vec<Violation> {
        self.check_history(&clients.finish())
    }

    /// Kills the members, and checks the history of clients that have finished.
    pub(super) fn check_history(&mut self, history: &History) -> Vec<Violation> {
        self.settle();
        (0..self.ports.len()).for_each(|index| self.kill(index));
        let read = |index| stored_messages(Arc::new(Disk), &self.store(index));
        history.check(&Vec::from_iter((0..self.ports.len()).map(read)))
    }
}

impl Drop for Members {
    fn drop(&mut self) {
        for index in 0..self.ports.len() {
            self.kill(index);
            if self.namespaces.is_some() {
                unmount_disk(&self.disk(index));
            }
            if std::thread::panicking() {
                println!(
                    "log of member {index}:\n{}",
                    fs::read_to_string(self.log(index)).unwrap_or_default()
                );
            }
        }
    }
}
