//! Tests of `corriere migrate --drain` against a real ActiveMQ.

use std::io::{BufRead, BufReader, Lines, Write};
use std::net::TcpListener;
use std::path::Path;
use std::process::{Child, ChildStdout, Command, Stdio};

use crate::support::{Server, corriere, finish, wait_until};

const SOURCE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/cli/drain/Backlog.java");
/// ActiveMQ and its dependencies, as named in Debian's `/usr/share/java`.
const JARS: [&str; 11] = [
    "activemq-broker",
    "activemq-client",
    "activemq-kahadb-store",
    "activemq-openwire-legacy",
    "activemq-protobuf",
    "geronimo-j2ee-management-1.1-spec",
    "geronimo-jms_1.1_spec",
    "geronimo-jta-1.2-spec",
    "hawtbuf",
    "slf4j-api",
    "slf4j-nop",
];
const INSTALL_HINT: &str = "`cargo xtask interop` installs Java and ActiveMQ";
const HOUR_MILLIS: u64 = 3_600_000;

/// `Backlog.java`, which is killed with SIGKILL on drop.
struct ActiveMq {
    process: Child,
    lines: Lines<BufReader<ChildStdout>>,
    drain_arguments: String,
}

impl ActiveMq {
    fn start(directory: &Path) -> Self {
        let class_path = JARS
            .map(|jar| format!("/usr/share/java/{jar}.jar"))
            .join(":");
        let mut command = Command::new("java");
        command.args([
            "-Xmx256m",
            "-XX:-UsePerfData",
            "-XX:TieredStopAtLevel=1",
            "-cp",
            &class_path,
            SOURCE,
        ]);
        command
            .arg(directory)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped());
        let mut process = command.spawn().expect(INSTALL_HINT);
        let lines = BufReader::new(process.stdout.take().unwrap()).lines();
        let mut started = Self {
            process,
            lines,
            drain_arguments: String::new(),
        };
        started.drain_arguments = format!("migrate --drain {} --yes", started.read_line());
        started
    }

    fn read_line(&mut self) -> String {
        self.lines
            .next()
            .expect("the Java program has failed, see above")
            .unwrap()
    }

    fn execute(&mut self, command: &str) {
        writeln!(self.process.stdin.as_mut().unwrap(), "{command}").unwrap();
        assert_eq!(self.read_line(), "done");
    }
}

impl Drop for ActiveMq {
    fn drop(&mut self) {
        _ = self.process.kill();
        _ = self.process.wait();
    }
}

#[test]
#[ignore = "needs Java and ActiveMQ"]
fn drain_moves_each_message_once_although_the_command_and_both_brokers_are_killed() {
    let [source, target] = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let (mut activemq, server) = (
        ActiveMq::start(source.path()),
        Server::start(target.path(), ""),
    );
    activemq.execute("fill");
    // ActiveMQ keeps a job and a subscription's batch that Corriere has stored, and then stalls in
    // a queue's batch.
    activemq.execute("sabotage");
    let mut drain = server.command(&activemq.drain_arguments);
    let mut drain = drain
        .stdout(Stdio::inherit())
        .stderr(Stdio::inherit())
        .spawn()
        .unwrap();
    let (sender, outcome) = std::sync::mpsc::channel();
    std::thread::spawn(move || {
        let line = activemq.read_line();
        _ = sender.send((line, activemq));
    });
    let stalled = outcome.recv_timeout(std::time::Duration::from_secs(120));
    drain.kill().unwrap();
    drain.wait().unwrap();
    assert_eq!(stalled.unwrap().0, "stalled");
    drop(server);

    let (mut activemq, server) = (
        ActiveMq::start(source.path()),
        Server::start(target.path(), ""),
    );
    activemq.execute("obstruct");
    let report = server.run(&activemq.drain_arguments, 1);
    for (source, reason) in [
        ("queue://busy", "active consumers"),
        ("queue://secret", "not authorized"),
        ("queue://odd.*", "the name is a wildcard"),
        (
            "subscription AT_LEAST_ONCE:sensors of device",
            "an MQTT client",
        ),
        (
            "subscription europe of billing",
            "the subscriber is connected",
        ),
        ("subscription cut of device", "not valid Unicode"),
        ("XA transactions", "1 prepared"),
        ("scheduled messages", "1 job(s)"),
    ] {
        assert!(
            report
                .lines()
                .any(|line| line.contains(source) && line.contains(reason)),
            "{source}: {report}"
        );
    }
    activemq.execute("release");
    let report = server.run(&activemq.drain_arguments, 0);
    assert!(
        report.contains("AT_LEAST_ONCE:sensors of device is empty, and was not created"),
        "{report}"
    );
    let report = server.run(&format!("{} --json", activemq.drain_arguments), 0);
    assert_eq!(report.lines().next(), Some("[]"));
    let report = server.run(&format!("{} --queue misspelt", activemq.drain_arguments), 2);
    assert!(report.contains("no such queue"), "{report}");
    // The first pass finds nothing to move, but turns this message into a dead letter.
    activemq.execute("expire");
    server.run(&activemq.drain_arguments, 0);
    // ActiveMQ delivers a job that Corriere already has. The delivery leaves ActiveMQ, but only the
    // job remains.
    activemq.execute("race");
    let report = server.run(&activemq.drain_arguments, 0);
    assert!(report.contains("queue://raced"), "{report}");
    assert_eq!(server.json("browse raced"), serde_json::json!([]));
    assert_eq!(
        server
            .json("scheduled browse raced")
            .as_array()
            .unwrap()
            .len(),
        1
    );
    activemq.execute(&format!("verify {}", server.url));

    assert!(server.run("browse prepared", 0).contains("in doubt"));
    server.run("retry ActiveMQ.DLQ --yes", 0);
    wait_until(|| server.run("browse failing", 0).contains("poison"));
    for (queue, deliveries, delay) in [
        ("reminders", "0", HOUR_MILLIS),
        ("repeats", "1", 2 * HOUR_MILLIS),
    ] {
        let jobs = server.json(&format!("scheduled browse {queue}"));
        assert_eq!(jobs.as_array().unwrap().len(), 1, "{jobs}");
        let job = &jobs[0]["message"];
        assert_eq!(
            job["properties"]["scheduledDeliveries"]["long"], deliveries,
            "{job}"
        );
        let due: u64 = job["properties"]["scheduledNextTime"]["long"]
            .as_str()
            .unwrap()
            .parse()
            .unwrap();
        let planned = job["timestamp"].as_u64().unwrap() + delay;
        assert!((planned..planned + 120_000).contains(&due), "{job}");
    }
}

