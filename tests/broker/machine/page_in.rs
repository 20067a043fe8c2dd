//! Tests of how `Drain` and `Subscribe` commands wait for message bodies to be paged in.

use std::sync::Arc;

use corriere_broker::BrokerConfig;
use corriere_broker::machine::{ConnectionKey, Effects, Input, Machine, RequestId};
use corriere_broker_store::{
    DeliveryState, LifetimeStats, Recovered, RecoveredMessage, RecoveredQueue, StoreError, StoredId,
};
use corriere_core::provider::{
    AcknowledgeMode, Command, Credit, Cursor, Subscribe, SubscriptionKind, SubscriptionOptions,
};
use corriere_core::{ConnectionId, Priority, SessionId, SubscriptionId, Timestamp};

use crate::harness::{NOW, message, queue, sequences, window};

const CONNECTION: ConnectionKey = ConnectionKey(1);
const SUBSCRIPTION: SubscriptionId = SubscriptionId(2);

struct Fixture {
    machine: Machine,
    last_request_id: u64,
}

impl Fixture {
    /// Creates a machine with the given number of recovered messages and one session.
    fn with_messages(messages: u64) -> Self {
        let message = |stored| RecoveredMessage {
            stored: StoredId(stored),
            priority: Priority::default(),
            expiration: None,
            size: 100,
            state: DeliveryState::default(),
            sequence: stored,
            group: None,
        };
        let recovered = RecoveredQueue {
            destination: queue("q"),
            totals: LifetimeStats::default(),
            messages: (1..=messages).map(message).collect(),
            last_sequence: messages,
            pages: Vec::new(),
        };
        let recovered = Recovered {
            queues: vec![recovered],
            ..Recovered::default()
        };
        let mut fixture = Self {
            machine: Machine::recovered(BrokerConfig::default(), recovered, true, NOW),
            last_request_id: 0,
        };
        let identity = ConnectionId::unique();
        fixture.machine.step(
            Timestamp(1),
            Input::Connect {
                connection: CONNECTION,
                identity,
                client_id: None,
                peer: None,
            },
        );
        fixture.command(Command::OpenSession {
            session: SessionId(1),
            mode: AcknowledgeMode::Client,
        });
        fixture
    }

    fn command(&mut self, command: Command) -> (RequestId, Effects) {
        self.last_request_id += 1;
        let request_id = RequestId(self.last_request_id);
        let effects = self.machine.step(
            Timestamp(1),
            Input::Command {
                connection: CONNECTION,
                request_id,
                command,
            },
        );
        (request_id, effects)
    }

    fn open(&mut self, credit: Credit) -> (RequestId, Effects) {
        self.command(Command::OpenSubscription(Box::new(Subscribe {
            subscription: SUBSCRIPTION,
            session: SessionId(1),
            destination: queue("q"),
            credit,
            selector: None,
            is_exclusive: false,
            priority: 0,
            no_local: false,
            is_default_credit: false,
            kind: SubscriptionKind::Unnamed,
            is_retroactive: false,
            redelivery: None,
            cursor: Cursor::default(),
            options: SubscriptionOptions::default(),
        })))
    }

    fn grant(&mut self) -> Effects {
        self.command(Command::GrantCredit {
            subscription: SUBSCRIPTION,
            credit: 1,
        })
        .1
    }

    fn drain(&mut self) -> (RequestId, Effects) {
        self.command(Command::Drain {
            subscription: SUBSCRIPTION,
        })
    }

    fn complete_load(&mut self, stored: u64) -> Effects {
        let body = Arc::new(message(&queue("q"), stored));
        self.machine.step(
            Timestamp(1),
            Input::Loaded {
                messages: vec![(StoredId(stored), Ok(body))],
            },
        )
    }
}

fn confirmed(effects: &Effects) -> Vec<RequestId> {
    effects
        .confirmations
        .iter()
        .filter(|(_, outcome)| outcome.is_ok())
        .map(|(request_id, _)| *request_id)
        .collect()
}

fn delivered(effects: &Effects) -> Vec<u64> {
    effects
        .deliveries
        .iter()
        .flat_map(|(_, dispatches)| sequences(dispatches))
        .collect()
}

#[test]
fn draining_a_consumer_waits_until_a_paged_out_message_is_loaded_and_dispatched() {
    let mut fixture = Fixture::with_messages(2);
    fixture.open(Credit::Explicit);
    assert_eq!(fixture.grant().load, [StoredId(1)]);
    let (drain, effects) = fixture.drain();
    assert_eq!(confirmed(&effects), []);
    let effects = fixture.complete_load(1);
    assert_eq!(
        (delivered(&effects), confirmed(&effects)),
        (vec![1], vec![drain])
    );
    let (drain, effects) = fixture.drain();
    assert_eq!(
        confirmed(&effects),
        [drain],
        "there is no credit for the second message"
    );
}

#[test]
fn credit_granted_while_a_drain_is_in_progress_is_not_revoked() {
    let mut fixture = Fixture::with_messages(3);
    fixture.open(Credit::Explicit);
    fixture.grant();
    let (drain, _) = fixture.drain();
    fixture.grant();
    let effects = fixture.complete_load(1);
    assert_eq!(
        (delivered(&effects), confirmed(&effects)),
        (vec![1], vec![drain])
    );
    assert_eq!(delivered(&fixture.complete_load(2)), [2]);
    assert_eq!(delivered(&fixture.complete_load(3)), [0; 0]);
}

#[test]
fn subscribe_command_completes_only_after_the_initial_prefetch_is_paged_in() {
    for prefetch in [2, 10] {
        let mut fixture = Fixture::with_messages(3);
        let (opened, effects) = fixture.open(window(prefetch));
        assert_eq!(confirmed(&effects), []);
        assert_eq!(confirmed(&fixture.complete_load(1)), []);
        let effects = fixture.complete_load(2);
        if prefetch == 2 {
            assert_eq!(confirmed(&effects), [opened]);
        } else {
            assert_eq!(confirmed(&effects), []);
            assert_eq!(confirmed(&fixture.complete_load(3)), [opened]);
        }
    }
}

#[test]
fn drain_completes_even_if_a_message_cannot_be_loaded_from_the_store() {
    let mut fixture = Fixture::with_messages(1);
    fixture.open(Credit::Explicit);
    fixture.grant();
    let (drain, _) = fixture.drain();
    let error = StoreError::NotFound {
        stored: StoredId(1),
    };
    let effects = fixture.machine.step(
        Timestamp(1),
        Input::Loaded {
            messages: vec![(StoredId(1), Err(error))],
        },
    );
    assert_eq!(
        (delivered(&effects), confirmed(&effects)),
        (vec![], vec![drain])
    );
}

#[test]
fn pending_drain_completes_when_its_subscription_is_closed() {
    let mut fixture = Fixture::with_messages(1);
    fixture.open(Credit::Explicit);
    fixture.grant();
    fixture.drain();
    let close = Command::CloseSubscription {
        subscription: SUBSCRIPTION,
        last_delivered: 0,
    };
    let (close, effects) = fixture.command(close);
    assert!(confirmed(&effects).contains(&close));
    assert_eq!(effects.confirmations.len(), 2, "{effects:?}");
}
