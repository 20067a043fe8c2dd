//! Tests that the broker charges what a remote client creates, and releases it again.

use std::time::Duration;

use corriere_broker::machine::{AdminRequest, ConnectionKey, Input, Machine, RequestId};
use corriere_broker::{BrokerConfig, ScheduleGuard};
use corriere_broker_store::{
    DeliveryState, PreparedTransaction, Recovered, RecoveredMessage, StoreOperation, StoredId,
    SubscriptionName,
};
use corriere_core::internal::ConnectionIdInternals;
use corriere_core::message::Priority;
use corriere_core::provider::{
    AckKind, AcknowledgeMode, Command, Confirmation, Credit, Event, ProviderError, RemotePeer,
    Subscribe, SubscriptionKind,
};
use corriere_core::quota::{Account, Ledger, Quotas, Resource};
use corriere_core::{
    ConnectionId, Destination, DestinationKind, Message, MessageId, ProducerId, Schedule, Selector,
    SessionId, SubscriptionId, TransactionId, Xid,
};

use crate::harness::*;

const EVE: ConnectionKey = ConnectionKey(100);
const ADA: ConnectionKey = ConnectionKey(101);
const MINUTE: Duration = Duration::from_secs(60);

/// Connects `eve`, with one session and one producer. `resource` is limited to `limit`.
fn start(resource: Resource, limit: u64) -> (Harness, Account) {
    let mut harness = Harness::new();
    let account = connect_user(&mut harness, EVE, "eve", resource, limit);
    (harness, account)
}

fn connect_user(
    harness: &mut Harness,
    connection: ConnectionKey,
    user: &str,
    resource: Resource,
    limit: u64,
) -> Account {
    let account = Ledger::new(Quotas {
        limits: [(resource, limit)].into(),
        ..Quotas::default()
    })
    .account(user);
    let peer = RemotePeer {
        address: ([127, 0, 0, 1], 1).into(),
        protocol: "test",
        is_tls: false,
        verified_user: Some(user.into()),
        account: Some(account.clone()),
    };
    harness.step(Input::Connect {
        connection,
        identity: ConnectionId::from_peer(&format!("ID:connection-{}", connection.0)),
        client_id: Some(format!("{user}/app").into()),
        peer: Some(Box::new(peer)),
    });
    harness.call_ok(connection, open_session(1));
    harness.call_ok(connection, open_producer(1));
    account
}

fn open_session(number: u64) -> Command {
    Command::OpenSession {
        session: SessionId(number),
        mode: AcknowledgeMode::Client,
    }
}

fn open_producer(number: u64) -> Command {
    let (producer, session) = (ProducerId(number), SessionId(1));
    Command::OpenProducer {
        producer,
        session,
        identity: "ID:test".into(),
        destination: None,
    }
}

fn open_consumer(
    number: u64,
    destination: &str,
    customize: impl FnOnce(&mut Subscribe),
) -> Command {
    let mut request = subscribe(
        SessionId(1),
        SubscriptionId(number),
        &destination.parse().unwrap(),
        window(1),
    );
    customize(&mut request);
    Command::OpenSubscription(Box::new(request))
}

fn close_consumer(number: u64) -> Command {
    Command::CloseSubscription {
        subscription: SubscriptionId(number),
        last_delivered: 0,
    }
}

fn scheduled(destination: &Destination, sequence: u64) -> Message {
    let mut message = message(destination, sequence);
    Schedule::after(MINUTE).apply_to(&mut message);
    message
}

#[track_caller]
fn assert_exceeds(harness: &mut Harness, command: Command, resource: Resource) {
    let outcome = harness.call(EVE, command);
    let setting = format!("`broker.quotas.{}`", resource.key());
    assert!(
        matches!(&outcome, Err(ProviderError::QuotaExceeded { reason }) if reason.contains(&setting)),
        "{outcome:?}"
    );
}

