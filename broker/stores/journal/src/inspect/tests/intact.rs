//! Tests that the offline tools report no problems in an intact data directory and leave it
//! unmodified.

use corriere_broker_store::readdress;

use super::*;

#[test]
fn verify_accepts_intact_directory_without_changing_it() {
    let files = mixed_store();
    let before = checksums(&files);
    let verification = verify(&as_dyn(&files), Path::new(DIRECTORY)).unwrap();
    assert_eq!(
        (&*verification.findings, &verification.torn),
        (&[] as &[Finding], &None)
    );
    assert_eq!(
        verification.messages,
        15 + 2 + 1 + 2,
        "on queues, prepared, large, committed"
    );
    assert!(
        verification.records > 35 && verification.segments > 4,
        "{verification:?}"
    );
    assert_eq!(checksums(&files), before);
}

#[test]
fn dump_command_lists_unconsumed_messages_with_their_delivery_state() {
    let (report, lines) = run_dump(&mixed_store());
    assert_eq!((report.messages, report.unreadable), (20, 0));
    let line_for = |stored: u64| lines.iter().find(|line| line["stored"] == stored).unwrap();
    let line = line_for(11);
    assert_eq!(line["queue"], "queue://orders");
    assert_eq!(
        (&line["failed_deliveries"], &line["not_before"]),
        (&json!(2), &json!(1_000_000))
    );
    assert_eq!(line["conversion_failed"], true);
    assert_eq!(line["headers"]["message_id"], "ID:p:11");
    assert_eq!(line["properties"], json!({ "table": { "int": 7 } }));
    assert_eq!(line["body"]["text"].as_str().map(str::len), Some(304));
    assert_eq!(
        line_for(12)["failed_deliveries"],
        3,
        "the interrupted attempt should count"
    );
    assert_eq!(line_for(32)["transaction"], "XID:7:67:62");
    assert_eq!(
        line_for(33)["body"]["text"].as_str().map(str::len),
        Some(9_004)
    );
    assert!(
        lines.iter().all(|line| line["stored"] != 36),
        "the open transaction should be rolled back"
    );

    let stored = lines
        .iter()
        .map(|line| line["stored"].as_u64().unwrap())
        .collect::<Vec<_>>();
    assert_eq!(
        stored[..5],
        [10, 15, 30, 35, 11],
        "messages should be grouped by queue"
    );
}

#[test]
fn inspection_explains_why_each_segment_is_kept_or_obsolete() {
    let files = mixed_store();
    let mut out = Vec::new();
    explain(&as_dyn(&files), Path::new(DIRECTORY), &mut out).unwrap();
    let text = String::from_utf8(out).unwrap();
    for path in segments(&files, DIRECTORY) {
        let name = path.file_name().unwrap().to_string_lossy();
        let (_, rest) = text
            .split_once(&format!("{name}  "))
            .unwrap_or_else(|| panic!("{name}: {text}"));
        let reason = rest.lines().nth(1).unwrap_or_default();
        assert!(
            reason.starts_with("  kept: ") || reason.starts_with("  obsolete: "),
            "{name}: {text}"
        );
    }

    for part in [
        "live messages of queue://orders",
        "of prepared transactions",
        "active segment",
        "2 large messages",
        "the first is message 10",
    ] {
        assert!(text.contains(part), "{part}: {text}");
    }
}

#[test]
fn repair_of_an_intact_store_copies_all_messages_and_state() {
    let files = mixed_store();
    let (report, recovered) = repair_and_recover(&files);
    assert_eq!(
        (&*report.lost, &*report.notes),
        (&[] as &[Finding], &[] as &[Finding])
    );
    assert_eq!(report.messages, 20);
    let (expected, messages) = recover_and_load(&files, DIRECTORY);
    assert_eq!(format!("{recovered:?}"), format!("{expected:?}"));
    assert_eq!(recover_and_load(&files, DEST).1, messages);
    assert_eq!(expected.prepared.len(), 1);
}

