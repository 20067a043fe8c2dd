//! Runs `Workload.java`, and records what its clients report as a [`History`].

use std::io::{BufRead, BufReader, Write};
use std::process::{Child, Command, Stdio};
use std::sync::mpsc::{self, Receiver, TryRecvError};
use std::thread;

use super::history::{Event, History, Id, Outcome};
use super::workload::wait_until;

const SOURCE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/cli/cluster/Workload.java");
/// ActiveMQ's client and its dependencies, as named in Debian's `/usr/share/java`.
const JARS: [&str; 6] = [
    "activemq-client",
    "geronimo-j2ee-management-1.1-spec",
    "geronimo-jms_1.1_spec",
    "hawtbuf",
    "slf4j-api",
    "slf4j-nop",
];
const QUEUES: [&str; 5] = ["java.auto", "java.client", "java.transacted", "orders", "archive"];
const INSTALL_HINT: &str = "`cargo xtask interop` installs Java and ActiveMQ's client";

/// The Java counterpart of [`Clients`](super::workload::Clients).
pub(super) struct JavaClients {
    process: Child,
    lines: Receiver<String>,
    allowed: usize,
    history: History,
}

impl JavaClients {
    /// Starts clients that fail over between `brokers`.
    pub(super) fn start(brokers: &[String]) -> Self {
        let class_path = JARS.map(|jar| format!("/usr/share/java/{jar}.jar")).join(":");
        let url = format!("failover:({})?maxReconnectDelay=100", brokers.join(","));
        let mut command = Command::new("java");
        // With performance data, a JVM in another namespace can cause a warning on standard output.
        command.args(["-Xmx256m", "-XX:-UsePerfData", "-XX:TieredStopAtLevel=1"]);
        command.args(["-cp", &class_path, SOURCE, &url]);
        let mut process = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().expect(INSTALL_HINT);
        let (output, (sender, lines)) = (BufReader::new(process.stdout.take().unwrap()), mpsc::channel());
        thread::spawn(move || {
            for line in output.lines() {
                _ = sender.send(line.unwrap());
            }
        });
        Self { process, lines, allowed: 0, history: History::default() }
    }

    /// Permits `count` more sends or transactions.
    pub(super) fn allow(&mut self, count: usize) {
        self.allowed += count;
        writeln!(self.process.stdin.as_mut().unwrap(), "{count}").expect("the Java clients have failed");
    }

    /// Returns the number of permitted sends and transactions that have no outcome yet.
    pub(super) fn outstanding(&mut self) -> usize {
        assert!(self.read_output(), "the Java clients have failed, see above; {INSTALL_HINT}");
        self.allowed - self.history.sends.len()
    }

    /// Waits until the Java consumers have received everything and the program has exited.
    pub(super) fn finish(mut self) -> History {
        wait_until("the Java sends have finished", || self.outstanding() == 0);
        drop(self.process.stdin.take());
        wait_until("the Java queues are drained", || !self.read_output());
        assert!(self.process.wait().unwrap().success(), "the Java clients have failed, see above");
        std::mem::take(&mut self.history)
    }

    /// Records the lines that have arrived. Returns `false` at the end of the output.
    fn read_output(&mut self) -> bool {
        loop {
            match self.lines.try_recv() {
                Ok(line) => self.record(&line),
                Err(TryRecvError::Empty) => return true,
                Err(TryRecvError::Disconnected) => return false,
            }
        }
    }

    fn record(&mut self, line: &str) {
        let History { sends, events } = &mut self.history;
        let words: Vec<_> = line.split(' ').collect();
        match words.as_slice() {
            ["sent", "confirmed", messages @ ..] => {
                sends.push((parse_messages(messages), Outcome::Confirmed));
            }
            ["sent", "failed", messages @ ..] => sends.push((parse_messages(messages), Outcome::Failed)),
            ["sent", "unknown", messages @ ..] => sends.push((parse_messages(messages), Outcome::Unknown)),
            ["delivered", id, flag] => {
                events.push(Event::Delivered { id: parse_id(id), is_flagged: *flag == "redelivered" });
            }
            ["acknowledged", id] => events.push(Event::Acknowledged(parse_id(id))),
            _ => panic!("unexpected output of the Java clients: {line}"),
        }
    }
}

impl Drop for JavaClients {
    fn drop(&mut self) {
        // The process may have exited already.
        _ = self.process.kill();
        _ = self.process.wait();
    }
}

fn parse_messages(words: &[&str]) -> Vec<(&'static str, Id)> {
    let mut messages = Vec::new();
    for word in words {
        let (queue, id) = word.split_once('=').unwrap();
        messages.push((QUEUES.into_iter().find(|it| *it == queue).unwrap(), parse_id(id)));
    }
    messages
}

fn parse_id(text: &str) -> Id {
    let (producer, number) = text.split_once(':').unwrap();
    Id { producer: producer.parse().unwrap(), number: number.parse().unwrap() }
}
