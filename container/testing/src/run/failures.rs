//! Tracks the messages that are failing or dead-lettered. If a run ends with more such messages
//! than a run without a fault, it fails even if the test's assertions pass.

use std::collections::{HashMap, HashSet};

use corriere_core::message::Body;
use corriere_core::{Message, MessageId};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum FailureStatus {
    Retrying,
    /// A saga has stored the message, and will retry it under another id.
    Stored,
    Dead,
}

#[derive(Clone, Debug)]
pub(crate) struct FailedMessage {
    pub(crate) listener: &'static str,
    pub(crate) status: FailureStatus,
    pub(super) id: MessageId,
    pub(super) body: Body,
}

#[derive(Clone, Debug, Default)]
pub(crate) struct FailedMessages {
    messages: Vec<FailedMessage>,
    /// The listeners that have retried a message at any time.
    retrying: HashSet<&'static str>,
}

impl FailedMessages {
    pub(super) fn add(&mut self, message: FailedMessage) {
        if message.status != FailureStatus::Dead {
            self.retrying.insert(message.listener);
        }
        self.messages.push(message);
    }

    pub(super) fn forget_latest(&mut self) {
        self.messages.pop();
    }

    /// Forgets the failure of a message that gets another attempt.
    pub(super) fn on_arrival(&mut self, listener: &str, message: &Message) {
        self.messages.retain(|failed| match failed.status {
            FailureStatus::Retrying => {
                failed.listener != listener
                    || message.headers().message_id.as_ref() != Some(&failed.id)
            }
            FailureStatus::Stored => failed.body != *message.body(),
            FailureStatus::Dead => true,
        });
    }

    /// Counts the failed messages of `listener`. Equal bodies count once, because a fault may
    /// duplicate a message that is meant to fail.
    fn count(&self, listener: &str) -> usize {
        let mut bodies = Vec::new();
        for failed in self
            .messages
            .iter()
            .filter(|failed| failed.listener == listener)
        {
            if !bodies.contains(&&failed.body) {
                bodies.push(&failed.body);
            }
        }
        bodies.len()
    }
}

/// The failures that occur in runs without a fault. The test causes these failures on purpose.
#[derive(Clone, Debug, Default)]
pub(crate) struct Baseline {
    /// The number of messages that each listener has left failing or dead.
    counts: HashMap<&'static str, usize>,
    retrying: HashSet<&'static str>,
}

impl Baseline {
    pub(crate) fn include(&mut self, run: &FailedMessages) {
        self.retrying.extend(&run.retrying);
        for failed in &run.messages {
            let count = self.counts.entry(failed.listener).or_default();
            *count = run.count(failed.listener).max(*count);
        }
    }

    /// Returns whether the test makes `listener` retry on purpose. Such a test may count the
    /// attempts, and advance the clock for them.
    pub(crate) fn has_retries(&self, listener: &str) -> bool {
        self.retrying.contains(listener)
    }

    /// Returns whether a message of `run` is waiting for a retry that the test does not expect. The
    /// test will not advance the clock for such a retry.
    pub(super) fn has_unplanned_retry(&self, run: &FailedMessages) -> bool {
        run.messages.iter().any(|failed| {
            failed.status != FailureStatus::Dead && !self.has_retries(failed.listener)
        })
    }

    /// Returns the latest failed message of a listener that has more failed messages in `run` than
    /// in the baseline.
    pub(crate) fn excess<'a>(&self, run: &'a FailedMessages) -> Option<&'a FailedMessage> {
        let intended = |listener: &str| self.counts.get(listener).copied().unwrap_or(0);
        run.messages
            .iter()
            .rfind(|failed| run.count(failed.listener) > intended(failed.listener))
    }
}