#[test]
fn prepared_branch_counts_towards_its_sender_after_a_restart() {
    let xid = |number: u8| Xid {
        format: 1,
        global: vec![number].into(),
        branch: "b".into(),
    };
    let branch = |number: u8, user: &str| {
        let row = RecoveredMessage {
            stored: StoredId(number.into()),
            sequence: 0,
            group: None,
            priority: Priority::default(),
            expiration: None,
            size: 100,
            state: DeliveryState::default(),
        };
        PreparedTransaction {
            xid: xid(number),
            sends: vec![(queue("q").into(), row)],
            ids: vec![Some(MessageId::new(
                format!("{user}\nID:p").into(),
                number.into(),
            ))],
            acknowledged: Vec::new(),
        }
    };
    let prepared = vec![branch(1, "eve"), branch(2, "eve"), branch(3, "ada")];
    let recovered = Recovered {
        prepared,
        last_id: StoredId(3),
        ..Recovered::default()
    };
    let mut harness = Harness::from_machine(Machine::recovered(
        BrokerConfig::default(),
        recovered,
        true,
        NOW,
    ));
    let eve = connect_user(&mut harness, EVE, "eve", Resource::Sessions, 4);
    assert_exceeds(&mut harness, open_session(2), Resource::Sessions);

    harness.call_ok(
        EVE,
        Command::Rollback {
            transaction: TransactionId::Xa(xid(1)),
            cause: None,
        },
    );
    assert_eq!(eve.used(Resource::Sessions), 3);
}

#[test]
fn sessions_producers_and_transactions_share_a_quota() {
    let (mut harness, eve) = start(Resource::Sessions, 3);
    harness.begin(EVE, 1);
    for command in [
        open_session(2),
        open_producer(2),
        Command::Begin {
            transaction: TransactionId::Local(2),
        },
    ] {
        assert_exceeds(&mut harness, command, Resource::Sessions);
    }

    harness.commit(EVE, 1);
    harness.call_ok(EVE, open_producer(2));
    harness.call_ok(
        EVE,
        Command::CloseProducer {
            producer: ProducerId(2),
        },
    );
    harness.begin(EVE, 2);
    harness.step(Input::Disconnected { connection: EVE });
    assert_eq!(eve.used(Resource::Sessions), 0);
}

#[test]
fn consumers_and_browsers_are_charged_by_size() {
    let (mut harness, eve) = start(Resource::Consumers, 2);
    let selector = Selector::parse(&["a = 1"; 100].join(" OR ")).ok();
    for large in [
        open_consumer(50, &format!("topic://{}>", ".".repeat(1_000)), |_| ()),
        open_consumer(50, "a,b,c,d,e,f,g,h,i,j,k,l,m,n,o,p", |_| ()),
        open_consumer(50, "q", |it| it.selector = selector),
    ] {
        assert_exceeds(&mut harness, large, Resource::Consumers);
    }

    assert!(harness.machine.destinations().is_empty());
    harness.browser(EVE, &queue("q"));
    harness.call_ok(EVE, open_consumer(50, "orders.>", |_| ()));
    assert_exceeds(
        &mut harness,
        open_consumer(51, "q", |_| ()),
        Resource::Consumers,
    );

    harness.call_ok(EVE, close_consumer(50));
    harness.call_ok(EVE, open_consumer(51, "q", |_| ()));
    harness.call_ok(
        EVE,
        Command::CloseSession {
            session: SessionId(1),
        },
    );
    assert_eq!(eve.used(Resource::Consumers), 0);
}

#[test]
fn creator_of_a_queue_pays_for_the_wildcard_consumers_of_other_users() {
    let (mut harness, eve) = start(Resource::Consumers, 8);
    let ada = connect_user(&mut harness, ADA, "ada", Resource::Destinations, 40);
    for number in 1..=8 {
        harness.call_ok(
            EVE,
            open_consumer(number, ">", |it| it.credit = window(100)),
        );
    }

    let create = |number: u64| send(message(&queue(&format!("q{number}")), number), None);
    for number in 1..=20 {
        harness.call_ok(ADA, create(number));
    }
    assert!(matches!(
        harness.call(ADA, create(21)),
        Err(ProviderError::QuotaExceeded { .. })
    ));
    assert_eq!(
        (
            eve.used(Resource::Consumers),
            ada.used(Resource::Destinations)
        ),
        (8, 40)
    );
    assert_eq!(harness.stats(&queue(">")).in_flight, 20);
}

