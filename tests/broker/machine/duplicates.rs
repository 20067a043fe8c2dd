//! Tests that duplicate detection drops only true duplicates.

use corriere_broker::{BrokerConfig, DestinationPolicy};
use corriere_core::{DestinationPattern, Message, MessageId};

use super::harness::*;

fn from(user: &str, producer: &str, sequence: u64) -> Message {
    let mut message = message(&queue("orders"), sequence);
    message.headers_mut().message_id = Some(MessageId::new(producer.into(), sequence));
    if !user.is_empty() {
        message.set_property("JMSXUserID", user).unwrap();
    }
    message
}

#[test]
fn forged_message_id_does_not_suppress_the_send_of_another_user() {
    let mut harness = Harness::new();
    let connection = harness.connect();
    harness.send(connection, from("eve", "ID:a", 1));
    harness.send(connection, from("", "alice\nID:a", 1));
    harness.begin(connection, 1);
    harness.send_in(connection, 1, from("eve", "ID:a", 2));
    harness.store_paused = true;

    // These forgeries are still being stored when the real messages arrive.
    harness.commit(connection, 1);
    harness.send(connection, from("eve", "ID:a", 3));
    for sequence in 1..=3 {
        harness.send(connection, from("alice", "ID:a", sequence));
    }

    harness.store_paused = false;
    for producer in 0..1_100 {
        harness.send(connection, from("eve", &format!("ID:{producer}"), 1));
    }
    let stats = harness.stats(&queue("orders"));
    assert_eq!((stats.pending, stats.duplicates), (1_107, 0));

    harness.send(connection, from("alice", "ID:a", 3));
    assert_eq!(
        harness.stats(&queue("orders")).duplicates,
        1,
        "eve must not evict alice's history"
    );
}

#[test]
fn send_that_thousands_of_later_sends_have_overtaken_is_not_a_duplicate() {
    let mut harness = Harness::new();
    let connection = harness.connect();
    harness.begin(connection, 1);
    harness.send_in(connection, 1, from("", "ID:a", 1));
    for sequence in 1..=1_500 {
        harness.send(connection, from("", "ID:a", sequence * 10));
    }
    harness.roll_back(connection, 1);
    harness.send(connection, from("", "ID:a", 1));
    assert_eq!(harness.pending(&queue("orders")).last(), Some(&1));
}

#[test]
fn duplicate_ids_are_per_user_unless_a_policy_shares_them() {
    for (share_duplicate_ids, expected) in [(false, vec![1, 2, 4]), (true, vec![1, 4, 5])] {
        let policy = DestinationPolicy::new(DestinationPattern::queue("orders").unwrap());
        let policies = vec![DestinationPolicy {
            share_duplicate_ids,
            ..policy
        }];
        let mut harness = Harness::with_config(BrokerConfig {
            policies,
            duplicate_id_cache_size: 1,
            ..BrokerConfig::default()
        });
        let connection = harness.connect();
        let sends = [
            ("eve", "order-17"),
            ("alice", "order-17"),
            ("alice", "order-17"),
            ("eve", "other"),
            ("alice", "order-17"),
        ];
        for (sequence, (user, id)) in (1..).zip(sends) {
            let mut message = from(user, "ID:a", sequence);
            message.set_property("_AMQ_DUPL_ID", id).unwrap();
            harness.send(connection, message);
        }
        assert_eq!(harness.pending(&queue("orders")), expected);
    }
}
