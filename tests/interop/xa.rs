//! Tests XA recovery by killing the broker during a Bitronix two-phase commit. See
//! `java/activemq5/BitronixRecovery.java`.

use std::io::{BufRead, BufReader, Write};
use std::process::{Command, Stdio};

use corriere_tests::java::command;
use corriere_tests::process::KillOnDrop;

/// Starts `command`, and returns the process and the lines of its output.
fn spawn(command: &mut Command) -> (KillOnDrop, impl Iterator<Item = String> + use<>) {
    let mut process = KillOnDrop(
        command
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap(),
    );
    let output = BufReader::new(process.0.stdout.take().unwrap());
    (process, output.lines().map(Result::unwrap))
}

/// Runs `BitronixRecovery`, restarting the broker on request, and asserts that no branch stays in
/// doubt. The `broker` command must take a data directory as its argument and print its URL.
fn assert_recovers(mut broker: Command) {
    let directory = tempfile::tempdir().unwrap();
    broker.arg(directory.path().join("broker"));
    let (mut manager, lines) = spawn(&mut command("BitronixRecovery", &[directory.path()]));
    let (mut running, mut results) = (None, Vec::new());
    for line in lines {
        if line == "restart" {
            drop(running.take());
            let (_, output) = running.insert(spawn(&mut broker));
            writeln!(
                manager.0.stdin.as_mut().unwrap(),
                "{}",
                output.next().unwrap()
            )
            .unwrap();
        } else {
            results.push(line);
        }
    }

    let expected = [
        "before prepare: 0 in doubt, 0 after recovery, in=1, out=0",
        "between the phases: 2 in doubt, 0 after recovery, in=0, out=1",
    ];
    assert_eq!(results, expected);
}

#[test]
#[ignore = "needs Java, ActiveMQ and Bitronix; run `cargo xtask release-check slow`"]
fn bitronix_recovers_after_corriere_is_killed() {
    assert_recovers(Command::new(env!("CARGO_BIN_EXE_chaos_broker")));
}

#[test]
#[ignore = "needs Java, ActiveMQ and Bitronix; run `cargo xtask release-check slow`"]
fn bitronix_recovers_after_activemq_is_killed() {
    assert_recovers(command("PersistentBroker", &[""; 0]));
}
