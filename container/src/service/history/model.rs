//! The types in which the history answers.

use std::time::Duration;

use corriere_core::{Message, Timestamp, identity};

use crate::history::{Gap, Output, Record};

/// The record of one attempt at a message.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Attempt {
    /// The id of the record, for [`History::get`](super::History::get).
    pub id: String,
    /// The id that the send of the message has returned, or `None` if the message has no id. Pass
    /// it to [`Service::timeline`](crate::service::Service::timeline).
    pub key: Option<String>,
    /// The id of the listener.
    pub listener: &'static str,
    /// The [name](crate::service::Instance::name) of the instance that made the attempt.
    pub instance: String,
    /// The number of the attempt, starting at 1. The attempts at a dead letter start again at 1.
    pub number: u32,
    /// The time at which the attempt got its outcome.
    pub ended_at: Timestamp,
    /// The time from the start of the handler's call to the outcome.
    pub duration: Duration,
    /// The outcome as in the log of outcomes, such as `handled`, `retrying` or `dead_lettered`.
    pub outcome: String,
    /// The first KiB of the error, if the attempt has failed.
    pub error: Option<String>,
    /// Whether an operator was retrying a dead letter.
    pub is_dead_letter: bool,
    /// The number of messages that shared the handler's call. They also share its outputs.
    pub batch_size: usize,
    /// The message as the listener got it. No redactor has been applied.
    pub message: Message,
    /// The size in bytes of a payload that was too large to keep. The limit is 16 KiB, with the
    /// properties. `message` then has only its ids, its destination and its time.
    pub dropped_payload_bytes: Option<u64>,
    /// The number of sends that a timeline cannot follow, because the call made more than 32.
    pub omitted_outputs: u64,
    pub(super) outputs: Vec<Output>,
}

impl Attempt {
    /// Decodes `record`. Returns `None` if it is a gap or is damaged.
    pub(super) fn decode(id: u64, listener: &'static str, record: &Record) -> Option<Self> {
        let (details, mut message) = record.attempt()?;
        message.headers_mut().delivery_count = details.attempt;
        identity::mark_listed(&mut message);
        Some(Self {
            id: id.to_string(),
            key: details.key,
            listener,
            instance: details.instance,
            number: details.attempt,
            ended_at: record.ended_at,
            duration: Duration::from_micros(details.duration_us),
            outcome: details.outcome,
            error: details.error,
            is_dead_letter: details.is_dead_letter,
            batch_size: details.batch_size,
            message,
            dropped_payload_bytes: (record.dropped_bytes > 0)
                .then_some(record.dropped_bytes as u64),
            omitted_outputs: details.omitted_outputs,
            outputs: details.outputs,
        })
    }

    /// Returns whether the call's transactions may have been rolled back, together with its sends.
    pub(super) fn may_have_rolled_back(&self) -> bool {
        self.error.is_some() || matches!(self.outcome.as_str(), "returned" | "unsettled")
    }
}

/// What an answer of the history covers.
///
/// A missing record never proves that a message was not handled. A crash also loses the last
/// records, which no gap reports.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Coverage {
    /// The time from which the records are complete, apart from `gaps` and `unwritten`.
    pub since: Timestamp,
    /// The ids of the listeners whose records were read.
    pub listeners: Vec<&'static str>,
    /// The name of this instance if the answer has only its records, or `None` if the instances
    /// share their history through a data source.
    pub only_instance: Option<String>,
    /// The periods in which records were dropped, oldest first for each listener.
    pub gaps: Vec<Gap>,
    /// The number of this instance's latest records that wait to be written to the data source.
    /// The answer lacks them. Other instances can have such records too.
    pub unwritten: u64,
    /// The number of examined records that lack their payload, because it was too large. A search
    /// finds such a record only by its ids.
    pub dropped_payloads: u64,
}

/// One page of a listener's attempts, newest first.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct HistoryPage {
    /// The attempts on this page. In a search, a page can be empty even though a next page exists.
    pub attempts: Vec<Attempt>,
    /// The number of records that were examined for this page.
    pub examined: u64,
    /// The cursor of the next page, or `None` if this is the last page.
    pub next: Option<String>,
    /// What the history covers.
    pub coverage: Coverage,
}

/// The attempts at a message, and at the messages that it has caused.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Timeline {
    /// Up to 200 entries. The attempts at one message are ordered by time. Each attempt is followed
    /// by the entries for the messages that it has sent, which are one level deeper.
    pub entries: Vec<TimelineEntry>,
    /// Whether entries were left out, because there were too many.
    pub is_truncated: bool,
    /// What the history covers.
    pub coverage: Coverage,
}

impl Timeline {
    /// Returns the attempts of all entries.
    pub fn attempts(&self) -> impl Iterator<Item = &Attempt> {
        self.entries.iter().filter_map(|it| it.attempt.as_ref())
    }
}

/// An attempt in a [`Timeline`], or a sent message for which no attempt is recorded.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct TimelineEntry {
    /// The number of sends between the timeline's first message and this message.
    pub depth: usize,
    /// The [key](Attempt::key) of the message.
    pub key: String,
    /// The destination to which an attempt has sent the message, such as `queue://emails`, or
    /// `None` at depth 0.
    pub destination: Option<String>,
    /// The attempt, or `None` if none is recorded. The message may be waiting, or its listener may
    /// keep no history.
    pub attempt: Option<Attempt>,
}
