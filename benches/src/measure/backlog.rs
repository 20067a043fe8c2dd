//! Benchmarks that measure memory use, restart time and selector throughput with a large backlog of
//! small messages.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Result, bail};
use corriere::core::{AcknowledgeMode, Consumer, DeliveryMode, Destination, Message, SendOptions};
use corriere_core::internal::{MessageInternals, PropertiesInternals};
use serde_json::{Value, json};
use tokio::task::JoinHandle;

use super::broker::{BenchBroker, NAME, connect, queue};
use super::step_timer::StepTimer;
use crate::process::memory_mib;

const PAYLOAD_BYTES: usize = 128;
const DURATION: Duration = Duration::from_secs(3);
const BATCH: u32 = 1_000;
const PROBE_PAUSE: Duration = Duration::from_millis(1);

/// Sends `batches` transactions of `BATCH` messages each. Sets the `wanted` property of every
/// message to the given value.
async fn send(running: &BenchBroker, batches: u32, wanted: bool) -> Result<()> {
    let (session, queue) = (
        running
            .connection
            .create_session(AcknowledgeMode::Transacted)
            .await?,
        queue()?,
    );
    for _ in 0..batches {
        for _ in 0..BATCH {
            let mut message = Message::from_text("x".repeat(PAYLOAD_BYTES));
            message
                .properties_mut_unchecked()
                .set_unchecked("wanted", wanted.into());
            session
                .send(&queue, &message, &SendOptions::default())
                .await?;
        }
        session.commit().await?;
    }
    Ok(())
}

async fn filled(directory: &Path, messages: u32) -> Result<BenchBroker> {
    let running = BenchBroker::start(directory).await?;
    send(&running, messages / BATCH, false).await?;
    Ok(running)
}

async fn subscribe(running: &BenchBroker, selector: &str) -> Result<Consumer> {
    let session = running
        .connection
        .create_session(AcknowledgeMode::Auto)
        .await?;
    Ok(session
        .create_consumer_with_selector(&queue()?, selector)
        .await?)
}

async fn receive(consumer: &Consumer, count: u32, wanted: bool) -> Result<()> {
    for _ in 0..count {
        if consumer
            .receive()
            .await?
            .is_none_or(|it| it.message().property("wanted") != Ok(Some(wanted)))
        {
            bail!("did not receive the expected message");
        }
    }
    Ok(())
}

/// Measures the peak resident memory while a backlog builds up. Then restarts the broker gracefully
/// and measures the time until the first delivery.
pub(super) async fn memory_and_restart(directory: &Path, backlog: u32) -> Result<Value> {
    filled(directory, backlog).await?.stop().await?;
    let peak = memory_mib(std::process::id(), "VmHWM")?;
    let start = Instant::now();
    let running = BenchBroker::start(directory).await?;
    receive(&subscribe(&running, "").await?, 1, false).await?;
    let restart = start.elapsed();
    running.stop().await?;
    Ok(json!({ "peak_mib": peak, "restart_ms": restart.as_secs_f64() * 1e3 }))
}

/// Measures the throughput of a consumer with a selector, on a queue that also holds `backlog`
/// non-matching messages. The initial scan of the backlog is not timed.
pub(super) async fn selective(directory: &Path, backlog: u32) -> Result<Value> {
    throughput(filled(directory, backlog).await?, "wanted").await
}

/// Measures whether a full queue reduces the throughput of another queue. If `is_full` is set,
/// first fills one queue until a send to it blocks. Otherwise, measures the baseline throughput.
pub(super) async fn isolation(directory: &Path, is_full: bool) -> Result<Value> {
    let running = BenchBroker::start(directory).await?;
    let session = running
        .connection
        .create_session(AcknowledgeMode::Auto)
        .await?;
    let (full, message) = (
        Destination::queue("full")?,
        Message::from_bytes(vec![0; 10_240]),
    );
    let options = SendOptions::default()
        .with_delivery_mode(DeliveryMode::NonPersistent)
        .with_timeout(Duration::from_secs(3_600));

    // The last send stays blocked in the broker after its future is dropped.
    while is_full
        && let Ok(sent) = tokio::time::timeout(
            Duration::from_secs(1),
            session.send(&full, &message, &options),
        )
        .await
    {
        sent?;
    }
    throughput(running, "").await
}

