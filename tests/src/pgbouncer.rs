//! Runs a throwaway PgBouncer in transaction mode.

#![allow(
    clippy::unwrap_used,
    reason = "test helpers: a panic fails the calling test"
)]

use std::net::TcpStream;
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};
use std::{env, fs, thread};

use tempfile::TempDir;

use crate::databases::{Database, PASSWORD};
use crate::free_port;
use crate::process::KillOnDrop;

/// A pooler, by default with 20 server connections for each database. Dropping the value stops it.
#[derive(Debug)]
pub struct PgBouncer {
    port: u16,
    _process: KillOnDrop,
    _directory: TempDir,
}

impl PgBouncer {
    /// Starts a pooler with further lines of `settings`.
    #[must_use]
    pub fn start(server: &Database, settings: &str) -> Self {
        let (server_port, port, directory) =
            (server.port(), free_port(), tempfile::tempdir().unwrap());
        let config = format!(
            "[databases]\n* = host=127.0.0.1 port={server_port} user=corriere password={PASSWORD}\n\
             [pgbouncer]\nlisten_addr = 127.0.0.1\nlisten_port = {port}\nunix_socket_dir =\nauth_type = any\n\
             pool_mode = transaction\nmax_prepared_statements = 200\nmax_client_conn = 600\nserver_login_retry = 1\n\
             {settings}\n"
        );
        let file = directory.path().join("pgbouncer.ini");
        fs::write(&file, config).unwrap();
        let mut command = Command::new(program());

        // It refuses to run as root.
        if file.metadata().unwrap().uid() == 0 {
            command.args(["-u", "nobody"]);
        }
        let process = KillOnDrop(command.arg(file).stderr(Stdio::null()).spawn().unwrap());
        let deadline = Instant::now() + Duration::from_secs(60);
        while TcpStream::connect(("127.0.0.1", port)).is_err() {
            assert!(Instant::now() < deadline, "PgBouncer does not start");
            thread::sleep(Duration::from_millis(20));
        }

        Self {
            port,
            _process: process,
            _directory: directory,
        }
    }

    /// Returns the pooler's TCP port.
    #[must_use]
    pub fn port(&self) -> u16 {
        self.port
    }

    /// Returns the URL of the database `corriere` behind the pooler.
    #[must_use]
    pub fn url(&self) -> String {
        format!("postgres://corriere@127.0.0.1:{}/corriere", self.port)
    }
}

/// Returns the program that `CORRIERE_PGBOUNCER` names, or else the one that the release check
/// installs.
fn program() -> PathBuf {
    let path = match env::var_os("CORRIERE_PGBOUNCER") {
        Some(path) => PathBuf::from(path),
        None => crate::target_dir::root().join("pgbouncer/pgbouncer"),
    };
    assert!(
        path.exists(),
        "{} is missing; run `cargo xtask release-check slow`",
        path.display()
    );
    path
}
