//! Measures the memory use of many scheduled messages, and the rate at which the broker delivers
//! overdue ones.

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use corriere::core::{AcknowledgeMode, Clock, Message, Schedule, SendOptions};
use serde_json::{Value, json};

use super::broker::{BenchBroker, queue};
use crate::process::memory_mib;

const BATCH: u64 = 1_000;
const PAYLOAD_BYTES: usize = 128;
/// The length of the period, in seconds, over which the delivery times are spread in pseudo-random
/// order.
const SPREAD_SECONDS: u64 = 3_600;
/// The number of seconds by which the benchmark advances the broker's clock. After that, 5% of the
/// scheduled messages are due.
const DUE_SECONDS: u64 = 180;

pub(super) async fn measure(directory: &Path, messages: u64) -> Result<Value> {
    let clock = Clock::manual(Clock::system().now());
    let (running, queue) = (
        BenchBroker::start_with_clock(directory, clock.clone()).await?,
        queue()?,
    );
    let session = running
        .connection
        .create_session(AcknowledgeMode::Transacted)
        .await?;
    let delay = |number: u64| 1 + number * 2_221 % SPREAD_SECONDS;
    for number in 1..=messages {
        let mut message = Message::from_text(format!("{number:0PAYLOAD_BYTES$}"));
        Schedule::after(Duration::from_secs(delay(number))).apply_to(&mut message);
        session
            .send(&queue, &message, &SendOptions::default())
            .await?;
        if number % BATCH == 0 || number == messages {
            session.commit().await?;
        }
    }
    let waiting = memory_mib(std::process::id(), "VmHWM")?;

    let consumer = running
        .connection
        .create_session(AcknowledgeMode::DupsOk)
        .await?
        .create_consumer(&queue)
        .await?;
    let due = (1..=messages)
        .filter(|number| delay(*number) <= DUE_SECONDS)
        .count();
    let start = Instant::now();
    clock.advance(Duration::from_secs(DUE_SECONDS));
    for _ in 0..due {
        let number = consumer
            .receive()
            .await?
            .and_then(|it| it.as_text().ok()??.parse().ok());
        ensure!(
            number.is_some_and(|number| delay(number) <= DUE_SECONDS),
            "received a message that is not due"
        );
    }
    let (rate, peak) = (
        due as f64 / start.elapsed().as_secs_f64(),
        memory_mib(std::process::id(), "VmHWM")?,
    );
    running.stop().await?;
    Ok(json!({ "waiting_mib": waiting, "peak_mib": peak, "msgs_per_s": rate.round() }))
}
