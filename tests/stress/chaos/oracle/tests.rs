//! Feeds scripted event sequences to the test oracle, to check that it reports violations and
//! accepts valid behaviour.

use std::sync::Arc;

use corriere::core::{JmsError, Message, ProviderError};

use super::{
    AckState, DeliveryHandle, Link, MessageKey, Oracle, SendSpec, TransactionNumber,
    TransactionStatus,
};
use crate::chaos::plan::{Queue, Target};

/// The indices of the test queues: a shared queue, a single-consumer queue that allows one
/// redelivery, and two durable subscriptions to one topic.
const ORDERS: usize = 0;
const LIMITED: usize = 1;
const FIRST: usize = 2;
const SECOND: usize = 3;

const TO_ORDERS: Target = Target::Queue(ORDERS);
const TO_LIMITED: Target = Target::Queue(LIMITED);
const TO_TOPIC: Target = Target::Topic(0);

/// A test fixture that holds an oracle and a single simulated producer.
struct Fixture {
    oracle: Oracle,
    producer: Arc<Link>,
}

fn fixture() -> Fixture {
    let queue = |name: &str, topic, is_single_consumer, maximum_redeliveries| Queue {
        name: name.to_owned(),
        topic,
        is_single_consumer,
        maximum_redeliveries,
    };
    let queues = vec![
        queue("orders", None, false, None),
        queue("limited", None, true, Some(1)),
        queue("first", Some(0), true, None),
        queue("second", Some(0), true, None),
    ];
    let oracle = Oracle::new(queues, 1);
    oracle.subscribed(FIRST);
    oracle.subscribed(SECOND);
    Fixture {
        oracle,
        producer: client("producer"),
    }
}

fn client(label: &str) -> Arc<Link> {
    Arc::new(Link::new(label.to_owned(), 1))
}

fn message(name: MessageKey, count: u32) -> Message {
    let mut message = Message::from_text(format!("{} {} and more", name.producer, name.number));
    message.headers_mut().delivery_count = count;
    message
}

impl Fixture {
    fn start_send(
        &self,
        to: Target,
        is_persistent: bool,
        transaction: Option<TransactionNumber>,
    ) -> MessageKey {
        let spec = SendSpec {
            to,
            is_persistent,
            transaction,
            is_ordered: true,
        };
        self.oracle.register_send(0, &self.producer, spec)
    }

    fn send(&self, to: Target) -> MessageKey {
        let name = self.start_send(to, true, None);
        self.oracle.record_send_result(name, Ok(()));
        name
    }

    fn receive(
        &self,
        link: &Arc<Link>,
        from: usize,
        name: MessageKey,
        count: u32,
        outcome: AckState,
    ) -> DeliveryHandle {
        self.oracle
            .record_delivery(link, from, &message(name, count), outcome, None)
    }

    fn process(&self, link: &Arc<Link>, from: usize, name: MessageKey) -> DeliveryHandle {
        let handle = self.receive(link, from, name, 1, AckState::Unsettled);
        self.oracle.update(&[handle], AckState::Settled);
        handle
    }

    fn release(&self, handle: DeliveryHandle) {
        self.oracle.update(&[handle], AckState::Released);
        self.oracle.record_released(&[handle]);
    }

    /// Simulates a broker crash and returns a connection to the restarted broker.
    fn restart(&self) -> Arc<Link> {
        self.oracle.toggle_broker();
        self.oracle.toggle_broker();
        Arc::new(Link::new(
            "client after restart".to_owned(),
            self.oracle.generation().unwrap(),
        ))
    }

    #[track_caller]
    fn assert_valid(&self) {
        let violations = self.oracle.check();
        assert!(violations.is_empty(), "{}", violations.join("\n"));
    }

    #[track_caller]
    fn assert_violation(&self, expected: &str) {
        let violations = self.oracle.check();
        assert!(
            violations
                .iter()
                .any(|violation| violation.contains(expected)),
            "{violations:?}"
        );
    }
}

