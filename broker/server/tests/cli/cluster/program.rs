//! Runs clients in another language, which read permits from their input and report in lines.

use std::io::{BufRead, BufReader, Write};
use std::process::{Child, Command, Stdio};
use std::sync::mpsc::{self, Receiver};
use std::thread;

use super::workload::wait_for;

const FAILED: &str =
    "a client program has failed, see above; `cargo xtask interop` installs what it needs";

pub(super) struct Program {
    process: Child,
    lines: Receiver<String>,
}

impl Program {
    pub(super) fn start(command: &mut Command) -> Self {
        let mut process = command
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .expect(FAILED);
        let (output, (sender, lines)) = (
            BufReader::new(process.stdout.take().unwrap()),
            mpsc::channel(),
        );
        thread::spawn(move || {
            for line in output.lines() {
                _ = sender.send(line.unwrap());
            }
        });
        Self { process, lines }
    }

    pub(super) fn allow(&mut self, count: usize) {
        writeln!(self.process.stdin.as_mut().unwrap(), "{count}").expect(FAILED);
    }

    /// Returns the lines that have arrived since the last call.
    pub(super) fn new_lines(&mut self) -> Vec<String> {
        assert_eq!(self.process.try_wait().unwrap(), None, "{FAILED}");
        self.lines.try_iter().collect()
    }

    /// Ends the input, waits until the program has exited, and returns its remaining lines.
    #[track_caller]
    pub(super) fn finish(&mut self) -> Vec<String> {
        drop(self.process.stdin.take());
        let status = wait_for("the program has drained its queues", || {
            self.process.try_wait().unwrap()
        });
        assert!(status.success(), "{FAILED}");
        self.lines.iter().collect()
    }
}

impl Drop for Program {
    fn drop(&mut self) {
        // The process may have exited already.
        _ = self.process.kill();
        _ = self.process.wait();
    }
}
