//! End-to-end tests of `corriere store` on a real file system.

use std::path::Path;
use std::sync::{Arc, mpsc};

use corriere_broker_journal::{JournalOptions, JournalStore};
use corriere_broker_store::fs::Disk;
use corriere_broker_store::{
    Addressee, Completion, EnqueueReason, MessageStore, StoreOperation, StoredId,
};
use corriere_core::{Destination, Message};

use crate::support::{corriere, finish};

fn run(arguments: &[&Path], code: i32) -> String {
    finish(corriere(".".as_ref(), "store").args(arguments), "", code)
}

fn open(directory: &Path) -> JournalStore {
    let mut options = JournalOptions::new(directory);
    options.max_file_length = 4_096;
    JournalStore::open_stepwise(Arc::new(Disk), options).unwrap()
}

fn send(store: &JournalStore, stored: u64) {
    let append = StoreOperation::Append {
        stored: StoredId(stored),
        recipients: [Addressee::queue(Destination::queue("orders").unwrap())].into(),
        reason: EnqueueReason::Sent,
        message: Arc::new(Message::from_text("x".repeat(600))),
        transaction: None,
        delivery_time: None,
    };
    let (sender, receiver) = mpsc::channel();
    store.write(
        vec![append].into(),
        Completion::new(move |outcome| drop(sender.send(outcome))),
    );
    store.step();
    receiver.try_recv().unwrap().unwrap();
}

#[test]
fn corrupt_store_is_detected_and_repaired() {
    let root = tempfile::tempdir().unwrap();
    let (directory, dest) = (root.path().join("local"), root.path().join("repaired"));
    let store = open(&directory);
    (1..=20).for_each(|stored| send(&store, stored));
    let in_use = run(&["verify".as_ref(), &directory], 2);
    assert!(in_use.contains("is in use: locked by process "), "{in_use}");
    store.close().unwrap();
    drop(store);

    let verified = run(&["verify".as_ref(), &directory], 0);
    assert!(
        verified.contains("20 live messages: no errors"),
        "{verified}"
    );
    assert_eq!(run(&["dump".as_ref(), &directory], 0).lines().count(), 20);
    let segments = run(&["segments".as_ref(), &directory], 0);
    assert!(
        segments.contains("live messages of queue://orders"),
        "{segments}"
    );

    let segment = directory.join("journal/0000000000000000.journal");
    let mut bytes = std::fs::read(&segment).unwrap();
    bytes[400] ^= 1;
    std::fs::write(&segment, bytes).unwrap();
    let verified = run(&["verify".as_ref(), &directory], 1);
    let location = format!("corrupt: {}, offset ", segment.display());
    assert!(
        verified.starts_with(&location) && verified.contains("message 1 of queue://orders"),
        "{verified}"
    );
    let dumped = run(&["dump".as_ref(), &directory], 1);
    assert!(
        dumped.contains("1 of 20 messages could not be read"),
        "{dumped}"
    );
    let repaired = run(&["repair".as_ref(), &directory, &dest], 1);
    assert!(
        repaired.contains("message 1 of queue://orders is lost"),
        "{repaired}"
    );
    assert!(
        repaired.contains("19 live messages recovered to "),
        "{repaired}"
    );
    assert!(run(&["repair".as_ref(), &directory, &dest], 2).contains("is not empty"));
    assert!(run(&["verify".as_ref(), &dest], 0).contains("19 live messages: no errors"));
    let store = open(&dest);
    let recovered = store.open(Box::new(drop)).unwrap().recovered;
    let stored = recovered.queues[0]
        .messages
        .iter()
        .map(|message| message.stored.0);
    assert_eq!(stored.collect::<Vec<_>>(), (2..=20).collect::<Vec<_>>());
}

/// This test is only meaningful when run as a non-root user, because root can write to read-only
/// files.
#[cfg(unix)]
#[test]
fn store_commands_succeed_on_a_read_only_data_directory() {
    use std::fs::{Permissions, read_dir, set_permissions};
    use std::os::unix::fs::PermissionsExt;

    let root = tempfile::tempdir().unwrap();
    let (directory, dest) = (root.path().join("local"), root.path().join("repaired"));
    let store = open(&directory);
    (1..=20).for_each(|stored| send(&store, stored));
    store.close().unwrap();
    drop(store);
    let directories = [
        directory.join("journal"),
        directory.join("kr-store"),
        directory.clone(),
    ];
    let chmod = |file_mode: u32, dir_mode: u32| {
        for dir in &directories {
            for entry in read_dir(dir)
                .unwrap()
                .map(Result::unwrap)
                .filter(|entry| entry.path().is_file())
            {
                set_permissions(entry.path(), Permissions::from_mode(file_mode)).unwrap();
            }
            set_permissions(dir, Permissions::from_mode(dir_mode)).unwrap();
        }
    };
    chmod(0o444, 0o555);
    assert!(run(&["verify".as_ref(), &directory], 0).contains("20 live messages: no errors"));
    assert_eq!(run(&["dump".as_ref(), &directory], 0).lines().count(), 20);
    run(&["segments".as_ref(), &directory], 0);
    assert!(
        run(&["repair".as_ref(), &directory, &dest], 0).contains("20 live messages recovered to ")
    );
    chmod(0o644, 0o755);
}

#[test]
fn store_tool_prints_a_usage_error_for_invalid_arguments() {
    let directory = tempfile::tempdir().unwrap();
    let typo = run(&["verfy".as_ref(), directory.path()], 2);
    assert!(
        typo.contains("unrecognized subcommand 'verfy'") && typo.contains("'verify'"),
        "{typo}"
    );
    assert!(run(&[], 2).contains("Usage: corriere store [OPTIONS] <COMMAND>"));
    assert!(run(&["repair".as_ref(), directory.path()], 2).contains("not provided:\n  <DEST>"));
    assert!(run(&["segments".as_ref()], 2).contains("not provided:\n  <DIR>"));
    let empty = run(&["dump".as_ref(), directory.path()], 2);
    assert!(empty.contains("is not a broker directory"), "{empty}");
    assert_eq!(
        std::fs::read_dir(directory.path()).unwrap().count(),
        0,
        "the tool must not create files"
    );
    assert!(
        run(&["repair".as_ref(), "--help".as_ref()], 0)
            .contains("repair [OPTIONS] <SOURCE> <DEST>")
    );
}
