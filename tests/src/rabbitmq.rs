//! Runs RabbitMQ on loopback, as a single node or as a cluster. The benchmarks include this file
//! too.
//!
//! The default is Debian's RabbitMQ. `CORRIERE_RABBITMQ4` selects another installation: a conda
//! environment, or RabbitMQ's generic Unix package with a suitable Erlang on the `PATH`.

#![allow(
    clippy::unwrap_used,
    reason = "test helpers: a panic fails the calling test"
)]

use std::ffi::OsString;
use std::hash::{BuildHasher, RandomState};
use std::net::{TcpListener, TcpStream};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};
use std::{env, fs};

const DEBIAN_SCRIPTS: &str = "/usr/lib/rabbitmq/bin";
const INSTALLATION_VARIABLE: &str = "CORRIERE_RABBITMQ4";
const STARTUP_TIMEOUT: Duration = Duration::from_secs(300);
/// Erlang VM flags. The schedulers do not busy-wait, as RabbitMQ advises for a machine that it
/// shares with other processes.
const ERLANG_FLAGS: &str = "+sbwt none +sbwtdcpu none +sbwtdio none \
                            -start_epmd false -kernel inet_dist_use_interface {127,0,0,1}";

/// A RabbitMQ cluster with its own port mapper (`epmd`). Dropping the cluster kills its processes.
#[derive(Debug)]
pub struct RabbitMq {
    ports: Vec<u16>,
    nodes: Vec<Process>,
    epmd_port: u16,
    _epmd: Process,
}

impl RabbitMq {
    /// Starts `count` nodes that store their data below `parent`. `config` is appended to each
    /// `rabbitmq.conf`.
    ///
    /// # Panics
    /// Panics if RabbitMQ is not installed or fails to start.
    #[must_use]
    pub fn start(count: usize, parent: &Path, config: &str) -> Self {
        Self::start_with_port_mappers(count, parent, config, |_, epmd_port| epmd_port)
    }

    /// Starts a cluster whose nodes look each other up through proxies. `port_mapper` takes a
    /// node's index and the port of `epmd`, and returns the port that the node uses instead.
    ///
    /// # Panics
    /// Panics if RabbitMQ is not installed or fails to start.
    #[must_use]
    pub fn start_with_port_mappers(
        count: usize,
        parent: &Path,
        config: &str,
        port_mapper: impl Fn(usize, u16) -> u16,
    ) -> Self {
        let server = script("rabbitmq-server");
        let epmd_port = free_port();
        let epmd = Process::spawn(parent, |command, _| {
            command.env("PATH", search_path()).args([
                "epmd",
                "-address",
                "127.0.0.1",
                "-port",
                &epmd_port.to_string(),
            ]);
        });
        epmd.wait_for_port(epmd_port);

        // The Erlang cookie is random, so that other users of the machine cannot control the nodes.
        let cookie = format!("c{:x}", RandomState::new().hash_one(epmd_port));
        let mut cluster = Self {
            ports: Vec::new(),
            nodes: Vec::new(),
            epmd_port,
            _epmd: epmd,
        };
        for index in 0..count {
            let port = free_port();
            let node = Process::spawn(parent, |command, directory| {
                let config = format!(
                    "listeners.tcp.1 = 127.0.0.1:{port}\nlog.console = true\nhandshake_timeout = 60000\n\
                     raft.wal_max_size_bytes = 64000000\n\
                     cluster_formation.peer_discovery_backend = classic_config\n\
                     cluster_formation.classic_config.nodes.1 = node0@localhost\n{config}\n"
                );
                fs::write(directory.join("rabbitmq.conf"), config).unwrap();
                // Erlang requires that only the owner can read the cookie, which holds for a
                // temporary file.
                let cookie_file = tempfile::NamedTempFile::new_in(directory).unwrap();
                fs::write(&cookie_file, &cookie).unwrap();
                cookie_file
                    .persist(directory.join(".erlang.cookie"))
                    .unwrap();
                cluster.set_environment(command.arg(&server), index, directory);
                // The last variable makes the start script replace itself with the Erlang VM.
                command
                    .env("ERL_EPMD_PORT", port_mapper(index, epmd_port).to_string())
                    .env("RABBITMQ_DIST_PORT", free_port().to_string())
                    .env("RUNNING_UNDER_SYSTEMD", "true");
            });
            // A node listens only after it has joined the cluster.
            node.wait_for_port(port);
            cluster.ports.push(port);
            cluster.nodes.push(node);
        }
        cluster
    }

    /// Returns the connection URL of a node.
    #[must_use]
    pub fn url(&self, node: usize) -> String {
        format!("rabbitmq://127.0.0.1:{}", self.ports[node])
    }

    /// Kills a node with SIGKILL.
    pub fn kill(&mut self, node: usize) {
        self.nodes[node].kill();
    }