#[test]
fn creator_of_a_queue_pays_for_a_limited_number_of_wildcard_consumers() {
    let (mut harness, _) = start(Resource::Consumers, 100);
    let ada = connect_user(&mut harness, ADA, "ada", Resource::Destinations, 5);
    for number in 1..=100 {
        harness.call_ok(EVE, open_consumer(number, ">", |_| ()));
    }
    harness.call_ok(ADA, send(message(&queue("q"), 1), None));
    assert_eq!(ada.used(Resource::Destinations), 5);
}

#[test]
fn creator_of_a_virtual_topic_pays_for_the_queue_of_another_users_group() {
    let (mut harness, eve) = start(Resource::Destinations, 0);
    let ada = connect_user(&mut harness, ADA, "ada", Resource::Destinations, 6);
    harness.call_ok(
        EVE,
        open_consumer(1, "Consumer.g.VirtualTopic.>", |it| it.credit = window(100)),
    );
    for number in 1..=3 {
        let topic = Destination::topic(&format!("VirtualTopic.t{number}")).unwrap();
        harness.call_ok(ADA, send(message(&topic, number), None));
    }

    assert_eq!(
        (
            eve.used(Resource::Destinations),
            ada.used(Resource::Destinations)
        ),
        (0, 6)
    );
    assert_eq!(
        harness.stats(&queue("Consumer.g.VirtualTopic.>")).in_flight,
        3
    );
}

#[test]
fn user_who_creates_a_virtual_topic_by_subscribing_pays_for_the_queue_of_another_users_group() {
    let (mut harness, eve) = start(Resource::Destinations, 0);
    let ada = connect_user(&mut harness, ADA, "ada", Resource::Destinations, 2);
    harness.call_ok(EVE, open_consumer(1, "Consumer.g.VirtualTopic.>", |_| ()));
    harness.call_ok(ADA, open_consumer(1, "topic://VirtualTopic.t", |_| ()));
    harness.call_ok(
        ADA,
        send(
            message(&Destination::topic("VirtualTopic.t").unwrap(), 1),
            None,
        ),
    );
    assert_eq!(
        (
            eve.used(Resource::Destinations),
            ada.used(Resource::Destinations)
        ),
        (0, 2)
    );
    assert_eq!(
        harness.stats(&queue("Consumer.g.VirtualTopic.t")).in_flight,
        1
    );
}

#[test]
fn creator_of_a_virtual_topic_pays_for_only_one_group_of_a_composite_consumer() {
    let (mut harness, eve) = start(Resource::Destinations, 10);
    let ada = connect_user(&mut harness, ADA, "ada", Resource::Destinations, 2);
    let groups = ["a", "b", "c"]
        .map(|group| format!("Consumer.{group}.VirtualTopic.>"))
        .join(",");
    harness.call_ok(EVE, open_consumer(1, &groups, |_| ()));
    harness.call_ok(
        ADA,
        send(
            message(&Destination::topic("VirtualTopic.t").unwrap(), 1),
            None,
        ),
    );
    assert_eq!(
        (
            eve.used(Resource::Destinations),
            ada.used(Resource::Destinations)
        ),
        (2, 2)
    );
}

#[test]
fn wildcard_consumer_is_closed_when_queues_that_nobody_pays_for_take_it_over_its_quota() {
    let (mut harness, eve) = start(Resource::Consumers, 2);
    harness.call_ok(EVE, open_consumer(1, ">", |_| ()));
    let other = harness.connect();
    for number in 1..=20 {
        harness.call_ok(
            other,
            send(message(&queue(&format!("q{number}")), number), None),
        );
        if number == 10 {
            assert_eq!(eve.used(Resource::Consumers), 2);
        }
    }

    assert!(
        matches!(
            harness.events[..],
            [(
                EVE,
                Event::SubscriptionEnded {
                    error: ProviderError::QuotaExceeded { .. },
                    ..
                }
            )]
        ),
        "{:?}",
        harness.events
    );
    assert_eq!(
        (
            eve.used(Resource::Consumers),
            harness.stats(&queue(">")).pending
        ),
        (0, 20)
    );
    assert_exceeds(
        &mut harness,
        open_consumer(2, ">", |_| ()),
        Resource::Consumers,
    );
}

