//! Tells the receivers of all processes about new messages, so that they need not wait for their
//! next poll.
//!
//! A transaction that contains a `NOTIFY` holds a server-wide lock while it commits. For that
//! reason, only one open transaction at a time, across all processes, sends its own notification.
//! The messages of the other transactions are *announced* together, by a separate statement that
//! writes nothing.
//!
//! The payload of a notification is the id of the sending process, followed by the destination. A
//! notification without a destination asks the other processes to poll.

use std::collections::HashMap;
use std::mem::replace;
use std::sync::Arc;
use std::time::Duration;

use corriere_core::Destination;
use sqlx::Row;
use tokio::time::{Instant, sleep};

use super::Instance;
use crate::failure::Failure;

/// The minimum time between two announcements of a process.
const INTERVAL: Duration = Duration::from_millis(5);
/// A transaction that stays open for longer than this is not announced. A poll finds its messages
/// instead.
const MAX_TRANSACTION_AGE: Duration = Duration::from_secs(2);
/// A placeholder id with two uses. As a transaction id, it means that the transaction has already
/// committed. As the process id in a notification, it means that the sender has not woken its own
/// receivers.
const NONE: i64 = 0;
/// The id that stands for a transaction of another driver, whose end cannot be observed. Such a
/// transaction is announced after each of the `UNKNOWN_COMMIT_TIMES`.
const UNKNOWN: i64 = -1;
const UNKNOWN_COMMIT_TIMES: [Duration; 3] = [
    Duration::from_millis(10),
    Duration::from_millis(50),
    Duration::from_millis(250),
];
/// How long this process's transactions stop trying to notify, after one of them found that another
/// transaction was already notifying. They rely on announcements during that time.
const CONTENTION_TIME: Duration = Duration::from_millis(20);

#[derive(Default)]
pub(super) struct Announcements {
    /// The destinations to announce, each with the application's transaction that must commit
    /// first.
    pending: HashMap<(Option<Destination>, i64), Timing>,
    is_running: bool,
    contended_until: Option<Instant>,
}

#[derive(Clone, Copy)]
struct Timing {
    since: Instant,
    next_check: Instant,
}

impl Instance {
    /// Announces messages that have been committed.
    pub(crate) fn announce(self: &Arc<Self>, destination: &Destination) {
        self.wake(destination);
        self.add_announcement(Some(destination.clone()), NONE);
    }

    /// Announces messages as soon as the application's open `transaction` has ended.
    pub(crate) fn announce_after(self: &Arc<Self>, destination: &Destination, transaction: i64) {
        self.add_announcement(Some(destination.clone()), transaction);
    }

    /// Announces that messages have returned to their queues. A receiver would not find them by
    /// itself, because its cursor has already passed their ids.
    pub(crate) fn announce_returns(self: &Arc<Self>) {
        self.poll_requested.notify_one();
        self.add_announcement(None, NONE);
    }

    /// Announces messages that the application has probably inserted, and may be about to commit.
    pub(crate) fn announce_unobserved(self: &Arc<Self>, destination: &Destination) {
        self.add_announcement(Some(destination.clone()), UNKNOWN);
    }

    /// Returns whether the application's transaction should try to carry a notification.
    pub(crate) fn should_notify(&self) -> bool {
        self.settings().listens
            && self
                .announcements
                .lock()
                .contended_until
                .is_none_or(|end| end <= Instant::now())
    }

    /// Records that a transaction could not notify, because another open transaction is already
    /// notifying.
    pub(crate) fn on_contention(&self) {
        self.announcements.lock().contended_until = Some(Instant::now() + CONTENTION_TIME);
    }

    pub(super) fn on_notification(&self, payload: &str) {
        // Ignore a payload in another format, because the application may use the same channel for
        // its own notifications.
        let Some((process, destination)) = payload.split_once(' ') else {
            return;
        };
        if process.parse() == Ok(self.process) {
            return;
        }
        if destination.is_empty() {
            self.poll_requested.notify_one();
        } else if let Ok(destination) = destination.parse() {
            self.wake(&destination);
        }
    }

    fn add_announcement(self: &Arc<Self>, destination: Option<Destination>, transaction: i64) {
        let now = Instant::now();
        let next_check = if transaction == UNKNOWN {
            now + UNKNOWN_COMMIT_TIMES[0]
        } else {
            now
        };
        let mut announcements = self.announcements.lock();
        let timing = announcements
            .pending
            .entry((destination, transaction))
            .or_insert(Timing {
                since: now,
                next_check,
            });

        // A steady stream of sends must not put the next check off for ever.
        *timing = Timing {
            since: now,
            next_check: timing.next_check.min(next_check),
        };
        if !replace(&mut announcements.is_running, true) {
            self.database
                .runtime()
                .spawn(Arc::clone(self).keep_announcing());
        }
    }

    async fn keep_announcing(self: Arc<Self>) {
        loop {
            self.flush_announcements().await;
            sleep(INTERVAL).await;
            let mut announcements = self.announcements.lock();
            if announcements.pending.is_empty() {
                announcements.is_running = false;
                return;
            }
        }
    }

    /// Sends the announcements that are due.
    pub(crate) async fn flush_announcements(&self) {
        if let Err(failure) = self.try_flush_announcements().await {
            tracing::debug!(%failure, "cannot notify the consumers; they will poll");
        }
    }

    async fn try_flush_announcements(&self) -> Result<(), Failure> {
        let now = Instant::now();
        let due: Vec<_> = self
            .announcements
            .lock()
            .pending
            .extract_if(|_, it| it.next_check <= now)
            .collect();
        if due.is_empty() {
            return Ok(());
        }

        let mut notifications = Vec::new();
        let mut transactions = Vec::new();
        for ((destination, transaction), _) in &due {
            let destination = destination.as_ref().map_or_default(ToString::to_string);
            notifications.push(format!("{} {destination}", self.process));
            transactions.push(*transaction);
        }

        let statement = self
            .database
            .statement("SELECT corriere.queue_announce($1, $2)");
        let row = self
            .database
            .fetch_one(statement.bind(notifications).bind(transactions))
            .await?;
        let open: Vec<i64> = row.try_get(0)?;

        for ((destination, transaction), Timing { since, .. }) in due {
            let age = now - since;
            let is_open = open.contains(&transaction);
            if !is_open
                && transaction != NONE
                && let Some(destination) = &destination
            {
                self.wake(destination);
            }

            let next_age = if transaction == UNKNOWN {
                UNKNOWN_COMMIT_TIMES.into_iter().find(|time| *time > age)
            } else {
                (is_open && age < MAX_TRANSACTION_AGE).then(|| age + age / 4)
            };
            if let Some(next_age) = next_age {
                let timing = Timing {
                    since,
                    next_check: since + next_age,
                };
                self.announcements
                    .lock()
                    .pending
                    .entry((destination, transaction))
                    .or_insert(timing);
            }
        }
        Ok(())
    }
}
