//! Remembers a receiver's latest acknowledgements, so that a redelivery does not reach the handler.
//!
//! NATS redelivers a message if its acknowledgement is lost. NATS can also redeliver a message
//! whose `ack_wait` has ended, because the next pull can overtake the acknowledgement. After a
//! silence of the network, that can happen to every prefetched message in turn.
//!
//! An operator replays messages by recreating or resetting the consumer. A replayed message must be
//! retried if it fails, so the receiver then forgets its acknowledgements.

use std::collections::VecDeque;
use std::time::SystemTime;

use super::Tag;

const MAX_REMEMBERED_ACKS: usize = 1_000;

pub(super) struct RecentAcks {
    /// The acknowledged messages, oldest first.
    messages: VecDeque<StoredMessage>,
    /// When the consumer that got these acknowledgements was created.
    consumer_created_at: SystemTime,
    /// The consumer sequence of the latest delivery to this receiver.
    last_consumer_sequence: u64,
}

/// The identity of a message. The sequence is not enough, because a recreated stream reuses it.
#[derive(PartialEq)]
struct StoredMessage {
    sequence: u64,
    stored_at_nanos: u64,
}

impl StoredMessage {
    fn of(tag: &Tag) -> Self {
        Self {
            sequence: tag.sequence,
            stored_at_nanos: tag.stored_at_nanos,
        }
    }
}

impl RecentAcks {
    pub(super) fn new(consumer_created_at: SystemTime) -> Self {
        Self {
            messages: VecDeque::new(),
            consumer_created_at,
            last_consumer_sequence: 0,
        }
    }

    pub(super) fn add(&mut self, tag: &Tag) {
        if self.messages.len() == MAX_REMEMBERED_ACKS {
            self.messages.pop_front();
        }
        self.messages.push_back(StoredMessage::of(tag));
    }

    pub(super) fn clear(&mut self) {
        self.messages.clear();
    }

    /// Forgets all acknowledgements if the consumer has been recreated.
    pub(super) fn note_consumer(&mut self, created_at: SystemTime) {
        if created_at != self.consumer_created_at {
            *self = Self::new(created_at);
        }
    }

    /// Forgets all acknowledgements if the consumer has restarted its numbering. That is the only
    /// sign of a reset, which keeps the consumer's creation time.
    pub(super) fn note_delivery(&mut self, consumer_sequence: u64) {
        if consumer_sequence <= self.last_consumer_sequence {
            self.clear();
        }
        self.last_consumer_sequence = consumer_sequence;
    }

    /// Returns whether `tag` belongs to the redelivery of an acknowledged message.
    pub(super) fn contains(&self, tag: &Tag) -> bool {
        tag.requeues > 0 && self.messages.contains(&StoredMessage::of(tag))
    }
}

#[cfg(test)]
mod tests {
    use async_nats::Subject;

    use super::*;

    fn redelivery(sequence: u64, stored_at_nanos: u64) -> Tag {
        Tag {
            ack_subject: Subject::from_static(""),
            sequence,
            stored_at_nanos,
            requeues: 1,
            original: None,
        }
    }

    #[test]
    fn message_is_known_by_its_sequence_and_its_storage_time() {
        let mut acks = RecentAcks::new(SystemTime::UNIX_EPOCH);
        acks.add(&redelivery(7, 100));
        assert!(acks.contains(&redelivery(7, 100)));
        assert!(!acks.contains(&redelivery(8, 100)));
        assert!(!acks.contains(&redelivery(7, 200)));
    }

    #[test]
    fn acks_are_forgotten_when_the_consumer_restarts_its_numbering() {
        let mut acks = RecentAcks::new(SystemTime::UNIX_EPOCH);
        acks.note_delivery(1);
        acks.add(&redelivery(7, 100));
        acks.note_delivery(2);
        assert!(acks.contains(&redelivery(7, 100)));
        acks.note_delivery(2);
        assert!(!acks.contains(&redelivery(7, 100)));
    }

    #[test]
    fn oldest_ack_is_forgotten_first() {
        let mut acks = RecentAcks::new(SystemTime::UNIX_EPOCH);
        for sequence in 0..=MAX_REMEMBERED_ACKS as u64 {
            acks.add(&redelivery(sequence, 100));
        }
        assert!(!acks.contains(&redelivery(0, 100)));
        assert!(acks.contains(&redelivery(1, 100)));
    }
}
