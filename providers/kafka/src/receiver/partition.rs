//! Moves the records of one assigned partition into the window.

use std::collections::BTreeMap;
use std::mem::{replace, take};
use std::task::Poll;
use std::time::{Duration, Instant};

use corriere_core::{Clock, Destination, NativeRecord, Timestamp};
use corriere_provider_kit::{Incoming, Subscription, Window};
use rdkafka::error::{KafkaError, KafkaResult, RDKafkaErrorCode as Code};

use super::bookmarks;
use super::checkpoint::{Checkpoint, Retry};
use super::followers::Followers;
use super::ledger::{Admission, Ledger};
use super::reader::Reader;
use super::records::Records;
use super::turn::Turn;
use crate::record::Tag;

/// The longest delay that is taken from a commit, which keeps the due time from overflowing.
const MAX_DELAY: Duration = Duration::from_hours(365 * 24);
/// The number of finished offsets from which a seek is cheaper than fetching them.
const MIN_SEEK_OFFSETS: i64 = 1_000;
/// The offsets at the end of a finished range that are fetched anyway, to see whether they still
/// hold the same records.
const VERIFIED_OFFSETS: i64 = 100;

pub(super) struct Partition {
    pub(super) id: i32,
    pub(super) ledger: Ledger,
    /// Whether the partition is being handed over, and delivers nothing more.
    pub(super) is_revoked: bool,
    pub(super) followers: Followers,
    /// Whether the group keeps [bookmarks].
    has_bookmarks: bool,
    /// Whether a group that keeps bookmarks has had a record that its last bookmark does not cover.
    pub(super) needs_bookmark: bool,
    destination: Destination,
    records: Records,
    has_fetched: bool,
    /// The next record, if the ledger has not admitted it yet.
    waiting: Option<Incoming<Tag>>,
    /// The admitted records that the kit has given back, by offset.
    returned: BTreeMap<i64, Incoming<Tag>>,
    turn: Turn,
    progress: Progress,
}

/// What the fetches have brought since the last survey.
#[derive(Default)]
struct Progress {
    /// Whether there has been a record, or a notice of the partition's end.
    has_news: bool,
    /// Whether the latest news was such a notice.
    is_at_end: bool,
    /// Whether the receiver has wanted a record, and found none.
    has_starved: bool,
    /// An end that the fetches have reached, even if its last offsets have no records.
    reached: i64,
    /// The end of the partition's log that the last survey has found.
    log_end: i64,
    /// Whether the last survey has found records that had not arrived.
    was_behind: bool,
    /// The watermark at the last survey, and whether the survey before it had found the same value.
    watermark: i64,
    has_stood_still: bool,
}

impl Partition {
    pub(super) fn new(
        subscription: &Subscription,
        id: i32,
        ledger: Ledger,
        records: Records,
    ) -> Self {
        Self {
            id,
            ledger,
            is_revoked: false,
            followers: Followers::default(),
            has_bookmarks: subscription.cursor.is_permanent,
            needs_bookmark: false,
            destination: subscription.destination.clone(),
            records,
            has_fetched: false,
            waiting: None,
            returned: BTreeMap::new(),
            turn: Turn::default(),
            progress: Progress::default(),
        }
    }

    /// Pushes the followers whose key has become free. Returns `false` if there are none.
    pub(super) fn release_followers(&mut self, window: &mut Window<Tag>) -> bool {
        !self.is_revoked && self.followers.release(self.ledger.watermark(), window)
    }