#[test]
fn reports_no_violation_if_every_message_is_acknowledged_once() {
    let (fixture, consumer) = (fixture(), client("consumer"));
    let (order, news) = (fixture.send(TO_ORDERS), fixture.send(TO_TOPIC));
    let handle = fixture.receive(&consumer, ORDERS, order, 1, AckState::Unsettled);
    fixture.release(handle);
    let handle = fixture.receive(&consumer, ORDERS, order, 2, AckState::Unsettled);
    fixture.oracle.update(&[handle], AckState::Settled);
    fixture.process(&consumer, FIRST, news);
    fixture.process(&consumer, SECOND, news);
    fixture.assert_valid();
}

#[test]
fn detects_undelivered_message() {
    let fixture = fixture();
    fixture.send(TO_ORDERS);
    fixture.assert_violation("is lost");
}

#[test]
fn detects_a_released_message_that_is_never_redelivered() {
    let (fixture, consumer) = (fixture(), client("consumer"));
    let order = fixture.send(TO_ORDERS);
    fixture.release(fixture.receive(&consumer, ORDERS, order, 1, AckState::Unsettled));
    fixture.assert_violation("is lost");
}

#[test]
fn detects_a_subscription_that_missed_a_topic_message() {
    let (fixture, consumer) = (fixture(), client("consumer"));
    let news = fixture.send(TO_TOPIC);
    fixture.process(&consumer, FIRST, news);
    fixture.assert_violation("is lost");
}

#[test]
fn in_doubt_publish_must_reach_all_subscriptions_or_none() {
    let undelivered = fixture();
    undelivered.start_send(TO_TOPIC, true, None);
    undelivered.assert_valid();
    let (fixture, consumer) = (fixture(), client("consumer"));
    let news = fixture.start_send(TO_TOPIC, true, None);
    fixture.process(&consumer, SECOND, news);
    fixture.assert_violation("is lost");
}

#[test]
fn recreated_subscription_must_receive_every_message_sent_after_its_creation() {
    let (fixture, consumer) = (fixture(), client("consumer"));
    let before = fixture.send(TO_TOPIC);
    fixture.oracle.unsubscribing(FIRST);
    let meanwhile = fixture.send(TO_TOPIC);
    fixture.oracle.unsubscribed(FIRST);
    fixture.oracle.subscribed(FIRST);
    for news in [before, meanwhile] {
        fixture.process(&consumer, SECOND, news);
    }
    fixture.assert_valid();
    let after = fixture.send(TO_TOPIC);
    fixture.process(&consumer, SECOND, after);
    fixture.assert_violation("is lost");
}

#[test]
fn detects_message_that_survives_the_removal_of_its_subscription() {
    let (fixture, consumer) = (fixture(), client("consumer"));
    let news = fixture.send(TO_TOPIC);
    fixture.process(&consumer, SECOND, news);
    fixture.oracle.unsubscribing(FIRST);
    fixture.oracle.unsubscribed(FIRST);
    fixture.oracle.subscribed(FIRST);
    fixture.process(&consumer, FIRST, news);
    fixture.assert_violation("survived the removal of its subscription");
}

#[test]
fn detects_delivery_from_wrong_queue() {
    let (fixture, consumer) = (fixture(), client("consumer"));
    let order = fixture.send(TO_ORDERS);
    fixture.process(&consumer, ORDERS, order);
    fixture.process(&consumer, FIRST, order);
    fixture.assert_violation("from the wrong queue");
}

#[test]
fn detects_delivery_of_a_message_that_the_broker_rejected() {
    let (fixture, consumer) = (fixture(), client("consumer"));
    let order = fixture.start_send(TO_ORDERS, true, None);
    let (message_id, destination) = ("ID:1".to_owned(), "queue://orders".to_owned());
    let error = ProviderError::ResourceExhausted {
        message_id,
        destination,
        reason: "the memory is full".to_owned(),
    };
    fixture
        .oracle
        .record_send_result(order, Err(&JmsError::from(error)));
    fixture.assert_valid();
    fixture.process(&consumer, ORDERS, order);
    fixture.assert_violation("its send was rejected or never committed");
}

