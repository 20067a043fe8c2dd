//! Tests of `corriere backup` and `corriere restore` with a single broker.

use std::fs::{self, File};
use std::net::TcpListener;

use corriere_core::{ConnectionFactory, Destination, Message, SendOptions, Xid};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use crate::support::{Server, corriere, finish, wait_until};

#[tokio::test(flavor = "multi_thread")]
async fn backup_keeps_the_prepared_branch_that_an_export_reports_as_omitted() {
    let directory = tempfile::tempdir().unwrap();
    fs::write(
        directory.path().join("small.toml"),
        "[broker]\nstore = { max_file_length = '256KiB' }",
    )
    .unwrap();
    let server = Server::start(directory.path(), "--config small.toml");
    server.run("send orders early", 0);
    let factory = ConnectionFactory::from_url(&server.url).unwrap();
    let session = factory
        .create_connection()
        .await
        .unwrap()
        .create_xa_session()
        .await
        .unwrap();
    let (xid, orders) = (
        Xid {
            format: 1,
            global: "a".into(),
            branch: "x".into(),
        },
        Destination::queue("orders"),
    );
    session.start(&xid).await.unwrap();
    session
        .send(
            &orders.unwrap(),
            &Message::from_text("prepared"),
            &SendOptions::default(),
        )
        .await
        .unwrap();
    session.end(&xid).await.unwrap();
    session.prepare(&xid).await.unwrap();
    assert!(
        server
            .run("export export.jsonl", 1)
            .contains("1 prepared XA branch(es)")
    );

    let piped = server.command("backup -").output().unwrap();
    assert!(
        piped.status.success(),
        "{}",
        String::from_utf8_lossy(&piped.stderr)
    );
    fs::write(directory.path().join("piped"), piped.stdout).unwrap();
    server.run("send orders too-late", 0);
    assert!(server.run("restore piped --yes", 2).contains("is in use"));
    assert!(
        server
            .run("restore piped --yes --data data/local", 2)
            .contains("pass its parent")
    );
    let log = server.terminate();
    assert!(log.contains("/backup"), "{log}");

    let restore =
        |arguments: &str, code| finish(&mut corriere(directory.path(), arguments), "", code);
    assert!(restore("restore piped", 2).contains("pass --yes"));
    fs::remove_file(directory.path().join("data/local/kr-store/state")).unwrap();
    assert!(restore("restore piped", 2).contains("pass --yes"));
    assert!(restore("restore export.jsonl --yes", 2).contains("not a backup"));
    let input = File::open(directory.path().join("piped")).unwrap();
    let restored = corriere(directory.path(), "restore - --yes")
        .stdin(input)
        .output()
        .unwrap();
    assert!(
        restored.status.success(),
        "{}",
        String::from_utf8_lossy(&restored.stderr)
    );

    let server = Server::start(directory.path(), "--config small.toml");
    server.run(&format!("transactions commit {xid} --yes"), 0);
    let messages = server.run("browse orders", 0);
    assert!(
        messages.contains("early") && messages.contains("prepared"),
        "{messages}"
    );
    assert!(!messages.contains("too-late"), "{messages}");

    let in_memory = Server::start(directory.path(), "--in-memory");
    assert!(
        in_memory
            .run("backup piped --yes", 2)
            .contains("corriere export")
    );
    assert!(
        in_memory
            .run("import export.jsonl", 0)
            .contains("Imported 1 message(s)")
    );
}

#[test]
fn interrupted_backup_leaves_only_the_earlier_backup() {
    let directory = tempfile::tempdir().unwrap();
    let earlier = directory.path().join("earlier");
    fs::write(&earlier, "contents").unwrap();
    let file_count = || fs::read_dir(directory.path()).unwrap().count();
    // Nothing answers on this port, so the backup waits with its temporary file open.
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let arguments = format!(
        "backup earlier --yes --admin {}",
        listener.local_addr().unwrap()
    );
    for signal in [Signal::SIGINT, Signal::SIGTERM] {
        let process = corriere(directory.path(), &arguments).spawn().unwrap();
        wait_until(|| file_count() == 2);
        kill(Pid::from_raw(process.id().cast_signed()), signal).unwrap();
        let output = process.wait_with_output().unwrap();
        assert_eq!(output.status.code(), Some(2), "{signal}: {output:?}");
        assert_eq!(file_count(), 1, "{signal}");
        assert_eq!(fs::read_to_string(&earlier).unwrap(), "contents");
    }
}
