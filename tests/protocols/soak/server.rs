//! The broker processes and their addresses.

use std::collections::HashSet;
use std::env;
use std::fmt::Write;
use std::fs::{self, File};
use std::net::UdpSocket;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus, Stdio};
use std::time::{Duration, Instant};

use anyhow::Result;
use corriere_broker_net::Stream;
use corriere_core::provider::TlsFiles;
use corriere_tests::certificates::Certificates;
use corriere_tests::free_port;
use corriere_tests::process::KillOnDrop;
use tokio::net::TcpStream;

use super::STALL_LIMIT;
use super::lanes::LANES;

/// The password of every user.
pub(super) const PASSWORD: &str = "secret";
/// How long a member stays down. The others hold an election at once if they find its port closed.
const RESTART_DELAY: Duration = Duration::from_secs(1);

/// The broker's ports, which stay the same across restarts, and its certificates. The members of a
/// cluster share the client ports, because only the leader opens them. Clients thus see what they
/// would behind a load balancer.
pub(super) struct Endpoints {
    pub(super) certificates: Certificates,
    pub(super) openwire: u16,
    pub(super) udp: u16,
    pub(super) stomp: u16,
    pub(super) websocket: u16,
    pub(super) amqp: u16,
    pub(super) mqtt: u16,
    pub(super) http: u16,
    pub(super) xmpp: u16,
    /// The replication port of each member.
    members: Vec<u16>,
}

impl Endpoints {
    pub(super) fn choose(members: usize) -> Self {
        let mut taken = HashSet::new();
        let mut distinct_port = || loop {
            let port = free_port();
            if taken.insert(port) {
                break port;
            }
        };
        Self {
            certificates: Certificates::generate(),
            openwire: distinct_port(),
            udp: UdpSocket::bind("127.0.0.1:0")
                .unwrap()
                .local_addr()
                .unwrap()
                .port(),
            stomp: distinct_port(),
            websocket: distinct_port(),
            amqp: distinct_port(),
            mqtt: distinct_port(),
            http: distinct_port(),
            xmpp: distinct_port(),
            members: (0..members).map(|_| distinct_port()).collect(),
        }
    }

    /// Opens a TLS connection.
    pub(super) async fn connect(&self, port: u16) -> Result<Stream> {
        let socket = TcpStream::connect(("127.0.0.1", port)).await?;
        socket.set_nodelay(true)?;
        let files = TlsFiles {
            ca: Some(self.certificates.path("ca").into()),
            ..TlsFiles::default()
        };
        Ok(Box::pin(corriere_broker_net::tls::connect(
            socket,
            "127.0.0.1",
            files,
        ))
        .await?)
    }

    /// Returns a member's configuration. It redelivers without limit, because a dead letter would
    /// look lost.
    fn configuration(&self, member: usize) -> String {
        let Self {
            openwire,
            udp,
            stomp,
            websocket,
            amqp,
            mqtt,
            http,
            xmpp,
            certificates,
            members,
        } = self;
        let certificate = certificates.path("valid");
        let mut text = format!(
            "[broker]
            listen = [
                'ssl://127.0.0.1:{openwire}',
                'udp://127.0.0.1:{udp}',
                'stomp+ssl://127.0.0.1:{stomp}',
                'wss://127.0.0.1:{websocket}',
                'amqps://127.0.0.1:{amqp}?wireFormat.idleTimeout=0',
                'mqtt+ssl://127.0.0.1:{mqtt}',
                'https://127.0.0.1:{http}?ajax=true&wsn=true',
                'xmpp+ssl://127.0.0.1:{xmpp}',
            ]
            admin = '127.0.0.1:0'
            tls.certificate = '{certificate}'
            redelivery = {{ maximum_redeliveries = -1, initial_delay = '100ms', delay = '100ms' }}
            permissions.queues = {{ queue = '>', read = ['soak'], write = ['soak'] }}
            permissions.topics = {{ topic = '>', read = ['soak'], write = ['soak'] }}\n"
        );
        for lane in LANES {
            writeln!(
                text,
                "users.{} = {{ password = '{PASSWORD}', groups = ['soak'] }}",
                lane.name
            )
            .unwrap();
        }
        if members.len() == 1 {
            // Even a short run with a light load reclaims segments of this size.
            return text + "store.max_file_length = '1MiB'";
        }

        let members: Vec<_> = members
            .iter()
            .enumerate()
            .map(|(index, port)| format!("m{index}=127.0.0.1:{port}"))
            .collect();

        // The members compete with the clients for one machine, which must not cause an election.
        format!(
            "{text}replication = {{ node = 'm{member}', members = {members:?}, election_timeout = '3s' }}"
        )
    }
}

/// One server process.
pub(super) struct Member {
    process: KillOnDrop,
    directory: PathBuf,
    log: PathBuf,
}

