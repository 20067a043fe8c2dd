//! Queues the effects that the state machine produces. Any thread may execute them, but only one
//! thread does so at a time.
//!
//! This module depends only on the standard library, so that `tests/loom` can check all its
//! interleavings.

use std::collections::VecDeque;
use std::thread::{self, ThreadId};

/// The effects that are waiting to run. The queue must be protected by a mutex.
#[derive(Debug)]
pub(super) struct EffectQueue<E> {
    pub(super) pending: VecDeque<E>,
    /// The thread that is executing effects.
    executor: Option<ThreadId>,
    /// Reusable buffer for the effects that the executing thread has taken from `pending`.
    buffer: Vec<E>,
}

impl<E> EffectQueue<E> {
    pub(super) fn new() -> Self {
        Self {
            pending: VecDeque::new(),
            executor: None,
            buffer: Vec::new(),
        }
    }

    /// Returns the id of the thread that is currently executing effects.
    pub(super) fn executor(&self) -> Option<ThreadId> {
        self.executor
    }
}

/// A guard of the mutex that protects an [`EffectQueue`].
pub(super) trait QueueGuard<E> {
    fn queue(&mut self) -> &mut EffectQueue<E>;

    /// Releases the mutex while `work` runs.
    fn with_lock_released(&mut self, work: impl FnOnce());

    /// Executes up to `budget` effects in order and outside the lock. Returns `false` if the queue
    /// is empty or another thread is executing effects.
    ///
    /// If this method returns `true` and effects remain, the caller must wake another thread to
    /// execute them.
    fn try_execute(&mut self, mut budget: usize, execute: impl Fn(E)) -> bool {
        let queue = self.queue();
        if queue.executor.is_some() || queue.pending.is_empty() {
            return false;
        }
        queue.executor = Some(thread::current().id());
        let mut batch = std::mem::take(&mut queue.buffer);
        loop {
            let queue = self.queue();
            let count = queue.pending.len().min(budget);
            if count == 0 {
                (queue.buffer, queue.executor) = (batch, None);
                return true;
            }
            budget -= count;
            batch.extend(queue.pending.drain(..count));
            self.with_lock_released(|| batch.drain(..).for_each(&execute));
        }
    }
}
