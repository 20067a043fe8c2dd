//! The broker process and its addresses.

use std::collections::HashSet;
use std::env;
use std::fmt::Write;
use std::fs::{self, File};
use std::net::UdpSocket;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus, Stdio};
use std::time::{Duration, Instant};

use anyhow::Result;
use corriere_core::provider::TlsFiles;
use corriere_net::Stream;
use corriere_tests::certificates::Certificates;
use corriere_tests::free_port;
use corriere_tests::process::KillOnDrop;
use tokio::net::TcpStream;

use super::STALL_LIMIT;
use super::lanes::LANES;

/// The password of every user.
pub(super) const PASSWORD: &str = "secret";

/// The broker's ports, which stay the same across restarts, and its certificates.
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
}

impl Endpoints {
    pub(super) fn choose() -> Self {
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
            udp: UdpSocket::bind("127.0.0.1:0").unwrap().local_addr().unwrap().port(),
            stomp: distinct_port(),
            websocket: distinct_port(),
            amqp: distinct_port(),
            mqtt: distinct_port(),
            http: distinct_port(),
            xmpp: distinct_port(),
        }
    }

    /// Opens a TLS connection.
    pub(super) async fn connect(&self, port: u16) -> Result<Stream> {
        let socket = TcpStream::connect(("127.0.0.1", port)).await?;
        socket.set_nodelay(true)?;
        let files = TlsFiles { ca: Some(self.certificates.path("ca").into()), ..TlsFiles::default() };
        Ok(Box::pin(corriere_net::tls::connect(socket, "127.0.0.1", files)).await?)
    }

    /// Returns the broker's configuration. Its segments are small, so that a light load reclaims hundreds of them. It
    /// redelivers without limit, because a dead letter would look lost.
    fn configuration(&self) -> String {
        let Self { openwire, udp, stomp, websocket, amqp, mqtt, http, xmpp, certificates } = self;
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
            store.max_file_length = '1MiB'
            redelivery = {{ maximum_redeliveries = -1, initial_delay = '100ms', delay = '100ms' }}
            permissions.queues = {{ queue = '>', read = ['soak'], write = ['soak'] }}
            permissions.topics = {{ topic = '>', read = ['soak'], write = ['soak'] }}\n"
        );
        for lane in LANES {
            writeln!(text, "users.{} = {{ password = '{PASSWORD}', groups = ['soak'] }}", lane.name).unwrap();
        }
        text
    }
}

pub(super) struct Server {
    process: KillOnDrop,
    output: PathBuf,
    scratch: PathBuf,
}

impl Server {
    pub(super) async fn start(output: &Path, endpoints: &Endpoints) -> Self {
        // A failed run leaves its data behind for inspection.
        let scratch = output.join("soak-data");
        if scratch.exists() {
            fs::remove_dir_all(&scratch).unwrap();
        }
        fs::create_dir(&scratch).unwrap();
        fs::write(scratch.join("broker.toml"), endpoints.configuration()).unwrap();
        fs::write(output.join("broker.log"), "").unwrap();
        Self { process: launch(output, &scratch).await, output: output.to_owned(), scratch }
    }

    /// Kills the broker with SIGKILL, and starts it again.
    pub(super) async fn restart(&mut self) {
        // The process may have exited already.
        _ = self.process.0.kill();
        self.process.0.wait().unwrap();
        self.process = launch(&self.output, &self.scratch).await;
    }

    pub(super) fn exit_status(&mut self) -> Option<ExitStatus> {
        self.process.0.try_wait().unwrap()
    }

    pub(super) fn id(&self) -> u32 {
        self.process.0.id()
    }

    /// Returns the broker's working directory. Its store is in the subdirectory `data`.
    pub(super) fn scratch_directory(&self) -> &Path {
        &self.scratch
    }

    /// Kills the broker and deletes its data.
    pub(super) fn remove(self) {
        drop(self.process);
        fs::remove_dir_all(&self.scratch).unwrap();
    }
}

fn program() -> PathBuf {
    match env::var_os("CORRIERE_SOAK_SERVER") {
        Some(path) => std::path::absolute(path).unwrap(),
        None => env::current_exe().unwrap().ancestors().nth(2).unwrap().join("corriere"),
    }
}

/// Starts the broker and waits until it accepts clients.
async fn launch(output: &Path, scratch: &Path) -> KillOnDrop {
    let (log, urls, start) = (output.join("broker.log"), scratch.join("urls.json"), Instant::now());
    loop {
        let mut command = Command::new(program());
        command.args(["broker", "--json", "--config", "broker.toml"]).current_dir(scratch).env_clear();
        command.stdin(Stdio::null()).stdout(File::create(&urls).unwrap());
        command.stderr(File::options().append(true).open(&log).unwrap());
        let child =
            command.spawn().unwrap_or_else(|error| panic!("{command:?}: {error}; set CORRIERE_SOAK_SERVER"));
        let mut process = KillOnDrop(child);
        while process.0.try_wait().unwrap().is_none() {
            if fs::read_to_string(&urls).unwrap().contains("\"listen\"") {
                return process;
            }
            assert!(start.elapsed() < STALL_LIMIT, "the broker does not start; see {}", log.display());
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        // Another process can take a port for a moment while the broker is down.
        let text = fs::read_to_string(&log).unwrap();
        let reason = text.lines().last().unwrap_or_default();
        let is_port_taken = reason.contains("in use") && start.elapsed() < STALL_LIMIT;
        assert!(is_port_taken, "the broker does not start: {reason}; see {}", log.display());
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
}