impl Member {
    fn launch(directory: PathBuf, log: PathBuf) -> Self {
        let append_to = |path: &Path| {
            File::options()
                .create(true)
                .append(true)
                .open(path)
                .unwrap()
        };
        let mut command = Command::new(program());
        command
            .args(["broker", "--json", "--config", "broker.toml"])
            .current_dir(&directory)
            .env_clear();
        command
            .stdin(Stdio::null())
            .stdout(append_to(&directory.join("urls.json")))
            .stderr(append_to(&log));
        let child = command
            .spawn()
            .unwrap_or_else(|error| panic!("{command:?}: {error}; set CORRIERE_SOAK_SERVER"));
        Self {
            process: KillOnDrop(child),
            directory,
            log,
        }
    }

    fn relaunch(&mut self) {
        *self = Self::launch(self.directory.clone(), self.log.clone());
    }

    /// Returns whether the member has begun to accept clients since the last call.
    fn take_announcement(&self) -> bool {
        let urls = self.directory.join("urls.json");
        let has_announced = fs::read_to_string(&urls).unwrap().contains("\"listen\"");
        if has_announced {
            fs::write(urls, "").unwrap();
        }
        has_announced
    }

    pub(super) fn id(&self) -> u32 {
        self.process.0.id()
    }

    pub(super) fn data_directory(&self) -> PathBuf {
        self.directory.join("data")
    }
}

/// A cluster, or a single broker, which counts as its own leader.
pub(super) struct Server {
    pub(super) members: Vec<Member>,
    leader: usize,
    scratch: PathBuf,
}

impl Server {
    pub(super) async fn start(output: &Path, endpoints: &Endpoints) -> Self {
        // A failed run leaves its data behind for inspection.
        let scratch = output.join("soak-data");
        if scratch.exists() {
            fs::remove_dir_all(&scratch).unwrap();
        }

        let mut members = Vec::new();
        for index in 0..endpoints.members.len() {
            let (directory, log) = (
                scratch.join(format!("m{index}")),
                output.join(format!("m{index}.log")),
            );
            fs::create_dir_all(&directory).unwrap();
            fs::write(
                directory.join("broker.toml"),
                endpoints.configuration(index),
            )
            .unwrap();
            fs::write(&log, "").unwrap();
            members.push(Member::launch(directory, log));
        }

        let mut server = Self {
            members,
            leader: 0,
            scratch,
        };
        server.wait_for_new_leader().await;
        server
    }

    /// Kills a member with SIGKILL, starts it again, and waits until some member accepts clients.
    pub(super) async fn restart(&mut self, index: usize) {
        let member = &mut self.members[index];
        // The process may have exited already.
        _ = member.process.0.kill();
        member.process.0.wait().unwrap();
        tokio::time::sleep(RESTART_DELAY).await;
        member.relaunch();
        if index == self.leader {
            self.wait_for_new_leader().await;
        }
    }

    async fn wait_for_new_leader(&mut self) {
        let start = Instant::now();
        while !self.find_new_leader() {
            assert!(
                start.elapsed() < STALL_LIMIT,
                "no member accepts clients; see their logs"
            );
            if let Some((index, _)) = self.find_exited() {
                // Another process can take a port for a moment while the broker is down.
                let member = &mut self.members[index];
                let text = fs::read_to_string(&member.log).unwrap();
                let reason = text.lines().last().unwrap_or_default();
                assert!(
                    reason.contains("in use"),
                    "the broker exited: {reason}; see {}",
                    member.log.display()
                );
                tokio::time::sleep(RESTART_DELAY).await;
                member.relaunch();
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }

    /// Returns whether a member has become the leader since the last call.
    pub(super) fn find_new_leader(&mut self) -> bool {
        let Some(leader) = self.members.iter().position(Member::take_announcement) else {
            return false;
        };
        self.leader = leader;
        true
    }

    pub(super) fn leader(&self) -> usize {
        self.leader
    }

    pub(super) fn find_exited(&mut self) -> Option<(usize, ExitStatus)> {
        let mut members = self.members.iter_mut().enumerate();
        members.find_map(|(index, member)| Some((index, member.process.0.try_wait().unwrap()?)))
    }

    /// Returns the directory that [`Self::remove`] deletes.
    pub(super) fn scratch_directory(&self) -> &Path {
        &self.scratch
    }

    /// Kills the members and deletes their data.
    pub(super) fn remove(self) {
        drop(self.members);
        fs::remove_dir_all(&self.scratch).unwrap();
    }
}

fn program() -> PathBuf {
    match env::var_os("CORRIERE_SOAK_SERVER") {
        Some(path) => std::path::absolute(path).unwrap(),
        None => corriere_tests::target_dir::profile().join("corriere"),
    }
}
