//! Tests the offline tools on directories with corrupt data, a missing segment or a missing
//! checkpoint.

use super::*;
use crate::tests::short_or_full;

#[test]
fn repair_skips_a_corrupt_record_that_prevents_startup() {
    let files = fifty_messages(false);
    let third = &segments(&files, DIRECTORY)[2];
    files.flip(third, 300, 4);
    let before = journal_checksums(&files);
    let error = open(&files, DIRECTORY).map(drop).unwrap_err().to_string();
    assert!(
        error.starts_with(&format!("{}, offset ", third.display())),
        "{error}"
    );
    assert!(
        error.contains("corriere store repair data/local DEST"),
        "{error}"
    );
    assert_eq!(
        journal_checksums(&files),
        before,
        "the journal should be unchanged"
    );

    let verification = verify(&as_dyn(&files), Path::new(DIRECTORY)).unwrap();
    let [finding] = &*verification.findings else {
        panic!("{verification:?}")
    };
    assert_eq!((&finding.file, finding.offset), (third, Some(0)));
    let dump = dump(&as_dyn(&files), Path::new(DIRECTORY), &mut Vec::new());
    assert!(
        matches!(dump, Err(InspectError::Open(OpenError::Corrupt { .. }))),
        "{dump:?}"
    );

    let (report, recovered) = repair_and_recover(&files);
    let found = stored_ids(&recovered);
    let lost = (1..=50).find(|stored| !found.contains(stored)).unwrap();
    assert_eq!(
        found,
        recovery_order((1..=50).filter(|stored| *stored != lost))
    );
    let [finding] = &*report.lost else {
        panic!("{report:?}")
    };
    assert!(
        finding.description.contains(&format!("message {lost}")),
        "{finding}"
    );
}

/// Recovery does not read journal records that precede the checkpoint. A broker therefore detects
/// corruption in such a record only when it loads the message.
#[test]
fn verify_and_repair_detect_a_corrupt_message_that_precedes_the_checkpoint() {
    let files = fifty_messages(true);
    let third = &segments(&files, DIRECTORY)[2];
    files.flip(third, 300, 4);
    let verification = verify(&as_dyn(&files), Path::new(DIRECTORY)).unwrap();
    assert_eq!(verification.messages, 49);
    let (dump_report, lines) = run_dump(&files);
    assert_eq!((dump_report.messages, dump_report.unreadable), (50, 1));
    let unreadable = lines
        .iter()
        .find(|line| line.get("error").is_some())
        .unwrap();
    let lost = unreadable["stored"].as_u64().unwrap();
    assert!(verification.findings.iter().any(|finding| {
        finding
            .description
            .starts_with(&format!("message {lost} of queue://"))
    }));

    let (report, recovered) = repair_and_recover(&files);
    assert_eq!(
        stored_ids(&recovered),
        recovery_order((1..=50).filter(|stored| *stored != lost))
    );
    let [finding] = &*report.lost else {
        panic!("{report:?}")
    };
    assert_eq!(&finding.file, third);
    assert!(
        finding
            .description
            .starts_with(&format!("message {lost} of queue://")),
        "{finding}"
    );
}

/// A truncated segment must be reported as corruption. It cannot result from a torn write, because
/// a segment's full length is fsynced before any record is written to it.
#[test]
fn truncated_last_segment_is_reported_with_or_without_checkpoint() {
    for length in [0, 511, 2_048] {
        let files = fifty_messages(false);
        let last = segments(&files, DIRECTORY).pop().unwrap();
        files.truncate(&last, length);
        let error = open(&files, DIRECTORY).map(drop).unwrap_err().to_string();
        assert!(
            error.starts_with(&format!(
                "{}, offset {length}: invalid segment length of {length} bytes",
                last.display()
            )),
            "{error}"
        );
        for _ in 0..2 {
            let verification = verify(&as_dyn(&files), Path::new(DIRECTORY)).unwrap();
            let named = verification
                .findings
                .iter()
                .filter(|finding| finding.file == last);
            assert_eq!(named.count(), 1, "{verification:?}");
            if files.paths().contains(&file("kr-store/state")) {
                files.remove_now(file("kr-store/state"));
            }
        }
        let (report, recovered) = repair_and_recover(&files);
        assert!(stored_ids(&recovered).len() >= 40);
        assert!(
            report.lost.iter().any(|finding| finding.file == last),
            "{report:?}"
        );
    }
}

