//! A rate limit that all instances share.
//!
//! Time is divided into slots, and each slot allows one message. An instance reserves a few slots at a time.
//!
//! Slots can be reserved only shortly before they begin. If the instances raced for that moment, the instance nearest to the database would always win. The instances therefore wait in line, and each may reserve a little later than the instance ahead of it. An instance that has died misses its turn, and the next instance removes it from the line.

use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use corriere_core::ConnectionId;
use serde::{Deserialize, Serialize};
use tokio::sync::{Mutex, OwnedMutexGuard};
use tokio::time::{Instant, sleep, sleep_until};

use super::store::{EntryKind, ServiceStore};

/// How far in advance the first instance in line can reserve a slot. The time is short, because a process that stops wastes its reservation.
const MAX_RESERVE_AHEAD: Duration = Duration::from_millis(500);
/// How much earlier an instance may reserve than the one behind it.
const HEAD_START: Duration = Duration::from_millis(250);
/// The length of a reservation, unless one message or batch needs more. This length bounds the number of SQL statements at a
/// high rate.
const RESERVATION_LENGTH: Duration = Duration::from_millis(50);
/// How far in the past a reservation can begin. This makes up for the time that is spent on reserving.
const CATCH_UP: Duration = Duration::from_millis(20);
/// How long after its start a slot can still be used.
const MAX_LATENESS: Duration = Duration::from_millis(100);
/// The longest time between two reads of the store. Another instance may have returned slots, or the store may be back.
const MAX_PAUSE: Duration = Duration::from_secs(1);

#[derive(Debug)]
pub(super) struct SharedRate {
    client: Arc<ScheduleClient>,
    /// The slots that this instance has reserved. Workers queue for this lock.
    own: Arc<Mutex<Slots>>,
}

/// This instance's access to the stored [`Schedule`].
#[derive(Debug)]
struct ScheduleClient {
    store: Arc<dyn ServiceStore>,
    key: String,
    /// The name under which this instance stands in line.
    id: String,
    interval: Duration,
}

/// The slots that this process has left.
#[derive(Debug)]
struct Slots {
    next: Instant,
    count: u32,
    /// The reservation to which the remaining slots belong.
    reservation: Reservation,
}

#[derive(Default, Serialize, Deserialize)]
struct Schedule {
    /// The latest reservation of any instance.
    latest: Reservation,
    /// The instances that wait for a reservation, beginning with the one that has waited longest.
    line: Vec<String>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
struct Reservation {
    start: Duration,
    count: u32,
    interval: Duration,
}

impl Reservation {
    /// Returns when the next slot begins. A changed limit applies at once, whether it is higher or lower.
    fn end(&self, interval: Duration) -> Duration {
        let Some(gaps) = self.count.checked_sub(1) else { return self.start };
        let last = self.start.saturating_add(self.interval.min(interval).saturating_mul(gaps));
        last.saturating_add(interval)
    }
}

/// A worker's right to use the next slots. The other workers of this instance wait until it [ends](Self::end).
#[derive(Debug)]
pub(super) struct SlotGrant {
    client: Arc<ScheduleClient>,
    own: OwnedMutexGuard<Slots>,
}

impl SharedRate {
    pub(super) fn new(store: Arc<dyn ServiceStore>, key: String, interval: Duration) -> Self {
        let client = ScheduleClient { store, key, id: ConnectionId::unique().to_string(), interval };
        let own = Slots { next: Instant::now(), count: 0, reservation: Reservation::default() };
        Self { client: Arc::new(client), own: Arc::new(Mutex::new(own)) }
    }

    /// Waits for the first of `messages` slots. Cancel safe.
    pub(super) async fn wait(&self, messages: u32) -> SlotGrant {
        let mut own = Arc::clone(&self.own).lock_owned().await;
        while own.count < messages || own.next.elapsed() > MAX_LATENESS {
            match self.client.reserve(messages).await {
                Ok(slots) => *own = slots,
                Err(error) => {
                    // The debug level is enough, because the data source's health check reports an outage.
                    tracing::debug!(listener = self.client.key, %error, "cannot reserve under the shared rate limit");
                    sleep(MAX_PAUSE).await;
                }
            }
        }

        sleep_until(own.next).await;
        SlotGrant { client: Arc::clone(&self.client), own }
    }