#[test]
fn wildcard_consumer_fails_to_open_if_it_matches_more_queues_than_its_quota_allows() {
    let (mut harness, eve) = start(Resource::Consumers, 300);
    harness.checks_counters = false;
    let other = harness.connect();
    (1..=3_000).for_each(|n| _ = harness.send(other, non_persistent(&queue(&format!("q{n}")), n)));
    let open = harness.submit(EVE, open_consumer(1, ">", |it| it.credit = window(100)));
    assert!(matches!(
        harness.outcome(open),
        Some(Err(ProviderError::QuotaExceeded { .. }))
    ));
    assert_eq!(
        (
            eve.used(Resource::Consumers),
            harness.stats(&queue(">")).in_flight
        ),
        (0, 0)
    );
}

#[test]
fn queues_of_a_wildcard_consumer_group_are_charged_to_its_consumer() {
    let (mut harness, eve) = start(Resource::Destinations, 1);
    let group = |number| open_consumer(number, "Consumer.g.VirtualTopic.>", |_| ());
    harness.call_ok(EVE, group(1));
    let other = harness.connect();
    for number in 1..=3 {
        let topic = Destination::topic(&format!("VirtualTopic.t{number}")).unwrap();
        harness.call_ok(other, send(message(&topic, number), None));
    }
    assert_eq!(
        (
            eve.used(Resource::Destinations),
            eve.used(Resource::Consumers)
        ),
        (2, 0)
    );
    assert_exceeds(&mut harness, group(2), Resource::Destinations);
}

#[test]
fn durable_subscription_is_charged_until_it_is_deleted_and_can_be_replaced_at_the_limit() {
    let (mut harness, eve) = start(Resource::DurableSubscriptions, 1);
    let durable = |number, topic, name: &str| {
        open_consumer(number, topic, |it| {
            it.kind = SubscriptionKind::Durable(name.into());
        })
    };
    for (number, topic) in [(1, "topic://a"), (2, "topic://a"), (3, "topic://b")] {
        harness.call_ok(EVE, durable(number, topic, "first"));
        harness.call_ok(EVE, close_consumer(number));
        assert_eq!(eve.used(Resource::DurableSubscriptions), 1);
    }

    assert_exceeds(
        &mut harness,
        durable(4, "topic://a", "second"),
        Resource::DurableSubscriptions,
    );
    assert_eq!(eve.used(Resource::Consumers), 0);

    harness.call_ok(
        EVE,
        Command::Unsubscribe {
            name: "first".into(),
            is_shared: false,
        },
    );
    harness.call_ok(EVE, durable(4, "topic://a", "second"));
}

#[test]
fn renamed_durable_subscription_is_charged_to_its_new_owner() {
    let (mut harness, eve) = start(Resource::DurableSubscriptions, 1);
    let ada = eve.ledger().unwrap().account("ada");
    harness.call_ok(
        EVE,
        open_consumer(1, "topic://a", |it| {
            it.kind = SubscriptionKind::Durable("d".into());
        }),
    );
    harness.call_ok(EVE, close_consumer(1));
    let [from, to] = ["eve/app", "ada/app"].map(|id| SubscriptionName {
        client_id: id.into(),
        name: "d".into(),
    });
    let request = AdminRequest::RenameSubscription(from, to);
    harness.step(Input::Admin {
        request_id: RequestId(1_000),
        request,
    });
    assert_eq!(
        [eve, ada].map(|it| it.used(Resource::DurableSubscriptions)),
        [0, 1]
    );
}

