//! Checks what clients have seen. The checker knows nothing about the cluster.

use std::collections::{BTreeMap, BTreeSet};

/// Identifies a message by its producer and the producer's count.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Id {
    pub(crate) producer: u32,
    pub(crate) number: u64,
}

/// What a producer was told about a send or a commit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Outcome {
    Confirmed,
    /// The messages must not appear.
    Failed,
    Unknown,
}

/// What a consumer has seen and done.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Event {
    Delivered {
        id: Id,
        is_flagged: bool,
    },
    /// The broker has confirmed the acknowledgement.
    Acknowledged(Id),
}

/// A stored message, as `(queue, sequence number, id)`.
pub(crate) type Stored = (String, u64, Id);

#[derive(Debug, Default)]
pub(crate) struct History {
    /// Each send or transaction, with the queue and id of its messages.
    pub(crate) sends: Vec<(Vec<(&'static str, Id)>, Outcome)>,
    pub(crate) events: Vec<Event>,
}

#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Violation {
    Lost(Id),
    /// A message that was never sent, or whose send failed.
    Phantom(Id),
    /// A message that appeared after a later one of its producer.
    Reordered(Id),
    /// A message that is missing although others of its transaction are not.
    PartialTransaction(Id),
    UnflaggedDuplicate(Id),
    /// A message that appeared again after its acknowledgement was confirmed.
    Resurrected(Id),
    /// A replica whose messages differ from those of the first one.
    Diverged(usize),
}

impl History {
    /// Returns the violations, given the messages that each replica holds at the end, in queue
    /// order.
    pub(crate) fn check(&self, replicas: &[Vec<Stored>]) -> Vec<Violation> {
        let mut violations = Vec::new();
        let (mut seen, mut acknowledged, mut order) =
            (BTreeSet::new(), BTreeSet::new(), Vec::new());
        for event in &self.events {
            match *event {
                Event::Acknowledged(id) => _ = acknowledged.insert(id),
                Event::Delivered { id, .. } if acknowledged.contains(&id) => {
                    violations.push(Violation::Resurrected(id));
                }
                Event::Delivered { id, .. } if seen.insert(id) => order.push(id),
                Event::Delivered {
                    id,
                    is_flagged: false,
                } => {
                    violations.push(Violation::UnflaggedDuplicate(id));
                }
                Event::Delivered { .. } => {}
            }
        }
        let mut stored = BTreeSet::new();
        for &(ref queue, _, id) in &replicas[0] {
            // A Java client sends the duplicates that it recognises there. That must not hide a
            // loss.
            let is_dead_letter = queue.starts_with("DLQ.");
            if acknowledged.contains(&id) {
                violations.push(Violation::Resurrected(id));
            } else if !stored.insert(id) {
                violations.push(Violation::UnflaggedDuplicate(id));
            } else if !is_dead_letter && seen.insert(id) {
                order.push(id);
            }
        }

        let mut sent = BTreeMap::new();
        for (messages, outcome) in &self.sends {
            sent.extend(messages.iter().map(|&(queue, id)| (id, (queue, *outcome))));
            let missing: Vec<_> = messages
                .iter()
                .map(|(_, id)| *id)
                .filter(|id| !seen.contains(id))
                .collect();
            if *outcome == Outcome::Confirmed {
                violations.extend(missing.into_iter().map(Violation::Lost));
            } else if missing.len() < messages.len() {
                violations.extend(missing.into_iter().map(Violation::PartialTransaction));
            }
        }
        let mut latest = BTreeMap::new();
        for id in order {
            match sent.get(&id) {
                None | Some((_, Outcome::Failed)) => violations.push(Violation::Phantom(id)),
                Some((queue, Outcome::Confirmed)) => {
                    if latest.insert((id.producer, *queue), id.number) > Some(id.number) {
                        violations.push(Violation::Reordered(id));
                    }
                }
                // The producer went on without an answer, so the message may arrive at any time.
                Some((_, Outcome::Unknown)) => {}
            }
        }
        violations.extend(
            (1..replicas.len())
                .filter(|it| replicas[*it] != replicas[0])
                .map(Violation::Diverged),
        );
        violations
    }
}

#[test]
fn checker_reports_each_kind_of_violation() {
    let id = |number| Id {
        producer: 0,
        number,
    };
    let send = |numbers: &[u64], outcome| {
        (
            numbers.iter().map(|it| ("orders", id(*it))).collect(),
            outcome,
        )
    };
    let delivered = |number, is_flagged| Event::Delivered {
        id: id(number),
        is_flagged,
    };
    let history = History {
        sends: vec![
            send(&[1, 2, 3], Outcome::Confirmed),
            send(&[4], Outcome::Failed),
            send(&[5, 6], Outcome::Unknown),
            send(&[7], Outcome::Unknown),
        ],
        events: vec![
            delivered(2, false),
            delivered(2, true),
            delivered(1, false),
            delivered(1, false),
            Event::Acknowledged(id(2)),
            delivered(2, true),
            delivered(4, false),
        ],
    };
    let expected = [
        Violation::UnflaggedDuplicate(id(1)),
        Violation::Resurrected(id(2)),
        Violation::Lost(id(3)),
        Violation::PartialTransaction(id(6)),
        Violation::Reordered(id(1)),
        Violation::Phantom(id(4)),
        Violation::Diverged(1),
    ];
    let dead_letter = |number| {
        (
            "DLQ.orders.suppressed-duplicates".to_owned(),
            number,
            id(number),
        )
    };
    let stored = vec![
        ("orders".to_owned(), 1, id(5)),
        dead_letter(1),
        dead_letter(3),
    ];
    assert_eq!(history.check(&[stored, Vec::new()]), expected);
}