    /// Pushes, skips or sets aside the next record. Returns `false` if there is none, or if it has
    /// to wait.
    pub(super) fn feed(&mut self, reader: &Reader, window: &mut Window<Tag>) -> KafkaResult<bool> {
        if self.is_revoked {
            return Ok(false);
        }
        if let Some((_, incoming)) = self.returned.pop_first() {
            self.pass_on(incoming, window);
            return Ok(true);
        }
        if self.followers.is_full() {
            return Ok(false);
        }

        let mut incoming = match self.waiting.take() {
            Some(incoming) => incoming,
            None => match self.records.poll() {
                Poll::Ready(Some(Ok(incoming))) => {
                    self.progress.has_news = true;
                    self.progress.is_at_end = false;
                    incoming
                }
                Poll::Ready(Some(Err(KafkaError::PartitionEOF(_)))) => {
                    self.progress.has_news = true;
                    self.progress.is_at_end = true;
                    return Ok(true);
                }
                Poll::Ready(Some(Err(error))) => return Err(error),
                Poll::Ready(None) => {
                    self.progress.has_starved = true;
                    return Ok(false);
                }
                Poll::Pending => return Ok(false),
            },
        };
        self.has_fetched = true;
        let offset = incoming.tag.offset;
        if offset < self.ledger.next_offset() {
            let destination = &self.destination;
            tracing::warn!(%destination, partition = self.id, offset, "the partition was truncated or recreated; rewinding");
            self.abandon(window);
            (self.ledger, self.followers, self.progress.reached) = Default::default();
        }

        let is_bookmark = bookmarks::is_bookmark(&incoming.message);
        // A reader of dead letters has counted the bookmarks of other groups, and passes over them
        // itself.
        if is_bookmark && !self.has_bookmarks {
            self.ledger.advance(offset + 1);
            return Ok(true);
        }

        let timestamp = incoming
            .message
            .native_record()
            .and_then(NativeRecord::timestamp);
        // A bookmark is settled by its writer, who never fetches it.
        if !is_bookmark
            && self
                .ledger
                .detect_replacement(offset, timestamp.map_or(0, |time| time.0))
        {
            let destination = &self.destination;
            tracing::warn!(%destination, partition = self.id, offset, "finished records have been replaced; delivering the new ones");
            // An earlier seek may have skipped other records that have been replaced.
            self.seek(reader, self.ledger.next_offset())?;
            return Ok(true);
        }

        match self.ledger.offer(offset) {
            Admission::Deliver {
                retry,
                is_redelivered,
            } => {
                self.needs_bookmark |= self.has_bookmarks && !is_bookmark;
                incoming.failures = retry.failures;
                incoming.retry_at = end_of_delay(retry);
                incoming.is_redelivered = is_redelivered;
                self.pass_on(incoming, window);
            }
            Admission::Skip => self.pass_settled_range(reader)?,
            Admission::Wait => self.waiting = Some(incoming),
            Admission::Isolate => {
                if self.turn.try_begin(Instant::now()) {
                    self.ledger.begin_attempt();
                }
                self.waiting = Some(incoming);
            }
        }
        Ok(self.waiting.is_none())
    }

    /// Seeks to the last records of a long range that an earlier owner has finished.
    fn pass_settled_range(&mut self, reader: &Reader) -> KafkaResult<()> {
        let Some(end) = self.ledger.settled_end() else {
            return Ok(());
        };
        // Kafka would answer an offset beyond the log's end by starting again at its beginning.
        let target = end.min(self.progress.log_end) - VERIFIED_OFFSETS;
        if target - self.ledger.next_offset() < MIN_SEEK_OFFSETS {
            return Ok(());
        }
        self.seek(reader, target)
    }

    fn seek(&mut self, reader: &Reader, offset: i64) -> KafkaResult<()> {
        self.has_fetched = false;
        self.records.discard_after(|| reader.seek(self.id, offset)).map_err(|error| {
            tracing::warn!(%error, destination = %self.destination, partition = self.id, offset, "cannot seek");
            // Continuing after a failed seek could lose records.
            KafkaError::MessageConsumptionFatal(Code::Inconsistent)
        })
    }

    fn pass_on(&mut self, incoming: Incoming<Tag>, window: &mut Window<Tag>) {
        if self.followers.holds_key_of(&incoming) {
            self.followers.add(incoming);
        } else {
            window.push(incoming);
        }
    }

    /// Passes the transaction markers below the consumer's `position`, which would otherwise count
    /// as lag.
    pub(super) fn on_position(&mut self, position: i64) {
        // Before the first record, the position may be left over from an earlier assignment.
        if self.waiting.is_none() && self.has_fetched && !self.records.is_ahead() {
            self.ledger.advance(position);
        }
    }

    /// Returns `true` if a fetch has brought a record or reached the end since the last survey.
    pub(super) fn has_news(&self) -> bool {
        self.progress.has_news
    }