#[test]
fn durable_selectors_of_one_user_obstruct_neither_publishers_nor_other_subscribers() {
    let schedule_guard = Some(ScheduleGuard::new(|_, _| true));
    let mut harness = Harness::with_config(BrokerConfig {
        schedule_guard,
        ..BrokerConfig::default()
    });
    connect_user(&mut harness, EVE, "eve", Resource::Consumers, 1_000);
    connect_user(&mut harness, ADA, "ada", Resource::Consumers, 1_000);
    let durable = |number: u64, selector: &str| {
        open_consumer(number, "topic://t", |it| {
            it.kind = SubscriptionKind::Durable(number.to_string().into());
            it.selector = Some(Selector::parse(selector).unwrap());
        })
    };
    let accepted = (1..=200)
        .filter(|n| harness.call(EVE, durable(*n, "p LIKE '%b%'")).is_ok())
        .count();
    assert!((25..35).contains(&accepted), "{accepted}");
    harness.call_ok(ADA, durable(1, "p LIKE '%a%'"));

    let topic = Destination::topic("t").unwrap();
    let mut large = message(&topic, 1);
    large.set_property("p", "a".repeat(127 * 1024)).unwrap();
    harness.call_ok(ADA, send(large, None));
    assert_eq!(harness.stats(&topic).pending, 1);
}

#[test]
fn created_destination_is_charged_until_it_is_deleted() {
    let (mut harness, eve) = start(Resource::Destinations, 2);
    harness.call_ok(EVE, send(message(&queue("a"), 1), None));
    for command in [
        send(message(&queue("a,b,topic://c"), 2), None),
        send(scheduled(&queue("b"), 3), None),
        open_consumer(1, "b,c", |_| ()),
    ] {
        assert_exceeds(&mut harness, command, Resource::Destinations);
    }
    assert_eq!(harness.machine.destinations(), [queue("a")]);
    harness.call_ok(EVE, send(message(&queue("a,b"), 4), None));
    harness.call_ok(EVE, send(message(&queue("b"), 5), None));
    harness.step(Input::Disconnected { connection: EVE });
    assert_eq!(eve.used(Resource::Destinations), 2);
    harness.step(Input::DeleteDestination {
        request_id: RequestId(1_000),
        destination: queue("a"),
    });
    assert_eq!(eve.used(Resource::Destinations), 1);
}

#[test]
fn transaction_does_not_commit_after_a_send_has_exceeded_a_quota() {
    for (resource, rejected) in [
        (Resource::Destinations, message(&queue("other"), 2)),
        (Resource::Schedules, scheduled(&queue("q"), 2)),
    ] {
        let (mut harness, _) = start(resource, u64::from(resource == Resource::Destinations));
        harness.begin(EVE, 1);
        harness.send_in(EVE, 1, message(&queue("q"), 1));
        assert_exceeds(
            &mut harness,
            send(rejected, Some(TransactionId::Local(1))),
            resource,
        );
        let commit = harness.commit(EVE, 1);
        assert!(matches!(
            harness.outcome(commit),
            Some(Err(ProviderError::RolledBack { .. }))
        ));
        assert_eq!(harness.stats(&queue("q")).pending, 0);
    }
}

#[test]
fn scheduled_message_is_charged_from_its_send_until_its_delivery_or_rollback() {
    let (mut harness, eve) = start(Resource::Schedules, 2);
    let q = queue("q");
    let mut large = scheduled(&q, 1);
    large.set_property("padding", "x".repeat(10_000)).unwrap();
    assert_exceeds(&mut harness, send(large, None), Resource::Schedules);

    let first = send(scheduled(&q, 2), None);
    harness.call_ok(EVE, first.clone());
    for transaction in [1, 2] {
        harness.begin(EVE, transaction);
        harness.call_ok(
            EVE,
            send(
                scheduled(&q, 10 + transaction),
                Some(TransactionId::Local(transaction)),
            ),
        );
        assert_exceeds(
            &mut harness,
            send(scheduled(&q, 3), None),
            Resource::Schedules,
        );
        if transaction == 1 {
            harness.roll_back(EVE, 1);
        }
    }

    harness.commit(EVE, 2);
    // A resend after a failover succeeds, and is not charged again.
    harness.call_ok(EVE, first);
    assert_eq!(eve.used(Resource::Schedules), 2);
    harness.advance(MINUTE);
    assert_eq!(
        (eve.used(Resource::Schedules), harness.stats(&q).pending),
        (0, 2)
    );
}

