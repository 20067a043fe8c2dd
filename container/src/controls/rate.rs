//! A rate limit that all instances share.
//!
//! Time is divided into slots, and each slot allows one message. An instance reserves a few slots
//! at a time.
//!
//! Slots can be reserved only shortly before they begin. If the instances raced for that moment,
//! the instance nearest to the database would always win. The instances therefore wait in line, and
//! each may reserve a little later than the instance ahead of it. An instance that has died misses
//! its turn, and the next instance removes it from the line.

use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use corriere_core::ConnectionId;
use serde::{Deserialize, Serialize};
use tokio::sync::{Mutex, OwnedMutexGuard};
use tokio::time::{Instant, sleep, sleep_until};

use super::store::{EntryKind, ServiceStore};

/// How far in advance the first instance in line can reserve a slot. The time is short, because a
/// process that stops wastes its reservation.
const MAX_RESERVE_AHEAD: Duration = Duration::from_millis(500);
/// How much earlier an instance may reserve than the one behind it.
const HEAD_START: Duration = Duration::from_millis(250);
/// The length of a reservation, unless one message or batch needs more. This length bounds the
/// number of SQL statements at a high rate.
const RESERVATION_LENGTH: Duration = Duration::from_millis(50);
/// How far in the past a reservation can begin. This makes up for the time that is spent on
/// reserving.
const CATCH_UP: Duration = Duration::from_millis(20);
/// How long after its start a slot can still be used.
const MAX_LATENESS: Duration = Duration::from_millis(100);
/// The longest time between two reads of the store. Reading again is worthwhile because another
/// instance may have returned slots, or the store may have recovered from an outage.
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
    /// Returns the start time of the first slot after this reservation. If the limit has changed,
    /// the new limit applies at once, whether it is higher or lower.
    fn end(&self, interval: Duration) -> Duration {
        let Some(gaps) = self.count.checked_sub(1) else {
            return self.start;
        };
        let last = self
            .start
            .saturating_add(self.interval.min(interval).saturating_mul(gaps));
        last.saturating_add(interval)
    }
}

/// A worker's right to use the next slots. The other workers of this instance wait until the grant
/// [ends](Self::end).
#[derive(Debug)]
pub(super) struct SlotGrant {
    client: Arc<ScheduleClient>,
    own: OwnedMutexGuard<Slots>,
}

impl SharedRate {
    pub(super) fn new(store: Arc<dyn ServiceStore>, key: String, interval: Duration) -> Self {
        let client = ScheduleClient {
            store,
            key,
            id: ConnectionId::unique().to_string(),
            interval,
        };
        let own = Slots {
            next: Instant::now(),
            count: 0,
            reservation: Reservation::default(),
        };
        Self {
            client: Arc::new(client),
            own: Arc::new(Mutex::new(own)),
        }
    }

    /// Waits until the slot for the first of `messages` messages begins. Cancel safe.
    pub(super) async fn wait(&self, messages: u32) -> SlotGrant {
        let mut own = Arc::clone(&self.own).lock_owned().await;
        while own.count < messages || own.next.elapsed() > MAX_LATENESS {
            match self.client.reserve(messages).await {
                Ok(slots) => *own = slots,
                Err(error) => {
                    // The debug level is enough, because the data source's health check reports an
                    // outage.
                    tracing::debug!(listener = self.client.key, %error, "cannot reserve under the shared rate limit");
                    sleep(MAX_PAUSE).await;
                }
            }
        }

        sleep_until(own.next).await;
        SlotGrant {
            client: Arc::clone(&self.client),
            own,
        }
    }

    /// Returns whether a worker waits for a slot.
    pub(super) fn is_awaited(&self) -> bool {
        self.own.try_lock().is_err()
    }
}

impl SlotGrant {
    /// Uses up one slot for each message. `messages` may be smaller than the number of slots that
    /// the worker asked for.
    pub(super) fn end(mut self, messages: u32) {
        let interval = self.client.interval;
        self.own.count = self.own.count.saturating_sub(messages);
        if self.own.count == 0 {
            return;
        }

        self.own.next += interval * messages;
        // Returning slots costs an SQL statement, which is not worthwhile for just a few slots.
        // This instance either uses those slots later or lets them expire.
        if interval.saturating_mul(self.own.count) > RESERVATION_LENGTH {
            tokio::spawn(async move {
                let unused = std::mem::take(&mut self.own.count);
                // Ignore a failure to return the slots. The only effect is that the service runs
                // below its rate limit.
                _ = self.client.give_back(self.own.reservation, unused).await;
            });
        }
    }
}

impl ScheduleClient {
    async fn reserve(&self, messages: u32) -> Result<Slots> {
        let calls =
            RESERVATION_LENGTH.div_duration_f64(self.interval.saturating_mul(messages)) as u32;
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
                let start = if now.saturating_sub(free_from) > CATCH_UP {
                    now
                } else {
                    free_from
                };
                schedule.latest = Reservation {
                    start,
                    count,
                    interval: self.interval,
                };
                schedule
                    .line
                    .drain(..place.map_or(ahead, |place| place + 1));
                if self.write(reading.version, &schedule).await? {
                    let next = if start > now {
                        read_at + (start - now)
                    } else {
                        read_at - (now - start)
                    };
                    // If the store answered slowly, the reserved slots may already be in the past.
                    // Move them forward, or a slow store would make every reservation expire
                    // unused.
                    let next = next.max(Instant::now() - CATCH_UP);
                    return Ok(Slots {
                        next,
                        count,
                        reservation: schedule.latest,
                    });
                }
            } else if place.is_none() {
                schedule.line.push(self.id.clone());
                self.write(reading.version, &schedule).await?;
            } else {
                // Wait for the instances that are ahead in the line. Each of them either makes its
                // reservation and leaves the line, or misses its turn.
                let step = self.interval.saturating_mul(count).min(HEAD_START);
                let wake_at = first_may_reserve_at.saturating_add(step * ahead as u32);
                sleep(wake_at.saturating_sub(now).clamp(CATCH_UP, MAX_PAUSE)).await;
            }
        }
    }

    /// Removes the last `unused` slots from `reservation`. Does nothing if a later reservation has
    /// already been made.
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
        self.store
            .swap(
                EntryKind::Rate,
                &self.key,
                version,
                &serde_json::to_string(schedule)?,
            )
            .await
    }
}

impl Schedule {
    fn parse(content: Option<String>) -> Self {
        content
            .and_then(|it| serde_json::from_str(&it).ok())
            .unwrap_or_default()
    }
}
