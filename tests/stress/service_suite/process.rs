//! Runs an application in a child process, which is this test binary.

use std::env;
use std::fs::File;
use std::io::Write;
use std::path::Path;
use std::process::{Command, ExitStatus, Stdio};

use corriere::config::Document;
use corriere::{Application, ApplicationBuilder};
use corriere_tests::process::KillOnDrop;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use tokio::sync::mpsc;
use tracing_subscriber::filter::LevelFilter;

const CONFIG_VARIABLE: &str = "SERVICE_SUITE_CONFIG";

/// Dropping the process kills it with SIGKILL.
pub(super) struct Process(KillOnDrop);

impl Process {
    /// Runs the ignored test `child` in `directory`.
    pub(super) fn start(child: &str, config: &str, directory: &Path) -> Self {
        let mut command = Command::new(env::current_exe().unwrap());
        command
            .args(["--exact", child, "--ignored", "--nocapture"])
            .env(CONFIG_VARIABLE, config);
        command
            .current_dir(directory)
            .stdin(Stdio::piped())
            .stdout(Stdio::null());
        Self(KillOnDrop(command.spawn().unwrap()))
    }

    pub(super) fn id(&self) -> u32 {
        self.0.0.id()
    }

    pub(super) fn signal(&self, signal: Signal) {
        kill(Pid::from_raw(self.id().try_into().unwrap()), signal).unwrap();
    }

    pub(super) fn order(&self, order: &str) {
        writeln!(self.0.0.stdin.as_ref().unwrap(), "{order}").unwrap();
    }

    pub(super) fn exit_status(&mut self) -> Option<ExitStatus> {
        self.0.0.try_wait().unwrap()
    }
}

/// In a child, starts the log and returns the application and the parent's orders. Elsewhere,
/// returns `None`.
pub(super) fn enter_child() -> Option<(ApplicationBuilder, mpsc::UnboundedReceiver<String>)> {
    let config = env::var(CONFIG_VARIABLE).ok()?;
    let log = File::create(format!("{}.log", std::process::id())).unwrap();
    let level = env::var("RUST_LOG")
        .ok()
        .and_then(|level| level.parse().ok())
        .unwrap_or(LevelFilter::INFO);
    tracing_subscriber::fmt()
        .with_writer(log)
        .with_ansi(false)
        .with_max_level(level)
        .init();
    let (sender, orders) = mpsc::unbounded_channel();
    std::thread::spawn(move || {
        for line in std::io::stdin().lines().map_while(Result::ok) {
            _ = sender.send(line);
        }
        // The test has ended, and the child must not outlive it.
        std::process::exit(1);
    });
    Some((
        Application::from_document(Document::from_text("service", &config).unwrap()),
        orders,
    ))
}
