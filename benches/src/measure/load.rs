//! Measures throughput and latency with several producers and one consumer on a single queue.

use std::time::Duration;

use serde_json::json;

use super::broker::{self, BenchBroker};
use super::payload;
use super::producers::{SendMode, Sender, send_from_all};
use super::receiver::Receiver;
use crate::arguments::MeasureArgs;
use crate::error::BenchError;
use crate::statistics::percentile_us;
use crate::subjects::Record;

const WARM_UP: Duration = Duration::from_secs(1);

/// Warms up, sends for the requested duration and waits until every message has been received.
pub(super) async fn measure(
    scenario: &str,
    args: &MeasureArgs,
    producers: u32,
    send_mode: SendMode,
) -> Result<Record, BenchError> {
    let running = BenchBroker::start(&args.directory).await?;
    let receiver = Receiver::new(producers);
    let consumer = receiver.attach(&running.connection, &broker::queue()?).await?;
    let mut senders = Vec::new();
    for number in 0..producers {
        senders.push(Sender::new(&running.connection, &broker::queue()?, number, send_mode).await?);
    }

    let (senders, sent) = send_from_all(senders, WARM_UP, Some(&receiver)).await?;
    receiver.wait_for(sent.messages).await?;

    let start = std::time::Instant::now();
    let duration = Duration::from_secs_f64(args.seconds);
    let (_senders, mut sent) = send_from_all(senders, duration, Some(&receiver)).await?;
    let sent_after = start.elapsed();
    let (mut latencies, last) = receiver.wait_for(sent.messages).await?;
    let seconds = sent_after.max(last.saturating_duration_since(start)).as_secs_f64();
    consumer.close().await?;
    running.stop().await?;

    let record = json!({
        "peer": "corriere",
        "scenario": scenario,
        "api": "client",
        "transport": "vm",
        "persistent": true,
        "sync": "always",
        "payload": payload::LENGTH,
        "producers": producers,
        "connections": 1,
        "consumers": 1,
        "messages": sent.messages,
        "seconds": seconds,
        "msgs_per_s": sent.messages as f64 / seconds,
        "p50_us": percentile_us(&mut latencies, 0.5),
        "p99_us": percentile_us(&mut latencies, 0.99),
        "p999_us": percentile_us(&mut latencies, 0.999),
        "send_p50_us": percentile_us(&mut sent.latencies, 0.5),
        "send_p99_us": percentile_us(&mut sent.latencies, 0.99),
    });
    let serde_json::Value::Object(record) = record else {
        unreachable!("the literal above is a JSON object")
    };
    Ok(record)
}
