//! Runs `Workload.java`, and records what its clients report as a [`History`].

use std::process::Command;

use super::history::{Event, History, Id, Outcome};
use super::program::Program;
use super::workload::wait_until;

const SOURCE: &str = concat!(
    env!("CARGO_MANIFEST_DIR"),
    "/tests/cli/cluster/Workload.java"
);
/// ActiveMQ's client and its dependencies, as named in Debian's `/usr/share/java`.
const JARS: [&str; 6] = [
    "activemq-client",
    "geronimo-j2ee-management-1.1-spec",
    "geronimo-jms_1.1_spec",
    "hawtbuf",
    "slf4j-api",
    "slf4j-nop",
];
const QUEUES: [&str; 5] = [
    "java.auto",
    "java.client",
    "java.transacted",
    "orders",
    "archive",
];

/// The Java counterpart of [`Clients`](super::workload::Clients).
pub(super) struct JavaClients {
    program: Program,
    allowed: usize,
    history: History,
}

impl JavaClients {
    /// Starts clients that fail over between `brokers`.
    pub(super) fn start(brokers: &[String]) -> Self {
        let class_path = JARS
            .map(|jar| format!("/usr/share/java/{jar}.jar"))
            .join(":");
        let url = format!("failover:({})?maxReconnectDelay=100", brokers.join(","));
        let mut command = Command::new("java");
        // With performance data, a JVM in another namespace can cause a warning on standard output.
        command.args(["-Xmx256m", "-XX:-UsePerfData", "-XX:TieredStopAtLevel=1"]);
        command.args(["-cp", &class_path, SOURCE, &url]);
        Self {
            program: Program::start(&mut command),
            allowed: 0,
            history: History::default(),
        }
    }

    /// Permits `count` more sends or transactions.
    pub(super) fn allow(&mut self, count: usize) {
        self.allowed += count;
        self.program.allow(count);
    }

    /// Returns the number of permitted sends and transactions that have no outcome yet.
    pub(super) fn outstanding(&mut self) -> usize {
        for line in self.program.new_lines() {
            self.record(&line);
        }
        self.allowed - self.history.sends.len()
    }

    /// Waits until the Java consumers have received everything and the program has exited.
    pub(super) fn finish(mut self) -> History {
        wait_until("the Java sends have finished", || self.outstanding() == 0);
        for line in self.program.finish() {
            self.record(&line);
        }
        std::mem::take(&mut self.history)
    }

    fn record(&mut self, line: &str) {
        let History { sends, events } = &mut self.history;
        let words: Vec<_> = line.split(' ').collect();
        match words.as_slice() {
            ["sent", "confirmed", messages @ ..] => {
                sends.push((parse_messages(messages), Outcome::Confirmed));
            }
            ["sent", "failed", messages @ ..] => {
                sends.push((parse_messages(messages), Outcome::Failed));
            }
            ["sent", "unknown", messages @ ..] => {
                sends.push((parse_messages(messages), Outcome::Unknown));
            }
            ["delivered", id, flag] => {
                events.push(Event::Delivered {
                    id: parse_id(id),
                    is_flagged: *flag == "redelivered",
                });
            }
            ["acknowledged", id] => events.push(Event::Acknowledged(parse_id(id))),
            _ => panic!("unexpected output of the Java clients: {line}"),
        }
    }
}

fn parse_messages(words: &[&str]) -> Vec<(&'static str, Id)> {
    let mut messages = Vec::new();
    for word in words {
        let (queue, id) = word.split_once('=').unwrap();
        messages.push((
            QUEUES.into_iter().find(|it| *it == queue).unwrap(),
            parse_id(id),
        ));
    }
    messages
}

fn parse_id(text: &str) -> Id {
    let (producer, number) = text.split_once(':').unwrap();
    Id {
        producer: producer.parse().unwrap(),
        number: number.parse().unwrap(),
    }
}
