//! Runs the `corriere` program in a temporary directory.

use std::io::{BufRead, BufReader, Write};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::Value;

/// Returns a command that runs the program in `directory` with the whitespace-separated
/// `arguments`.
pub(crate) fn corriere(directory: &Path, arguments: &str) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_corriere"));
    command
        .args(arguments.split_whitespace())
        .current_dir(directory)
        .env_clear();
    command
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped());
    command
}

/// Runs `command` with the given standard input, checks its exit code, and returns its combined
/// output.
#[track_caller]
pub(crate) fn finish(command: &mut Command, input: &str, code: i32) -> String {
    let mut child = command.spawn().unwrap();
    child
        .stdin
        .take()
        .unwrap()
        .write_all(input.as_bytes())
        .unwrap();
    let output = child.wait_with_output().unwrap();
    let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
    assert_eq!(output.status.code(), Some(code), "{command:?}: {text}");
    text
}

/// Polls `condition` until it is true. Panics after about one minute.
#[track_caller]
pub(crate) fn wait_until(condition: impl Fn() -> bool) {
    let is_met = (0..600).any(|_| {
        std::thread::sleep(std::time::Duration::from_millis(100));
        condition()
    });
    assert!(is_met, "timed out waiting for the condition");
}

/// A `corriere broker` process that is killed with SIGKILL on drop.
pub(crate) struct Server {
    process: Child,
    directory: PathBuf,
    pub(crate) url: String,
    /// The URLs of all listeners, starting with `url`.
    pub(crate) urls: Vec<String>,
    pub(crate) admin: String,
}

impl Server {
    pub(crate) fn start(directory: &Path, options: &str) -> Self {
        Self::start_with_log(
            directory,
            options,
            std::fs::File::create(directory.join("broker.log"))
                .unwrap()
                .into(),
        )
    }

    pub(crate) fn start_with_log(directory: &Path, options: &str, stderr: Stdio) -> Self {
        let log = directory.join("broker.log");
        let mut command = corriere(
            directory,
            &format!("broker --json --listen tcp://127.0.0.1:0 {options}"),
        );
        command
            .env("CORRIERE__BROKER__ADMIN", "127.0.0.1:0")
            .stderr(stderr);
        let mut process = command.spawn().unwrap();
        let line = BufReader::new(process.stdout.take().unwrap())
            .lines()
            .next();
        let line = line
            .unwrap_or_else(|| panic!("{}", std::fs::read_to_string(log).unwrap()))
            .unwrap();
        let urls: Value = serde_json::from_str(&line).unwrap();
        let [url, admin] =
            [&urls["listen"][0], &urls["admin"]].map(|url| url.as_str().unwrap().to_owned());
        let urls = serde_json::from_value(urls["listen"].clone()).unwrap();
        Self {
            process,
            directory: directory.to_owned(),
            url,
            urls,
            admin,
        }
    }

    pub(crate) fn command(&self, arguments: &str) -> Command {
        let mut command = corriere(&self.directory, arguments);
        command.env("CORRIERE_ADMIN", &self.admin);
        command
    }

    #[track_caller]
    pub(crate) fn run(&self, arguments: &str, code: i32) -> String {
        finish(&mut self.command(arguments), "", code)
    }

    #[track_caller]
    pub(crate) fn json(&self, arguments: &str) -> Value {
        serde_json::from_str(&self.run(&format!("{arguments} --json"), 0)).unwrap()
    }

    pub(crate) fn signal(&self, signal: Signal) {
        kill(Pid::from_raw(self.process.id().cast_signed()), signal).unwrap();
    }

    /// Sends SIGTERM, checks that the broker exits successfully, and returns its log.
    pub(crate) fn terminate(mut self) -> String {
        self.signal(Signal::SIGTERM);
        assert!(self.process.wait().unwrap().success());
        std::fs::read_to_string(self.directory.join("broker.log")).unwrap_or_default()
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        _ = self.process.kill();
        _ = self.process.wait();
    }
}