#[test]
fn deleting_a_temporary_queue_releases_it_and_its_schedules() {
    let (mut harness, eve) = start(Resource::TemporaryDestinations, 1);
    let replies = harness.temporary_queue(EVE);
    let second = Command::CreateTemporary {
        destination: temporary(DestinationKind::Topic, EVE, 9),
    };
    assert_exceeds(&mut harness, second, Resource::TemporaryDestinations);

    harness.call_ok(EVE, send(scheduled(&replies, 1), None));
    // An open transaction postpones the deletion of the schedules.
    let other = harness.connect();
    harness.begin(other, 1);
    harness.send_in(other, 1, scheduled(&replies, 2));
    harness.step(Input::Disconnected { connection: EVE });
    harness.roll_back(other, 1);
    harness.advance(Duration::from_secs(1));
    assert_eq!(
        Resource::ALL.map(|resource| eve.used(resource)),
        [0; Resource::ALL.len()]
    );
    assert!(harness.machine.schedules().is_empty());
    assert!(matches!(
        harness.operations.last(),
        Some(StoreOperation::RemoveQueue(_))
    ));
}

/// The unsettled messages that [`start_with_small_budget`] allows.
const MAX_UNSETTLED: u64 = 1_024;

fn start_with_small_budget() -> Harness {
    start(Resource::BufferedBytes, MAX_UNSETTLED * 4_096).0
}

fn transacted(destination: &Destination, transaction: u64) -> Command {
    send(
        non_persistent(destination, 1),
        Some(TransactionId::Local(transaction)),
    )
}

/// Asserts that `command` fails transaction 1, with errors that a listener does not retry for ever.
#[track_caller]
fn assert_can_never_fit(harness: &mut Harness, command: Command) {
    let rejection = harness.call(EVE, command).unwrap_err();
    let commit = harness.commit(EVE, 1);
    harness.finish_postponed();
    for error in [
        rejection,
        harness.outcome(commit).unwrap().clone().unwrap_err(),
    ] {
        assert!(
            !error.is_full() && error.to_string().contains("`broker.quotas.buffered_bytes`"),
            "{error:?}"
        );
    }
}

#[test]
fn transaction_that_receives_more_than_its_limit_fails_instead_of_waiting() {
    for credit in [window(u32::MAX), Credit::Explicit] {
        let (mut harness, q) = (start_with_small_budget(), queue("q"));
        let producer = harness.connect();
        (1..=MAX_UNSETTLED + 5).for_each(|n| _ = harness.send(producer, non_persistent(&q, n)));
        let is_explicit = matches!(credit, Credit::Explicit);
        let consumer = harness.consumer(EVE, &q, credit);
        if is_explicit {
            harness.grant(consumer, u32::MAX);
        }
        harness.finish_postponed();
        assert!(
            sequences(&harness.received(consumer))
                .into_iter()
                .eq(1..=MAX_UNSETTLED + 5)
        );
        harness.begin(EVE, 1);
        harness.ack_in(consumer, 1, 1, MAX_UNSETTLED);
        let ack = acknowledge(
            consumer,
            1,
            u64::MAX,
            AckKind::Standard,
            Some(TransactionId::Local(1)),
        );
        assert_can_never_fit(&mut harness, ack);
    }
}

#[test]
fn connection_with_too_many_unsettled_deliveries_is_closed_and_loses_none() {
    let (mut harness, q) = (start_with_small_budget(), queue("q"));
    let (producer, limit) = (harness.connect(), 8 * MAX_UNSETTLED);
    let [first, _] = [(); 2].map(|()| harness.consumer(EVE, &q, window(u32::MAX)));
    (1..limit).for_each(|n| _ = harness.send(producer, non_persistent(&q, n)));
    harness.ack(first, 1, 1, AckKind::Standard);
    harness.send(producer, non_persistent(&q, limit));
    harness.finish_postponed();
    assert_eq!(harness.stats(&q).in_flight, limit - 1);

    harness.send(producer, non_persistent(&q, limit + 1));
    harness.finish_postponed();
    let Some((EVE, Event::ConnectionLost { error })) = harness.events.last() else {
        panic!("{:?}", harness.events)
    };
    assert!(
        error.to_string().contains("`broker.quotas.buffered_bytes`"),
        "{error}"
    );
    assert_eq!(
        (harness.stats(&q).pending, harness.stats(&q).in_flight),
        (limit, 0)
    );
}