    /// Takes the end that a survey has found. Returns `true` if the records that the previous one
    /// found have not arrived, although the receiver has asked for them.
    pub(super) fn on_survey(&mut self, end: i64) -> bool {
        // The leader may have been down at the takeover.
        self.ledger.on_log_end(end);
        let progress = &mut self.progress;
        progress.log_end = end;
        let has_news = take(&mut progress.has_news);
        let has_starved = take(&mut progress.has_starved);
        if has_news && progress.is_at_end {
            progress.reached = end;
        }
        let watermark = self.ledger.watermark();
        progress.has_stood_still = replace(&mut progress.watermark, watermark) == watermark;
        let is_behind = end > self.ledger.next_offset().max(progress.reached);
        replace(&mut progress.was_behind, is_behind) && is_behind && has_starved && !has_news
    }

    pub(super) fn on_commit(&mut self, checkpoint: Checkpoint) {
        self.ledger.on_commit(checkpoint);
        if !self.ledger.has_attempt() {
            self.turn.end();
        }
    }

    /// Tells the ledger which records are not running, because they or their keys have failed.
    pub(super) fn update_held(&mut self, window: &Window<Tag>) {
        let failed = window
            .failed_and_waiting()
            .filter(|(tag, _)| tag.partition == self.id);
        let failed = failed.map(|(tag, failures)| (tag.offset, failures));
        self.ledger.set_held(
            &self
                .followers
                .offsets()
                .map(|offset| (offset, 0))
                .chain(failed)
                .collect(),
        );
    }

    pub(super) fn take_back(&mut self, incoming: Incoming<Tag>) {
        self.ledger.record_attempts(
            incoming.tag.offset,
            retry_of(&incoming),
            incoming.is_redelivered,
        );
        if self.followers.holds_key_of(&incoming) {
            self.followers.add(incoming);
        } else {
            self.returned.insert(incoming.tag.offset, incoming);
        }
    }

    /// Takes back a record that waits for its key.
    pub(super) fn set_aside(&mut self, incoming: Incoming<Tag>) {
        self.ledger.record_attempts(
            incoming.tag.offset,
            retry_of(&incoming),
            incoming.is_redelivered,
        );
        self.followers.add(incoming);
    }

    /// Returns `true` if the window has records of this partition.
    pub(super) fn is_busy(&self) -> bool {
        self.ledger.unsettled() > self.returned.len() + self.followers.len()
    }

    /// Returns `true` if the partition has paused because too much waits behind its oldest record.
    pub(super) fn is_stuck(&self) -> bool {
        self.followers.is_stuck() || (self.ledger.is_full() && self.progress.has_stood_still)
    }

    /// Returns `true` if the next record waits because only a few suspects may run at a time.
    pub(super) fn awaits_suspects(&self) -> bool {
        self.waiting.is_some()
            && self.ledger.has_suspects()
            && (self.ledger.is_isolating() || self.ledger.awaits_settlement())
    }

    /// Returns `true` if a record below `end` can be delivered without waiting for the application.
    pub(super) fn has_records_below(&self, end: i64) -> bool {
        let is_blocked =
            self.is_revoked || self.followers.is_full() || self.ledger.awaits_settlement();
        !is_blocked && (self.ledger.next_offset() < end || !self.returned.is_empty())
    }

    /// Removes the partition's records from the window.
    pub(super) fn abandon(&mut self, window: &mut Window<Tag>) {
        if self.is_busy() {
            window.revoke(|tag| tag.partition == self.id);
            self.ledger.abandon();
        }
    }
}

fn retry_of(incoming: &Incoming<Tag>) -> Retry {
    let due = incoming.retry_at.map_or(0, |end| {
        let remaining = end.saturating_duration_since(tokio::time::Instant::now());
        Clock::system()
            .now()
            .saturating_add(remaining)
            .0
            .div_ceil(1_000)
    });
    Retry {
        failures: incoming.failures,
        due: due.cast_signed(),
    }
}

fn end_of_delay(retry: Retry) -> Option<tokio::time::Instant> {
    if retry.due <= 0 {
        return None;
    }
    let remaining =
        Timestamp(retry.due.unsigned_abs().saturating_mul(1_000)).since(Clock::system().now());
    (!remaining.is_zero()).then(|| tokio::time::Instant::now() + remaining.min(MAX_DELAY))
}