/// Measures queue throughput during journal compaction, with 20% live data per segment.
pub(super) async fn compaction(directory: &Path) -> Result<Value> {
    const MESSAGES: u32 = 100_000;
    let running = BenchBroker::start(directory).await?;
    let session = running
        .connection
        .create_session(AcknowledgeMode::Transacted)
        .await?;
    let (retained, deleted) = (
        Destination::queue("retained")?,
        Destination::queue("deleted")?,
    );
    let message = Message::from_bytes(vec![0; 10_240]);
    for number in 1..=MESSAGES {
        let queue = if number % 5 == 0 { &retained } else { &deleted };
        session
            .send(queue, &message, &SendOptions::default())
            .await?;
        if number % BATCH == 0 {
            session.commit().await?;
        }
    }

    session.close().await?;
    let files =
        std::fs::read_dir(directory.join(NAME).join("journal"))?.collect::<Result<Vec<_>, _>>()?;
    let segments: Vec<_> = files
        .iter()
        .filter(|it| !it.file_name().to_string_lossy().starts_with("spare"))
        .collect();
    let remaining = || {
        segments
            .iter()
            .filter(|segment| segment.path().exists())
            .count()
    };
    running
        .broker()
        .delete_destination(&deleted)
        .await
        .map_err(corriere::core::JmsError::from)?;
    let start = Instant::now();
    while remaining() == segments.len() && start.elapsed() < Duration::from_secs(120) {
        tokio::time::sleep(Duration::from_millis(20)).await;
    }

    let before = remaining();
    let result = throughput(running, "").await?;
    if !(2..before).contains(&remaining()) {
        bail!("invalid result: compaction was not running for the whole measurement");
    }
    Ok(result)
}

async fn throughput(running: BenchBroker, selector: &str) -> Result<Value> {
    let consumer = subscribe(&running, selector).await?;
    let round = async || {
        send(&running, 1, true).await?;
        receive(&consumer, BATCH, true).await
    };
    round().await?;
    let (start, mut count) = (Instant::now(), 0);
    while start.elapsed() < DURATION {
        round().await?;
        count += BATCH;
    }
    let rate = f64::from(count) / start.elapsed().as_secs_f64();
    running.stop().await?;
    Ok(json!({ "msgs_per_s": rate.round() }))
}

