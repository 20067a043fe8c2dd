//! Follows the runbook for a single broker with a damaged store.

use std::collections::BTreeSet;
use std::fs::{self, OpenOptions};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::time::SystemTime;

use serde_json::{Value, json};

use crate::support::{Server, corriere, finish};

/// Flips a bit in each copy of `text`, in place.
fn damage(file: &Path, text: &str) {
    let (contents, file) = (
        fs::read(file).unwrap(),
        OpenOptions::new().write(true).open(file).unwrap(),
    );
    let copies = contents
        .windows(text.len())
        .enumerate()
        .filter(|(_, it)| *it == text.as_bytes());
    let flipped =
        copies.map(|(offset, it)| file.write_all_at(&[it[0] ^ 1], offset as u64).unwrap());
    assert!(flipped.count() > 0, "{text} was not found");
}

#[test]
fn rescue_tools_keep_everything_but_the_damaged_message() {
    let directory = tempfile::tempdir().unwrap();
    let root = directory.path();
    fs::write(
        root.join("small.toml"),
        "[broker]\nstore = { max_file_length = '256KiB' }",
    )
    .unwrap();
    let start = || Server::start(root, "--config small.toml");
    let offline = |arguments: &str, code| finish(&mut corriere(root, arguments), "", code);
    let assert_others_remain = |server: &Server| {
        let messages = server.run("browse orders", 0);
        assert!(
            messages.contains("first") && messages.contains("third"),
            "{messages}"
        );
        assert!(!messages.contains("econd"), "{messages}");
    };
    let server = start();
    for body in ["first", "second", "third"] {
        server.run(&format!("send orders {body}"), 0);
    }
    server.terminate();
    let server = start();
    server.run("backup good.backup", 0);
    server.run("export good.jsonl", 0);
    let good_export = fs::read(root.join("good.jsonl")).unwrap();
    server.terminate();
    let server = start();
    let good = fs::read(root.join("good.backup")).unwrap();
    damage(
        &root.join("data/local/journal/0000000000000000.journal"),
        "second",
    );

    assert!(
        server
            .run("backup good.backup --yes", 2)
            .contains("backup abandoned")
    );
    assert!(fs::read(root.join("good.backup")).unwrap() == good);
    let exported = server.run("export rescue.jsonl", 1);
    assert!(exported.contains("Exported 2 message(s)"), "{exported}");
    assert!(
        exported.contains("1 unreadable message(s) of queue://orders"),
        "{exported}"
    );
    assert!(
        server
            .run("export good.jsonl --yes", 1)
            .contains("to good.jsonl.partial-1.")
    );
    assert!(fs::read(root.join("good.jsonl")).unwrap() == good_export);
    let log = server.terminate();
    assert!(
        log.contains("backup abandoned") && log.contains("checksum mismatch"),
        "{log}"
    );

    damage(&root.join("data/local/kr-store/state"), "queue://orders");
    assert!(
        offline("store repair data/local data/repaired", 1).contains("2 live messages recovered")
    );
    fs::rename(root.join("data/local"), root.join("data/damaged")).unwrap();
    fs::rename(root.join("data/repaired"), root.join("data/local")).unwrap();
    let server = start();
    assert_others_remain(&server);
    server.run("backup new.backup", 0);
    server.run("purge orders --yes", 0);
    let imported = server.run("import rescue.jsonl.partial-1", 0);
    assert!(
        imported.contains("Imported 2 message(s)") && imported.contains("lacks 1"),
        "{imported}"
    );
    server.terminate();

    damage(&root.join("good.backup"), "second");
    assert!(offline("restore good.backup --yes", 2).contains("checksum mismatch"));
    fs::remove_dir_all(root.join("data/local")).unwrap();
    assert!(
        offline("store repair good.backup data/local", 1).contains("2 live messages recovered")
    );
    assert_others_remain(&start());
}

