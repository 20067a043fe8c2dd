//! A pipeline that shows whether transactions are atomic, and whether every client finds each new
//! leader.
//!
//! An AMQP client sends to `pipeline.java`. From there a Java, a Rust and an AMQP client pass each
//! message on to `pipeline.end`, each in a transaction that receives and sends. If only the send of
//! a transaction takes effect, the checker finds the message stored twice. If only the
//! acknowledgement does, the message is lost.

use std::process::Command;

use corriere_core::{AcknowledgeMode, ConnectionFactory, Destination, Message, SendOptions};
use tokio::task::JoinHandle;

use super::history::{History, Id, Outcome};
use super::members::Members;
use super::program::Program;
use super::workload::{RUNTIME, failover, open_session};

const SOURCE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/cli/cluster/pipeline.py");
/// The producer number in `pipeline.py`.
const PRODUCER: u32 = 20;
/// One send and three transactions.
const PERMITS_PER_MESSAGE: usize = 4;

/// The AMQP and Rust clients of the pipeline. `Workload.java` has the Java stage.
pub(super) struct Pipeline {
    amqp: Program,
    rust: JoinHandle<()>,
    allowed: usize,
    last_confirmed: u64,
    last_arrived: u64,
    history: History,
}

impl Pipeline {
    pub(super) fn start(members: &Members) -> Self {
        let urls = (0..members.ports.len()).map(|index| members.amqp_url(index));
        Self {
            amqp: Program::start(Command::new("/usr/bin/python3").arg(SOURCE).args(urls)),
            rust: RUNTIME.spawn(forward(failover(&members.broker_urls()))),
            allowed: 0,
            last_confirmed: 0,
            last_arrived: 0,
            history: History::default(),
        }
    }

    /// Permits about `count` more sends and transactions.
    pub(super) fn allow(&mut self, count: usize) {
        let messages = count.div_ceil(PERMITS_PER_MESSAGE);
        self.allowed += messages;
        self.amqp.allow(messages);
    }

    /// Returns the number of permitted messages that are still on their way to the last stage.
    pub(super) fn outstanding(&mut self) -> usize {
        assert!(!self.rust.is_finished(), "the Rust stage has failed");
        for line in self.amqp.new_lines() {
            self.record(&line);
        }
        let travelling =
            usize::try_from(self.last_confirmed.saturating_sub(self.last_arrived)).unwrap();
        self.allowed - self.history.sends.len() + travelling
    }

    /// Waits until every message is in `pipeline.end`. The Java clients must still be running.
    pub(super) fn finish(mut self) -> History {
        for line in self.amqp.finish() {
            self.record(&line);
        }
        std::mem::take(&mut self.history)
    }

    fn record(&mut self, line: &str) {
        let (event, number) = line.split_once(' ').unwrap();
        let number = number.parse().unwrap();
        let messages = vec![(
            "pipeline.java",
            Id {
                producer: PRODUCER,
                number,
            },
        )];
        match event {
            "confirmed" => {
                self.last_confirmed = number;
                self.history.sends.push((messages, Outcome::Confirmed));
            }
            "unknown" => self.history.sends.push((messages, Outcome::Unknown)),
            "arrived" => self.last_arrived = self.last_arrived.max(number),
            _ => panic!("unexpected output of the AMQP clients: {line}"),
        }
    }
}

impl Drop for Pipeline {
    fn drop(&mut self) {
        self.rust.abort();
    }
}

async fn forward(factory: ConnectionFactory) {
    let session = open_session(&factory, AcknowledgeMode::Transacted).await;
    let consumer = session
        .create_consumer(&Destination::queue("pipeline.rust").unwrap())
        .await
        .unwrap();
    let next = Destination::queue("pipeline.amqp").unwrap();
    while let Some(delivery) = consumer.receive().await.unwrap() {
        let message = Message::from_text(delivery.message().as_text().unwrap().unwrap().to_owned());
        session
            .send(&next, &message, &SendOptions::default())
            .await
            .unwrap();
        // After a failure, the message has either moved or will be redelivered.
        _ = session.commit().await;
    }
}