#[test]
fn repair_after_a_bit_flip_loses_at_most_one_message_and_reports_the_loss() {
    for checkpoint in [false, true] {
        let files = fifty_messages(checkpoint);
        let live = segments(&files, DIRECTORY);
        for offset in (0..live.len() as u64 * SEGMENT_BYTES).step_by(short_or_full(4_093, 1_021)) {
            let files = files.crash(CrashMode::Process);
            files.flip(
                &live[(offset / SEGMENT_BYTES) as usize],
                offset % SEGMENT_BYTES,
                (offset % 8) as u8,
            );
            let report = repair(&as_dyn(&files), Path::new(DIRECTORY), Path::new(DEST)).unwrap();
            let found = stored_ids(&recover_and_load(&files, DEST).0);
            let lost = (1..=50)
                .filter(|stored| !found.contains(stored))
                .collect::<Vec<_>>();
            assert_eq!(
                found,
                recovery_order((1..=50).filter(|stored| !lost.contains(stored))),
                "at {offset:#x}"
            );
            // Corruption in the last batch looks like a torn write, so it may be reported as a
            // note.
            let reported = report.lost.len() + report.notes.len();
            assert!(
                lost.len() <= 1 && (lost.is_empty() || reported > 0),
                "at {offset:#x}: {lost:?}, {report:?}"
            );
        }
    }
}

#[test]
fn repair_reports_a_missing_segment_and_salvages_the_other_segments() {
    for checkpoint in [false, true] {
        let files = fifty_messages(checkpoint);
        let third = segments(&files, DIRECTORY)[2].clone();
        files.remove_now(&third);
        let before = journal_checksums(&files);
        let error = open(&files, DIRECTORY).map(drop).unwrap_err().to_string();
        assert!(
            error.starts_with(&format!("{}: file is missing", third.display())),
            "{error}"
        );
        assert_eq!(
            journal_checksums(&files),
            before,
            "the journal should be unchanged"
        );
        let verification = verify(&as_dyn(&files), Path::new(DIRECTORY)).unwrap();
        assert!(
            verification
                .findings
                .iter()
                .any(|finding| finding.file == third),
            "{verification:?}"
        );

        let (report, recovered) = repair_and_recover(&files);
        let found = stored_ids(&recovered);
        let lost = (1..=50)
            .filter(|stored| !found.contains(stored))
            .collect::<Vec<_>>();
        assert_eq!(
            found,
            recovery_order((1..=50).filter(|stored| !lost.contains(stored)))
        );
        assert!((4..=12).contains(&lost.len()), "{lost:?}");
        assert!(
            report.lost.iter().any(|finding| finding.file == third),
            "{report:?}"
        );
    }
}

/// In this test, one live message keeps the first segment on disk. The other messages in that
/// segment were acknowledged, but their ack records were in segments that have since been
/// reclaimed.
#[test]
fn repair_restores_live_messages_when_checkpoint_is_missing() {
    let files = SimFileSystem::new();
    let store = open(&files, DIRECTORY).unwrap();
    (1..=8).for_each(|stored| send(&store, stored));
    let mut stored = 8;
    for acknowledged in 2..=40 {
        stored += 1;
        send(&store, stored);
        acknowledge(&store, acknowledged);
        if acknowledged % 10 == 0 {
            store.checkpoint().unwrap();
        }
    }
    (41..=stored).for_each(|stored| acknowledge(&store, stored));
    // A committed message that stays live even if the commit record's segment is reclaimed.
    run(
        &store,
        vec![
            append(100, 10, Some(local())),
            StoreOperation::Commit(local()),
        ],
    );
    store.checkpoint().unwrap();
    store.close().unwrap();
    drop(store);
    let files = files.crash(CrashMode::Process);
    assert!(
        segments(&files, DIRECTORY).len() <= 3,
        "the intermediate segments should be reclaimed"
    );
    assert_eq!(stored_ids(&recover_and_load(&files, DIRECTORY).0), [100, 1]);
    let files = files.crash(CrashMode::Process);

    files.remove_now(file("kr-store/state"));
    let before = journal_checksums(&files);
    let error = open(&files, DIRECTORY).map(drop).unwrap_err().to_string();
    assert!(
        error.starts_with("data/local/kr-store/state: cannot open the journal's checkpoint"),
        "{error}"
    );
    assert!(
        error.contains("corriere store repair data/local DEST"),
        "{error}"
    );
    assert_eq!(
        journal_checksums(&files),
        before,
        "the journal should be unchanged"
    );
    let verification = verify(&as_dyn(&files), Path::new(DIRECTORY)).unwrap();
    assert_eq!(verification.findings.len(), 1, "{verification:?}");
    assert_eq!(verification.findings[0].file, file("kr-store/state"));

    let (report, recovered) = repair_and_recover(&files);
    let found = stored_ids(&recovered);
    assert!(found.contains(&1) && found.contains(&100), "{found:?}");
    let [finding] = &*report.lost else {
        panic!("{report:?}")
    };
    assert!(
        finding
            .description
            .contains("consumed messages may reappear"),
        "{report:?}"
    );
    assert!(recovered.last_id >= StoredId(100));
}

