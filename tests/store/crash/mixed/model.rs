//! Predicts who receives each message, from nothing but what the clients have sent and seen.

use std::collections::BTreeMap;

use corriere_core::Timestamp;

/// A client that is the only consumer of its messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Reader {
    Plain,
    Red,
    Blue,
    Wildcard,
    Limited,
    DeadLetters,
    Group,
    DurableRed,
    Mailbox,
    Subscriber,
    BlueSubscriber,
}

impl Reader {
    pub(super) const ALL: [Self; 11] = [
        Self::Plain,
        Self::Red,
        Self::Blue,
        Self::Wildcard,
        Self::Limited,
        Self::DeadLetters,
        Self::Group,
        Self::DurableRed,
        Self::Mailbox,
        Self::Subscriber,
        Self::BlueSubscriber,
    ];

    pub(super) fn source(self) -> &'static str {
        match self {
            Self::Plain => "plain",
            Self::Red | Self::Blue => "colors",
            Self::Wildcard => "w.>",
            Self::Limited => LIMITED,
            Self::DeadLetters => "DLQ.expiring",
            Self::Group => "Consumer.g.VirtualTopic.v",
            Self::DurableRed => "topic://t.>",
            Self::Mailbox => "topic://t.*",
            Self::Subscriber | Self::BlueSubscriber => "topic://t.a",
        }
    }

    /// Returns the color that the reader selects, if any.
    pub(super) fn color(self) -> Option<&'static str> {
        match self {
            Self::Red | Self::DurableRed => Some("red"),
            Self::Blue | Self::BlueSubscriber => Some("blue"),
            _ => None,
        }
    }
}

/// A queue that holds only two messages.
pub(super) const LIMITED: &str = "limited";
/// A queue without consumers, whose messages expire.
pub(super) const EXPIRING: &str = "expiring";

/// A destination, and the readers that it reaches if their selectors agree.
pub(super) type Route = (&'static str, &'static [Reader]);

pub(super) const ROUTES: [Route; 10] = [
    ("plain", &[Reader::Plain]),
    ("colors", &[Reader::Red, Reader::Blue]),
    ("w.a", &[Reader::Wildcard]),
    ("w.b", &[Reader::Wildcard]),
    ("plain,w.c", &[Reader::Plain, Reader::Wildcard]),
    (LIMITED, &[Reader::Limited]),
    (EXPIRING, &[Reader::DeadLetters]),
    ("topic://VirtualTopic.v", &[Reader::Group]),
    (
        "topic://t.a",
        &[
            Reader::DurableRed,
            Reader::Mailbox,
            Reader::Subscriber,
            Reader::BlueSubscriber,
        ],
    ),
    ("topic://t.b", &[Reader::DurableRed, Reader::Mailbox]),
];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Outcome {
    /// The message is uncommitted, rolled back or rejected.
    Invisible,
    /// The send or commit has not been answered.
    Unknown,
    Confirmed,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Sent {
    pub(super) route: Route,
    pub(super) color: &'static str,
    pub(super) is_persistent: bool,
    /// The connection or transaction within which the order is kept.
    pub(super) stream: u64,
    /// When a scheduled or expiring message may arrive. Such messages have no order.
    pub(super) due: Option<Timestamp>,
    pub(super) outcome: Outcome,
}

/// The state of one reader's copy of a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum State {
    Owed,
    /// The copy may have been lost, or its acknowledgement may.
    Optional,
    Held,
    Acknowledging,
    Acknowledged,
}

#[derive(Debug, Default)]
pub(super) struct Model {
    sent: Vec<Sent>,
    copies: BTreeMap<(usize, Reader), State>,
    /// The newest message of each stream, destination and delivery mode that a reader's connection
    /// has received.
    newest: BTreeMap<(Reader, u64, &'static str, bool), usize>,
}

impl Model {
    /// Adds a message, and returns its number.
    pub(super) fn add(&mut self, sent: Sent) -> usize {
        let number = self.sent.len();
        for &reader in sent.route.1 {
            if reader.color().is_none_or(|color| color == sent.color) {
                // A mailbox that lags drops non-persistent messages.
                let may_drop = reader == Reader::Mailbox && !sent.is_persistent;
                self.copies.insert(
                    (number, reader),
                    if may_drop {
                        State::Optional
                    } else {
                        State::Owed
                    },
                );
            }
        }
        self.sent.push(sent);
        number
    }

    pub(super) fn set_outcome(&mut self, messages: &[usize], outcome: Outcome) {
        for &number in messages {
            self.sent[number].outcome = outcome;
        }
    }

    pub(super) fn is_confirmed(&self, number: usize) -> bool {
        self.sent[number].outcome == Outcome::Confirmed
    }

    pub(super) fn set_state(&mut self, number: usize, reader: Reader, state: State) {
        self.copies.insert((number, reader), state);
    }

    pub(super) fn deliver(&mut self, number: usize, reader: Reader, now: Timestamp) {
        let (sent, state) = (
            self.sent[number],
            self.copies.insert((number, reader), State::Held),
        );
        let event = format!("{reader:?} received {number} in state {state:?}: {sent:?}");
        assert!(
            matches!(state, Some(State::Owed | State::Optional)),
            "{event}"
        );
        assert_ne!(sent.outcome, Outcome::Invisible, "{event}");
        if let Some(due) = sent.due {
            assert!(due <= now, "too early: {event}");
        } else {
            let previous = self.newest.insert(
                (reader, sent.stream, sent.route.0, sent.is_persistent),
                number,
            );
            assert!(previous < Some(number), "after {previous:?}, {event}");
        }
    }

    pub(super) fn disconnect(&mut self, reader: Reader) {
        self.newest.retain(|key, _| key.0 != reader);
        for (&(number, owner), state) in &mut self.copies {
            if owner == reader && matches!(state, State::Owed | State::Held) {
                let is_kept = match reader {
                    Reader::Subscriber | Reader::BlueSubscriber => false,
                    Reader::DurableRed | Reader::Mailbox => self.sent[number].is_persistent,
                    _ => true,
                };
                *state = if is_kept {
                    State::Owed
                } else {
                    State::Optional
                };
            }
        }
    }

    /// Acknowledgements are not synced, so a power failure can undo even confirmed ones.
    pub(super) fn crash(&mut self, is_power_failure: bool) {
        for reader in Reader::ALL {
            self.disconnect(reader);
        }
        for (&(number, _), state) in &mut self.copies {
            let is_certain = match state {
                State::Owed => self.sent[number].is_persistent,
                State::Acknowledged => !is_power_failure,
                _ => false,
            };
            if !is_certain {
                *state = State::Optional;
            }
        }
    }

    pub(super) fn assert_all_delivered(&self) {
        for (&(number, reader), &state) in &self.copies {
            let sent = self.sent[number];
            match sent.outcome {
                Outcome::Confirmed => {
                    assert_ne!(state, State::Owed, "{reader:?} misses {number}: {sent:?}");
                }
                Outcome::Invisible => {
                    assert_ne!(
                        state,
                        State::Acknowledged,
                        "{reader:?} got {number}: {sent:?}"
                    );
                }
                Outcome::Unknown => {}
            }
        }
    }
}
