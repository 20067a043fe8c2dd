//! Runs the broker in a child process on a real disk. Clients connect over `tcp:`.

use std::fs::File;
use std::io::{BufRead, BufReader, Write};
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdin, ChildStdout, Command, ExitStatus, Stdio};
use std::sync::Arc;

use corriere_tests::fault_proxy::BrokerAddress;

use tempfile::TempDir;
use tokio::sync::Mutex;
use tokio::task::spawn_blocking;

use super::{Shutdown, check_conserved};
use crate::chaos::broker_stats::QueueStats;
use crate::chaos::oracle::Oracle;

#[derive(Debug)]
pub(crate) struct ChildProcess {
    pub(super) address: BrokerAddress,
    directory: TempDir,
    process: Arc<Mutex<BrokerProcess>>,
}

#[derive(Debug)]
struct BrokerProcess {
    child: Child,
    stdin: ChildStdin,
    stdout: BufReader<ChildStdout>,
    log: PathBuf,
}

impl ChildProcess {
    pub(crate) async fn start() -> Self {
        let (address, directory) = (BrokerAddress::default(), tempfile::tempdir().unwrap());
        let process = start(directory.path(), &address).await;
        Self {
            address,
            directory,
            process: Arc::new(Mutex::new(process)),
        }
    }

    pub(super) async fn stats(&self) -> Vec<QueueStats> {
        let mut process = Arc::clone(&self.process).lock_owned().await;
        spawn_blocking(move || process.stats()).await.unwrap()
    }

    pub(super) async fn restart(&self, shutdown: Shutdown, oracle: &Arc<Oracle>) {
        let mut process = Arc::clone(&self.process).lock_owned().await;
        self.address.set(None);
        let shared_oracle = Arc::clone(oracle);
        process = spawn_blocking(move || {
            match shutdown {
                Shutdown::Graceful => process.stop(&shared_oracle),
                Shutdown::Kill | Shutdown::PowerCut { .. } => process.kill(&shared_oracle),
            }
            process
        })
        .await
        .unwrap();
        *process = start(self.directory.path(), &self.address).await;
        oracle.toggle_broker();
    }
}

async fn start(directory: &Path, address: &BrokerAddress) -> BrokerProcess {
    let directory = directory.to_owned();
    let (process, url) = spawn_blocking(move || BrokerProcess::start(&directory))
        .await
        .unwrap();
    let bound = url
        .trim()
        .strip_prefix("tcp://")
        .and_then(|bound| bound.parse().ok());
    address.set(Some(bound.unwrap_or_else(|| {
        panic!("the broker failed to start: {url:?}\n{}", process.log())
    })));
    process
}

impl BrokerProcess {
    fn start(directory: &Path) -> (Self, String) {
        let log = directory.join("log");
        let log_file = File::options()
            .create(true)
            .append(true)
            .open(&log)
            .unwrap();
        let mut child = Command::new(env!("CARGO_BIN_EXE_chaos_broker"))
            .arg(directory)
            .env("RUST_LOG", "warn")
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(log_file)
            .spawn()
            .unwrap();
        let (stdin, stdout) = (child.stdin.take().unwrap(), child.stdout.take().unwrap());
        let mut process = Self {
            child,
            stdin,
            stdout: BufReader::new(stdout),
            log,
        };
        let url = process.read_line();
        (process, url)
    }

    fn read_line(&mut self) -> String {
        let mut line = String::new();
        self.stdout.read_line(&mut line).unwrap();
        line
    }

    fn stats(&mut self) -> Vec<QueueStats> {
        writeln!(self.stdin, "stats").unwrap();
        let response = self.read_line();
        serde_json::from_str(&response)
            .unwrap_or_else(|error| panic!("{error}: {response:?}\n{}", self.log()))
    }

    fn stop(&mut self, oracle: &Oracle) {
        check_conserved(&self.stats(), oracle);
        oracle.record_graceful_stop();
        writeln!(self.stdin, "stop").unwrap();
        let status: ExitStatus = self.child.wait().unwrap();
        assert!(status.success(), "{status}\n{}", self.log());
    }

    fn kill(&mut self, oracle: &Oracle) {
        oracle.toggle_broker();
        self.child.kill().unwrap();
        self.child.wait().unwrap();
    }

    /// Returns the last 40 lines of the broker's stderr.
    fn log(&self) -> String {
        let log = std::fs::read_to_string(&self.log).unwrap_or_default();
        let lines: Vec<&str> = log.lines().collect();
        lines[lines.len().saturating_sub(40)..].join("\n")
    }
}

impl Drop for BrokerProcess {
    fn drop(&mut self) {
        // Ignore errors: the process may have exited already.
        _ = self.child.kill();
        _ = self.child.wait();
    }
}
