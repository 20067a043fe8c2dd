//! The record of stored sends that the state machine and the stores keep for duplicate detection.
//!
//! A client chooses its own producer ids, so each user has a separate record. The record is bounded
//! by forgetting stored sends. That can let a duplicate through, but never makes a new message look
//! like one.

use std::collections::VecDeque;
use std::ops::RangeInclusive;
use std::sync::Arc;

use corriere_core::{Message, MessageId};
use hashlink::LinkedHashMap;

const MAX_PRODUCERS_PER_USER: usize = 1_024;
/// The limit for all users together. In-process clients and bridges can supply any number of user
/// names.
const MAX_PRODUCERS: usize = 64 * MAX_PRODUCERS_PER_USER;
/// The maximum number of runs of consecutive sequence numbers that are remembered for one producer.
const MAX_RUNS: usize = 1_024;

/// The property that names a message's sender. Acceptors set it to the verified user, or remove it.
pub const USER_ID: &str = "JMSXUserID";
const SEPARATOR: char = '\n';

/// Returns the user who sent `message`, or an empty string if the sender is anonymous.
pub fn sender(message: &Message) -> &str {
    let user = message
        .properties()
        .get(USER_ID)
        .and_then(|user| user.as_str())
        .unwrap_or_default();
    user.split_once(SEPARATOR)
        .map_or(user, |(first_line, _)| first_line)
}

/// Returns the id by which duplicate detection knows `message`: its message id, with the producer
/// qualified by the sending user. Returns `None` if the message has no id.
#[must_use]
pub fn send_id(message: &Message) -> Option<MessageId> {
    Some(qualify(
        sender(message),
        message.headers().message_id.as_ref()?,
    ))
}

pub fn qualify(user: &str, id: &MessageId) -> MessageId {
    // An anonymous client must not be able to supply a producer id that is already qualified.
    if user.is_empty() && !id.producer.contains(SEPARATOR) {
        return id.clone();
    }
    MessageId::new(
        format!("{user}{SEPARATOR}{}", id.producer).into(),
        id.sequence,
    )
}

/// Splits the producer of a [`send_id`] into the user and the client's producer id.
pub fn split_user(producer: &str) -> (&str, &str) {
    producer.split_once(SEPARATOR).unwrap_or(("", producer))
}

/// The state of each user's 1,024 most recently active producers, keyed by the producer of a
/// [`send_id`].
#[derive(Debug)]
pub struct RecentProducers<T> {
    /// Both the users and their producers are ordered from least to most recently active.
    users: LinkedHashMap<Box<str>, LinkedHashMap<Arc<str>, T>>,
    len: usize,
}

impl<T> Default for RecentProducers<T> {
    fn default() -> Self {
        Self {
            users: LinkedHashMap::new(),
            len: 0,
        }
    }
}

impl<T: Default> RecentProducers<T> {
    /// Returns a producer's state, unless the producer is unknown or has been evicted.
    #[must_use]
    pub fn get(&self, name: &str) -> Option<&T> {
        self.users.get(split_user(name).0)?.get(name)
    }

    /// Returns all producers. Touching them in this order recreates the table.
    pub fn iter(&self) -> impl Iterator<Item = (&Arc<str>, &T)> {
        self.users.values().flatten()
    }

    /// Updates a producer's state and marks the producer as most recently active. Returns the
    /// producer that was evicted to make room, if any.
    pub fn touch(&mut self, name: &Arc<str>, update: impl FnOnce(&mut T)) -> Option<(Arc<str>, T)> {
        let (user, _) = split_user(name);
        let producers = match self.users.to_back(user) {
            Some(producers) => producers,
            None => self
                .users
                .entry(user.into())
                .or_insert_with(LinkedHashMap::new),
        };
        if let Some(state) = producers.to_back(name) {
            update(state);
            return None;
        }

        update(producers.entry(Arc::clone(name)).or_insert_with(T::default));
        if producers.len() > MAX_PRODUCERS_PER_USER {
            return producers.pop_front();
        }
        if self.len < MAX_PRODUCERS {
            self.len += 1;
            return None;
        }

        let least_active = self.users.values_mut().next()?;
        let evicted = least_active.pop_front();
        if least_active.is_empty() {
            self.users.pop_front();
        }
        evicted
    }
}

/// The sequence numbers of a producer's stored messages.
///
/// The highest number alone would not do. A send can fail, or its transaction can be interrupted,
/// while a later send of the same producer is stored. The client may then repeat the first send,
/// even after a restart.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Sequences {
    /// The first and last number of the highest [`MAX_RUNS`] runs, in ascending order. Runs never
    /// touch.
    runs: VecDeque<(u64, u64)>,
}

impl Sequences {
    /// The number of bytes that [`Self::encode`] appends for one run, at most.
    pub const MAX_RUN_BYTES: u64 = 20;

    /// Returns whether a message with this sequence number is known to have been stored.
    #[must_use]
    pub fn contains(&self, sequence: u64) -> bool {
        self.runs
            .get(self.position(sequence))
            .is_some_and(|(first, _)| *first <= sequence)
    }

