use std::time::Duration;

use corriere_core::provider::{
    Ack, AckKind, CauseKind, Command, Credit, Cursor, SubscriptionKind, SubscriptionOptions,
};
use corriere_core::{Destination, SessionId};
use tokio::time::Instant;

use super::*;

const HOUR: Duration = Duration::from_secs(3_600);

/// Creates a window with the consumers 1 and 2, which prefetch two messages each.
fn window(is_exclusive: bool) -> Window<&'static str> {
    let subscribe = |id| Subscribe {
        subscription: SubscriptionId(id),
        session: SessionId(id),
        destination: Destination::queue("q").unwrap(),
        credit: Credit::Window {
            prefetch: 2,
            extension: Some(0),
        },
        is_default_credit: false,
        selector: None,
        is_exclusive,
        priority: 0,
        no_local: false,
        kind: SubscriptionKind::Unnamed,
        is_retroactive: false,
        redelivery: None,
        cursor: Cursor::default(),
        options: SubscriptionOptions::default(),
    };
    let mut window = Window::new("Test", &ConnectionId::unique(), &subscribe(1));
    for id in [1, 2] {
        window.apply(
            Command::OpenSubscription(Box::new(subscribe(id))),
            Instant::now(),
        );
    }
    window
}

/// Pushes messages whose key is their first letter.
fn push(window: &mut Window<&'static str>, texts: &[&'static str]) {
    for text in texts {
        window.push(Incoming::new(*text, Message::from_text(*text)).with_key(&text[..1]));
    }
}

fn settle(window: &mut Window<&str>, consumer: u64, number: u64, kind: AckKind) {
    let ack = Ack {
        subscription: SubscriptionId(consumer),
        first: number,
        last: number,
        kind,
        transaction: None,
    };
    window.apply(Command::Acknowledge(ack), Instant::now());
    window.dispatch(Instant::now());
}

fn retry_in_an_hour() -> AckKind {
    AckKind::Redelivered {
        delay: Some(HOUR),
        cause: Cause::failure("failed"),
    }
}

/// Returns the new deliveries as `consumer:text`.
fn dispatched(window: &mut Window<&str>) -> Vec<String> {
    let describe = |it: Dispatch| {
        format!(
            "{}:{}",
            it.subscription.0,
            it.message.as_text().unwrap().unwrap()
        )
    };
    window.dispatched.drain(..).map(describe).collect()
}

#[test]
fn key_stays_with_its_consumer_while_other_keys_pass() {
    let mut window = window(false);
    push(&mut window, &["a1", "a2", "a3", "b1"]);
    assert_eq!(dispatched(&mut window), ["1:a1", "1:a2", "2:b1"]);
    settle(&mut window, 1, 1, AckKind::Standard);
    assert_eq!(dispatched(&mut window), ["1:a3"]);
    assert_eq!(window.backlog.acks, ["a1"]);
}

#[test]
fn key_waits_for_its_delayed_message() {
    let mut window = window(false);
    push(&mut window, &["a1", "a2"]);
    settle(&mut window, 1, 1, retry_in_an_hour());
    push(&mut window, &["a3", "b1"]);
    assert_eq!(dispatched(&mut window), ["1:a1", "1:a2", "2:b1"]);
    window.dispatch(Instant::now() + HOUR);
    assert_eq!(dispatched(&mut window), ["1:a1", "1:a2"]);
}

#[test]
fn consumers_learn_when_retries_fill_the_window_and_when_they_no_longer_do() {
    let changes = |window: &mut Window<&str>| -> Vec<_> {
        let change = |event| match event {
            Event::RetryWindowChanged {
                subscription,
                is_full,
            } => (subscription.0, is_full),
            other => panic!("{other:?}"),
        };
        window.events.drain(..).map(change).collect()
    };
    let mut window = window(false);
    for consumer in [1, 2] {
        window
            .consumers
            .get_mut(&SubscriptionId(consumer))
            .unwrap()
            .policy
            .non_blocking = true;
    }

    push(&mut window, &["a"; 1_000]);
    settle(&mut window, 1, 1, retry_in_an_hour());
    assert_eq!(changes(&mut window), []);
    push(&mut window, &["a"]);
    window.dispatch(Instant::now());
    assert_eq!(changes(&mut window), [(1, true), (2, true)]);
    window.dispatch(Instant::now() + HOUR);
    assert_eq!(changes(&mut window), [(1, false), (2, false)]);
}

#[test]
fn exhausted_message_is_acknowledged_and_frees_its_key_only_after_its_dead_letter() {
    let mut window = window(false);
    window.push(Incoming {
        failures: 7,
        ..Incoming::new("a1", Message::from_text("a1")).with_key("a")
    });
    push(&mut window, &["a2"]);
    assert!(window.dispatched.is_empty() && window.backlog.acks.is_empty());
    let arrival = window.backlog.new_dead_letters[0];
    window.backlog.finish_dead_letter(arrival);
    window.dispatch(Instant::now());
    assert_eq!(window.backlog.acks, ["a1"]);
    assert_eq!(dispatched(&mut window), ["1:a2"]);
}

