//! Tells the receivers of all processes about new messages, so that they need not wait for their next poll.
//!
//! A transaction with a `NOTIFY` holds a lock of the whole server while it commits. Only the first one after a quiet
//! moment therefore carries its own. The others are announced together, by a statement that writes nothing.
//!
//! A notification is the sender's process and the destination. Without a destination, it asks for a poll.

use std::collections::HashMap;
use std::mem::replace;
use std::sync::Arc;
use std::time::Duration;

use corriere_core::Destination;
use sqlx::Row;
use tokio::time::{Instant, sleep};

use super::Instance;
use crate::failure::Failure;

/// The minimum time between two notifying transactions of a process.
const INTERVAL: Duration = Duration::from_millis(5);
/// A transaction that stays open for longer is left to the poll.
const MAX_TRANSACTION_AGE: Duration = Duration::from_secs(2);
/// Stands for a transaction that has committed, and for a process that has not woken its own receivers.
const NONE: i64 = 0;

#[derive(Default)]
pub(super) struct Announcements {
    /// The destinations to announce, each with the application's transaction that must commit first.
    pending: HashMap<(Option<Destination>, i64), Timing>,
    is_running: bool,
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

    /// Announces that messages have returned to their queues, where they are behind the receivers' cursors.
    pub(crate) fn announce_returns(self: &Arc<Self>) {
        self.poll_requested.notify_one();
        self.add_announcement(None, NONE);
    }

    /// Returns the notification for the application's transaction to carry, if it is the first in a while.
    pub(crate) fn notification_to_carry(self: &Arc<Self>, destination: &Destination) -> Option<String> {
        if !self.settings().listens || replace(&mut self.announcements.lock().is_running, true) {
            return None;
        }
        self.database.runtime().spawn(Arc::clone(self).keep_announcing());
        Some(format!("{NONE} {destination}"))
    }

    pub(super) fn on_notification(&self, payload: &str) {
        // The application may use the same channel.
        let Some((process, destination)) = payload.split_once(' ') else { return };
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
        let (mut announcements, now) = (self.announcements.lock(), Instant::now());
        announcements.pending.insert((destination, transaction), Timing { since: now, next_check: now });
        if !replace(&mut announcements.is_running, true) {
            self.database.runtime().spawn(Arc::clone(self).keep_announcing());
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
        let due: Vec<_> =
            self.announcements.lock().pending.extract_if(|_, it| it.next_check <= now).collect();
        if due.is_empty() {
            return Ok(());
        }
        let (mut notifications, mut transactions) = (Vec::new(), Vec::new());
        for ((destination, transaction), _) in &due {
            let destination = destination.as_ref().map(ToString::to_string).unwrap_or_default();
            notifications.push(format!("{} {destination}", self.process));
            transactions.push(*transaction);
        }
        let statement = self.database.statement("SELECT corriere.queue_announce($1, $2)");
        let row = self.database.fetch_one(statement.bind(notifications).bind(transactions)).await?;
        let open: Vec<i64> = row.try_get(0)?;
        for ((destination, transaction), Timing { since, .. }) in due {
            let age = now - since;
            if !open.contains(&transaction) {
                if transaction != NONE
                    && let Some(destination) = &destination
                {
                    self.wake(destination);
                }
            } else if age < MAX_TRANSACTION_AGE {
                let timing = Timing { since, next_check: now + age / 4 };
                self.announcements.lock().pending.insert((destination, transaction), timing);
            }
        }
        Ok(())
    }
}
