//! Tests the SQL store with a local journal in front of the database.

use std::sync::Arc;
use std::time::Duration;

use corriere_core::Message;

use crate::conformance::harness::{Backend, Store, assert_fails};
use crate::conformance::operations::*;

const MESSAGE_IDS: &str = "SELECT id FROM corriere_messages ORDER BY id";

fn without_periodic_checkpoints() -> Backend {
    let mut backend = Backend::sqlite().journaled();
    backend.journal.as_mut().unwrap().cleanup_interval = Duration::from_secs(3_600);
    backend
}

#[test]
fn checkpoint_writes_only_unconsumed_messages() {
    let mut backend = without_periodic_checkpoints();
    let store = backend.open();
    backend.query(
        "CREATE TABLE written (id BIGINT); \
         CREATE TRIGGER audit AFTER INSERT ON corriere_bodies BEGIN INSERT INTO written VALUES (new.body_id); END",
    );
    store.write([
        send(1),
        send(2),
        subscribe(0),
        subscribe(1),
        publish(3),
        publish(6),
    ]);
    store.write([1, 3, 4, 6].map(ack));
    assert_eq!(backend.query(MESSAGE_IDS), [0; 0]);
    store.close();
    assert_eq!(backend.query("SELECT id FROM written ORDER BY id"), [2, 6]);

    backend.journal = None;
    assert_eq!(
        backend.open().load([2, 7]),
        [Ok(message(2)), Ok(message(6))]
    );
}

#[test]
fn store_fails_to_open_after_a_crash_if_the_journal_and_database_do_not_match() {
    let mut backend = without_periodic_checkpoints();
    let store = backend.open();
    store.write([send(1)]);
    backend.recover(store).write([send(2)]);
    backend.expire_lease();

    backend.query("UPDATE corriere_store SET revision = 0");
    assert_fails(
        Store::connect(backend.options()),
        "may have been restored from a backup",
    );
    let other = Backend {
        journal: backend.journal.take(),
        ..Backend::sqlite()
    };
    assert_fails(
        Store::connect(other.options()),
        "does not belong to the journal",
    );
    let remedy = "UPDATE corriere_store SET journal_id = 0";
    assert_fails(Store::connect(backend.options()), remedy);
    backend.query(remedy);
    assert_eq!(backend.open().ids(orders()), [1]);
}

#[test]
fn message_is_written_directly_to_the_database_if_it_is_too_large_for_the_journal() {
    let mut backend = without_periodic_checkpoints();
    backend.journal.as_mut().unwrap().store_limit = Some(4 << 20);
    let store = backend.open();
    store.write([send(1)]);
    store.write([send_message(
        2,
        Arc::new(Message::from_bytes(vec![7; 5 << 20])),
    )]);
    assert_eq!(backend.query(MESSAGE_IDS), [1, 2]);
    store.write([send(3)]);
    assert_eq!(backend.recover(store).ids(orders()), [1, 2, 3]);
}