/// Measures the longest round trip of a bystander while another connection commits 65,000
/// persistent messages, and while that connection receives 524,000 without acknowledging them and
/// then closes. Further connections roll back 65,000 of those and acknowledge all at once. Also
/// measures the longest step of the broker in the first three phases, including the sends that
/// precede it.
pub(super) async fn bystander(directory: &Path) -> Result<Value> {
    // The most that the default quotas allow.
    const COMMITTED: u32 = 65_000;
    const ABANDONED: u32 = 524_000;
    let steps = StepTimer::install()?;
    let running = BenchBroker::start(directory).await?;
    let (connection, queue) = (connect().await?, queue()?);
    let session = connection
        .create_session(AcknowledgeMode::Transacted)
        .await?;
    let message = Message::from_text("x".repeat(PAYLOAD_BYTES));
    for _ in 0..COMMITTED {
        session
            .send(&queue, &message, &SendOptions::default())
            .await?;
    }
    let probe = Probe::start(&running).await?;
    session.commit().await?;
    let commit_ms = probe.finish().await?;
    let commit_step_ms = steps.take_longest_ms();

    send(&running, (ABANDONED - COMMITTED) / BATCH, false).await?;
    let probe = Probe::start(&running).await?;
    let session = connection.create_session(AcknowledgeMode::Client).await?;
    let consumer = session
        .create_consumer_with_prefetch(&queue, ABANDONED)
        .await?;
    for _ in 0..ABANDONED {
        if consumer.receive().await?.is_none() {
            bail!("the consumer was closed");
        }
    }
    let receive_ms = probe.finish().await?;
    let receive_step_ms = steps.take_longest_ms();
    let probe = Probe::start(&running).await?;
    connection.close().await?;
    let close_ms = probe.finish().await?;
    let close_step_ms = steps.take_longest_ms();
    let rollback_ms = beside_settlement(&running, AcknowledgeMode::Transacted, COMMITTED).await?;
    let ack_ms = beside_settlement(&running, AcknowledgeMode::Client, ABANDONED).await?;
    running.stop().await?;
    Ok(json!({
        "commit_ms": commit_ms,
        "receive_ms": receive_ms,
        "close_ms": close_ms,
        "rollback_ms": rollback_ms,
        "ack_ms": ack_ms,
        "longest_ms": commit_ms.max(receive_ms).max(close_ms).max(rollback_ms).max(ack_ms),
        "commit_step_ms": commit_step_ms,
        "receive_step_ms": receive_step_ms,
        "close_step_ms": close_step_ms,
        "longest_step_ms": commit_step_ms.max(receive_step_ms).max(close_step_ms),
    }))
}

/// Receives `count` messages, and returns a bystander's longest round trip while they are rolled
/// back in a transacted session, or acknowledged in any other.
async fn beside_settlement(
    running: &BenchBroker,
    mode: AcknowledgeMode,
    count: u32,
) -> Result<f64> {
    let connection = connect().await?;
    let session = connection.create_session(mode).await?;
    let consumer = session
        .create_consumer_with_prefetch(&queue()?, count)
        .await?;
    let mut last = None;
    for _ in 0..count {
        last = consumer.receive().await?;
    }

    let Some(last) = last else {
        bail!("the consumer was closed")
    };
    let probe = Probe::start(running).await?;
    if mode == AcknowledgeMode::Transacted {
        session.rollback().await?;
    } else {
        last.acknowledge().await?;
    }

    // The store updates its index after it has replied.
    tokio::time::sleep(DURATION).await;
    let longest_ms = probe.finish().await?;
    connection.close().await?;
    Ok(longest_ms)
}

/// A task that sends itself a persistent message every millisecond.
struct Probe {
    is_finished: Arc<AtomicBool>,
    task: JoinHandle<Result<Duration>>,
}

impl Probe {
    async fn start(running: &BenchBroker) -> Result<Self> {
        let session = running
            .connection
            .create_session(AcknowledgeMode::Auto)
            .await?;
        let queue = Destination::queue("bystander")?;
        let consumer = session.create_consumer(&queue).await?;
        let options = SendOptions::default();
        let is_finished = Arc::new(AtomicBool::new(false));
        let must_stop = Arc::clone(&is_finished);
        let task = tokio::spawn(async move {
            let (message, mut longest) = (Message::from_text("ping"), Duration::ZERO);
            while !must_stop.load(Ordering::Relaxed) {
                // The pause counts too, because the broker's work can keep this task from waking.
                let start = Instant::now();
                tokio::time::sleep(PROBE_PAUSE).await;
                session.send(&queue, &message, &options).await?;
                consumer.receive().await?;
                longest = longest.max(start.elapsed().saturating_sub(PROBE_PAUSE));
            }
            session.close().await?;
            anyhow::Ok(longest)
        });
        Ok(Self { is_finished, task })
    }

    /// Returns the longest round trip in milliseconds.
    async fn finish(self) -> Result<f64> {
        self.is_finished.store(true, Ordering::Relaxed);
        Ok(self.task.await??.as_secs_f64() * 1e3)
    }
}
