//! Guards that end a child process, so that a failed test does not leave it running.

use std::process::Child;

/// A child process that is killed with SIGKILL on drop.
#[derive(Debug)]
pub struct KillOnDrop(pub Child);

impl Drop for KillOnDrop {
    fn drop(&mut self) {
        // The process may have exited already.
        _ = self.0.kill();
        _ = self.0.wait();
    }
}

/// A child process that exits when its standard input closes. On drop, closes the input and waits
/// for the exit.
#[derive(Debug)]
pub struct CloseStdinOnDrop(pub Child);

impl Drop for CloseStdinOnDrop {
    fn drop(&mut self) {
        drop(self.0.stdin.take());
        _ = self.0.wait();
    }
}