#[test]
fn drain_refuses_corriere_as_its_source() {
    let directory = tempfile::tempdir().unwrap();
    let server = Server::start(directory.path(), "");
    let report = server.run(&format!("migrate --drain {} --yes", server.url), 2);
    assert!(
        report.contains("the broker is Corriere, not ActiveMQ"),
        "{report}"
    );
}

#[test]
fn drain_warns_of_duplicates_before_it_asks_to_continue() {
    let directory = tempfile::tempdir().unwrap();
    let server = Server::start(directory.path(), "");
    let drain = format!("migrate --drain {}", server.url);
    assert!(!server.run(&drain, 2).contains("Corriere is not empty"));
    server.run("send orders first", 0);
    let report = server.run(&drain, 2);
    assert!(
        report.starts_with("warning: Corriere is not empty") && report.contains("pass --yes"),
        "{report}"
    );
}

#[test]
fn drain_says_what_it_never_moves_before_it_asks_to_continue() {
    let directory = tempfile::tempdir().unwrap();
    let server = Server::start(directory.path(), "");
    let report = server.run(&format!("migrate --drain {}", server.url), 2);
    for expected in [
        "does not move retained messages",
        "MQTT sessions",
        "pass --yes",
    ] {
        assert!(report.contains(expected), "{report}");
    }
}

#[test]
fn drain_refuses_a_target_without_a_store() {
    let directory = tempfile::tempdir().unwrap();
    let server = Server::start(directory.path(), "--in-memory");
    let report = server.run(&format!("migrate --drain {} --yes", server.url), 2);
    assert!(
        report.contains("the drain needs a Corriere broker with `broker.data_directory`"),
        "{report}"
    );
}

#[cfg(feature = "sqlite")]
#[test]
fn drain_accepts_a_target_with_a_database() {
    let directory = tempfile::tempdir().unwrap();
    std::fs::write(
        directory.path().join("broker.toml"),
        "[broker.store]\nurl = 'sqlite:broker.db'",
    )
    .unwrap();
    let server = Server::start(directory.path(), "--config broker.toml");
    // The source is checked after the target.
    let report = server.run(&format!("migrate --drain {} --yes", server.url), 2);
    assert!(
        report.contains("the broker is Corriere, not ActiveMQ"),
        "{report}"
    );
}

#[test]
fn drain_stops_if_the_target_does_not_answer() {
    let directory = tempfile::tempdir().unwrap();
    let silent = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = silent.local_addr().unwrap();
    let arguments =
        format!("migrate --drain tcp://{address} --admin {address} --drain-timeout 1 --yes");
    let report = finish(&mut corriere(directory.path(), &arguments), "", 2);
    assert!(
        report.contains("no response from the admin API") && report.contains("timeout"),
        "{report}"
    );
}

#[test]
fn import_of_a_drain_respects_auto_create() {
    let directory = tempfile::tempdir().unwrap();
    let config = "[broker]\nauto_create = false\ndestinations = ['orders.>']";
    std::fs::write(directory.path().join("broker.toml"), config).unwrap();
    let server = Server::start(directory.path(), "--config broker.toml");
    let import = |path: &str, section: &str| {
        let header = r#"{"header": {"version": 1, "broker": "", "time": 0}}"#;
        let body = [header, section, r#"{"end": {"messages": 0}}"#].join("\n");
        let request = ureq::post(format!("{}/api/v1/{path}", server.admin));
        let request = request
            .config()
            .proxy(None)
            .http_status_as_error(false)
            .build();
        let mut response = request
            .header("Content-Type", "application/json")
            .send(body)
            .unwrap();
        response.body_mut().read_to_string().unwrap()
    };
    let undeclared = r#"{"queue": {"name": "stray"}}"#;
    for section in [
        undeclared,
        r#"{"scheduled": {"destination": "queue://stray"}}"#,
    ] {
        let answer = import("import/declared", section);
        assert!(
            answer.contains("add it to `broker.destinations`"),
            "{answer}"
        );
    }

    let answer = import("import/declared", r#"{"queue": {"name": "orders.eu"}}"#);
    assert!(answer.contains(r#""queues":1"#), "{answer}");
    // Restoring an export still creates every queue.
    let answer = import("import", undeclared);
    assert!(answer.contains(r#""queues":1"#), "{answer}");
}
