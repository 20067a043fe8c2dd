//! Chaos tests with 64 producers and 64 consumers, including listener containers. The clients use a
//! mix of ack modes and transports. At random times, the test restarts or kills the broker, kills
//! or disconnects clients, and recreates durable subscriptions.
//!
//! At the end of a run, the producers stop and the consumers drain the broker. The oracle then
//! checks these invariants for each queue and durable subscription:
//! - If the broker confirmed a send, the message was processed. A topic message was processed by
//!   every subscription that existed before the send.
//! - If the broker did not confirm a send, the message arrived at most once. A topic message
//!   reached all subscriptions or none.
//! - No message was redelivered after a confirmed ack, a commit or an unsubscribe.
//! - In-doubt commits were atomic across queues and topics. Uncommitted work had no effect.
//! - Failed messages were redelivered first and in order.
//! - Queues with a single consumer preserved each producer's order.
//! - A delivery count increased only if the message reached the application.
//! - Messages were dead-lettered exactly when required.
//! - The broker's message counters balance.
//!
//! In AUTO and DUPS-OK modes, a message is considered processed when `receive` returns. The client
//! may batch the ack and does not wait for a response. A client or broker failure may therefore
//! cause a redelivery. Once the broker has received the ack, only a broker crash may cause a
//! redelivery.
//!
//! The oracle has its own tests in `oracle/tests.rs`.
//!
//! [`deployment::ChildProcess`] runs the broker on a real disk and stops it with `kill -9`; all
//! clients use `tcp:`. [`deployment::InProcess`] runs the broker on a simulated file system that
//! supports power failures; half of the clients use `vm:`.
//!
//! Each test prints its seed. Set `CORRIERE_SEED` to reproduce the plan; the timing will still
//! vary. `CORRIERE_CHAOS_SECONDS` sets the duration per deployment (default: 25). Longer durations
//! repeat 25-second runs on the same data directory.

mod broker_stats;
mod clients;
mod consumers;
mod containers;
mod deployment;
mod oracle;
mod plan;
mod producers;
mod runner;

use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::sync::Mutex;

use corriere_tests::random::{Random, env_u64};
use deployment::{ChildProcess, Deployment, InProcess};

/// The duration of one chaos run. It is chosen so that the two tests in this file finish within a
/// minute.
const RUN_DURATION: Duration = Duration::from_secs(25);

/// A lock that serialises the tests, so that they do not compete for the CPU.
static SERIAL: Mutex<()> = Mutex::const_new(());

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "depends on thread timing; run `cargo xtask soak`"]
async fn killing_the_process_neither_loses_nor_duplicates_messages() {
    let _guard = SERIAL.lock().await;
    run_repeatedly(Deployment::ChildProcess(Box::new(
        ChildProcess::start().await,
    )))
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "depends on thread timing; run `cargo xtask soak`"]
async fn power_failures_neither_lose_nor_duplicate_messages() {
    let _guard = SERIAL.lock().await;
    run_repeatedly(Deployment::InProcess(Box::new(InProcess::start().await))).await;
}

/// Repeats chaos runs until the configured duration has elapsed.
async fn run_repeatedly(deployment: Deployment) {
    let first = env_u64("CORRIERE_SEED").unwrap_or(1);
    let total = env_u64("CORRIERE_CHAOS_SECONDS").map_or(RUN_DURATION, Duration::from_secs);
    let (deployment, start) = (Arc::new(deployment), Instant::now());
    let mut seeds = Random::new(first);
    let mut seed = first;
    while start.elapsed() < total {
        println!("to repeat this run: CORRIERE_SEED={seed}");
        runner::run(&deployment, seed, RUN_DURATION.min(total)).await;
        seed = seeds.next();
    }
}
