//! The load generator. The benchmarks of third-party Rust clients include this module with
//! `#[path]`, so that every Rust client sends the same payloads and performs the same checks.

mod meter;
pub(crate) mod order;
mod payload;

use std::time::{Duration, Instant};

use anyhow::Result;
use serde_json::{Value, json};
use tokio::runtime::Handle;
use tokio::task::JoinSet;

pub(crate) use meter::Meter;
pub(crate) use payload::{Encoder, Order, Stamp};

/// The workload options that every benchmark client supports.
#[derive(Clone, Debug, clap::Parser)]
pub(crate) struct Shape {
    /// Duration of the measurement, in seconds.
    #[arg(long, default_value_t = 3.0, env = "BENCH_SECONDS")]
    pub(crate) seconds: f64,
    /// Send this many messages from each producer after the warm-up, however long that takes.
    #[arg(long = "messages", value_name = "COUNT")]
    pub(crate) messages_each: Option<u32>,
    /// Duration of the warm-up, in seconds. Raised to at least 4 s if the client or the broker runs
    /// on a JVM.
    #[arg(long, default_value_t = 0.5)]
    pub(crate) warm_up: f64,
    /// Send persistent messages. The broker fsyncs each message before it confirms the send.
    #[arg(long)]
    pub(crate) persistent: bool,
    /// Number of concurrent producers.
    #[arg(long, default_value_t = 1)]
    pub(crate) producers: u32,
    /// Maximum number of deliveries in flight.
    #[arg(long, default_value_t = 10_000, env = "BENCH_WINDOW")]
    pub(crate) window: usize,
    /// Send the order in `benches/order.json` and parse it again, instead of plain text.
    #[arg(long, conflicts_with = "batch")]
    pub(crate) json: bool,
    /// Size of a plain text message, in bytes.
    #[arg(long, default_value_t = 1024)]
    pub(crate) payload: usize,
    /// Number of messages per transaction. A value of 1 disables transactions.
    #[arg(long, default_value_t = 1)]
    pub(crate) batch: u32,
    /// Send this many messages per second from each producer, instead of as many as possible.
    #[arg(long)]
    pub(crate) rate: Option<f64>,
    /// URL of a broker that is already running.
    #[arg(long)]
    pub(crate) url: Option<String>,
}

/// The sending side of a client under test.
pub(crate) trait Producer: Send + 'static {
    /// Sends one message or, in a transacted benchmark, one batch of messages. The messages of a
    /// batch are numbered consecutively from `stamp.sequence`.
    fn send(&mut self, stamp: Stamp) -> impl Future<Output = Result<()>> + Send;
}

/// How long each producer sends.
#[derive(Clone, Copy, Debug)]
enum Length {
    Until(Instant),
    Messages(u32),
}

impl Length {
    fn seconds(seconds: f64) -> Self {
        Self::Until(Instant::now() + Duration::from_secs_f64(seconds))
    }

    fn is_reached(self, now: Instant, sent: u32) -> bool {
        match self {
            Self::Until(end) => now >= end,
            Self::Messages(count) => sent >= count,
        }
    }
}

/// Warms up, sends for the configured length and waits until `meter` has recorded every message.
pub(crate) async fn run<P: Producer>(
    shape: &Shape,
    meter: &'static Meter,
    producers: Vec<P>,
) -> Result<Value> {
    let first = |producer| Stamp {
        producer,
        sequence: 0,
        sent_ns: 0,
    };
    let mut producers = producers.into_iter().zip((0..).map(first)).collect();
    run_phase(shape, meter, &mut producers, Length::seconds(shape.warm_up)).await?;
    let length = match shape.messages_each {
        Some(count) => Length::Messages(count),
        None => Length::seconds(shape.seconds),
    };
    run_phase(shape, meter, &mut producers, length).await
}

async fn run_phase<P: Producer>(
    shape: &Shape,
    meter: &'static Meter,
    producers: &mut Vec<(P, Stamp)>,
    length: Length,
) -> Result<Value> {
    let Shape { batch, rate, .. } = *shape;
    let (start, mut tasks) = (Instant::now(), JoinSet::new());
    for (mut producer, mut stamp) in producers.drain(..) {
        let task = async move {
            let (mut now, mut sent) = (start, 0);
            while !length.is_reached(now, sent) {
                meter.reserve(batch).await?;
                now = match rate {
                    Some(rate) => {
                        wait_until(start + Duration::from_secs_f64(f64::from(sent) / rate))
                    }
                    None => Instant::now(),
                };
                stamp.sent_ns = meter.timestamp(now);
                producer.send(stamp).await?;
                stamp.sequence += batch;
                sent += batch;
            }
            anyhow::Ok((producer, stamp))
        };
        if rate.is_some() {
            // Tokio's 1 ms timer resolution is too coarse for pacing, so the producer sleeps on its
            // own thread.
            tasks.spawn_blocking(|| Handle::current().block_on(task));
        } else {
            tasks.spawn(task);
        }
    }

    while let Some(result) = tasks.join_next().await {
        producers.push(result??);
    }
    let totals: Vec<_> = producers.iter().map(|(_, next)| next.sequence).collect();
    let (latencies, end) = meter.wait_for(&totals).await?;
    Ok(summarize(latencies, end - start))
}

/// Returns the rate and the latency percentiles of a series of operations. `latencies` are in
/// nanoseconds.
pub(crate) fn summarize(mut latencies: Vec<u64>, elapsed: Duration) -> Value {
    latencies.sort_unstable();
    let count = latencies.len();
    let micros = |permille: usize| {
        latencies
            .get(count * permille / 1000)
            .map(|nanos| *nanos as f64 / 1e3)
    };
    json!({
        "messages": count,
        "msgs_per_s": (count as f64 / elapsed.as_secs_f64()).round(),
        "p50_us": micros(500),
        "p99_us": micros(990),
        "p999_us": micros(999),
    })
}

/// Sleeps until an operation's scheduled time, `due`, and returns the start time for measuring its
/// latency.
///
/// The start time is normally the wake-up time. If the operation is already behind schedule, the
/// start time is `due`, so that the latency includes the delay (avoiding coordinated omission).
pub(crate) fn wait_until(due: Instant) -> Instant {
    due.checked_duration_since(Instant::now())
        .map_or(due, |remaining| {
            std::thread::sleep(remaining);
            Instant::now()
        })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn summary_reports_the_rate_and_percentiles_in_microseconds() {
        let summary = summarize(
            (1..=100).rev().map(|micros| micros * 1_000).collect(),
            Duration::from_secs(2),
        );
        assert_eq!(
            [
                &summary["msgs_per_s"],
                &summary["p50_us"],
                &summary["p99_us"]
            ],
            [50.0, 51.0, 100.0]
        );
    }
}
