//! Key order, offsets, rebalances and crashes.

use std::collections::HashSet;
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use corriere::prelude::*;
use parking_lot::Mutex;
use rdkafka::consumer::{BaseConsumer, Consumer as _};
use rdkafka::{Offset, TopicPartitionList};

use crate::support::{
    TIMEOUT, connect, native_client, next_text, or_timeout, queue, send, start, url, wait_until,
};

const KEYS: u32 = 10;

async fn send_keyed(app: &Application, name: &str, number: u32) {
    app.template()
        .unwrap()
        .to(queue(name))
        .group((number % KEYS).to_string())
        .convert_and_send(&number)
        .await
        .unwrap();
}

/// Asserts that `handled` has each number below `count` once, and those of each key in order.
fn assert_key_order(mut handled: Vec<u32>, count: u32) {
    let mut expected = Vec::from_iter(0..count);
    expected.sort_by_key(|number| number % KEYS);
    handled.sort_by_key(|number| number % KEYS);
    assert_eq!(handled, expected);
}

async fn wait_for_commit(name: &str, offset: i64) {
    let consumer: BaseConsumer = native_client(&format!("corriere.queue.{name}")).create().unwrap();
    let request = TopicPartitionList::from_iter([(name.to_owned(), 0, Offset::Invalid)]);
    let committed = || consumer.committed_offsets(request.clone(), TIMEOUT).unwrap().elements()[0].offset();
    wait_until("the offset is committed", || committed() == Offset::Offset(offset)).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Kafka; run `cargo xtask interop`"]
async fn failing_record_holds_back_only_its_key_and_the_offset_also_across_a_restart() {
    static HANDLED: Mutex<Vec<u32>> = Mutex::new(Vec::new());
    static IS_REPAIRED: AtomicBool = AtomicBool::new(false);
    let handler = async |number: u32| -> anyhow::Result<()> {
        anyhow::ensure!(number != 3 || IS_REPAIRED.load(Ordering::Relaxed), "not yet");
        HANDLED.lock().push(number);
        Ok(())
    };
    let listener = ListenerDef::new("held", handler).queue("held").set("concurrency", "4-4");
    let url =
        url("&jms.redeliveryPolicy.maximumRedeliveries=-1&jms.redeliveryPolicy.initialRedeliveryDelay=100");
    let app = start(&url, listener.clone()).await;
    for number in 0..100 {
        send_keyed(&app, "held", number).await;
    }
    wait_until("the other keys are handled", || HANDLED.lock().len() >= 90).await;
    or_timeout(app.stop()).await;
    wait_for_commit("held", 3).await;

    IS_REPAIRED.store(true, Ordering::Relaxed);
    let app = start(&url, listener).await;
    wait_for_commit("held", 100).await;
    or_timeout(app.stop()).await;
    assert_key_order(HANDLED.lock().clone(), 100);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Kafka; run `cargo xtask interop`"]
async fn handler_that_deployments_abort_costs_no_attempt() {
    static RUNS: Mutex<u32> = Mutex::new(0);
    let hangs = async |_: u32| {
        *RUNS.lock() += 1;
        std::future::pending::<()>().await;
    };
    let listener = ListenerDef::new("deployed", hangs).queue("deployed").set("shutdown_timeout", "10ms");
    // A counted attempt would dead-letter the record.
    let url = url("&jms.redeliveryPolicy.maximumRedeliveries=0");
    for deployment in 1..=4 {
        let app = start(&url, listener.clone()).await;
        if deployment == 1 {
            send_keyed(&app, "deployed", 0).await;
        }
        wait_until("the handler runs", || *RUNS.lock() == deployment).await;
        assert_eq!(or_timeout(app.stop()).await.abandoned.len(), 1);
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Kafka; run `cargo xtask interop`"]
async fn single_worker_continues_with_other_keys_during_a_long_retry() {
    static HANDLED: Mutex<Vec<u32>> = Mutex::new(Vec::new());
    let handler = async |number: u32| -> anyhow::Result<()> {
        anyhow::ensure!(number != 3, "down");
        HANDLED.lock().push(number);
        Ok(())
    };
    let listener = ListenerDef::new("passed", handler).queue("passed");
    let app = start(&url("&jms.redeliveryPolicy.initialRedeliveryDelay=3600000"), listener).await;
    for number in 0..100 {
        send_keyed(&app, "passed", number).await;
    }
    wait_until("the other keys are handled", || HANDLED.lock().len() >= 90).await;
    or_timeout(app.stop()).await;
    assert!(HANDLED.lock().iter().all(|number| number % KEYS != 3));
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Kafka; run `cargo xtask interop`"]
async fn partitions_move_between_applications_without_loss_repetition_or_reordering() {
    static HANDLED: Mutex<Vec<(&str, u32)>> = Mutex::new(Vec::new());
    let listener = |name: &'static str| {
        let handler = async move |number: u32| {
            tokio::time::sleep(Duration::from_millis(10)).await;
            HANDLED.lock().push((name, number));
        };
        ListenerDef::new(name, handler).queue("moving").set("concurrency", "4-4")
    };
    let url = url("&kafka.partitions=4");
    let first = start(&url, listener("first")).await;
    let mut count = 0;
    let mut send_until_handled_by = async |name: &str| {
        while HANDLED.lock().iter().filter(|(handler, _)| *handler == name).count() < 20 {
            send_keyed(&first, "moving", count).await;
            count += 1;
        }
    };
    or_timeout(send_until_handled_by("first")).await;
    let second = start(&url, listener("second")).await;
    or_timeout(send_until_handled_by("second")).await;
    or_timeout(first.stop()).await;
    wait_until("all records are handled", || HANDLED.lock().len() >= count as usize).await;
    or_timeout(second.stop()).await;
    assert_key_order(HANDLED.lock().iter().map(|(_, number)| *number).collect(), count);
}

/// Runs itself in child processes, whose listener exits on one record.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Kafka; run `cargo xtask interop`"]
async fn only_the_record_that_kills_the_process_is_dead_lettered() {
    const CHILD_URL: &str = "CORRIERE_CHILD_URL";
    if let Ok(url) = std::env::var(CHILD_URL) {
        let handler = async |number: u32| if number == 7 { std::process::exit(1) } else { number };
        let listener = ListenerDef::new("fragile", handler).queue("fatal").set("send_to", "survivors");
        let _app = start(&url, listener.set("concurrency", "4-4")).await;
        return tokio::time::sleep(TIMEOUT).await;
    }

    let session = connect(&url("&kafka.partitions=3&kafka.sticky.partitioning.linger.ms=0")).await.unwrap();
    for number in 0..30 {
        send(&session, "fatal", &number.to_string()).await.unwrap();
    }
    let survivors = session.create_consumer(&queue("survivors")).await.unwrap();
    let letters = session.create_consumer(&queue("DLQ.fatal")).await.unwrap();
    let mut command = Command::new(std::env::current_exe().unwrap());
    command.args(["--ignored", "only_the_record_that_kills_the_process"]).stdout(Stdio::null());
    // A static member takes over from its predecessor without waiting for the session timeout.
    command.env(CHILD_URL, url("&kafka.group.instance.id=child&jms.redeliveryPolicy.maximumRedeliveries=1"));
    let mut child = command.spawn().unwrap();
    wait_until("there is a dead letter", || {
        if child.try_wait().unwrap().is_some() {
            child = command.spawn().unwrap();
        }
        letters.buffered() > 0
    })
    .await;
    assert_eq!(next_text(&letters).await, "7");
    let mut handled = HashSet::new();
    while handled.len() < 29 {
        handled.insert(next_text(&survivors).await);
    }
    child.kill().unwrap();
    child.wait().unwrap();
    assert!(letters.receive_no_wait().await.unwrap().is_none());
}
