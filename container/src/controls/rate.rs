//! A rate limit for all instances. Time is divided into one slot for each message, and an instance reserves a few at a time.

use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use serde::{Deserialize, Serialize};
use tokio::sync::Mutex;
use tokio::time::{Instant, sleep, sleep_until};

use super::store::{Kind, ServiceStore};

/// How far ahead a slot can be reserved. A process that stops wastes its reservation.
const HORIZON: Duration = Duration::from_millis(500);
/// The length of a reservation, unless one message or batch needs more. It bounds the statements of a high rate.
const RUN_LENGTH: Duration = Duration::from_millis(50);
/// How far in the past a reservation can begin, so that the time which reserving takes is not lost.
const CATCH_UP: Duration = Duration::from_millis(20);
/// How late a slot can still be used.
const MAX_LATENESS: Duration = Duration::from_millis(100);
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Debug)]
pub(super) struct SharedRate {
    store: Arc<dyn ServiceStore>,
    key: String,
    interval: Duration,
    /// Workers queue for this lock.
    own: Mutex<Slots>,
}

/// The slots that this process has left.
#[derive(Debug)]
struct Slots {
    next: Instant,
    count: u32,
}

/// The latest reservation of any instance. It does not store its end, so that a new limit applies at once.
#[derive(Default, Serialize, Deserialize)]
struct Reservation {
    start: Duration,
    count: u32,
}

impl SharedRate {
    pub(super) fn new(store: Arc<dyn ServiceStore>, key: String, interval: Duration) -> Self {
        Self { store, key, interval, own: Mutex::new(Slots { next: Instant::now(), count: 0 }) }
    }

    /// Waits for the first of `messages` slots. Cancel safe.
    pub(super) async fn wait(&self, messages: u32) {
        let mut own = self.own.lock().await;
        while own.count < messages || own.next.elapsed() > MAX_LATENESS {
            match self.reserve(messages).await {
                Ok(slots) => *own = slots,
                Err(error) => {
                    // The data source's health reports an outage.
                    tracing::debug!(listener = self.key, %error, "cannot reserve under the shared rate limit");
                    sleep(RETRY_INTERVAL).await;
                }
            }
        }
        sleep_until(own.next).await;
        own.count -= messages;
        if own.count > 0 {
            own.next += self.interval * messages;
        }
    }

    async fn reserve(&self, messages: u32) -> Result<Slots> {
        let calls = RUN_LENGTH.div_duration_f64(self.interval.saturating_mul(messages)) as u32;
        let count = messages.saturating_mul(calls.max(1));
        loop {
            let reading = self.store.read(Kind::Rate, &self.key).await?;
            let read_at = Instant::now();
            let latest: Reservation =
                reading.content.and_then(|it| serde_json::from_str(&it).ok()).unwrap_or_default();
            let now = reading.now;
            let end = latest.start.saturating_add(self.interval.saturating_mul(latest.count));
            let was_clock_set_back = latest.start > now + 2 * HORIZON;
            let start = if was_clock_set_back || now.saturating_sub(end) > CATCH_UP { now } else { end };
            if start > now + HORIZON {
                sleep(start - now - HORIZON).await;
                continue;
            }
            let content = serde_json::to_string(&Reservation { start, count })?;
            if self.store.swap(Kind::Rate, &self.key, reading.version, &content).await? {
                let next = if start > now { read_at + (start - now) } else { read_at - (now - start) };
                // A slow store must not make every reservation lapse.
                return Ok(Slots { next: next.max(Instant::now() - CATCH_UP), count });
            }
        }
    }
}
