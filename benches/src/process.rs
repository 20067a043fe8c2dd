//! Helpers for running and inspecting child processes.

use std::process::{Child, Command, Stdio};

use anyhow::{Context, Result, ensure};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::Value;

/// A child process that is killed with SIGKILL on drop.
#[derive(Debug)]
pub(crate) struct Background(pub(crate) Child);

impl Background {
    pub(crate) fn spawn(command: &mut Command) -> Result<Self> {
        let child = command.stdin(Stdio::null()).stdout(Stdio::null()).spawn();
        child
            .map(Self)
            .with_context(|| format!("cannot run {command:?}"))
    }

    /// Sends SIGTERM, and waits for the process to exit.
    pub(crate) fn terminate(mut self) -> Result<()> {
        kill(Pid::from_raw(self.0.id().try_into()?), Signal::SIGTERM)?;
        self.0.wait()?;
        Ok(())
    }
}

impl Drop for Background {
    fn drop(&mut self) {
        // The process may already have exited.
        _ = self.0.kill();
        _ = self.0.wait();
    }
}

/// Runs a command to completion and returns its standard output.
pub(crate) fn run(command: &mut Command) -> Result<Vec<u8>> {
    let output = command
        .output()
        .with_context(|| format!("cannot run {command:?}"))?;
    let stderr = String::from_utf8_lossy(&output.stderr);
    ensure!(
        output.status.success(),
        "{command:?} failed with {}: {}",
        output.status,
        stderr.trim()
    );
    Ok(output.stdout)
}

/// Runs a command to completion and parses its standard output as JSON.
pub(crate) fn run_for_json(command: &mut Command) -> Result<Value> {
    serde_json::from_slice(&run(command)?)
        .with_context(|| format!("{command:?} did not print valid JSON"))
}

/// Reads a memory statistic, such as `VmRSS`, of a process and returns it in MiB. Requires Linux.
pub(crate) fn memory_mib(pid: u32, statistic: &str) -> Result<f64> {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status"))?;
    let kib = status
        .split_whitespace()
        .skip_while(|word| !word.starts_with(statistic))
        .nth(1);
    Ok(kib
        .with_context(|| format!("process {pid} does not report {statistic}"))?
        .parse::<f64>()?
        / 1024.0)
}
