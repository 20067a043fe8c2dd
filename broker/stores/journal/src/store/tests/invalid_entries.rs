//! Tests that an unexpected file or subdirectory in the data directory causes an actionable error
//! instead of a panic or a hang.

use std::fs;

use corriere_broker_store::fs::Disk;

use super::*;
use crate::inspect;
use crate::tests::short_or_full;

/// Creates a store with 20 messages, of which the first 10 are checkpointed.
fn populated_directory() -> (tempfile::TempDir, PathBuf) {
    let directory = tempfile::tempdir().unwrap();
    let root = directory.path().join("data/broker");
    let store = JournalStore::open_stepwise(Arc::new(Disk), options_at(&root)).unwrap();
    for stored in 1..=20 {
        let outcome = submit(&store, send(stored));
        store.step();
        outcome.try_recv().unwrap().unwrap();
        if stored == 10 {
            store.checkpoint().unwrap();
        }
    }
    drop(store);
    (directory, root)
}

fn options_at(root: &Path) -> JournalOptions {
    JournalOptions {
        max_file_length: 4_096,
        ..JournalOptions::new(root)
    }
}

/// Runs the inspection tools and then opens the store, under a timeout. Returns the result of
/// opening the store and any errors from the tools.
fn inspect_and_open(options: &JournalOptions) -> (Result<Recovered, OpenError>, Vec<String>) {
    let (sender, receiver) = mpsc::channel();
    let options = options.clone();
    thread::spawn(move || {
        let files: Arc<dyn FileSystem> = Arc::new(Disk);
        let root = &options.directory;
        let tool_errors = [
            inspect::verify(&files, root).map(drop),
            inspect::dump(&files, root, &mut Vec::new()).map(drop),
            inspect::explain(&files, root, &mut Vec::new()),
        ];
        let tool_errors = tool_errors
            .into_iter()
            .filter_map(Result::err)
            .map(|error| error.to_string())
            .collect();
        let opened = JournalStore::open_stepwise(files, options.clone());
        let recovered = opened.map(|store| {
            let recovered = store.recover();
            let outcome = submit(&store, send(99));
            store.step();
            outcome
                .try_recv()
                .unwrap()
                .unwrap_or_else(|error| panic!("send failed after a successful open: {error}"));
            recovered
        });
        sender.send((recovered, tool_errors)).unwrap();
    });
    receiver
        .recv_timeout(TIMEOUT)
        .expect("opening should not panic or hang")
}

fn open_error(options: &JournalOptions) -> String {
    inspect_and_open(options)
        .0
        .map(|recovered| stored_ids(&recovered))
        .unwrap_err()
        .to_string()
}

#[test]
fn open_fails_if_a_file_is_found_where_a_directory_is_expected() {
    for (relative, culprit) in [
        ("data", "data"),
        ("data/broker", "data/broker"),
        ("data/broker/journal", "data/broker/journal"),
        ("data/broker/kr-store", "data/broker/kr-store"),
        ("data/archive", "data/archive"),
    ] {
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join(relative);
        fs::create_dir_all(file.parent().unwrap()).unwrap();
        fs::write(&file, "not a directory").unwrap();
        let root = directory.path().join("data/broker");
        let archive = directory.path().join("data/archive/of/segments");
        let error = open_error(&JournalOptions {
            archive: Some(archive),
            ..options_at(&root)
        });
        let expected = format!(
            "{} is a file; expected a directory: move",
            directory.path().join(culprit).display()
        );
        assert!(error.contains(&expected), "{relative}: {error}");
        assert_eq!(fs::read(&file).unwrap(), b"not a directory");
    }
}

#[test]
fn open_fails_if_a_directory_is_found_where_a_file_is_expected() {
    for relative in [
        "lock",
        "attempts",
        "kr-store/state",
        "kr-store/state.doubtful",
        "unfinished-repair",
    ] {
        let (_directory, root) = populated_directory();
        let path = root.join(relative);
        drop(fs::remove_file(&path));
        fs::create_dir(&path).unwrap();
        let error = open_error(&options_at(&root));
        let expected = format!(
            "{}: path is a directory; expected a file: move the conflicting directory",
            path.display()
        );
        assert!(error.contains(&expected), "{relative}: {error}");
    }
}

#[test]
fn open_fails_if_the_data_directory_is_read_only() {
    let store = TestStore::new();
    store.ok(send(1));
    let files = store.files.crash(CrashMode::Process);
    files.make_read_only(DIRECTORY);
    let error = TestStore::open(files, options())
        .map(drop)
        .unwrap_err()
        .to_string();
    assert!(error.starts_with("data/broker/lock: "), "{error}");
    assert!(
        error.contains("; remount the file system read-write"),
        "{error}"
    );
    let denied =
        OpenError::io(Path::new("data"))(io::ErrorKind::PermissionDenied.into()).to_string();
    assert!(
        denied.contains("give this process read and write access"),
        "{denied}"
    );
}

