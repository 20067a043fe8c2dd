//! A pipeline of two listeners in a child process, which is this test binary.

use std::env;
use std::fs::File;
use std::io::Write;
use std::path::Path;
use std::time::Duration;

use corriere::observability::{Health, HealthStatus};
use corriere::prelude::*;

use crate::process::{Process, URL_VARIABLE};

pub(super) const INPUT: &str = "faults.input";
pub(super) const OUTPUT: &str = "faults.output";

/// A key, and the number of the message within its key.
pub(super) type Item = (usize, u64);

/// Starts a process that appends each delivery to the file in `directory` that has the name of its queue.
pub(super) fn start_process(url: &str, directory: &Path) -> Process {
    Process::start("other_brokers::service::child", url, directory)
}

/// Returns the deliveries of all processes from `queue`, in the order in which their handlers started.
pub(super) fn deliveries(directory: &Path, queue: &str) -> Vec<Item> {
    let text = std::fs::read_to_string(directory.join(queue)).unwrap_or_default();
    text.lines().filter_map(|line| serde_json::from_str(line).ok()).collect()
}

/// Returns the number of messages that one process has received from `queue`.
pub(super) fn count_deliveries(directory: &Path, process: &Process, queue: &str) -> u64 {
    std::fs::metadata(directory.join(format!("{queue}.{}", process.id()))).map_or(0, |file| file.len())
}

/// Returns whether the process passed its latest readiness check.
pub(super) fn is_ready(directory: &Path, process: &Process) -> bool {
    directory.join(format!("ready.{}", process.id())).exists()
}

async fn report_readiness(health: Health) {
    let marker = format!("ready.{}", std::process::id());
    loop {
        if health.readiness().await.status == HealthStatus::Down {
            _ = std::fs::remove_file(&marker);
        } else {
            File::create(&marker).unwrap();
        }
        tokio::time::sleep(Duration::from_secs(2)).await;
    }
}

fn append(path: &str, text: &str) {
    File::options().create(true).append(true).open(path).unwrap().write_all(text.as_bytes()).unwrap();
}

fn record(queue: &str, (key, number): Item) {
    // The line break comes first, so that a write that a kill has torn does not damage the next line.
    append(queue, &format!("\n[{key},{number}]"));
    append(&format!("{queue}.{}", std::process::id()), ".");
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
    tokio::spawn(report_readiness(app.health()));
    tokio::task::spawn_blocking(|| std::io::stdin().read_line(&mut String::new())).await.unwrap().unwrap();
    app.stop().await;
}