#[test]
fn revoked_messages_are_neither_acknowledged_nor_redelivered() {
    let mut window = window(false);
    push(&mut window, &["a1", "a2", "a3"]);
    window.revoke(|_| true);
    settle(&mut window, 1, 1, AckKind::Standard);
    settle(&mut window, 1, 2, retry_in_an_hour());
    assert!(window.is_empty() && window.backlog.acks.is_empty() && window.backlog.keys.is_empty());
}

#[test]
fn revoked_message_cannot_be_acknowledged_durably() {
    let mut window = window(false);
    push(&mut window, &["a1", "a2"]);
    window.revoke(|tag| *tag == "a2");
    assert_eq!(window.take_delivery(SubscriptionId(1), 1), Some("a1"));
    assert_eq!(window.take_delivery(SubscriptionId(1), 2), None);
    assert!(window.is_empty() && window.backlog.acks.is_empty());
}

#[test]
fn only_waiting_messages_are_withdrawn_and_they_keep_their_attempts() {
    let mut window = window(false);
    push(&mut window, &["a1", "a2", "b1"]);
    settle(&mut window, 1, 1, retry_in_an_hour());
    let withdrawn = window
        .withdraw(|_| true)
        .into_iter()
        .map(|incoming| (incoming.tag, incoming.failures));
    assert_eq!(
        withdrawn.collect::<BTreeMap<_, _>>(),
        BTreeMap::from([("a1", 1), ("a2", 0)])
    );
    assert_eq!(Vec::from_iter(window.tags()), [&"b1"]);
}

#[test]
fn delay_for_a_full_destination_ends_with_its_consumer() {
    let mut window = window(true);
    push(&mut window, &["a", "b"]);
    let cause = Cause::failure("full").with_kind(CauseKind::Resource);
    settle(
        &mut window,
        1,
        1,
        AckKind::Redelivered {
            delay: Some(HOUR),
            cause,
        },
    );
    window.apply(
        Command::CloseSession {
            session: SessionId(1),
        },
        Instant::now(),
    );
    window.dispatch(Instant::now());
    assert_eq!(dispatched(&mut window), ["1:a", "1:b", "2:a", "2:b"]);
}

#[test]
fn back_pressure_after_the_consumer_has_closed_keeps_the_order() {
    let mut window = window(true);
    push(&mut window, &["a", "b"]);
    let close = Command::CloseSubscription {
        subscription: SubscriptionId(1),
        last_delivered: 1,
    };
    window.apply(close, Instant::now());
    let cause = Cause::failure("full").with_kind(CauseKind::Resource);
    settle(
        &mut window,
        1,
        1,
        AckKind::Redelivered {
            delay: Some(HOUR),
            cause,
        },
    );
    assert_eq!(dispatched(&mut window), ["1:a", "1:b", "2:a", "2:b"]);
}

#[test]
fn only_the_oldest_often_requeued_message_is_dead_lettered_and_the_others_run_alone() {
    let mut window = window(false);
    for (text, requeues) in [("crasher", 27), ("a", 27), ("b", 27), ("new", 0)] {
        window.push(Incoming {
            requeues,
            ..Incoming::new(text, Message::from_text(text))
        });
    }
    assert_eq!(window.backlog.new_dead_letters, [1]);
    window.backlog.finish_dead_letter(1);
    window.backlog.acks.clear();
    window.dispatch(Instant::now());
    settle(&mut window, 1, 1, AckKind::Standard);
    assert_eq!(dispatched(&mut window), ["1:a"]);
    window.backlog.acks.clear();
    window.dispatch(Instant::now());
    assert_eq!(dispatched(&mut window), ["1:b", "2:new"]);
}

#[test]
fn search_for_other_keys_is_bounded() {
    let mut window = window(false);
    push(&mut window, &["a"; 1_001]);
    assert_eq!(window.room(), 2);
    push(&mut window, &["a"]);
    assert_eq!(window.room(), 0);
}

#[test]
fn second_exclusive_consumer_waits_until_the_first_closes() {
    let mut window = window(true);
    push(&mut window, &["a", "b", "c"]);
    window.apply(
        Command::CloseSession {
            session: SessionId(1),
        },
        Instant::now(),
    );
    window.dispatch(Instant::now());
    assert_eq!(dispatched(&mut window), ["1:a", "1:b", "2:a", "2:b"]);
}

#[test]
fn delayed_messages_are_limited_by_their_size_and_not_by_their_number() {
    let mut window = window(true);
    window
        .consumers
        .get_mut(&SubscriptionId(1))
        .unwrap()
        .policy
        .non_blocking = true;
    let message = Message::from_bytes(vec![0; 16 * 1024 - Message::from_bytes(Vec::new()).size()]);
    for number in 1..=4_096 {
        assert!(window.has_demand(), "{number}");
        window.push(Incoming::new("down", message.clone()));
        settle(&mut window, 1, number, retry_in_an_hour());
    }
    assert!(!window.has_demand());
}