/// Runs an export. Returns its records other than the first and the last, and the number of
/// messages that it reports as unreadable.
fn export(server: &Server) -> (Vec<Value>, u64) {
    let output = server.command("export -").output().unwrap();
    let (mut records, mut unreadable) = (Vec::new(), 0);
    for line in str::from_utf8(&output.stdout).unwrap().lines() {
        let record: Value = serde_json::from_str(line).unwrap();
        if let Some(count) = record["unreadable"]["messages"].as_u64() {
            unreadable += count;
        } else if record["header"].is_null() && record["end"].is_null() {
            records.push(record);
        }
    }
    assert_eq!(
        output.status.code(),
        Some(i32::from(unreadable > 0)),
        "{output:?}"
    );
    (records, unreadable)
}

/// The store's own generated test covers the other tools. `CORRIERE_SEED` repeats a run.
#[test]
fn export_keeps_everything_but_the_record_with_a_random_flipped_bit() {
    let now = SystemTime::UNIX_EPOCH.elapsed().unwrap().as_secs();
    let mut random = std::env::var("CORRIERE_SEED").map_or(now, |seed| seed.parse().unwrap());
    println!("CORRIERE_SEED={random}");
    let directory = tempfile::tempdir().unwrap();
    let root = directory.path();
    fs::write(
        root.join("small.toml"),
        "[broker]\nstore = { max_file_length = '256KiB' }",
    )
    .unwrap();
    let start = || Server::start(root, "--config small.toml");
    let definitions = [
        json!({ "header": { "version": 1, "broker": "", "time": 0 } }),
        json!({ "queue": { "name": "held", "paused": true } }),
        json!({ "subscription": {
            "client_id": "shop", "name": "audit", "topic": "news", "no_local": false, "selector": "region IS NULL",
        } }),
        json!({ "end": { "messages": 0 } }),
    ];
    fs::write(
        root.join("in.jsonl"),
        definitions.map(|it| it.to_string()).join("\n"),
    )
    .unwrap();
    let server = start();
    server.run("import in.jsonl", 0);
    for destination in ["orders", "held", "topic://news"] {
        server.run(&format!("send {destination} {} -n 3", "x".repeat(200)), 0);
    }
    server.run(&format!("send orders {}", "y".repeat(70_000)), 0);
    let (expected, _) = export(&server);
    server.terminate();

    let mut files = BTreeSet::from([root.join("data/local/kr-store/state")]);
    files.extend(
        fs::read_dir(root.join("data/local/journal"))
            .unwrap()
            .map(|it| it.unwrap().path()),
    );
    files.retain(|file| !file.to_string_lossy().contains("spare-"));
    assert!(files.len() >= 3, "{files:?}");
    for path in files.iter().cycle().take(6) {
        // An earlier export must not have left the bodies in memory.
        let server = start();
        let contents = fs::read(path).unwrap();
        let used = Vec::from_iter((0..contents.len()).filter(|offset| contents[*offset] != 0));
        random = random
            .wrapping_mul(6_364_136_223_846_793_005)
            .wrapping_add(1);
        let (offset, bit) = (
            used[(random >> 32) as usize % used.len()],
            (random >> 29) & 7,
        );
        println!("{} at {offset}, bit {bit}", path.display());
        let file = OpenOptions::new().write(true).open(path).unwrap();
        file.write_all_at(&[contents[offset] ^ (1 << bit)], offset as u64)
            .unwrap();

        let (found, unreadable) = export(&server);
        let kept = Vec::from_iter(
            expected
                .iter()
                .filter(|record| found.contains(record))
                .cloned(),
        );
        assert!(found == kept, "a record has changed or moved");
        assert!(
            unreadable <= 1 && found.len() as u64 + unreadable == expected.len() as u64,
            "{unreadable}"
        );
        file.write_all_at(&[contents[offset]], offset as u64)
            .unwrap();
        server.terminate();
    }
}
