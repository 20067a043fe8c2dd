//! Tests of the broker's startup, configuration and shutdown.

use std::io::Write;
use std::net::Shutdown;
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;

use nix::sys::signal::Signal;
use serde_json::Value;
use tempfile::tempdir;

use crate::support::{Server, corriere, finish};

#[test]
fn broker_persists_messages_by_default_and_stops_cleanly_on_sigterm() {
    let directory = tempdir().unwrap();
    Server::start(directory.path(), "").run("send orders before-kill", 0);
    let server = Server::start(directory.path(), "");
    assert_eq!(server.run("receive orders", 0), "before-kill\n");
    let log: Vec<Value> = server
        .terminate()
        .lines()
        .map(|line| serde_json::from_str(line).unwrap())
        .collect();
    assert_eq!(log.last().unwrap()["message"], "broker `local` stopped");

    for line in &log {
        let message = line["message"].as_str().unwrap();
        assert!(
            !message.contains("application") && !message.contains("listener"),
            "{message}"
        );
    }

    let report = finish(
        &mut corriere(directory.path(), "store verify data/local"),
        "",
        0,
    );
    assert!(report.contains(" 0 live messages"), "{report}");
}

#[test]
#[cfg(feature = "sqlite")]
fn broker_recovers_messages_from_a_database_after_it_was_killed() {
    let directory = tempdir().unwrap();
    let config = "[broker.store]\nurl = 'sqlite:broker.db'\nlease_duration = '1s'";
    std::fs::write(directory.path().join("sql.toml"), config).unwrap();
    Server::start(directory.path(), "--config sql.toml").run("send orders before-kill", 0);
    let server = Server::start(directory.path(), "--config sql.toml --data elsewhere");
    assert_eq!(server.run("receive orders", 0), "before-kill\n");
}

#[test]
fn broker_starts_serves_and_stops_while_its_log_is_blocked() {
    let directory = tempdir().unwrap();
    let (mut log, _unread) = UnixStream::pair().unwrap();
    log.set_nonblocking(true).unwrap();
    assert!(
        (0..1_000_000).any(|_| log.write(&[0; 64]).is_err()),
        "the socket should fill up"
    );
    log.set_nonblocking(false).unwrap();
    let server = Server::start_with_log(directory.path(), "--in-memory", OwnedFd::from(log).into());
    server.run("send orders unlogged", 0);
    assert_eq!(server.run("receive orders", 0), "unlogged\n");
    server.terminate();
}

#[test]
fn config_precedence_is_command_line_then_file_then_defaults() {
    let directory = tempdir().unwrap();
    let check = |options: &str| {
        finish(
            &mut corriere(directory.path(), &format!("check {options}")),
            "",
            0,
        )
    };
    std::fs::write(
        directory.path().join("config.toml"),
        "[broker]\nlisten = ['tcp://127.0.0.1:7001']",
    )
    .unwrap();
    std::fs::write(
        directory.path().join("data.toml"),
        "[broker]\ndata_directory = 'old'",
    )
    .unwrap();
    for (options, expected) in [
        ("", "tcp://127.0.0.1:61616"),
        ("", "127.0.0.1:8161"),
        ("--config config.toml", ":7001"),
        (
            "--config config.toml --listen tcp://127.0.0.1:7002",
            ":7002",
        ),
        ("--config data.toml --data /srv/messages", "/srv/messages"),
    ] {
        assert!(check(options).contains(expected), "{}", check(options));
    }
    assert!(!directory.path().join("data").exists());
}

#[test]
fn sighup_does_not_stop_a_broker_that_has_no_files_to_reload() {
    let directory = tempdir().unwrap();
    let server = Server::start(directory.path(), "--in-memory");
    server.signal(Signal::SIGHUP);
    server.run("queues", 0);
    server.terminate();
}

#[test]
fn user_added_with_the_user_command_can_log_in() {
    let directory = tempdir().unwrap();
    let user = |arguments: &str, input| {
        finish(
            &mut corriere(directory.path(), &format!("user {arguments}")),
            input,
            0,
        )
    };
    user("add ada --group admins", "old secret\n");
    user("add bob", "bob's secret\n");
    user("passwd ada", "new secret\n");
    user("remove bob --yes", "");
    assert_eq!(user("list", ""), "NAME  GROUPS\nada   admins\n");

    std::fs::write(
        directory.path().join("broker.toml"),
        "[broker]\nusers_file = 'users.toml'",
    )
    .unwrap();
    let server = Server::start(directory.path(), "--in-memory --config broker.toml");
    assert!(server.run("queues", 2).contains("pass --user"));
    assert!(
        finish(server.command("queues").env("CORRIERE_TOKEN", "x"), "", 2).contains("is invalid")
    );
    for command in [
        "send orders hello",
        &format!("perf -n 100 --url {}", server.url),
    ] {
        for (password, code) in [("new secret", 0), ("old secret", 2)] {
            finish(
                server
                    .command(command)
                    .args(["--user", "ada"])
                    .env("CORRIERE_PASSWORD", password),
                "",
                code,
            );
        }
    }
    let queues = finish(
        server
            .command("queues --user ada")
            .env("CORRIERE_PASSWORD", "new secret"),
        "",
        0,
    );
    assert!(
        queues.contains("orders") && !queues.contains("perf"),
        "{queues}"
    );
}

#[test]
fn shell_completion_script_lists_the_subcommands() {
    assert!(
        finish(&mut corriere(".".as_ref(), "completions bash"), "", 0).contains("subscriptions")
    );
}

#[test]
fn command_whose_output_is_closed_fails_without_a_message() {
    // Closing a pipe would be a race, because a process that another test is starting holds a copy
    // of it.
    let (output, _reader) = UnixStream::pair().unwrap();
    output.shutdown(Shutdown::Write).unwrap();
    let directory = tempdir().unwrap();
    assert_eq!(
        finish(
            corriere(directory.path(), "check").stdout(OwnedFd::from(output)),
            "",
            2
        ),
        ""
    );
}

#[test]
fn user_add_accepts_a_comma_separated_list_of_groups() {
    let directory = tempdir().unwrap();
    finish(
        &mut corriere(directory.path(), "user add ada --group shop,monitors"),
        "secret\n",
        0,
    );
    let users = finish(&mut corriere(directory.path(), "user list --json"), "", 0);
    assert!(
        users.contains(r#""shop""#) && users.contains(r#""monitors""#),
        "{users}"
    );
}
