//! An Artemis server with the configuration that `artemis create` writes.

#![allow(
    clippy::unwrap_used,
    reason = "test helpers: a panic fails the calling test"
)]

use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use tempfile::TempDir;

use crate::client_helpers::HANG_TIMEOUT;
use crate::free_port;
use crate::process::KillOnDrop;

/// A server on a free port. It is killed on drop.
#[derive(Debug)]
pub struct Artemis {
    _process: KillOnDrop,
    _directory: TempDir,
    url: String,
}

impl Artemis {
    /// Starts a server, and waits until it accepts connections.
    #[must_use]
    pub fn start() -> Self {
        let directory = tempfile::tempdir().unwrap();
        let port = free_port();
        let url = format!("tcp://127.0.0.1:{port}");
        let process = spawn(&url, directory.path());
        let start = Instant::now();
        while TcpStream::connect(("127.0.0.1", port)).is_err() {
            assert!(start.elapsed() < HANG_TIMEOUT, "Artemis failed to start");
            std::thread::sleep(Duration::from_millis(100));
        }
        Self {
            _process: process,
            _directory: directory,
            url,
        }
    }

    /// Returns the server's URL.
    #[must_use]
    pub fn url(&self) -> &str {
        &self.url
    }
}

/// Returns the directory of Artemis's distribution.
///
/// # Panics
/// Panics unless `CORRIERE_ARTEMIS` names it.
#[must_use]
pub fn home() -> PathBuf {
    std::env::var_os("CORRIERE_ARTEMIS")
        .expect("CORRIERE_ARTEMIS must name Artemis's directory")
        .into()
}

/// Starts a server on the port of `url`, which is on 127.0.0.1. Its instance is in `directory`, and
/// is created on first use.
#[must_use]
pub fn spawn(url: &str, directory: &Path) -> KillOnDrop {
    let instance = directory.join("artemis");
    if !instance.exists() {
        let port = url.split([':', '?']).nth(2).unwrap();
        // The options only keep the server to one local port, and skip its measurement of the disk.
        let created = Command::new(home().join("bin/artemis"))
            .args([
                "create",
                "--silent",
                "--user=admin",
                "--password=admin",
                "--allow-anonymous",
                "--no-autotune",
            ])
            .args(["--host=127.0.0.1", "--default-port", port, "--no-web"])
            .args(
                ["amqp", "hornetq", "mqtt", "stomp"]
                    .map(|protocol| format!("--no-{protocol}-acceptor")),
            )
            .arg(&instance)
            .output()
            .unwrap();
        assert!(
            created.status.success(),
            "cannot create an Artemis instance: {created:?}"
        );

        // By default, Artemis blocks all sends once the machine's disk is 90 % full.
        let path = instance.join("etc/broker.xml");
        let config = std::fs::read_to_string(&path).unwrap();
        let config = config.replace("<max-disk-usage>90<", "<max-disk-usage>100<");
        std::fs::write(path, config).unwrap();
    }

    let mut server = Command::new(instance.join("bin/artemis"));
    // The optimizing compiler would use more CPU than it saves.
    server
        .arg("run")
        .env("JAVA_ARGS_APPEND", "-XX:TieredStopAtLevel=1")
        .stdin(Stdio::null())
        .stdout(Stdio::null());
    KillOnDrop(server.spawn().unwrap())
}