#[test]
fn transactions_of_a_connection_share_a_limit_of_sends_and_acknowledgements() {
    let (mut harness, q, out) = (start_with_small_budget(), queue("q"), queue("out"));
    (1..=3).for_each(|n| _ = harness.send(EVE, non_persistent(&q, n)));
    let consumer = harness.consumer(EVE, &q, window(9));
    (1..=3).for_each(|transaction| harness.begin(EVE, transaction));
    harness.ack_in(consumer, 1, 1, 2);
    (2..MAX_UNSETTLED).for_each(|_| harness.call_ok(EVE, transacted(&out, 1)));
    assert_exceeds(&mut harness, transacted(&out, 2), Resource::BufferedBytes);

    let ack = acknowledge(
        consumer,
        3,
        3,
        AckKind::Standard,
        Some(TransactionId::Local(3)),
    );
    assert_exceeds(&mut harness, ack, Resource::BufferedBytes);

    for transaction in [2, 3] {
        let commit = harness.commit(EVE, transaction);
        assert!(matches!(
            harness.outcome(commit),
            Some(Err(ProviderError::RolledBack { .. }))
        ));
    }

    harness.commit(EVE, 1);
    assert_eq!(
        (harness.pending(&q), harness.stats(&out).pending),
        (vec![3], MAX_UNSETTLED - 2)
    );
    harness.begin(EVE, 4);
    harness.call_ok(EVE, transacted(&out, 4));
}

#[test]
fn transacted_send_counts_only_the_senders_own_durable_subscriptions() {
    let (mut harness, prices) = (
        start_with_small_budget(),
        Destination::topic("prices").unwrap(),
    );
    let other = harness.connect_as(Some("other"));
    for connection in [EVE, other] {
        for name in ["a", "b", "c", "d"] {
            harness.custom_consumer(connection, &prices, window(1), |it| {
                it.kind = SubscriptionKind::Durable(name.into());
            });
        }
    }
    harness.begin(EVE, 1);
    (0..MAX_UNSETTLED / 4).for_each(|_| harness.call_ok(EVE, transacted(&prices, 1)));
    assert_can_never_fit(&mut harness, transacted(&prices, 1));
}

/// Starts a broker whose store is so full that each user's share holds one [`half_share`] message,
/// but not two.
fn start_nearly_full() -> Harness {
    let (mut harness, _) = start(Resource::Consumers, 10);
    connect_user(&mut harness, ADA, "ada", Resource::Consumers, 10);
    harness.step(Input::StoreReserve {
        bytes: Some(16 * 20_000),
    });
    harness
}

fn half_share(mut message: Message) -> Message {
    message.set_property("padding", "x".repeat(10_000)).unwrap();
    message
}

#[test]
fn user_who_fills_the_store_blocks_only_its_own_persistent_sends() {
    let (mut harness, q, other) = (start_nearly_full(), queue("q"), queue("other"));
    harness.call_ok(EVE, send(half_share(message(&q, 1)), None));
    harness.call_ok(EVE, send(half_share(non_persistent(&other, 2)), None));
    let blocked = harness.send(EVE, half_share(message(&other, 3)));
    harness.call_ok(ADA, send(half_share(message(&other, 4)), None));
    assert_eq!(harness.outcome(blocked), None);
    harness.advance(MINUTE);
    let outcome = harness.outcome(blocked);
    assert!(
        matches!(outcome, Some(Err(ProviderError::StoreFull { reason, .. })) if reason.contains("store_limit")),
        "{outcome:?}"
    );

    let blocked = harness.send(EVE, half_share(message(&other, 5)));
    harness.step(Input::StoreReserve { bytes: None });
    assert_eq!(harness.outcome(blocked), Some(&Ok(Confirmation::Done)));
}