    /// Returns whether a worker waits for a slot.
    pub(super) fn is_awaited(&self) -> bool {
        self.own.try_lock().is_err()
    }
}

impl SlotGrant {
    /// Uses a slot for each of `messages`, which may be fewer than the worker has waited for.
    pub(super) fn end(mut self, messages: u32) {
        let interval = self.client.interval;
        self.own.count = self.own.count.saturating_sub(messages);
        if self.own.count == 0 {
            return;
        }

        self.own.next += interval * messages;
        // A few remaining slots are not worth a statement to return them. This instance uses them, or they lapse.
        if interval.saturating_mul(self.own.count) > RESERVATION_LENGTH {
            tokio::spawn(async move {
                let unused = std::mem::take(&mut self.own.count);
                // If the slots cannot be returned, the service is only slower than its limit.
                _ = self.client.give_back(self.own.reservation, unused).await;
            });
        }
    }
}

impl ScheduleClient {
    async fn reserve(&self, messages: u32) -> Result<Slots> {
        let calls = RESERVATION_LENGTH.div_duration_f64(self.interval.saturating_mul(messages)) as u32;
        let count = messages.saturating_mul(calls.max(1));

        loop {
            let reading = self.store.read(EntryKind::Rate, &self.key).await?;
            let read_at = Instant::now();
            let mut schedule = Schedule::parse(reading.content);

            let now = reading.now;
            let end = schedule.latest.end(self.interval);
            let was_clock_set_back = schedule.latest.start > now + 2 * MAX_RESERVE_AHEAD;
            let free_from = if was_clock_set_back { now } else { end };

            let place = schedule.line.iter().position(|id| *id == self.id);
            let ahead = place.unwrap_or(schedule.line.len());
            let first_may_reserve_at = free_from.saturating_sub(MAX_RESERVE_AHEAD);

            if now >= first_may_reserve_at.saturating_add(HEAD_START * ahead as u32) {
                let start = if now.saturating_sub(free_from) > CATCH_UP { now } else { free_from };
                schedule.latest = Reservation { start, count, interval: self.interval };
                schedule.line.drain(..place.map_or(ahead, |place| place + 1));
                if self.write(reading.version, &schedule).await? {
                    let next = if start > now { read_at + (start - now) } else { read_at - (now - start) };
                    // A slow store must not make every reservation lapse.
                    let next = next.max(Instant::now() - CATCH_UP);
                    return Ok(Slots { next, count, reservation: schedule.latest });
                }
            } else if place.is_none() {
                schedule.line.push(self.id.clone());
                self.write(reading.version, &schedule).await?;
            } else {
                // The instances ahead in the line either reserve, which moves this instance up, or let their time to reserve
                // pass.
                let step = self.interval.saturating_mul(count).min(HEAD_START);
                let wake_at = first_may_reserve_at.saturating_add(step * ahead as u32);
                sleep(wake_at.saturating_sub(now).clamp(CATCH_UP, MAX_PAUSE)).await;
            }
        }
    }

    /// Shortens `reservation` by its last slots, unless another reservation follows it.
    async fn give_back(&self, reservation: Reservation, unused: u32) -> Result<()> {
        loop {
            let reading = self.store.read(EntryKind::Rate, &self.key).await?;
            let mut schedule = Schedule::parse(reading.content);
            if schedule.latest != reservation {
                return Ok(());
            }

            schedule.latest.count -= unused;
            if self.write(reading.version, &schedule).await? {
                return Ok(());
            }
        }
    }

    async fn write(&self, version: i64, schedule: &Schedule) -> Result<bool> {
        self.store.swap(EntryKind::Rate, &self.key, version, &serde_json::to_string(schedule)?).await
    }
}

impl Schedule {
    fn parse(content: Option<String>) -> Self {
        content.and_then(|it| serde_json::from_str(&it).ok()).unwrap_or_default()
    }
}
