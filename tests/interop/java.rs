//! Runs Java programs and captures their output.

use std::process::{ExitStatus, Stdio};
use std::thread;
use std::time::Duration;

use corriere_tests::java::{command, start, wait};

const PROGRAM_TIMEOUT: Duration = Duration::from_secs(480);

#[derive(Debug)]
pub(crate) struct ProgramOutput {
    pub(crate) status: ExitStatus,
    pub(crate) stdout: String,
    pub(crate) stderr: String,
}

impl ProgramOutput {
    /// Asserts that the program succeeded and returns its standard output.
    pub(crate) fn expect_success(self) -> String {
        assert!(
            self.status.success(),
            "program failed with {}:\n{}{}",
            self.status,
            self.stdout,
            self.stderr
        );
        self.stdout
    }
}

/// Runs the Java program `class` to completion without blocking the async runtime.
pub(crate) async fn run(class: &'static str, arguments: &[&str]) -> ProgramOutput {
    let arguments: Vec<String> = arguments.iter().map(ToString::to_string).collect();
    tokio::task::spawn_blocking(move || {
        let mut command = command(class, &arguments);
        command
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped());
        let mut child = start(&mut command);
        let (stdout, stderr) = (reader(child.stdout.take()), reader(child.stderr.take()));
        let status = wait(&mut child, PROGRAM_TIMEOUT);
        let (stdout, stderr) = (stdout.join().unwrap(), stderr.join().unwrap());
        let status = status.unwrap_or_else(|| panic!("{class} timed out:\n{stdout}{stderr}"));
        ProgramOutput {
            status,
            stdout,
            stderr,
        }
    })
    .await
    .unwrap()
}

fn reader(pipe: Option<impl std::io::Read + Send + 'static>) -> thread::JoinHandle<String> {
    let mut pipe = pipe.unwrap();
    thread::spawn(move || {
        let mut text = Vec::new();
        pipe.read_to_end(&mut text).unwrap();
        String::from_utf8_lossy(&text).into_owned()
    })
}
