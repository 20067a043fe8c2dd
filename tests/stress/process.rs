//! Runs a service in a child process, which is this test binary.

use std::env;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use corriere_tests::client_helpers::or_timeout;
use corriere_tests::process::KillOnDrop;

pub(crate) const URL_VARIABLE: &str = "SERVICE_URL";

/// Dropping the process kills it with SIGKILL.
pub(crate) struct Process(KillOnDrop);

impl Process {
    /// Runs the ignored test `child` in `directory`, with `url` in [`URL_VARIABLE`].
    pub(crate) fn start(child: &str, url: &str, directory: &Path) -> Self {
        let mut command = Command::new(env::current_exe().unwrap());
        command.args(["--exact", child, "--ignored", "--nocapture"]);
        command.env(URL_VARIABLE, url).current_dir(directory).stdin(Stdio::piped()).stdout(Stdio::null());
        Self(KillOnDrop(command.spawn().unwrap()))
    }

    pub(crate) fn id(&self) -> u32 {
        self.0.0.id()
    }

    pub(crate) fn signal(&mut self, name: &str) {
        assert_eq!(self.0.0.try_wait().unwrap(), None, "the process has exited by itself");
        let script = format!("kill -s {name} {}", self.id());
        assert!(Command::new("sh").args(["-c", &script]).status().unwrap().success());
    }

    pub(crate) async fn stop(&mut self) {
        let child = &mut self.0.0;
        drop(child.stdin.take());
        or_timeout(async {
            while child.try_wait().unwrap().is_none() {
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        })
        .await;
        assert!(child.wait().unwrap().success());
    }
}