#[test]
fn corrupt_checkpoint_is_treated_as_missing() {
    let files = mixed_store();
    let (expected, _) = recover_and_load(&files, DIRECTORY);
    let files = files.crash(CrashMode::Process);
    let state = file("kr-store/state");
    files.truncate(&state, 100);
    let verification = verify(&as_dyn(&files), Path::new(DIRECTORY)).unwrap();
    assert!(
        verification.findings[0]
            .description
            .contains("the checkpoint"),
        "{verification:?}"
    );

    let (report, recovered) = repair_and_recover(&files);
    let found = stored_ids(&recovered);
    assert!(
        stored_ids(&expected)
            .iter()
            .all(|stored| found.contains(stored)),
        "{found:?}"
    );
    assert_eq!(
        (recovered.prepared.len(), report.lost.len()),
        (1, 1),
        "{report:?}"
    );
}

#[test]
fn repair_restores_the_messages_of_a_transaction_whose_commit_record_is_corrupt() {
    let files = SimFileSystem::new();
    let store = open(&files, DIRECTORY).unwrap();
    (1..=3).for_each(|stored| send(&store, stored));
    run(
        &store,
        vec![
            append(10, 300, Some(local())),
            append(11, 300, Some(local())),
        ],
    );
    let commit = files.contents(file("journal/0000000000000000.journal"));
    run(&store, vec![StoreOperation::Commit(local())]);
    let after = files.contents(file("journal/0000000000000000.journal"));
    let offset = commit
        .iter()
        .zip(&after)
        .position(|(before, after)| before != after)
        .unwrap() as u64;
    (20..=22).for_each(|stored| send(&store, stored));
    let files = kill(store, &files);

    // One flipped bit would be corrected.
    for bit in 0..2 {
        files.flip(
            file("journal/0000000000000000.journal"),
            offset / 512 * 512 + 80,
            bit,
        );
    }

    let (report, recovered) = repair_and_recover(&files);
    assert_eq!(
        stored_ids(&recovered),
        recovery_order([1, 2, 3, 20, 21, 22, 10, 11].into_iter())
    );

    let named = |stored: &str| {
        report
            .notes
            .iter()
            .any(|note| note.description.contains(stored))
    };
    assert!(
        named("message 10 of queue://emails") && named("message 11 of queue://orders"),
        "{report:?}"
    );
}