#[test]
fn detects_delivery_of_a_message_whose_send_was_rolled_back() {
    let (fixture, consumer) = (fixture(), client("consumer"));
    let transaction = fixture.oracle.begin();
    let order = fixture.start_send(TO_ORDERS, true, Some(transaction));
    fixture
        .oracle
        .update_transaction(transaction, TransactionStatus::RolledBack);
    fixture.assert_valid();
    fixture.process(&consumer, ORDERS, order);
    fixture.assert_violation("its send was rejected or never committed");
}

#[test]
fn detects_redelivery_after_the_broker_confirmed_the_ack() {
    let (fixture, consumer) = (fixture(), client("consumer"));
    let news = fixture.send(TO_TOPIC);
    fixture.process(&consumer, FIRST, news);
    fixture.process(&consumer, SECOND, news);
    let later = fixture.restart();
    fixture.receive(&later, SECOND, news, 1, AckState::AutoAcked);
    fixture.assert_violation("was redelivered after a confirmed settlement");
}

#[test]
fn detects_redelivery_while_an_ack_is_in_flight() {
    let (fixture, consumer) = (fixture(), client("consumer"));
    let order = fixture.send(TO_ORDERS);
    let handle = fixture.receive(&consumer, ORDERS, order, 1, AckState::Settling);
    fixture.receive(&client("another"), ORDERS, order, 2, AckState::Settling);
    fixture.oracle.update(&[handle], AckState::Settled);
    fixture.assert_violation("was redelivered while its settlement was being confirmed");
}

#[test]
fn detects_redelivery_after_the_broker_confirmed_the_commit() {
    let (fixture, consumer) = (fixture(), client("consumer"));
    let order = fixture.send(TO_ORDERS);
    let transaction = fixture.oracle.begin();
    fixture.oracle.record_delivery(
        &consumer,
        ORDERS,
        &message(order, 1),
        AckState::Unsettled,
        Some(transaction),
    );
    fixture
        .oracle
        .update_transaction(transaction, TransactionStatus::Committed);
    let later = fixture.restart();
    fixture.receive(&later, ORDERS, order, 2, AckState::AutoAcked);
    fixture.assert_violation("was redelivered after a confirmed settlement");
}

#[test]
fn detects_concurrent_delivery_to_two_clients() {
    let (fixture, consumer) = (fixture(), client("consumer"));
    let order = fixture.send(TO_ORDERS);
    fixture.receive(&consumer, ORDERS, order, 1, AckState::Unsettled);
    fixture.receive(&client("another"), ORDERS, order, 2, AckState::AutoAcked);
    fixture.assert_violation("is held by two clients at once");
}

#[test]
fn detects_duplicate_delivery_after_an_in_doubt_send() {
    let (fixture, consumer) = (fixture(), client("consumer"));
    let order = fixture.start_send(TO_ORDERS, true, None);
    fixture.process(&consumer, ORDERS, order);
    fixture.assert_valid();
    fixture.process(&consumer, ORDERS, order);
    fixture.assert_violation("was redelivered after a confirmed settlement");
}

#[test]
fn auto_acked_message_may_be_redelivered_only_if_the_connection_was_lost() {
    let (fixture, consumer, other) = (fixture(), client("consumer"), client("another"));
    let [lost, kept] = [(); 2].map(|()| fixture.send(TO_ORDERS));
    fixture.receive(&consumer, ORDERS, lost, 1, AckState::AutoAcked);
    consumer.mark_lost();
    fixture.receive(&other, ORDERS, lost, 2, AckState::AutoAcked);
    fixture.receive(&other, ORDERS, kept, 1, AckState::AutoAcked);
    fixture.assert_valid();
    fixture.receive(&client("a third"), ORDERS, kept, 2, AckState::AutoAcked);
    fixture.assert_violation("after an automatic ack from a live client");
}

