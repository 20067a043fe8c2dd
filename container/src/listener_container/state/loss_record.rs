//! Remembers the messages that the broker has taken back from a listener while their handlers were
//! running.
//!
//! Such an event is called a *loss*, although the broker still has the message. After a loss, the
//! handler gets a short *grace period* in which to stop by itself.

use std::collections::HashMap;
use std::time::Duration;

use corriere_core::Delivery;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::Instant;

/// A loss is remembered for this long, plus twice the time for which the handler had been running.
///
/// A record must expire, because another process may finish the message.
const RETENTION: Duration = Duration::from_secs(60);

#[derive(Debug, Default)]
pub(crate) struct LossRecord {
    /// The losses of each message, by message id.
    messages: Mutex<HashMap<String, Losses>>,
    /// A channel that has one receiver for each handler that is in its grace period.
    stopping: watch::Sender<()>,
}

#[derive(Debug)]
struct Losses {
    count: u32,
    forget_at: Instant,
}

impl LossRecord {
    /// Counts a loss of `delivery`. The handler's grace period lasts until the returned receiver is
    /// dropped.
    pub(crate) fn add(&self, delivery: &Delivery, running_for: Duration) -> watch::Receiver<()> {
        if let Some(id) = delivery.headers().jms_message_id() {
            let mut messages = self.messages.lock();
            let now = Instant::now();
            messages.retain(|_, losses| now < losses.forget_at);
            let count = messages
                .get(&id)
                .map_or(1, |losses| losses.count.saturating_add(1));
            messages.insert(
                id,
                Losses {
                    count,
                    forget_at: now + 2 * running_for + RETENTION,
                },
            );
        }
        self.stopping.subscribe()
    }

    /// Forgets a message whose handler has returned in time.
    pub(crate) fn remove(&self, delivery: &Delivery) {
        if let Some(id) = delivery.headers().jms_message_id() {
            self.messages.lock().remove(&id);
        }
    }

    /// Waits until no handler is in its grace period. Cancel safe.
    pub(crate) async fn wait_for_grace_periods(&self) {
        if !self.stopping.is_closed() {
            self.stopping.closed().await;
        }
    }

    /// Describes a message that the broker keeps taking back, if there is such a message.
    pub(crate) fn problem(&self) -> Option<String> {
        let messages = self.messages.lock();
        let now = Instant::now();
        let (id, losses) = messages
            .iter()
            .find(|(_, losses)| losses.count > 1 && now < losses.forget_at)?;
        Some(format!(
            "the broker has taken message {id} back {} times while its handler was running; check the connection, and \
             the broker's time limit for acknowledgements",
            losses.count
        ))
    }
}
