//! Starts and controls the test SMTP server that is implemented in `mail_server.py`.

use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::path::{Path, PathBuf};
use std::process::{ChildStdout, Command, Stdio};

use corriere_tests::process::CloseStdinOnDrop;
use serde::Deserialize;
use tempfile::TempDir;

/// An SMTP server on a free loopback port. It stops when dropped.
pub(crate) struct MailServer {
    process: CloseStdinOnDrop,
    stdout: BufReader<ChildStdout>,
    port: u16,
    directory: TempDir,
}

#[derive(Debug, Deserialize)]
pub(crate) struct AcceptedMail {
    pub id: String,
    pub to: Vec<String>,
    /// Whether the server told the client that this e-mail was accepted.
    pub confirmed: bool,
}

impl MailServer {
    /// Starts a server that requires no authentication.
    pub(crate) fn start() -> Self {
        Self::start_with(&[])
    }

    /// Starts a server that requires clients to log in with `user` and `password`.
    pub(crate) fn start_with_auth(user: &str, password: &str) -> Self {
        Self::start_with(&[user, password])
    }

    fn start_with(login: &[&str]) -> Self {
        let directory = tempfile::tempdir().unwrap();
        let mut child = Command::new(python())
            .args(["-c", include_str!("mail_server.py")])
            .arg(log_path(directory.path()))
            .args(login)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        let stdout = BufReader::new(child.stdout.take().unwrap());
        let mut server = Self {
            process: CloseStdinOnDrop(child),
            stdout,
            port: 0,
            directory,
        };
        server.port = server.read_line().parse().unwrap();
        server
    }

    pub(crate) fn url(&self) -> String {
        format!("smtp://{}", self.address())
    }

    pub(crate) fn address(&self) -> String {
        format!("127.0.0.1:{}", self.port)
    }

    /// Sets how the server responds to clients. The valid values of `mode` are listed in
    /// `mail_server.py`.
    pub(crate) fn set_mode(&mut self, mode: &str) {
        writeln!(self.process.0.stdin.as_mut().unwrap(), "{mode}").unwrap();
        assert_eq!(self.read_line(), "ok");
    }

    /// Returns the e-mails accepted so far.
    pub(crate) fn accepted(&self) -> Vec<AcceptedMail> {
        let lines = fs::read_to_string(log_path(self.directory.path())).unwrap();
        // The last line may still be incomplete.
        let lines = lines
            .split_inclusive('\n')
            .filter(|line| line.ends_with('\n'));
        lines
            .map(|line| serde_json::from_str(line).unwrap())
            .collect()
    }

    fn read_line(&mut self) -> String {
        let mut line = String::new();
        self.stdout.read_line(&mut line).unwrap();
        line.trim_end().to_owned()
    }
}

fn log_path(directory: &Path) -> PathBuf {
    directory.join("accepted.jsonl")
}

/// Finds a Python interpreter that can import `aiosmtpd`. Debian installs the module only for the
/// system Python, which may not be first on `PATH`.
fn python() -> &'static str {
    let has_server = |python: &&str| {
        let mut command = Command::new(python);
        command
            .args(["-c", "import aiosmtpd.smtp"])
            .stderr(Stdio::null());
        command.status().is_ok_and(|status| status.success())
    };
    ["/usr/bin/python3", "python3"]
        .into_iter()
        .find(has_server)
        .unwrap_or_else(|| {
            panic!(
                "aiosmtpd is not installed: run `cargo xtask interop` or install python3-aiosmtpd"
            )
        })
}