#[test]
fn repairing_a_randomly_corrupted_store_produces_a_valid_store() {
    let intact = mixed_store();
    let (mut found_nothing, mut lost_something) = (0, 0);
    for seed in 0..40_u64 {
        let files = intact.crash(CrashMode::Process);
        let mut number = seed;
        let mut below = |limit: u64| {
            number = number
                .wrapping_mul(6_364_136_223_846_793_005)
                .wrapping_add(1_442_695_040_888_963_407);
            (number >> 33) % limit
        };
        let damaged = files
            .paths()
            .into_iter()
            .filter(|path| !path.ends_with("lock") && !path.ends_with("format-2"));
        for path in damaged.collect::<Vec<_>>() {
            let length = files.contents(&path).len() as u64;
            match below(8) {
                0 => files.remove_now(&path),
                1 => files.truncate(&path, below(length + 1)),
                2..=5 if length > 0 => {
                    (0..below(40)).for_each(|_| files.flip(&path, below(length), below(8) as u8));
                }
                _ => {}
            }
        }
        let verification = verify(&as_dyn(&files), Path::new(DIRECTORY)).unwrap();
        let report = repair(&as_dyn(&files), Path::new(DIRECTORY), Path::new(DEST)).unwrap();
        let after = verify(&as_dyn(&files), Path::new(DEST)).unwrap();
        assert_eq!(
            (after.findings, after.messages),
            (vec![], report.messages),
            "seed {seed}"
        );
        found_nothing += u32::from(verification.findings.is_empty());
        lost_something += u32::from(!report.lost.is_empty());
        recover_and_load(&files, DEST);
    }

    assert!(
        found_nothing < 10 && lost_something > 20,
        "{found_nothing}, {lost_something}"
    );
}

#[test]
fn store_refuses_to_open_the_output_of_an_interrupted_repair() {
    let intact = mixed_store();
    let before = intact.operations();
    repair(&as_dyn(&intact), Path::new(DIRECTORY), Path::new(DEST)).unwrap();
    let total = intact.operations() - before;
    assert!(total > 4, "{total} operations");

    for interrupted_at in 1..=total {
        let files = mixed_store();
        files.crash_at(files.operations() + interrupted_at, interrupted_at);
        repair(&as_dyn(&files), Path::new(DIRECTORY), Path::new(DEST)).unwrap_err();
        let files = files.crash(CrashMode::Process);
        let survivor = as_dyn(&files);
        if survivor
            .list(Path::new(DEST))
            .is_ok_and(|entries| entries.iter().any(|file| file.name == "unfinished-repair"))
        {
            for error in [
                open(&files, DEST).unwrap_err().to_string(),
                verify(&survivor, Path::new(DEST)).unwrap_err().to_string(),
            ] {
                assert!(error.contains("interrupted repair"), "{error}");
            }
        } else if let Ok(store) = open(&files, DEST) {
            // The repair was interrupted either before it started writing or after it finished.
            let count: usize = store
                .recover()
                .queues
                .iter()
                .map(|queue| queue.messages.len())
                .sum();
            let is_first = interrupted_at <= 5;
            assert!(
                count > 0 || is_first,
                "interrupted at {interrupted_at} of {total}: the store opened with no messages"
            );
        }
    }
}

#[test]
fn repair_rejects_a_target_directory_that_overlaps_the_source() {
    let files = as_dyn(&mixed_store());
    for dest in [DIRECTORY, "data", "data/local/repaired"] {
        let error = repair(&files, Path::new(DIRECTORY), Path::new(dest)).unwrap_err();
        assert!(error.to_string().contains(dest), "{error}");
    }
}

#[test]
fn repair_drops_uncommitted_messages_sent_to_a_removed_subscription() {
    let files = SimFileSystem::new();
    let store = open(&files, DIRECTORY).unwrap();
    let name = corriere_broker_store::SubscriptionName {
        client_id: "c".into(),
        name: "s".into(),
    };
    let topic = Destination::topic("prices").unwrap();
    let create = StoreOperation::CreateSubscription {
        subscription: name.clone(),
        topic: topic.clone(),
        no_local: false,
        selector: None,
        shared: false,
    };
    let publish = StoreOperation::Append {
        stored: StoredId(1),
        recipients: [Addressee::subscription(topic, name.clone())].into(),
        reason: EnqueueReason::Sent,
        message: message(1, 10),
        delivery_time: None,
        transaction: Some(local()),
    };
    run(
        &store,
        vec![create, publish, StoreOperation::RemoveSubscription(name)],
    );
    let files = kill(store, &files);
    files.remove(&file("kr-store/state")).unwrap();
    let repair = || repair(&as_dyn(&files), Path::new(DIRECTORY), Path::new(DEST));
    assert_eq!(repair().unwrap().messages, 0);
    assert_eq!(open(&files, DEST).unwrap().recover().subscriptions, []);
    assert!(matches!(repair(), Err(InspectError::NotEmpty { .. })));
}
