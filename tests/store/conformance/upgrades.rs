//! Opens the stores in `tests/store/fixtures`, which earlier builds have written, and refuses newer
//! ones.
//!
//! `tests/store/README.md` says how to add a generation.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::path::Path;
use std::sync::{Arc, mpsc};

use corriere_broker_journal::{JournalOptions, JournalStore, inspect, restore};
use corriere_broker_replication::{ClusterClient, Member, Node, Options};
use corriere_broker_store::fs::{Disk, FileSystem};
use corriere_broker_store::{
    Addressee, Completion, EnqueueReason, MessageStore, StoreOperation, StoredId,
};
use corriere_core::{Destination, Message};
use corriere_tests::free_port;
use sqlx::any::AnyRow;
use sqlx::{AnyConnection, Connection, Executor, Row};

use crate::conformance::broker_state::{assert_state, write_state};
use crate::conformance::contents::{ROUNDS, assert_contents, dispatch, round, write_history};
use crate::conformance::fixtures::{read_tree, unpack, write_if_missing};
use crate::conformance::harness::{Backend, DEADLINE, RUNTIME, Store, assert_fails, wait_until};

/// The number of the newest fixtures. A release freezes them, so raise it for the first change of a
/// format after that.
const GENERATION: u32 = 2;
/// The number of the oldest fixtures that can be opened.
const OLDEST: u32 = 2;
/// The record kind of an index page. Only a long backlog makes a running journal write one.
const INDEX_PAGE: u8 = 12;
const UNCOVERED: &str =
    "raise `GENERATION`, extend `contents.rs`, and run this test with CONFIG_DOCS=overwrite";

fn disk() -> Arc<dyn FileSystem> {
    Arc::new(Disk)
}

fn journal_options(directory: &Path) -> JournalOptions {
    let mut options = JournalOptions::new(directory);
    options.max_file_length = 256 << 10;
    options
}

/// Leaves the first round in the checkpoint, and the second one in the records that recovery
/// replays.
fn write_journal(directory: &Path) {
    let mut options = journal_options(directory);
    options.resident_messages = 8;
    let journal = JournalStore::open_stepwise(disk(), options).unwrap();
    let (opened, (sender, results)) = (journal.open(Box::new(drop)).unwrap(), mpsc::channel());
    let write = |batch: Vec<StoreOperation>| {
        let sender = sender.clone();
        journal.write(
            batch.into(),
            Completion::new(move |result| _ = sender.send(result)),
        );
        journal.step();
    };
    let maintain = || {
        journal.housekeep();
        journal.compact();
        journal.step();
    };
    round(ROUNDS[0]).into_iter().for_each(&write);

    // These messages leave the first segment sparse, so that compaction relocates its records.
    let filler = Destination::queue("filler").unwrap();
    for id in 70..75 {
        write(vec![StoreOperation::Append {
            stored: StoredId(id),
            recipients: [Addressee::queue(filler.clone())].into(),
            reason: EnqueueReason::Sent,
            message: Arc::new(Message::from_bytes(vec![0; 60_000])),
            delivery_time: None,
            transaction: None,
        }]);
    }

    write(vec![StoreOperation::RemoveQueue(filler)]);
    maintain();
    journal.checkpoint().unwrap();
    round(ROUNDS[1]).into_iter().for_each(&write);
    maintain();
    maintain();
    dispatch(&opened);
    assert!(results.try_iter().all(|result| result.is_ok()));
}

#[test]
fn journal_of_each_generation_opens_and_a_newer_one_is_left_untouched() {
    write_if_missing("journal", GENERATION, write_journal);
    for generation in OLDEST..=GENERATION {
        let directory = tempfile::tempdir().unwrap();
        unpack("journal", generation, directory.path());
        if generation == GENERATION {
            let unused = inspect::unused_record_kinds(&disk(), directory.path()).unwrap();
            assert!(
                unused.is_empty(),
                "the fixture has no record of the kinds {unused:?}; {UNCOVERED}"
            );
        }
        assert_contents(&Store::new(
            JournalStore::open(disk(), journal_options(directory.path())).unwrap(),
        ));
        assert!(directory.path().join("format-2").exists());

        fs::write(directory.path().join("format-99"), "").unwrap();
        let before = read_tree(directory.path());
        assert_fails(
            JournalStore::open(disk(), journal_options(directory.path())),
            "store format 99",
        );
        assert_fails(
            inspect::verify(&disk(), directory.path()),
            "store format 99",
        );
        assert_fails(
            restore(&disk(), std::io::empty(), directory.path()),
            "store format 99",
        );
        assert!(read_tree(directory.path()) == before);
    }
}

#[test]
fn broker_recovers_its_own_state_from_each_generation() {
    write_if_missing("broker", GENERATION, |directory| {
        RUNTIME.block_on(Box::pin(write_state(directory)));
    });
    for generation in OLDEST..=GENERATION {
        let directory = tempfile::tempdir().unwrap();
        unpack("broker", generation, directory.path());
        RUNTIME.block_on(Box::pin(assert_state(directory.path())));
    }
}

fn write_backup(directory: &Path) {
    let backend = Backend::journal();
    let store = backend.open();
    write_history(&store);
    let chunks = store
        .backup()
        .unwrap()
        .collect::<Result<Vec<_>, _>>()
        .unwrap();
    fs::write(directory.join("backup"), chunks.concat()).unwrap();
}