#[test]
fn redelivery_after_an_ack_is_allowed_only_if_the_broker_crashed() {
    let (fixture, consumer) = (fixture(), client("consumer"));
    let orders = [(); 2].map(|()| fixture.send(TO_ORDERS));
    let flushed =
        orders.map(|order| fixture.receive(&consumer, ORDERS, order, 1, AckState::AutoAcked));
    fixture.oracle.update(&flushed, AckState::AckFlushed);
    consumer.mark_lost();
    fixture.receive(
        &client("another"),
        ORDERS,
        orders[0],
        2,
        AckState::AutoAcked,
    );
    fixture.assert_violation("the broker received its ack");
    let later = fixture.restart();
    fixture.receive(&later, ORDERS, orders[1], 2, AckState::AutoAcked);
    fixture.assert_valid();
}

#[test]
fn ack_received_by_the_broker_must_survive_a_graceful_restart() {
    let (fixture, consumer) = (fixture(), client("consumer"));
    let order = fixture.send(TO_ORDERS);
    let handle = fixture.receive(&consumer, ORDERS, order, 1, AckState::AutoAcked);
    fixture.oracle.update(&[handle], AckState::AckFlushed);
    fixture.oracle.record_graceful_stop();
    fixture.oracle.toggle_broker();
    let later = fixture.restart();
    fixture.receive(&later, ORDERS, order, 2, AckState::AutoAcked);
    fixture.assert_violation("the broker received its ack");
}

#[test]
fn detects_partial_commit_across_destinations() {
    let (fixture, consumer) = (fixture(), client("consumer"));
    let transaction = fixture.oracle.begin();
    let order = fixture.start_send(TO_ORDERS, true, Some(transaction));
    let news = fixture.start_send(TO_TOPIC, true, Some(transaction));
    fixture
        .oracle
        .update_transaction(transaction, TransactionStatus::InDoubt);
    fixture.assert_valid();
    fixture.process(&consumer, ORDERS, order);
    fixture.assert_violation("was partially applied");
    for subscription in [FIRST, SECOND] {
        fixture.process(&consumer, subscription, news);
    }
    fixture.assert_valid();
}

#[test]
fn detects_partial_commit_that_sends_a_message_but_loses_an_ack() {
    let (fixture, consumer) = (fixture(), client("consumer"));
    let news = fixture.send(TO_TOPIC);
    fixture.process(&consumer, SECOND, news);
    let transaction = fixture.oracle.begin();
    fixture.oracle.record_delivery(
        &consumer,
        FIRST,
        &message(news, 1),
        AckState::Unsettled,
        Some(transaction),
    );
    let order = fixture.start_send(TO_ORDERS, true, Some(transaction));
    fixture
        .oracle
        .update_transaction(transaction, TransactionStatus::InDoubt);
    let later = fixture.restart();
    fixture.process(&later, ORDERS, order);
    fixture.assert_valid();
    fixture.receive(&later, FIRST, news, 2, AckState::AutoAcked);
    fixture.assert_violation("was partially applied");
}

#[test]
fn non_persistent_message_may_be_lost_if_the_outcome_of_its_commit_is_unknown() {
    let fixture = fixture();
    let transaction = fixture.oracle.begin();
    let [order, _transient] = [true, false]
        .map(|is_persistent| fixture.start_send(TO_ORDERS, is_persistent, Some(transaction)));
    fixture
        .oracle
        .update_transaction(transaction, TransactionStatus::InDoubt);
    let later = fixture.restart();
    fixture.process(&later, ORDERS, order);
    fixture.assert_valid();
}

#[test]
fn detects_an_in_doubt_transaction_that_was_only_partially_committed() {
    let (fixture, consumer) = (fixture(), client("consumer"));
    let transaction = fixture.oracle.begin();
    let [_order, transient] = [true, false]
        .map(|is_persistent| fixture.start_send(TO_ORDERS, is_persistent, Some(transaction)));
    fixture
        .oracle
        .update_transaction(transaction, TransactionStatus::InDoubt);
    fixture.process(&consumer, ORDERS, transient);
    fixture.assert_violation("was partially applied");
}