    /// Runs `rabbitmqctl` with space-separated arguments against a node, and returns the output.
    ///
    /// # Panics
    /// Panics if the command fails.
    pub fn control(&self, node: usize, arguments: &str) -> String {
        let mut command = Command::new(script("rabbitmqctl"));
        self.set_environment(&mut command, node, &self.nodes[node].directory);
        let output = command
            .arg("--silent")
            .args(arguments.split(' '))
            .output()
            .unwrap();
        assert!(
            output.status.success(),
            "rabbitmqctl {arguments}: {output:?}"
        );
        String::from_utf8(output.stdout).unwrap()
    }

    fn set_environment(&self, command: &mut Command, node: usize, directory: &Path) {
        command
            .env("HOME", directory)
            .env("PATH", search_path())
            // The scripts of RabbitMQ 4 overwrite `ERL_FLAGS`.
            .env("ERL_AFLAGS", ERLANG_FLAGS)
            .env("ERL_EPMD_ADDRESS", "127.0.0.1")
            .env("ERL_EPMD_PORT", self.epmd_port.to_string())
            .env("RABBITMQ_NODENAME", format!("node{node}@localhost"))
            .env("RABBITMQ_CONFIG_FILE", directory.join("rabbitmq.conf"));

        // These paths default to the files of the system's own RabbitMQ.
        for name in [
            "CONF_ENV_FILE",
            "CONFIG_FILES",
            "ADVANCED_CONFIG_FILE",
            "ENABLED_PLUGINS_FILE",
            "MNESIA_BASE",
            "LOG_BASE",
        ] {
            command.env(
                format!("RABBITMQ_{name}"),
                directory.join(name.to_lowercase()),
            );
        }
    }
}

/// Returns the path of one of RabbitMQ's scripts.
fn script(name: &str) -> PathBuf {
    let Some(installation) = env::var_os(INSTALLATION_VARIABLE).map(PathBuf::from) else {
        let path = Path::new(DEBIAN_SCRIPTS).join(name);
        assert!(
            path.exists(),
            "RabbitMQ is missing: apt-get install rabbitmq-server"
        );
        return path;
    };
    let paths =
        ["lib/rabbitmq/sbin", "sbin"].map(|directory| installation.join(directory).join(name));
    let path = paths
        .iter()
        .find(|path| path.is_absolute() && path.exists());
    assert!(
        path.is_some(),
        "{INSTALLATION_VARIABLE} must be an absolute path; found none of {paths:?}"
    );
    path.unwrap().clone()
}

/// Returns a `PATH` that starts with the Erlang of the selected installation.
fn search_path() -> OsString {
    let erlang =
        env::var_os(INSTALLATION_VARIABLE).map(|installation| Path::new(&installation).join("bin"));
    let inherited = env::var_os("PATH").unwrap_or_default();
    env::join_paths(erlang.into_iter().chain(env::split_paths(&inherited))).unwrap()
}

/// Returns an unused port for a server that binds it later, or again after a restart. The port is
/// below the ephemeral range, so the OS does not assign it to another socket in the meantime.
///
/// # Panics
/// Panics if no port is free.
#[must_use]
pub fn free_port() -> u16 {
    let mut ports =
        (0..1_000).map(|attempt| 10_000 + (RandomState::new().hash_one(attempt) % 20_000) as u16);
    ports
        .find(|port| TcpListener::bind(("127.0.0.1", *port)).is_ok())
        .unwrap()
}

/// A child process and its temporary directory. A wrapper shell kills the process and deletes the
/// directory when its stdin closes, so that neither outlives the tests.
#[derive(Debug)]
struct Process {
    shell: Child,
    directory: PathBuf,
}

impl Process {
    fn spawn(parent: &Path, configure: impl FnOnce(&mut Command, &Path)) -> Self {
        let directory = tempfile::Builder::new()
            .prefix("rabbitmq")
            .tempdir_in(parent.canonicalize().unwrap())
            .unwrap()
            .keep();
        let script =
            r#"trap '' INT TERM; "$@" >output 2>&1 & read -r line; kill -9 $!; wait; rm -rf "$0""#;
        let mut command = Command::new("sh");
        command
            .args(["-c", script])
            .arg(&directory)
            .current_dir(&directory);
        configure(&mut command, &directory);
        let shell = command
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn()
            .unwrap();
        Self { shell, directory }
    }

    fn wait_for_port(&self, port: u16) {
        let start = Instant::now();
        while TcpStream::connect(("127.0.0.1", port)).is_err() {
            let output = fs::read_to_string(self.directory.join("output")).unwrap_or_default();
            let is_starting = start.elapsed() < STARTUP_TIMEOUT && !output.contains("BOOT FAILED");
            assert!(is_starting, "RabbitMQ failed to start:\n{output}");
            std::thread::sleep(Duration::from_millis(50));
        }
    }

    fn kill(&mut self) {
        // `wait` closes the shell's stdin first.
        let _ = self.shell.wait();
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        self.kill();
    }
}