#[test]
fn reserve_counts_as_a_full_store_only_after_a_send_has_exceeded_its_share() {
    for timeout in [None, Some(Duration::ZERO)] {
        let mut harness = start_nearly_full();
        harness.call_ok(EVE, send(half_share(message(&queue("q"), 1)), None));
        assert_eq!(harness.machine.describe_full_store(), None);

        let Command::Send(mut excess) = send(half_share(message(&queue("q"), 2)), None) else {
            unreachable!()
        };
        excess.timeout = timeout;
        harness.submit(EVE, Command::Send(excess));
        harness.advance(MINUTE);
        assert!(
            harness.machine.describe_full_store().is_some(),
            "{timeout:?}"
        );

        harness.step(Input::StoreReserve { bytes: None });
        assert_eq!(harness.machine.describe_full_store(), None);
    }
}

#[test]
fn message_takes_a_share_of_the_store_until_it_is_rolled_back_or_consumed() {
    let (mut harness, q) = (start_nearly_full(), queue("q"));
    harness.begin(EVE, 1);
    harness.send_in(EVE, 1, half_share(message(&q, 1)));
    harness.roll_back(EVE, 1);
    // Neither the commit nor the scheduled delivery releases the share.
    harness.begin(EVE, 2);
    harness.call_ok(
        EVE,
        send(half_share(scheduled(&q, 2)), Some(TransactionId::Local(2))),
    );
    harness.commit(EVE, 2);
    harness.advance(MINUTE);
    let blocked = harness.send(EVE, half_share(message(&q, 3)));
    let reader = harness.connect();
    let consumer = harness.consumer(reader, &q, window(1));
    assert_eq!(
        (harness.received(consumer).len(), harness.outcome(blocked)),
        (1, None)
    );
    harness.ack(consumer, 1, 1, AckKind::Standard);
    assert_eq!(harness.outcome(blocked), Some(&Ok(Confirmation::Done)));
}

#[test]
fn pipeline_keeps_moving_when_its_input_fills_the_share_of_the_store() {
    let (mut harness, [first, second, third]) = (start_nearly_full(), ["a", "b", "c"].map(queue));
    harness.call_ok(EVE, send(half_share(message(&first, 1)), None));
    harness.call_ok(EVE, open_consumer(1, "a", |_| ()));
    harness.begin(EVE, 1);
    harness.call_ok(
        EVE,
        send(
            half_share(message(&second, 2)),
            Some(TransactionId::Local(1)),
        ),
    );
    harness.commit(EVE, 1);

    // One stage cannot take the room that the next needs, and a handler cannot exceed twice the
    // share.
    harness.call_ok(EVE, open_producer(2));
    let Command::Send(mut again) = send(half_share(message(&second, 3)), None) else {
        unreachable!()
    };

    again.producer = ProducerId(2);
    let again = harness.submit(EVE, Command::Send(again));
    harness.call_ok(EVE, send(half_share(message(&third, 4)), None));
    let excess = harness.send(EVE, half_share(message(&queue("d"), 5)));
    assert_eq!(
        (harness.outcome(again), harness.outcome(excess)),
        (None, None)
    );
}

#[test]
fn repeating_schedule_waits_for_its_owners_share_of_the_store() {
    let schedule_guard = Some(ScheduleGuard::new(|_, _| true));
    let mut harness = Harness::with_config(BrokerConfig {
        schedule_guard,
        ..BrokerConfig::default()
    });
    connect_user(&mut harness, EVE, "eve", Resource::Consumers, 10);
    connect_user(&mut harness, ADA, "ada", Resource::Consumers, 10);
    let q = queue("q");
    let mut repeating = half_share(scheduled(&q, 1));
    repeating
        .set_property("AMQ_SCHEDULED_PERIOD", 1_000_i64)
        .unwrap();
    repeating
        .set_property("AMQ_SCHEDULED_REPEAT", 4_i32)
        .unwrap();
    harness.call_ok(EVE, send(repeating, None));
    harness.step(Input::StoreReserve {
        bytes: Some(16 * 20_000),
    });
    harness.advance(2 * MINUTE);
    assert_eq!(harness.stats(&q).pending, 1);

    harness.call_ok(ADA, send(scheduled(&q, 2), None));
    harness.advance(2 * MINUTE);
    assert_eq!(
        harness.stats(&q).pending,
        2,
        "another user's schedule should not wait"
    );
    harness.step(Input::StoreReserve { bytes: None });
    harness.advance(MINUTE);
    assert_eq!(harness.stats(&q).pending, 6);
}
