//! What a listener remembers about the messages that it has lost during their handlers.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use corriere_core::Delivery;
use parking_lot::Mutex;
use tokio::sync::watch;

/// How long a loss is remembered beyond twice the handler's running time. Another process may finish the message.
const RETENTION: Duration = Duration::from_secs(60);

#[derive(Debug, Default)]
pub(crate) struct LossRecord {
    /// By message id.
    messages: Mutex<HashMap<String, Losses>>,
    /// Has a receiver for each handler that is in its grace period.
    stopping: watch::Sender<()>,
}

#[derive(Debug)]
struct Losses {
    count: u32,
    forget_at: Instant,
}

impl LossRecord {
    /// Counts a loss. The handler's grace period lasts until the result is dropped.
    pub(crate) fn add(&self, delivery: &Delivery, running_for: Duration) -> watch::Receiver<()> {
        if let Some(id) = delivery.headers().jms_message_id() {
            let (mut messages, now) = (self.messages.lock(), Instant::now());
            messages.retain(|_, losses| now < losses.forget_at);
            let count = messages.get(&id).map_or(1, |losses| losses.count.saturating_add(1));
            messages.insert(id, Losses { count, forget_at: now + 2 * running_for + RETENTION });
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

    /// Describes a message that keeps getting lost, if there is one.
    pub(crate) fn problem(&self) -> Option<String> {
        let (messages, now) = (self.messages.lock(), Instant::now());
        let (id, losses) = messages.iter().find(|(_, losses)| losses.count > 1 && now < losses.forget_at)?;
        Some(format!(
            "the broker has taken message {id} back {} times while its handler was running; check the connection, and \
             the broker's time limit for acknowledgements",
            losses.count
        ))
    }
}