#[test]
fn detects_out_of_order_delivery_to_a_durable_subscriber() {
    let (fixture, consumer) = (fixture(), client("consumer"));
    let [earlier, later] = [(); 2].map(|()| fixture.send(TO_TOPIC));
    for news in [earlier, later] {
        fixture.process(&consumer, FIRST, news);
    }
    for news in [later, earlier] {
        fixture.process(&consumer, SECOND, news);
    }
    fixture.assert_violation("message 1 of producer 0 overtook message 0 of producer 0 on second");
}

#[test]
fn later_message_may_overtake_a_message_awaiting_redelivery() {
    let (fixture, consumer) = (fixture(), client("consumer"));
    let [earlier, later] = [(); 2].map(|()| fixture.send(TO_LIMITED));
    fixture.release(fixture.receive(&consumer, LIMITED, earlier, 1, AckState::Unsettled));
    fixture.process(&consumer, LIMITED, later);
    let again = fixture.receive(&consumer, LIMITED, earlier, 2, AckState::Unsettled);
    fixture.oracle.update(&[again], AckState::Settled);
    fixture.assert_valid();
}

#[test]
fn message_past_its_redelivery_limit_must_be_dead_lettered_not_redelivered() {
    let (fixture, consumer) = (fixture(), client("consumer"));
    let order = fixture.send(TO_LIMITED);
    for count in 1..=2 {
        fixture.release(fixture.receive(&consumer, LIMITED, order, count, AckState::Unsettled));
    }
    fixture.assert_violation("is missing from the DLQ");
    fixture.oracle.record_dead_letter(&message(order, 1));
    fixture.assert_valid();
    fixture.receive(&consumer, LIMITED, order, 3, AckState::Unsettled);
    fixture.assert_violation("exceeded the redelivery limit");
}

#[test]
fn detects_a_message_that_is_dead_lettered_more_often_than_expected() {
    let (fixture, consumer) = (fixture(), client("consumer"));
    let news = fixture.send(TO_TOPIC);
    fixture.process(&consumer, FIRST, news);
    let handle = fixture.receive(&consumer, SECOND, news, 1, AckState::Unsettled);
    fixture.oracle.update(&[handle], AckState::DeadLettered);
    fixture.oracle.record_dead_letter(&message(news, 1));
    fixture.assert_valid();
    fixture.oracle.record_dead_letter(&message(news, 1));
    fixture.assert_violation("has more dead letters than expected");
}

#[test]
fn detects_inflated_delivery_count() {
    let (fixture, consumer) = (fixture(), client("consumer"));
    let order = fixture.send(TO_ORDERS);
    fixture.receive(&consumer, ORDERS, order, 2, AckState::AutoAcked);
    fixture.assert_violation("has a delivery count that is too high");
}

#[test]
fn attempt_on_a_lost_connection_counts_only_if_its_handler_is_called() {
    for is_called in [true, false] {
        let (fixture, lost, other) = (fixture(), client("lost"), client("other"));
        let order = fixture.send(TO_ORDERS);
        for count in [1, 2] {
            fixture.release(fixture.receive(&lost, ORDERS, order, count, AckState::Unsettled));
        }
        lost.mark_lost();
        fixture.receive(&other, ORDERS, order, 4, AckState::AutoAcked);
        if is_called {
            fixture.receive(&lost, ORDERS, order, 3, AckState::Unsettled);
            fixture.assert_valid();
        } else {
            fixture.assert_violation("has a delivery count that is too high");
        }
    }
}

#[test]
fn delivery_to_an_already_disconnected_client_is_ignored() {
    let (fixture, consumer) = (fixture(), client("consumer"));
    let order = fixture.send(TO_ORDERS);
    fixture.process(&consumer, ORDERS, order);
    fixture.oracle.toggle_broker();
    fixture.receive(&consumer, ORDERS, order, 1, AckState::Unsettled);
    fixture.oracle.toggle_broker();
    fixture.assert_valid();
}
