//! Runs NATS with JetStream on loopback, as a single server or as a cluster. The provider's tests
//! include this file too.
//!
//! The default is the server that `cargo xtask interop` installs. `CORRIERE_NATS` names another
//! `nats-server`.

#![allow(
    clippy::unwrap_used,
    reason = "test helpers: a panic fails the calling test"
)]

use std::hash::{BuildHasher, RandomState};
use std::io::{self, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};
use std::{env, fs, thread};

use tempfile::TempDir;

const STARTUP_TIMEOUT: Duration = Duration::from_secs(180);

/// A NATS cluster. Dropping it kills the servers.
#[derive(Debug)]
pub struct Nats(Vec<Node>);

impl Nats {
    /// Starts `count` servers. `config` is appended to each configuration file.
    ///
    /// # Panics
    /// Panics if NATS is not installed or fails to start.
    #[must_use]
    pub fn start(count: usize, config: &str) -> Self {
        Self::start_with("", count, config)
    }

    /// Starts servers that have further settings in their `jetstream` block.
    ///
    /// # Panics
    /// Panics if NATS is not installed or fails to start.
    #[must_use]
    pub fn start_with(jetstream: &str, count: usize, config: &str) -> Self {
        let cluster_ports = Vec::from_iter((0..count).map(|_| free_port()));
        let routes = Vec::from_iter(
            cluster_ports
                .iter()
                .map(|port| format!("'nats://127.0.0.1:{port}'")),
        )
        .join(",");
        let mut nodes = Vec::new();
        for (index, cluster_port) in cluster_ports.iter().enumerate() {
            let (port, http_port, directory) =
                (free_port(), free_port(), tempfile::tempdir().unwrap());
            let mut config = format!(
                "server_name: node{index}\nlisten: '127.0.0.1:{port}'\nhttp: '127.0.0.1:{http_port}'\n\
                 jetstream {{ store_dir: '{}'\n{jetstream} }}\n{config}\n",
                directory.path().display()
            );
            if count > 1 {
                config += &format!(
                    "cluster {{ name: test, listen: '127.0.0.1:{cluster_port}', routes: [{routes}] }}\n"
                );
            }
            fs::write(directory.path().join("nats.conf"), config).unwrap();
            nodes.push(Node {
                port,
                http_port,
                shell: spawn(&directory),
                directory,
            });
        }

        for node in &nodes {
            node.wait_until_healthy();
        }
        Self(nodes)
    }

    /// Returns the connection URL, which lists all servers.
    #[must_use]
    pub fn url(&self) -> String {
        let servers = Vec::from_iter(self.0.iter().map(|node| format!("127.0.0.1:{}", node.port)));
        format!("nats://{}", servers.join(","))
    }

    /// Kills a server with SIGKILL.
    pub fn kill(&mut self, node: usize) {
        self.0[node].kill();
    }

    /// Starts a killed server, and waits until it has caught up.
    pub fn restart(&mut self, node: usize) {
        let node = &mut self.0[node];
        node.shell = spawn(&node.directory);
        node.wait_until_healthy();
    }

    /// Stops a server with SIGSTOP.
    pub fn pause(&mut self, node: usize) {
        self.0[node].signal("STOP");
    }

    /// Continues a paused server.
    pub fn resume(&mut self, node: usize) {
        self.0[node].signal("CONT");
    }
}

#[derive(Debug)]
struct Node {
    port: u16,
    http_port: u16,
    shell: Child,
    directory: TempDir,
}

impl Node {
    fn signal(&mut self, name: &str) {
        writeln!(self.shell.stdin.as_mut().unwrap(), "{name}").unwrap();
    }

    fn kill(&mut self) {
        self.shell.stdin = None;
        _ = self.shell.wait();
    }

    fn get(&self, path: &str) -> io::Result<String> {
        let mut stream = TcpStream::connect(("127.0.0.1", self.http_port))?;
        stream.set_read_timeout(Some(STARTUP_TIMEOUT))?;
        write!(stream, "GET {path} HTTP/1.0\r\n\r\n")?;
        let mut response = String::new();
        stream.read_to_string(&mut response)?;
        Ok(response)
    }

    fn wait_until_healthy(&self) {
        let start = Instant::now();
        while !self
            .get("/healthz")
            .is_ok_and(|response| response.starts_with("HTTP/1.0 200"))
        {
            let log = fs::read_to_string(self.directory.path().join("log")).unwrap_or_default();
            let has_failed = log.starts_with("nats-server:") || log.contains("[FTL]");
            assert!(
                !has_failed && start.elapsed() < STARTUP_TIMEOUT,
                "NATS did not start: {log}"
            );
            thread::sleep(Duration::from_millis(50));
        }
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        self.kill();
    }
}

/// Starts a server under a shell, which reads the names of signals and kills the server when its
/// input closes. The server therefore cannot outlive the tests.
fn spawn(directory: &TempDir) -> Child {
    let script = r#"trap '' INT TERM; "$0" -c nats.conf >log 2>&1 &
                    while read -r name; do kill -s "$name" $!; done; kill -9 $!; wait"#;
    let mut command = Command::new("sh");
    command
        .args(["-c", script])
        .arg(program())
        .current_dir(directory.path());
    command
        .stdin(Stdio::piped())
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .spawn()
        .unwrap()
}

fn program() -> PathBuf {
    let path = match env::var_os("CORRIERE_NATS") {
        Some(path) => PathBuf::from(path),
        None => crate::target_dir::root().join("nats/nats-server"),
    };
    assert!(
        path.exists(),
        "{} is missing; run `cargo xtask interop`",
        path.display()
    );
    path.canonicalize().unwrap()
}

/// Returns an unused port below the ephemeral range, which stays free while a server restarts.
///
/// # Panics
/// Panics if it finds none.
#[must_use]
pub fn free_port() -> u16 {
    let mut ports =
        (0..1_000).map(|attempt| 10_000 + (RandomState::new().hash_one(attempt) % 20_000) as u16);
    ports
        .find(|port| TcpListener::bind(("127.0.0.1", *port)).is_ok())
        .unwrap()
}
