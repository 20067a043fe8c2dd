//! Follows the runbook for a single broker with a damaged store.

use std::fs::{self, OpenOptions};
use std::os::unix::fs::FileExt;
use std::path::Path;

use crate::support::{Server, corriere, finish};

/// Flips a bit in each copy of `text`, in place.
fn damage(file: &Path, text: &str) {
    let (contents, file) = (fs::read(file).unwrap(), OpenOptions::new().write(true).open(file).unwrap());
    let copies = contents.windows(text.len()).enumerate().filter(|(_, it)| *it == text.as_bytes());
    let flipped = copies.map(|(offset, it)| file.write_all_at(&[it[0] ^ 1], offset as u64).unwrap());
    assert!(flipped.count() > 0, "{text} was not found");
}

#[test]
fn rescue_tools_keep_everything_but_the_damaged_message() {
    let directory = tempfile::tempdir().unwrap();
    let root = directory.path();
    fs::write(root.join("small.toml"), "[broker]\nstore = { max_file_length = '256KiB' }").unwrap();
    let start = || Server::start(root, "--config small.toml");
    let offline = |arguments: &str, code| finish(&mut corriere(root, arguments), "", code);
    let assert_others_remain = |server: &Server| {
        let messages = server.run("browse orders", 0);
        assert!(messages.contains("first") && messages.contains("third"), "{messages}");
        assert!(!messages.contains("econd"), "{messages}");
    };
    let server = start();
    for body in ["first", "second", "third"] {
        server.run(&format!("send orders {body}"), 0);
    }
    server.terminate();
    let server = start();
    server.run("backup good.backup", 0);
    let good = fs::read(root.join("good.backup")).unwrap();
    damage(&root.join("data/local/journal/0000000000000000.journal"), "second");

    assert!(server.run("backup good.backup --yes", 2).contains("backup abandoned"));
    assert!(fs::read(root.join("good.backup")).unwrap() == good);
    let exported = server.run("export rescue.jsonl", 1);
    assert!(exported.contains("Exported 2 message(s)"), "{exported}");
    assert!(exported.contains("1 unreadable message(s) of queue://orders"), "{exported}");
    let log = server.terminate();
    assert!(log.contains("backup abandoned") && log.contains("checksum mismatch"), "{log}");

    damage(&root.join("data/local/kr-store/state"), "queue://orders");
    assert!(offline("store repair data/local data/repaired", 1).contains("2 live messages recovered"));
    fs::rename(root.join("data/local"), root.join("data/damaged")).unwrap();
    fs::rename(root.join("data/repaired"), root.join("data/local")).unwrap();
    let server = start();
    assert_others_remain(&server);
    server.run("backup new.backup", 0);
    server.run("purge orders --yes", 0);
    assert!(server.run("import rescue.jsonl", 0).contains("Imported 2 message(s)"));
    server.terminate();

    damage(&root.join("good.backup"), "second");
    assert!(offline("restore good.backup --yes", 2).contains("checksum mismatch"));
    fs::remove_dir_all(root.join("data/local")).unwrap();
    assert!(offline("store repair good.backup data/local", 1).contains("2 live messages recovered"));
    assert_others_remain(&start());
}
