//! Generates random sequences of client and store actions (histories).
//!
//! An action refers to a connection or session through a [`Pick`], which selects among the
//! resources that exist when the action runs. Every action is therefore valid in any state, and a
//! failing history can be shortened freely.

use corriere_tests::random::Random;

use crate::crash::selection::random_selector;

/// A random index into the existing connections, sessions or other resources. An out-of-range index
/// wraps around.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Pick(pub(crate) u16);

/// A destination that the generated test actions can use.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Target {
    A,
    B,
    Topic,
    OtherTopic,
    /// A composite of both queues and both topics, whose recipients share one body. Only for sends.
    All,
    DlqA,
    DlqB,
}

/// The transaction mode of a session.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum TransactionMode {
    NonTransacted,
    Local,
    Xa,
}

/// The reason for a redelivery request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum FailureKind {
    Handler,
    Conversion,
    Resource,
}

#[derive(Clone, Copy, Debug)]
pub(crate) enum Action {
    Connect,
    OpenSession {
        connection: Pick,
        mode: TransactionMode,
    },
    Subscribe {
        session: Pick,
        target: Target,
        prefetch: u8,
        maximum_redeliveries: u8,
        delay: u16,
        non_blocking: bool,
        selector: Option<&'static str>,
    },
    /// Opens a consumer on one of the client's two durable subscriptions.
    SubscribeDurable {
        session: Pick,
        name: u8,
        /// The subscription's topic, `no_local` flag and selector. With `None`, an existing
        /// subscription keeps its current values.
        definition: Option<(Target, bool, Option<&'static str>)>,
        prefetch: u8,
        maximum_redeliveries: u8,
    },
    Unsubscribe {
        connection: Pick,
        name: u8,
    },
    Send {
        session: Pick,
        target: Target,
        priority: u8,
        persistent: bool,
        size: u32,
        ttl_ms: Option<u16>,
    },
    MarkDelivered {
        consumer: Pick,
        count: u8,
    },
    /// Acknowledges the oldest delivered messages, within the session's transaction if it has one.
    Acknowledge {
        consumer: Pick,
        count: u8,
    },
    Redeliver {
        consumer: Pick,
        count: u8,
        delay: Option<u16>,
        failure_kind: FailureKind,
    },
    /// Rejects the oldest delivered message as poison.
    Poison {
        consumer: Pick,
    },
    Commit {
        session: Pick,
    },
    RollBack {
        session: Pick,
    },
    Prepare {
        session: Pick,
    },
    /// Commits or rolls back a prepared XA transaction. The chosen connection need not be the one
    /// that prepared it.
    ResolvePrepared {
        prepared: Pick,
        connection: Pick,
        commit: bool,
    },
    CloseConsumer {
        consumer: Pick,
    },
    CloseSession {
        session: Pick,
    },
    Close {
        connection: Pick,
    },
    Disconnect {
        connection: Pick,
    },
    Advance {
        millis: u16,
    },
    /// Writes the queued store batches.
    Write,
    Housekeep,
    Checkpoint,
}

/// Generates a pseudo-random sequence of `length` test actions from `seed`.
pub(crate) fn history(seed: u64, length: usize) -> Vec<Action> {
    let mut random = Random::with_stream(seed, 1);
    let mut actions = vec![
        Action::Connect,
        Action::Connect,
        Action::OpenSession {
            connection: Pick(0),
            mode: TransactionMode::Local,
        },
        Action::OpenSession {
            connection: Pick(1),
            mode: TransactionMode::Xa,
        },
        Action::OpenSession {
            connection: Pick(1),
            mode: TransactionMode::NonTransacted,
        },
    ];
    let (priority, persistent, size, ttl_ms) = (4, true, 100, None);
    let send = |session, target| Action::Send {
        session,
        target,
        priority,
        persistent,
        size,
        ttl_ms,
    };

    // Start with a dead letter, a durable subscription recreated with `no_local`, and a delivered
    // message that stays unacknowledged.
    let (session, name, prefetch, maximum_redeliveries) = (Pick(0), 1, 5, 6);
    let subscribe_durable = |definition| Action::SubscribeDurable {
        session,
        name,
        definition,
        prefetch,
        maximum_redeliveries,
    };
    actions.extend([
        subscribe(&mut random, Pick(2), Target::A, false),
        send(Pick(2), Target::A),
        subscribe_durable(None),
        Action::Write,
        Action::MarkDelivered {
            consumer: Pick(0),
            count: 1,
        },
        Action::Poison { consumer: Pick(0) },
        Action::CloseConsumer { consumer: Pick(1) },
        subscribe_durable(Some((Target::Topic, true, None))),
        send(Pick(2), Target::A),
        Action::Write,
        Action::MarkDelivered {
            consumer: Pick(0),
            count: 1,
        },
        send(Pick(0), Target::Topic),
    ]);
    for (session, target) in [(0, Target::A), (1, Target::B), (2, Target::B)] {
        if !random.one_in(3) {
            actions.push(subscribe(&mut random, Pick(session), target, true));
        }
    }

    for (session, name) in [(1, 1), (2, 2)] {
        if !random.one_in(3) {
            let session = Pick(session);
            let definition = definition(&mut random);
            let (prefetch, maximum_redeliveries) = (5, 6);
            actions.push(Action::SubscribeDurable {
                session,
                name,
                definition,
                prefetch,
                maximum_redeliveries,
            });
        }
    }

    // Leave one XA branch prepared.
    actions.extend([
        send(Pick(1), Target::All),
        Action::Prepare { session: Pick(1) },
        Action::Write,
    ]);

    // Vary the write frequency and the ratio of sends between histories.
    let write_interval = random.between(2, 9);
    let send_weight = random.between(14, 34);
    while actions.len() < length {
        actions.push(if random.one_in(write_interval) {
            Action::Write
        } else {
            action(&mut random, send_weight)
        });
    }
    actions.truncate(length);
    actions
}

fn action(random: &mut Random, send_weight: u64) -> Action {
    let pick = Pick(u16::try_from(random.below(1 << 16)).expect("value fits in u16"));
    let small = |random: &mut Random, high| {
        u8::try_from(random.between(1, high)).expect("value fits in u8")
    };
    match random.below(send_weight + 83) {
        0..1 => Action::Connect,
        1..4 => Action::OpenSession {
            connection: pick,
            mode: *random.pick(&[
                TransactionMode::NonTransacted,
                TransactionMode::Local,
                TransactionMode::Xa,
            ]),
        },
        4..10 => {
            let targets = [
                Target::A,
                Target::A,
                Target::B,
                Target::B,
                Target::Topic,
                Target::DlqA,
                Target::DlqB,
            ];
            let target = *random.pick(&targets);
            subscribe(random, pick, target, true)
        }
        10..24 => Action::MarkDelivered {
            consumer: pick,
            count: small(random, 4),
        },
        24..37 => Action::Acknowledge {
            consumer: pick,
            count: small(random, 5),
        },
        37..42 => Action::Redeliver {
            consumer: pick,
            count: small(random, 2),
            delay: if random.one_in(3) {
                Some(*random.pick(&[0, 100]))
            } else {
                None
            },
            failure_kind: *random.pick(&[
                FailureKind::Handler,
                FailureKind::Handler,
                FailureKind::Conversion,
                FailureKind::Resource,
            ]),
        },
        42..44 => Action::Poison { consumer: pick },
        44..51 => Action::Commit { session: pick },
        51..53 => Action::RollBack { session: pick },
        53..57 => Action::Prepare { session: pick },
        57..61 => Action::ResolvePrepared {
            prepared: pick,
            connection: Pick(u16::try_from(random.below(1 << 16)).expect("value fits in u16")),
            commit: !random.one_in(3),
        },
        61..63 => Action::CloseConsumer { consumer: pick },
        63..64 => Action::CloseSession { session: pick },
        64..65 => Action::Close { connection: pick },
        65..66 => Action::Disconnect { connection: pick },
        66..70 => Action::Advance {
            millis: *random.pick(&[1, 20, 100, 600]),
        },
        70..73 => Action::Housekeep,
        73..76 => Action::Checkpoint,
        76..81 => Action::SubscribeDurable {
            session: pick,
            name: small(random, 2),
            definition: definition(random),
            prefetch: *random.pick(&[1, 2, 5, 20]),
            maximum_redeliveries: *random.pick(&[0, 1, 6, 6]),
        },
        81..83 => Action::Unsubscribe {
            connection: pick,
            name: small(random, 2),
        },
        _ => Action::Send {
            session: pick,
            target: *random.pick(&[
                Target::A,
                Target::A,
                Target::A,
                Target::B,
                Target::B,
                Target::Topic,
                Target::Topic,
                Target::Topic,
                Target::OtherTopic,
                Target::All,
                Target::All,
            ]),
            priority: *random.pick(&[4, 4, 4, 0, 9]),
            persistent: !random.one_in(8),
            size: size(random),
            ttl_ms: if random.one_in(10) {
                Some(*random.pick(&[30, 300]))
            } else {
                None
            },
        },
    }
}

fn subscribe(random: &mut Random, session: Pick, target: Target, may_select: bool) -> Action {
    Action::Subscribe {
        session,
        target,
        prefetch: *random.pick(&[1, 2, 5, 20]),
        maximum_redeliveries: *random.pick(&[0, 1, 2, 6]),
        delay: *random.pick(&[0, 0, 50, 400]),
        non_blocking: random.one_in(3),
        selector: random_selector(random).filter(|_| may_select),
    }
}

fn definition(random: &mut Random) -> Option<(Target, bool, Option<&'static str>)> {
    let topics = [Target::Topic, Target::Topic, Target::OtherTopic];
    random.one_in(3).then(|| {
        (
            *random.pick(&topics),
            random.one_in(2),
            random_selector(random),
        )
    })
}

/// Returns a random message body size. Most sizes are small. Some fill much of a journal segment,
/// and a few are so large that the store writes the body to a file of its own.
fn size(random: &mut Random) -> u32 {
    let (low, high) = match random.below(20) {
        0..13 => (0, 300),
        13..17 => (300, 1_500),
        17..19 => (1_500, 3_900),
        _ => *random.pick(&[
            (4_000, 4_200),
            (5_000, 9_000),
            (16_000, 17_000),
            (30_000, 40_000),
        ]),
    };
    u32::try_from(random.between(low, high)).expect("size fits in u32")
}
