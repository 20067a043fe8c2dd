//! Tests of a bridge from a cluster to a single broker.

use std::fs;
use std::ops::Range;

use corriere_core::{AcknowledgeMode, Destination, Message, SendOptions};
use nix::sys::signal::Signal;
use tempfile::tempdir;

use super::members::Members;
use super::workload::{DEADLINE, RUNTIME, failover, open_session};
use crate::support::Server;

const QUEUE: &str = "bridged";

#[track_caller]
fn run<T>(future: impl Future<Output = T>) -> T {
    let future = Box::pin(future);
    RUNTIME
        .block_on(async { tokio::time::timeout(DEADLINE, future).await })
        .unwrap()
}

async fn send(brokers: &[String], numbers: Range<usize>) {
    let session = open_session(&failover(brokers), AcknowledgeMode::Auto).await;
    let queue = Destination::queue(QUEUE).unwrap();
    for number in numbers {
        session
            .send(
                &queue,
                &Message::from_text(number.to_string()),
                &SendOptions::default(),
            )
            .await
            .unwrap();
    }
    _ = session.connection().close().await;
}

/// Returns the numbers in the next `count` messages. They are sorted, because a bridge may reorder
/// after a failure.
async fn receive(brokers: &[String], count: usize) -> Vec<usize> {
    let session = open_session(&failover(brokers), AcknowledgeMode::Client).await;
    let consumer = session
        .create_consumer(&Destination::queue(QUEUE).unwrap())
        .await
        .unwrap();
    let mut numbers: Vec<usize> = Vec::new();
    while numbers.len() < count {
        let delivery = consumer.receive().await.unwrap().unwrap();
        numbers.push(
            delivery
                .message()
                .as_text()
                .unwrap()
                .unwrap()
                .parse()
                .unwrap(),
        );
        delivery.acknowledge().await.unwrap();
    }
    _ = session.connection().close().await;
    numbers.sort_unstable();
    numbers
}

#[test]
fn bridge_continues_on_the_next_leader_and_delivers_each_message_once() {
    let directory = tempdir().unwrap();
    fs::write(
        directory.path().join("remote.toml"),
        "[broker]\nname = 'remote'",
    )
    .unwrap();
    let remote = Server::start(directory.path(), "--config=remote.toml --in-memory");
    let mut members = Members::new(3, None);
    let path = members.directory.path().join("broker.toml");
    let bridge = format!(
        "[broker.bridges.remote]\nurl = '{}'\ndestinations = []\nstatic_destinations = ['{QUEUE}']\n",
        remote.url
    );
    fs::write(&path, fs::read_to_string(&path).unwrap() + &bridge).unwrap();
    members.start_all();
    members.settle();
    let (source, target) = (members.broker_urls(), [remote.url.clone()]);
    run(send(&source, 0..1));
    assert_eq!(run(receive(&target, 1)), [0]);

    // The paused broker confirms no transfer, so the next leader repeats those that wait in its
    // socket.
    remote.signal(Signal::SIGSTOP);
    run(send(&source, 1..20));
    let leader = members.settle();
    members.kill(leader);
    remote.signal(Signal::SIGCONT);
    run(send(&source, 20..40));
    assert_eq!(run(receive(&target, 39)), Vec::from_iter(1..40_usize));
}
