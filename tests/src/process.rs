//! Child processes, and guards that end them so that a failed test does not leave them running.

use std::process::{Child, Command};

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

/// Repeats the calling test in a child process, and runs `test` only there.
///
/// Use it for a test that changes the state of its process, such as the panic hook.
pub fn in_child_process(test: impl FnOnce()) {
    const IS_CHILD: &str = "TEST_IS_CHILD";
    if std::env::var_os(IS_CHILD).is_some() {
        return test();
    }

    // The test harness gives each thread the name of its test.
    let output = Command::new(std::env::current_exe().expect("the test binary has a path"))
        .args([
            "--exact",
            std::thread::current()
                .name()
                .expect("the thread has a name"),
        ])
        .env(IS_CHILD, "1")
        .output()
        .expect("the test binary starts");
    let stdout = String::from_utf8_lossy(&output.stdout);
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(stdout.contains(" 1 passed;"), "{stdout}{stderr}");
}