#[test]
fn torn_tail_is_not_reported_as_corruption() {
    let mut torn = 0;
    for seed in 0..10 {
        let files = SimFileSystem::new();
        let store = open(&files, DIRECTORY).unwrap();
        (1..=20).for_each(|stored| send(&store, stored));
        files.crash_at(files.operations() + 1, seed);
        let batch: Vec<_> = (21..=23).map(|stored| append(stored, 300, None)).collect();
        store.write(batch.into(), Completion::new(|_| ()));
        store.step();
        let files = kill(store, &files);
        let verification = verify(&as_dyn(&files), Path::new(DIRECTORY)).unwrap();
        assert_eq!(verification.findings, [], "seed {seed}");
        torn += u32::from(verification.torn.is_some());
        let (report, recovered) = repair_and_recover(&files);
        assert_eq!(report.lost, [], "seed {seed}");
        assert_eq!(
            report.notes,
            Vec::from_iter(verification.torn),
            "seed {seed}"
        );
        assert_eq!(
            stored_ids(&recovered),
            stored_ids(&recover_and_load(&files, DIRECTORY).0),
            "seed {seed}"
        );
    }
    assert!(torn > 2, "only {torn} seeds produced a torn write");
}

#[test]
fn inspecting_a_locked_directory_fails_with_an_error_that_names_the_lock_holder() {
    let files = SimFileSystem::new();
    let store = open(&files, DIRECTORY).unwrap();
    let error = verify(&as_dyn(&files), Path::new(DIRECTORY))
        .unwrap_err()
        .to_string();
    assert!(error.contains("is in use: locked by process"), "{error}");
    let error = repair(&as_dyn(&files), Path::new(DIRECTORY), Path::new(DEST)).unwrap_err();
    assert!(
        matches!(error, InspectError::Open(OpenError::Locked { .. })),
        "{error}"
    );
    drop(store);
}

#[test]
fn inspection_tools_reject_an_invalid_source_or_target_directory() {
    let files = mixed_store();
    let no_journal = verify(&as_dyn(&files), Path::new("data"))
        .unwrap_err()
        .to_string();
    assert!(
        no_journal.contains("expected `<data_directory>/<broker name>`"),
        "{no_journal}"
    );
    assert_eq!(
        files
            .paths()
            .iter()
            .filter(|path| path.ends_with("data/lock"))
            .count(),
        0
    );

    let into_itself =
        repair(&as_dyn(&files), Path::new(DIRECTORY), Path::new(DIRECTORY)).unwrap_err();
    assert!(
        matches!(into_itself, InspectError::Overlap { .. }),
        "{into_itself}"
    );
}

#[test]
fn shared_bodies_survive_compaction_and_repair() {
    let files = SimFileSystem::new();
    let store = open(&files, DIRECTORY).unwrap();
    let queues = ["a", "b", "c"].map(|name| Destination::queue(name).unwrap());
    let recipients = queues.clone().map(|queue| Addressee {
        header: Some(queue.clone()),
        ..Addressee::queue(queue)
    });
    let (inline, large) = (message(1, 300), message(4, 5_000));
    for (stored, message) in [(1, &inline), (4, &large)] {
        let (recipients, message) = (recipients.clone().into(), Arc::clone(message));
        let (stored, reason) = (StoredId(stored), EnqueueReason::Sent);
        run(
            &store,
            vec![StoreOperation::Append {
                stored,
                recipients,
                reason,
                message,
                transaction: None,
                delivery_time: None,
            }],
        );
    }
    // The record and the large file are named after the first recipient, which no longer needs
    // them.
    run(&store, vec![StoreOperation::RemoveQueue(queues[0].clone())]);
    let first_segment = segments(&files, DIRECTORY).remove(0);
    for stored in 10..30 {
        send(&store, stored);
        acknowledge(&store, stored);
        store.housekeep();
        store.compact();
        store.step();
    }
    store.checkpoint().unwrap();
    assert!(
        !segments(&files, DIRECTORY).contains(&first_segment),
        "the records should have been relocated"
    );
    let files = kill(store, &files);

    let (_, lines) = run_dump(&files);
    let headers: Vec<_> = lines
        .iter()
        .map(|line| line["headers"]["destination"].as_str().unwrap())
        .collect();
    assert_eq!(
        headers,
        ["queue://b", "queue://b", "queue://c", "queue://c"]
    );
    assert_eq!(repair_and_recover(&files).0.lost, []);
    let copies = queues[1..]
        .iter()
        .flat_map(|queue| [&inline, &large].map(|it| readdress(it, Some(queue))));
    assert_eq!(recover_and_load(&files, DEST).1, Vec::from_iter(copies));
    let is_large = |path: &&PathBuf| {
        path.starts_with(DEST) && path.extension().is_some_and(|it| it == "large")
    };
    assert_eq!(files.paths().iter().filter(is_large).count(), 1);
}
