//! The prefetched messages that a slow listener has set aside for other processes.
//!
//! They return when their channel is closed, which must wait for its running messages and their
//! retries. That wait is *costly* while a worker has nothing to do, or a retry is not due. The
//! listener therefore limits it.

use std::mem::take;
use std::time::Duration;

use corriere_provider_kit::Incoming;
use tokio::time::Instant;

use super::Unacked;

/// How long the first wait may be costly. Each further wait may take twice as long, so that
/// one of them outlasts even long jobs.
const FIRST_PATIENCE: Duration = Duration::from_secs(5);
/// How many times as long as it has waited in vain a listener works before it waits again.
const WORK_FACTOR: u32 = 4;

pub(super) struct Surplus {
    messages: Vec<Incoming<Unacked>>,
    patience: Duration,
    /// The time at which the wait ends, while it is costly.
    pub(super) deadline: Option<Instant>,
    next_attempt: Instant,
}

impl Surplus {
    pub(super) fn new() -> Self {
        Self {
            messages: Vec::new(),
            patience: FIRST_PATIENCE,
            deadline: None,
            next_attempt: Instant::now(),
        }
    }

    pub(super) fn len(&self) -> usize {
        self.messages.len()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.messages.is_empty()
    }

    pub(super) fn may_begin(&self) -> bool {
        self.next_attempt <= Instant::now()
    }

    pub(super) fn push(&mut self, incoming: Incoming<Unacked>) {
        self.messages.push(incoming);
    }

    pub(super) fn set_costly(&mut self, is_costly: bool) {
        if !is_costly {
            self.deadline = None;
        } else if self.deadline.is_none() {
            self.deadline = Some(Instant::now() + self.patience);
        }
    }

    /// Returns `true` if the wait has been costly for too long, or if a message would return twice.
    pub(super) fn must_be_kept(&self) -> bool {
        self.deadline.is_some_and(|it| it <= Instant::now())
            || self.messages.iter().any(|it| it.tag.was_returned)
    }

    /// Ends the wait because the messages are returning.
    pub(super) fn take(&mut self) -> Vec<Incoming<Unacked>> {
        self.deadline = None;
        self.patience = FIRST_PATIENCE;
        take(&mut self.messages)
    }

    /// Ends the wait because the listener will handle the messages after all.
    pub(super) fn keep(&mut self) -> Vec<Incoming<Unacked>> {
        if self.deadline.take().is_some_and(|it| it <= Instant::now()) {
            self.next_attempt = Instant::now() + self.patience * WORK_FACTOR;
            self.patience *= 2;
        }
        take(&mut self.messages)
    }
}
