//! Freezes all nodes at once, and watches the health and the work of every listener.

use std::path::Path;
use std::time::{Duration, Instant};

use tokio::time::sleep;

use super::service::{INPUT, OUTPUT, count_deliveries, is_ready};
use super::{Cluster, NODES, STALL_TIMEOUT};
use crate::process::Process;

/// A process that is ready for this long, while one of its listeners gets none of the steady traffic, is lying.
const MAX_FALSE_READINESS: Duration = Duration::from_secs(90);
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Freezes the cluster for at least `duration`, and returns when every listener works again.
pub(super) async fn freeze_and_recover(
    cluster: &mut Cluster,
    processes: &[Process],
    directory: &Path,
    duration: Duration,
) {
    wait_for_readiness(processes, directory, true).await;
    for node in 0..NODES {
        cluster.set_paused(node, true);
    }
    sleep(duration).await;
    wait_for_readiness(processes, directory, false).await;
    for node in 0..NODES {
        cluster.set_paused(node, false);
    }
    let thawed_at = Instant::now();
    wait_until_each_listener_works(processes, directory).await;
    wait_for_readiness(processes, directory, true).await;
    // What a listener had prefetched before the freeze does not show that it can still receive.
    wait_until_each_listener_works(processes, directory).await;
    println!("every listener had resumed {:?} after a freeze of {duration:?}", thawed_at.elapsed());
}

async fn wait_for_readiness(processes: &[Process], directory: &Path, expected: bool) {
    let start = Instant::now();
    while let Some(process) = processes.iter().find(|process| is_ready(directory, process) != expected) {
        assert!(
            start.elapsed() < STALL_TIMEOUT,
            "the readiness of process {} is not {expected}",
            process.id()
        );
        sleep(POLL_INTERVAL).await;
    }
}

/// A listener that has not received a message since the wait began.
struct Silent<'a> {
    process: &'a Process,
    queue: &'static str,
    deliveries: u64,
    last_unready_at: Instant,
}

async fn wait_until_each_listener_works(processes: &[Process], directory: &Path) {
    let (start, mut silent) = (Instant::now(), Vec::new());
    for process in processes {
        for queue in [INPUT, OUTPUT] {
            let deliveries = count_deliveries(directory, process, queue);
            silent.push(Silent { process, queue, deliveries, last_unready_at: start });
        }
    }
    while !silent.is_empty() {
        sleep(POLL_INTERVAL).await;
        silent.retain(|it| count_deliveries(directory, it.process, it.queue) == it.deliveries);
        for Silent { process, queue, last_unready_at, .. } in &mut silent {
            if !is_ready(directory, process) {
                *last_unready_at = Instant::now();
            }
            let id = process.id();
            assert!(
                last_unready_at.elapsed() < MAX_FALSE_READINESS,
                "process {id} says that it is ready, but receives nothing from {queue}"
            );
            assert!(
                start.elapsed() < STALL_TIMEOUT,
                "the listener of process {id} on {queue} did not resume"
            );
        }
    }
}
