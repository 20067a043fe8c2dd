//! Tests for explicit deletion of destinations and automatic deletion of idle destinations.

use std::time::Duration;

use corriere_broker::machine::Input;
use corriere_broker_store::StoreError;
use corriere_core::Destination;
use corriere_core::provider::{AckKind, Command, ProviderError};

use super::harness::*;

const MINUTE: Duration = Duration::from_secs(60);

fn assert_kept(harness: &mut Harness, destination: &Destination) {
    let connection = harness.connect();
    let result = harness.call(
        connection,
        Command::DeleteDestination {
            destination: destination.clone(),
        },
    );
    assert!(
        matches!(result, Err(ProviderError::InvalidDestination { .. })),
        "{result:?}"
    );
    harness.advance(30 * MINUTE);
    assert!(
        harness.machine.stats(destination).is_some(),
        "{destination} was removed"
    );
}

#[test]
fn destination_is_not_auto_deleted_while_a_consumer_or_transaction_uses_it() {
    for to in [queue("orders"), Destination::topic("prices").unwrap()] {
        let mut harness = Harness::new();
        harness.step(Input::StartCleanup);
        let connection = harness.connect();
        harness.begin(connection, 1);
        harness.send_in(connection, 1, message(&to, 1));
        assert_kept(&mut harness, &to);
        let consumer = harness.consumer(connection, &to, window(1));
        harness.commit(connection, 1);
        harness.ack(consumer, 1, 1, AckKind::Standard);
        assert_kept(&mut harness, &to);
        harness.close(consumer, 1);
        harness.advance(9 * MINUTE);
        // Use between two checks restarts the timeout.
        harness.begin(connection, 2);
        harness.send_in(connection, 2, message(&to, 2));
        harness.roll_back(connection, 2);
        harness.advance(9 * MINUTE);
        assert_eq!(harness.machine.destinations(), [to]);
        harness.advance(3 * MINUTE);
        assert_eq!(harness.machine.destinations(), []);
        let temporary = harness.temporary_queue(connection);
        assert_kept(&mut harness, &temporary);
    }
}

#[test]
fn queue_is_not_auto_deleted_while_it_has_store_writes_in_flight() {
    let mut harness = Harness::new();
    harness.step(Input::StartCleanup);
    let (connection, orders) = (harness.connect(), queue("orders"));
    harness.store_paused = true;
    harness.send(connection, with_expiration(&orders, 1, NOW.0 + 1_000));
    assert_kept(&mut harness, &orders);
    harness.complete_batch(Ok(()));
    assert_eq!(
        harness.stats(&orders).pending,
        0,
        "the message should be moving to the dead-letter queue"
    );
    assert_kept(&mut harness, &orders);
    assert_kept(&mut harness, &queue("DLQ.orders"));
    harness.complete_batch(Err(StoreError::Full {
        reason: "disk".into(),
    }));
    assert_eq!(harness.pending(&orders), [1]);
}