    /// Adds a sequence number. If that makes more than 1,024 runs of consecutive numbers, forgets
    /// the lowest.
    pub fn insert(&mut self, sequence: u64) {
        let index = self.position(sequence);
        let next = self.runs.get(index).copied();
        if next.is_some_and(|(first, _)| first <= sequence) {
            return;
        }
        let extends_previous = index > 0 && self.runs[index - 1].1 + 1 == sequence;
        match next {
            Some((first, last)) if first - 1 == sequence && extends_previous => {
                self.runs[index - 1].1 = last;
                self.runs.remove(index);
            }
            Some((first, _)) if first - 1 == sequence => self.runs[index].0 = sequence,
            _ if extends_previous => self.runs[index - 1].1 = sequence,
            _ => self.runs.insert(index, (sequence, sequence)),
        }
        if self.runs.len() > MAX_RUNS {
            self.runs.pop_front();
        }
    }

    /// Returns the runs of consecutive numbers in ascending order.
    pub fn runs(&self) -> impl ExactSizeIterator<Item = RangeInclusive<u64>> {
        self.runs.iter().map(|(first, last)| *first..=*last)
    }

    /// Returns the index of the first run that does not end before `sequence`.
    fn position(&self, sequence: u64) -> usize {
        self.runs.partition_point(|(_, last)| *last < sequence)
    }

    /// Appends the first and last number of each run to `out`, each as its distance from the number
    /// before it in LEB128.
    pub fn encode(&self, out: &mut Vec<u8>) {
        let mut previous = 0;
        for number in self.runs.iter().flat_map(|(first, last)| [*first, *last]) {
            let mut distance = number - previous;
            while distance >= 0x80 {
                out.push(distance.to_le_bytes()[0] | 0x80);
                distance >>= 7;
            }
            out.push(distance.to_le_bytes()[0]);
            previous = number;
        }
    }

    /// Decodes the output of [`Self::encode`]. Returns `None` if the bytes are invalid.
    #[must_use]
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        let (mut numbers, mut previous) = (Vec::new(), 0_u64);
        for digits in bytes.split_inclusive(|byte| *byte < 0x80) {
            let push_digit =
                |sum: u64, byte: &u8| Some(sum.checked_mul(0x80)? | u64::from(byte & 0x7f));
            previous = previous.checked_add(digits.iter().rev().try_fold(0, push_digit)?)?;
            numbers.push(previous);
        }
        let (runs, rest) = numbers.as_chunks::<2>();
        let is_complete = rest.is_empty() && bytes.last().is_none_or(|byte| *byte < 0x80);
        is_complete.then(|| Self {
            runs: runs.iter().map(|[first, last]| (*first, *last)).collect(),
        })
    }
}

impl FromIterator<u64> for Sequences {
    fn from_iter<I: IntoIterator<Item = u64>>(numbers: I) -> Self {
        let mut sequences = Self::default();
        for number in numbers {
            sequences.insert(number);
        }
        sequences
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;

    use super::*;

    fn name(user: &str, producer: impl std::fmt::Display) -> Arc<str> {
        qualify(user, &MessageId::new(format!("{producer}").into(), 1)).producer
    }

    proptest! {
        #[test]
        fn sequences_hold_exactly_the_inserted_numbers(
            numbers in prop::collection::vec(prop_oneof![0_u64..40, u64::MAX - 4.., any::<u64>()], 0..80)
        ) {
            let (sequences, expected) = (Sequences::from_iter(numbers.clone()), BTreeSet::from_iter(numbers));
            prop_assert!(sequences.runs().flatten().eq(expected.iter().copied()));
            prop_assert_eq!(&sequences, &Sequences::from_iter(expected.iter().copied()));
            for number in (0..41).chain(u64::MAX - 5..=u64::MAX) {
                prop_assert_eq!(sequences.contains(number), expected.contains(&number));
            }
            let mut bytes = Vec::new();
            sequences.encode(&mut bytes);
            prop_assert_eq!(Sequences::decode(&bytes), Some(sequences));
        }

        #[test]
        fn decoding_arbitrary_sequences_does_not_panic(bytes: Vec<u8>, number: u64) {
            if let Some(mut sequences) = Sequences::decode(&bytes) {
                sequences.insert(number);
                sequences.encode(&mut Vec::new());
            }
        }
    }

    #[test]
    fn overflowing_sequences_forget_stored_numbers_instead_of_gaps() {
        let sequences = Sequences::from_iter((1..=5_000).map(|number| number * 2));
        assert_eq!(sequences.runs().len(), MAX_RUNS);
        assert!((0..5_000).all(|number| !sequences.contains(number * 2 + 1)));
        assert!(sequences.contains(10_000) && !sequences.contains(2));
    }

    #[test]
    fn user_evicts_only_its_own_producers() {
        let mut table = RecentProducers::<()>::default();
        table.touch(&name("alice", "p"), |()| {});
        for producer in 0..2 * MAX_PRODUCERS {
            table.touch(&name("eve", producer), |()| {});
            table.touch(&name("", format!("alice\n{producer}")), |()| {});
        }
        assert!(
            table.get(&name("alice", "p")).is_some() && table.get(&name("", "alice\np")).is_none()
        );
        assert_eq!(table.iter().count(), 2 * MAX_PRODUCERS_PER_USER + 1);
    }

    #[test]
    fn number_of_users_is_bounded() {
        let mut table = RecentProducers::<()>::default();
        for user in 0..MAX_PRODUCERS + 10 {
            table.touch(&name(&user.to_string(), "p"), |()| {});
        }
        assert_eq!(
            (table.users.len(), table.get(&name("9", "p"))),
            (MAX_PRODUCERS, None)
        );
    }
}
