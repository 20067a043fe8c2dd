//! The receiving side of a benchmark.

use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use tokio::sync::Semaphore;

use super::payload::{Order, Stamp};

/// If no message arrives for this long, the outstanding messages are considered lost.
const RECEIVE_TIMEOUT: Duration = Duration::from_secs(30);

/// Verifies received messages, records their latency and limits the number of messages in flight.
#[derive(Debug)]
pub(crate) struct Meter {
    /// The filler text that pads each message to the configured payload size.
    pub(crate) padding: String,
    /// The number of consumers that receive each sent message.
    fan_out: u32,
    origin: Instant,
    window: Semaphore,
    received: Mutex<Received>,
}

#[derive(Debug, Default)]
struct Received {
    /// The latencies since the last call to `wait_for`, in nanoseconds.
    latencies: Vec<u64>,
    last_ns: u64,
    count: u64,
    corrupt: u64,
    /// The sum of the received sequence numbers. The sum detects the case where one message is lost
    /// and another is duplicated, which leaves the message count unchanged.
    checksum: u64,
}

impl Meter {
    /// Creates a meter and leaks it to obtain a `'static` reference. `payload` is the message size
    /// in bytes, `window` is the maximum number of deliveries in flight, and `fan_out` is the
    /// number of consumers that receive each message.
    pub(crate) fn leak(payload: usize, window: usize, fan_out: u32) -> &'static Self {
        Box::leak(Box::new(Self {
            padding: ('a'..='z')
                .cycle()
                .take(payload.saturating_sub(Stamp::TEXT_BYTES))
                .collect(),
            fan_out,
            origin: Instant::now(),
            window: Semaphore::new(window),
            received: Mutex::default(),
        }))
    }

    pub(super) fn timestamp(&self, instant: Instant) -> u64 {
        (instant - self.origin).as_nanos() as u64
    }

    /// Waits until `messages` more messages can be sent without exceeding the in-flight limit.
    pub(super) async fn reserve(&self, messages: u32) -> Result<()> {
        self.window
            .acquire_many(messages * self.fan_out)
            .await?
            .forget();
        Ok(())
    }

    pub(crate) fn record_text(&self, text: &str) {
        let (stamp, padding) = Stamp::parse(text).unwrap_or_default();
        self.record(stamp, padding == self.padding);
    }

    pub(crate) fn record_order(&self, order: &Order) {
        self.record(order.stamp(), order.details.is_intact());
    }

    /// Records a body that an [`Encoder`](super::Encoder) has built.
    pub(crate) fn record_body(&self, body: &[u8]) {
        let text = str::from_utf8(body).unwrap_or_default();
        if !text.starts_with('{') {
            return self.record_text(text);
        }
        match serde_json::from_str(text) {
            Ok(order) => self.record_order(&order),
            Err(_) => self.record(Stamp::default(), false),
        }
    }

    fn record(&self, stamp: Stamp, is_intact: bool) {
        let now = self.timestamp(Instant::now());
        let mut received = self.lock();
        received.latencies.push(now.saturating_sub(stamp.sent_ns));
        received.last_ns = now;
        received.count += 1;
        received.corrupt += u64::from(!is_intact);
        received.checksum += u64::from(stamp.sequence);
        drop(received);
        self.window.add_permits(1);
    }

    /// Waits until every sent message has been received. `totals` holds the number of messages that
    /// each producer has sent.
    ///
    /// Returns the arrival time of the last message, together with the latencies recorded since the
    /// previous call.
    pub(crate) async fn wait_for(&self, totals: &[u32]) -> Result<(Vec<u64>, Instant)> {
        let totals = totals.iter().map(|total| u64::from(*total));
        let count = totals.clone().sum::<u64>() * u64::from(self.fan_out);
        let checksum =
            totals.map(|n| n * n.saturating_sub(1) / 2).sum::<u64>() * u64::from(self.fan_out);
        let start = Instant::now();
        loop {
            tokio::time::sleep(Duration::from_millis(5)).await;
            let mut received = self.lock();
            let last = self.origin + Duration::from_nanos(received.last_ns);
            if received.count >= count || start.max(last).elapsed() > RECEIVE_TIMEOUT {
                ensure!(
                    received.corrupt == 0,
                    "received {} corrupt messages",
                    received.corrupt
                );
                ensure!(
                    received.count == count,
                    "expected {count} messages but received {}",
                    received.count
                );
                ensure!(
                    received.checksum == checksum,
                    "some messages were lost and others were duplicated"
                );
                return Ok((std::mem::take(&mut received.latencies), last));
            }
        }
    }

    fn lock(&self) -> MutexGuard<'_, Received> {
        self.received.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn verification_detects_duplicated_and_truncated_messages() {
        for (sequences, length, is_valid) in
            [([0, 1], 64, true), ([0, 0], 64, false), ([0, 1], 63, false)]
        {
            let meter = Meter::leak(64, 2, 1);
            for sequence in sequences {
                meter.record_text(
                    &Stamp {
                        sequence,
                        ..Stamp::default()
                    }
                    .to_text(&meter.padding)[..length],
                );
            }
            assert_eq!(
                meter.wait_for(&[2]).await.is_ok(),
                is_valid,
                "{sequences:?}, {length} bytes"
            );
        }
    }
}