#[cfg(unix)]
#[test]
fn open_fails_if_a_special_file_has_the_name_of_a_journal_file() {
    type CreateEntry = fn(&Path);
    let socket: CreateEntry = |path| drop(std::os::unix::net::UnixListener::bind(path).unwrap());
    let directory: CreateEntry = |path| fs::create_dir(path).unwrap();
    let symlink_loop: CreateEntry = |path| std::os::unix::fs::symlink(path, path).unwrap();
    let symlink_to_file: CreateEntry = |path| {
        let moved = path.parent().unwrap().parent().unwrap().join("moved");
        fs::write(&moved, "").unwrap();
        std::os::unix::fs::symlink(moved, path).unwrap();
    };
    for create in [socket, directory, symlink_loop, symlink_to_file] {
        let (_directory, root) = populated_directory();
        let journal = root.join("journal");
        let count = fs::read_dir(&journal).unwrap().filter_map(Result::ok);
        let count = count
            .filter(|entry| !entry.file_name().to_string_lossy().contains("spare"))
            .count();
        // Try the name of an existing segment, and names that the store could later give to a
        // segment, a spare segment or a large message file.
        let next = format!("{:016x}.journal", count as u64 * 4_096);
        for name in [
            "0000000000001000.journal",
            &next,
            "spare-900.journal",
            "spare-room",
            "0000000000000063.large",
        ] {
            let (_directory, root) = populated_directory();
            let path = root.join("journal").join(name);
            drop(fs::remove_file(&path));
            create(&path);
            let (started, tool_errors) = inspect_and_open(&options_at(&root));
            for error in tool_errors
                .into_iter()
                .chain([started.map(drop).unwrap_err().to_string()])
            {
                assert!(
                    error.starts_with(&format!("{}: expected a file, found a", path.display())),
                    "{error}"
                );
                assert!(
                    error.contains("move it out of the journal directory"),
                    "{error}"
                );
            }
        }
        for name in ["lock", "attempts", "kr-store/state"] {
            let (_directory, root) = populated_directory();
            let path = root.join(name);
            fs::remove_file(&path).unwrap();
            create(&path);
            // A symlink to an empty file is treated as that file, so opening may succeed.
            if let (Err(error), _) = inspect_and_open(&options_at(&root)) {
                assert!(
                    error.to_string().starts_with(&path.display().to_string()),
                    "{error}"
                );
            }
        }
    }

    let directory = tempfile::tempdir().unwrap();
    for root in ["data", "data/broker"] {
        let path = directory.path().join(root);
        symlink_loop(&path);
        let error = open_error(&options_at(&directory.path().join("data/broker")));
        assert!(
            error.contains(&format!(
                "{} is a symbolic link; expected a directory",
                path.display()
            )),
            "{error}"
        );
        fs::remove_file(&path).unwrap();
        fs::create_dir(&path).unwrap();
    }
}

#[test]
fn resized_segment_never_causes_silent_message_loss() {
    let all: Vec<u64> = (1..=20).collect();
    let count = {
        let (_directory, root) = populated_directory();
        fs::read_dir(root.join("journal")).unwrap().count()
    };
    for segment in 0..count as u64 {
        for length in [
            0,
            1,
            511,
            513,
            2_048,
            4_095,
            4_097,
            5_000,
            8_192,
            1 << 20,
            // Reading a gigabyte of zeros takes seconds, so the short form tries only one segment.
            if segment == 0 {
                1 << 30
            } else {
                short_or_full(0, 1 << 30)
            },
            (1 << 30) + 1,
            1 << 40,
        ] {
            let (_directory, root) = populated_directory();
            let path = root.join(format!("journal/{:016x}.journal", segment * 4_096));
            let Ok(file) = fs::OpenOptions::new().write(true).open(&path) else {
                continue;
            };
            file.set_len(length).unwrap();
            let (started, _) = inspect_and_open(&options_at(&root));
            match started {
                Ok(recovered) => assert_eq!(
                    stored_ids(&recovered),
                    all,
                    "segment {segment}, {length} bytes"
                ),
                Err(error) => {
                    let error = error.to_string();
                    assert!(
                        error.starts_with(&path.display().to_string()),
                        "segment {segment}, {length} bytes: {error}"
                    );
                    assert!(
                        error.contains("corriere store repair")
                            || error.contains("move it out of the journal directory"),
                        "{error}"
                    );
                }
            }
        }
    }
}

#[test]
fn corrupt_checkpoint_is_reported_without_panic() {
    let (_directory, root) = populated_directory();
    let path = root.join("kr-store/state");
    let original = fs::read(&path).unwrap();
    let mut seed = 0x9e37_79b9_7f4a_7c15_u64;
    let mut random = || {
        seed ^= seed << 13;
        seed ^= seed >> 7;
        seed ^= seed << 17;
        seed
    };
    for round in (0..4).chain((4..150).step_by(short_or_full(5, 1))) {
        let mut bytes = original.clone();
        match round {
            0 => bytes.clear(),
            1 => bytes = b"nothing of ours".to_vec(),
            2 => bytes = vec![0; original.len()],
            3 => bytes = vec![0xff; original.len()],
            4..10 => bytes = (0..original.len()).map(|_| random() as u8).collect(),
            10..40 => bytes.truncate(random() as usize % original.len()),
            // Keep the header and randomise the rest.
            40..60 => bytes[512..]
                .iter_mut()
                .for_each(|byte| *byte = random() as u8),
            // Randomise the header.
            60..100 => {
                bytes[9..320]
                    .iter_mut()
                    .step_by(1 + round % 7)
                    .for_each(|byte| *byte = random() as u8);
            }
            _ => {
                let offset = random() as usize % original.len();
                let end = original.len().min(offset + 1 + random() as usize % 4_096);
                bytes[offset..end]
                    .iter_mut()
                    .for_each(|byte| *byte = random() as u8);
            }
        }
        fs::write(&path, &bytes).unwrap();
        let (started, _) = inspect_and_open(&options_at(&root));
        match started {
            // Only unused bytes were overwritten.
            Ok(recovered) => {
                assert!(
                    stored_ids(&recovered).starts_with(&(1..=20).collect::<Vec<_>>()),
                    "round {round}"
                );
            }
            Err(error) => {
                let error = error.to_string();
                assert!(
                    error.starts_with(&path.display().to_string()),
                    "round {round}: {error}"
                );
                assert!(
                    error.contains("corriere store repair"),
                    "round {round}: {error}"
                );
            }
        }
    }
}