#[test]
fn backup_of_each_generation_can_be_restored() {
    write_if_missing("backup", GENERATION, write_backup);
    for generation in OLDEST..=GENERATION {
        let backend = Backend::journal();
        unpack("backup", generation, backend.directory.path());
        let backup = File::open(backend.directory.path().join("backup")).unwrap();
        restore(
            &disk(),
            backup,
            &backend.journal.as_ref().unwrap().directory,
        )
        .unwrap();
        assert_contents(&backend.open());
    }
}

/// Starts the only voter of a cluster, and returns it with its address.
fn start_member(directory: &Path) -> (Node, String) {
    let mut started = None;
    // Another test may take the port first.
    wait_until(|| {
        let address = format!("127.0.0.1:{}", free_port());
        let options = Options::new(
            "a",
            vec![Member {
                name: "a".to_owned(),
                address: address.clone(),
            }],
        );
        started = Node::start(disk(), journal_options(directory), options)
            .ok()
            .map(|node| (node, address));
        started.is_some()
    });
    started.unwrap()
}

fn lead(node: &Node) -> Result<Store, corriere_broker_replication::Error> {
    RUNTIME
        .block_on(async { tokio::time::timeout(DEADLINE, node.lead()).await })
        .unwrap()
        .map(Store::new)
}

fn write_member(directory: &Path) {
    let (node, address) = start_member(directory);
    let store = lead(&node).unwrap();
    // A learner that never answers adds a membership to the log.
    let operator = ClusterClient::new(vec![address], None);
    RUNTIME
        .block_on(operator.add("b=127.0.0.1:1".parse().unwrap()))
        .unwrap();
    write_history(&store);
    store.close();
    RUNTIME.block_on(node.stop()).unwrap();
}

#[test]
fn member_of_each_generation_leads_again_and_a_newer_one_is_left_untouched() {
    write_if_missing("member", GENERATION, write_member);
    for generation in OLDEST..=GENERATION {
        let directory = tempfile::tempdir().unwrap();
        unpack("member", generation, directory.path());
        if generation == GENERATION {
            let mut unused = inspect::unused_record_kinds(&disk(), directory.path()).unwrap();
            unused.retain(|kind| *kind != INDEX_PAGE);
            assert!(
                unused.is_empty(),
                "the fixture has no record of the kinds {unused:?}; {UNCOVERED}"
            );
        }
        let (node, _) = start_member(directory.path());
        assert_contents(&lead(&node).unwrap());
        assert_eq!(node.status().members.len(), 2);
        drop(node);

        fs::write(directory.path().join("format-99"), "").unwrap();
        let before = read_tree(directory.path());
        assert_fails(lead(&start_member(directory.path()).0), "store format 99");
        assert!(read_tree(directory.path()) == before);
    }
}

fn query(backend: &Backend, sql: String) -> Vec<AnyRow> {
    let sql: &'static str = sql.leak();
    sqlx::any::install_default_drivers();
    RUNTIME.block_on(async {
        let mut connection = AnyConnection::connect(backend.url.as_ref().unwrap())
            .await
            .unwrap();
        let rows = connection.fetch_all(sql).await.unwrap();
        connection.close().await.unwrap();
        rows
    })
}

/// Returns the names of all tables, with whether they have rows.
fn tables(backend: &Backend) -> BTreeMap<String, bool> {
    let mut tables = BTreeMap::new();
    for row in query(
        backend,
        "SELECT name FROM sqlite_master WHERE type = 'table'".to_owned(),
    ) {
        let name: String = row.get(0);
        let has_rows = !query(backend, format!("SELECT rowid FROM {name} LIMIT 1")).is_empty();
        tables.insert(name, has_rows);
    }
    tables
}

fn write_sqlite(directory: &Path) {
    let backend = Backend::sqlite();
    write_history(&backend.open());
    backend.query("UPDATE corriere_store SET lease_expires = 0, holder = NULL");
    query(
        &backend,
        format!("VACUUM INTO '{}/store.db'", directory.display()),
    );
}

#[test]
fn sqlite_store_of_each_generation_opens_and_a_newer_one_is_left_untouched() {
    write_if_missing("sqlite", GENERATION, write_sqlite);
    for generation in OLDEST..=GENERATION {
        let backend = Backend::sqlite();
        unpack("sqlite", generation, backend.directory.path());
        let mut unused = tables(&backend);
        let store = backend.open();
        assert_contents(&store);
        store.close();
        if generation == GENERATION {
            for name in tables(&backend).into_keys() {
                unused.entry(name).or_default();
            }
            unused.retain(|_, has_rows| !*has_rows);
            assert!(
                unused.is_empty(),
                "the fixture has no rows in {:?}; {UNCOVERED}",
                unused.keys()
            );
        }
    }

    let backend = Backend::sqlite();
    unpack("sqlite", GENERATION, backend.directory.path());
    // A broker's database is always in this mode, but a vacuumed copy need not be.
    query(&backend, "PRAGMA journal_mode = WAL".to_owned());
    backend.query("UPDATE corriere_schema SET version = 99");
    let database = backend.directory.path().join("store.db");
    let before = fs::read(&database).unwrap();
    assert_fails(Store::connect(backend.options()), "schema version 99");
    assert!(fs::read(&database).unwrap() == before);
}
