//! A pipeline of two listeners in a child process, which is this test binary.

use std::env;
use std::fs::File;
use std::io::Write;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use corriere::prelude::*;
use corriere_tests::client_helpers::or_timeout;
use corriere_tests::process::KillOnDrop;

pub(super) const INPUT: &str = "faults.input";
pub(super) const OUTPUT: &str = "faults.output";
const URL_VARIABLE: &str = "OTHER_BROKERS_URL";

/// A key, and the number of the message within its key.
pub(super) type Item = (usize, u64);

/// Dropping the process kills it with SIGKILL.
pub(super) struct Process(KillOnDrop);

impl Process {
    /// Starts a process that appends each delivery to the file in `directory` that has the name of its queue.
    pub(super) fn start(url: &str, directory: &Path) -> Self {
        let mut command = Command::new(env::current_exe().unwrap());
        command.args(["--exact", "other_brokers::service::child", "--ignored", "--nocapture"]);
        command.env(URL_VARIABLE, url).current_dir(directory).stdin(Stdio::piped()).stdout(Stdio::null());
        Self(KillOnDrop(command.spawn().unwrap()))
    }

    pub(super) fn signal(&mut self, name: &str) {
        assert_eq!(self.0.0.try_wait().unwrap(), None, "the process has exited by itself");
        let script = format!("kill -s {name} {}", self.0.0.id());
        assert!(Command::new("sh").args(["-c", &script]).status().unwrap().success());
    }

    pub(super) async fn stop(&mut self) {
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

/// Returns the deliveries of all processes from `queue`, in the order in which their handlers started.
pub(super) fn deliveries(directory: &Path, queue: &str) -> Vec<Item> {
    let text = std::fs::read_to_string(directory.join(queue)).unwrap_or_default();
    text.lines().filter_map(|line| serde_json::from_str(line).ok()).collect()
}

fn record(queue: &str, (key, number): Item) {
    let mut file = File::options().create(true).append(true).open(queue).unwrap();
    // The line break comes first, so that a write that a kill has torn does not damage the next line.
    file.write_all(format!("\n[{key},{number}]").as_bytes()).unwrap();
}

#[jms_listener(queue = "faults.input", ack = "transacted", concurrency = "4-4", send_to = "faults.output")]
async fn forward_item(item: Item) -> Item {
    record(INPUT, item);
    // The faults should find messages in progress.
    tokio::time::sleep(Duration::from_millis(130)).await;
    item
}

#[jms_listener(queue = "faults.output")]
async fn collect_item(item: Item) {
    record(OUTPUT, item);
}

/// Stops gracefully when standard input closes, so that it cannot outlive the test.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "the child process of the other tests"]
async fn child() {
    let Ok(url) = env::var(URL_VARIABLE) else { return };
    tracing_subscriber::fmt().with_writer(std::io::stderr).with_max_level(tracing::Level::WARN).init();
    let builder = Application::builder().url(url).listeners([forward_item::DEF, collect_item::DEF]);
    let app = builder.start().await.unwrap();
    tokio::task::spawn_blocking(|| std::io::stdin().read_line(&mut String::new())).await.unwrap().unwrap();
    app.stop().await;
}
