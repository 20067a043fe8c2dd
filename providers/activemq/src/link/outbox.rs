//! A connection's write queue.

use std::collections::VecDeque;

use parking_lot::Mutex;
use tokio::sync::Notify;

/// A FIFO queue of outgoing items. Any task can push without blocking, and a single writer task
/// consumes the items.
///
/// The queue is unbounded and keeps growing if the peer stops reading, so callers must limit how
/// much they push.
#[derive(Debug)]
pub struct Outbox<T> {
    state: Mutex<State<T>>,
    not_empty: Notify,
}

#[derive(Debug)]
struct State<T> {
    queue: VecDeque<T>,
    is_closed: bool,
}

impl<T> Default for Outbox<T> {
    fn default() -> Self {
        Self {
            state: Mutex::new(State {
                queue: VecDeque::new(),
                is_closed: false,
            }),
            not_empty: Notify::new(),
        }
    }
}

impl<T> Outbox<T> {
    /// Appends an item. If the outbox is closed, drops the item and returns `false`.
    pub fn push(&self, item: T) -> bool {
        self.extend([item])
    }

    /// Appends several items to the outbox atomically. Returns `false` if the outbox is closed.
    pub fn extend(&self, items: impl IntoIterator<Item = T>) -> bool {
        let mut state = self.state.lock();
        if state.is_closed {
            return false;
        }
        let was_empty = state.queue.is_empty();
        state.queue.extend(items);
        drop(state);
        if was_empty {
            self.not_empty.notify_one();
        }
        true
    }

    /// Closes the outbox to new items. Items that are already queued will still be written.
    pub fn close(&self) {
        self.state.lock().is_closed = true;
        self.not_empty.notify_one();
    }

    /// Closes the outbox and drops all queued items.
    pub(crate) fn abandon(&self) {
        self.close();
        let abandoned = std::mem::take(&mut self.state.lock().queue);
        // Drop outside the lock, because an item's destructor may call back into the outbox.
        drop(abandoned);
    }

    /// Waits until the outbox has items, then moves them all into `batch`. The caller must pass an
    /// empty `batch`. Returns `false` if the outbox is closed and has no items left.
    ///
    /// This method is cancel safe.
    pub async fn take(&self, batch: &mut VecDeque<T>) -> bool {
        loop {
            {
                let mut state = self.state.lock();
                if !state.queue.is_empty() {
                    std::mem::swap(&mut state.queue, batch);
                    return true;
                }
                if state.is_closed {
                    return false;
                }
            }
            self.not_empty.notified().await;
        }
    }
}
