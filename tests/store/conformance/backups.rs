//! Tests of what a backup contains.

use std::sync::Arc;

use corriere_broker_journal::{JournalStore, restore};
use corriere_broker_store::fs::{Disk, FileSystem};

use crate::conformance::contents::{assert_contents, write_history};
use crate::conformance::harness::{Backend, assert_fails};
use crate::conformance::operations::{ack, send};

fn backup_has_the_contents_at_its_start(source: &Backend) {
    let store = source.open();
    write_history(&store);
    let backup = store.backup().unwrap();
    store.write([send(200), ack(9)]);
    let bytes = backup.collect::<Result<Vec<_>, _>>().unwrap().concat();

    let target = Backend::journal();
    let (files, options): (Arc<dyn FileSystem>, _) =
        (Arc::new(Disk), target.journal.clone().unwrap());
    restore(&files, &bytes[..], &options.directory).unwrap();
    let journal = JournalStore::open(files, options).unwrap();
    assert!(
        journal
            .contents()
            .unwrap()
            .facts
            .iter()
            .all(|it| !it.is_replica_state())
    );
    drop(journal);
    assert_contents(&target.open());
}

#[test]
fn backup_of_a_journal_restores_everything() {
    backup_has_the_contents_at_its_start(&Backend::journal());
}

#[test]
fn backup_of_a_cluster_restores_everything_for_a_single_broker() {
    backup_has_the_contents_at_its_start(&Backend::replicated());
}

#[test]
fn sql_store_refers_to_the_backups_of_its_database() {
    let backend = Backend::sqlite();
    assert_fails(backend.open().backup(), "pg_dump");
}
