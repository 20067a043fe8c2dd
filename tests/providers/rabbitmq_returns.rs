//! Tests that healthy messages do not use up the delivery limit of a quorum queue that another client has declared.

use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use corriere::prelude::*;
use corriere_core::{AcknowledgeMode, Destination};
use corriere_tests::process::KillOnDrop;
use lapin::options::QueueDeclareOptions;
use lapin::types::{AMQPValue, FieldTable};

use crate::peer::{Peer, eventually, next, or_timeout, send_text, shared_rabbitmq, wait_until, with_timeout};
use crate::rabbitmq::{application, declare_quorum_queue, raw_channel};

const CRASHING_SERVICE: &str = "CORRIERE_TEST_CRASHING_SERVICE";

/// Declares a queue that moves a message to its `DLQ.` queue after `limit` returns, and fills it with `0..count`.
async fn limited_queue(peer: &Peer, name: &str, limit: i32, count: u32) -> Destination {
    let (queue, mut arguments) = (peer.queue(name), FieldTable::default());
    let dead = peer.dlq_for(&queue);
    declare_quorum_queue(peer, &dead, FieldTable::default()).await;
    arguments.insert("x-delivery-limit".into(), AMQPValue::LongInt(limit));
    arguments.insert("x-dead-letter-exchange".into(), AMQPValue::LongString("".into()));
    arguments.insert("x-dead-letter-routing-key".into(), AMQPValue::LongString(dead.name().into()));
    declare_quorum_queue(peer, &queue, arguments).await;
    let session = peer.session(AcknowledgeMode::Transacted).await;
    for number in 0..count {
        send_text(&session, &queue, &number.to_string()).await;
    }
    or_timeout(session.commit()).await.unwrap();
    queue
}

/// Returns the number of messages in `queue` that no consumer holds.
async fn ready(channel: &lapin::Channel, queue: &str) -> u32 {
    let passive = QueueDeclareOptions { passive: true, ..QueueDeclareOptions::default() };
    channel.queue_declare(queue.into(), passive, FieldTable::default()).await.unwrap().message_count()
}

pub(crate) async fn wait_for_ready(peer: &Peer, queue: &str, count: u32) {
    let channel = raw_channel(peer).await;
    with_timeout(&format!("`{queue}` has {count} messages"), async {
        while ready(&channel, queue).await != count {
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    })
    .await;
}

async fn start(peer: &Peer, queue: &Destination, listener: ListenerDef) -> Application {
    or_timeout(application(peer.url(), listener.queue(queue.name())).start()).await.unwrap()
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs RabbitMQ; run `cargo xtask interop`"]
async fn trials_of_a_circuit_breaker_return_nothing() {
    let peer = Peer::rabbitmq();
    for (name, key, value) in [
        ("one", "ack", "auto"),
        ("pull", "prefetch", "0"),
        ("fixed", "prefetch", "250"),
        ("four", "concurrency", "4-4"),
    ] {
        let (queue, is_down) = (limited_queue(&peer, name, 1, 150).await, Arc::new(AtomicBool::new(true)));
        let outage = Arc::clone(&is_down);
        let listener = ListenerDef::new("orders", async move |number: u32| {
            if number >= 30 && outage.load(Ordering::Relaxed) {
                Err(ListenerError::redeliver("down"))
            } else {
                Ok(())
            }
        });
        let listener = listener.set("circuit_breaker.failures", "1").set("circuit_breaker.open_for", "30ms");
        let app =
            start(&peer, &queue, listener.set("redelivery.initial_delay", "10ms").set(key, value)).await;
        let status = || app.containers()[0].status();
        wait_until("many trials have failed", || status().failed >= 20).await;
        is_down.store(false, Ordering::Relaxed);
        wait_until(&format!("{queue} has been handled"), || status().handled == 150).await;
        or_timeout(app.stop()).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs RabbitMQ; run `cargo xtask interop`"]
async fn prefetch_grows_in_order_and_pauses_return_nothing() {
    let peer = Peer::rabbitmq();
    for ack in ["auto", "transacted"] {
        let (queue, calls) = (limited_queue(&peer, ack, 1, 1_000).await, Arc::new(Mutex::new(Vec::new())));
        let (record, gate) = (Arc::clone(&calls), Arc::new(tokio::sync::Notify::new()));
        let opened = Arc::clone(&gate);
        let listener = ListenerDef::new("orders", async move |number: u32, delivery: Delivery| {
            record.lock().unwrap().push((number, delivery.delivery_count()));
            if (200..204).contains(&number) {
                opened.notified().await;
            }
        });
        let app = start(&peer, &queue, listener.set("ack", ack)).await;
        let container = app.containers()[0].clone();
        for count in 201..=204 {
            wait_until("the handler waits", || calls.lock().unwrap().len() == count).await;
            container.pause().unwrap();
            gate.notify_one();
            wait_until("the listener has paused", || {
                container.status().subscribed + container.status().busy == 0
            })
            .await;
            container.resume().unwrap();
        }
        wait_until("the last message is handled", || calls.lock().unwrap().last().unwrap().0 == 999).await;
        assert_eq!(*calls.lock().unwrap(), Vec::from_iter((0..1_000).map(|number| (number, 1))), "{ack}");
        eventually("the window has grown", || {
            let consumers = shared_rabbitmq().control(0, "list_consumers queue_name prefetch_count");
            let mut sizes = consumers.lines().filter_map(|line| line.strip_prefix(queue.name()));
            if sizes.any(|size| size.trim().parse::<u32>().unwrap() > 2) {
                Ok(())
            } else {
                Err(consumers.clone())
            }
        })
        .await;
        or_timeout(app.stop()).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs RabbitMQ; run `cargo xtask interop`"]
async fn messages_pass_postponed_ones_in_a_classic_queue_with_a_single_active_consumer() {
    let peer = Peer::rabbitmq();
    let (queue, mut arguments) = (peer.queue("single"), FieldTable::default());
    arguments.insert("x-single-active-consumer".into(), AMQPValue::Boolean(true));
    let channel = raw_channel(&peer).await;
    channel.queue_declare(queue.name().into(), QueueDeclareOptions::durable(), arguments).await.unwrap();
    let session = peer.session(AcknowledgeMode::Auto).await;
    for number in 0..10 {
        send_text(&session, &queue, &number.to_string()).await;
    }
    let listener = ListenerDef::new("jobs", async |number: u32| {
        if number < 3 { Err(ListenerError::postpone(Duration::from_secs(1), "not ready")) } else { Ok(()) }
    });
    let app = start(&peer, &queue, listener.set("concurrency", "4-4")).await;
    wait_until("the others have passed", || app.containers()[0].status().handled == 7).await;
    or_timeout(app.stop()).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs RabbitMQ; run `cargo xtask interop`"]
async fn auto_delete_queue_survives_resizing() {
    let peer = Peer::rabbitmq();
    let (channel, session) = (raw_channel(&peer).await, peer.session(AcknowledgeMode::Auto).await);
    for (concurrency, key, value) in [("1", "ack", "auto"), ("1-4", "prefetch", "50")] {
        let queue = peer.queue(key);
        let options = QueueDeclareOptions { auto_delete: true, ..QueueDeclareOptions::durable() };
        channel.queue_declare(queue.name().into(), options, FieldTable::default()).await.unwrap();
        for number in 0..45 {
            send_text(&session, &queue, &number.to_string()).await;
        }
        let listener = ListenerDef::new("jobs", async |number: u32| {
            if (30..33).contains(&number) {
                tokio::time::sleep(Duration::from_secs(1)).await;
            }
        });
        let app = start(&peer, &queue, listener.set("concurrency", concurrency).set(key, value)).await;
        wait_until("every message is handled", || app.containers()[0].status().handled == 45).await;
        or_timeout(app.stop()).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs RabbitMQ; run `cargo xtask interop`"]
async fn slow_listener_holds_about_one_message_for_each_worker() {
    let peer = Peer::rabbitmq();
    for (concurrency, workers) in [("1", 1), ("4-4", 4), ("1-4", 4)] {
        let queue = limited_queue(&peer, concurrency, 5, 40).await;
        let listener = ListenerDef::new("jobs", async |shutdown: Shutdown| shutdown.requested().await);
        let app = start(&peer, &queue, listener.set("concurrency", concurrency)).await;
        wait_until("all workers are busy", || app.containers()[0].status().busy == workers as usize).await;
        let held = 40 - ready(&raw_channel(&peer).await, queue.name()).await;
        assert!(held < 2 * workers, "{concurrency} workers hold {held} messages");
        or_timeout(app.stop()).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs RabbitMQ; run `cargo xtask interop`"]
async fn listener_that_has_become_slow_shares_what_it_has_prefetched() {
    let peer = Peer::rabbitmq();
    for concurrency in ["1", "2-2"] {
        let queue = limited_queue(&peer, concurrency, 1, 600).await;
        // The slow jobs together take longer than the test may.
        let listener = ListenerDef::new("jobs", async |number: u32| {
            if number >= 400 {
                tokio::time::sleep(Duration::from_secs(2)).await;
            }
        });
        let slow = start(&peer, &queue, listener.set("concurrency", concurrency)).await;
        let handled = |app: &Application| app.containers()[0].status().handled;
        wait_until("a slow job has finished", || handled(&slow) > 400).await;
        let fast = start(&peer, &queue, ListenerDef::new("jobs", async || {})).await;
        wait_until("all jobs are done", || handled(&slow) + handled(&fast) == 600).await;
        or_timeout(async { tokio::join!(slow.stop(), fast.stop()) }).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs RabbitMQ; run `cargo xtask interop`"]
async fn message_that_crashes_the_process_takes_no_other_with_it() {
    let peer = Peer::rabbitmq();
    for (fatal, key, value) in [(0, "concurrency", "4-4"), (30, "ack", "transacted"), (5, "prefetch", "250")]
    {
        let queue = limited_queue(&peer, key, 6, 51).await;
        let session = peer.session(AcknowledgeMode::Auto).await;
        let letters = or_timeout(session.create_consumer(&peer.dlq_for(&queue))).await.unwrap();
        for _ in 0..=6 {
            let mut command = Command::new(std::env::current_exe().unwrap());
            command.args(["--exact", "rabbitmq_returns::crashing_service"]).stdout(Stdio::null());
            command.env(CRASHING_SERVICE, format!("{} {} {fatal} {key} {value}", peer.url(), queue.name()));
            let mut service = KillOnDrop(command.spawn().unwrap());
            eventually("the service crashes, or RabbitMQ gives up", || {
                let is_over = service.0.try_wait().unwrap().is_some() || letters.has_buffered();
                if is_over { Ok(()) } else { Err(key.to_owned()) }
            })
            .await;
        }
        assert_eq!(next(&letters).await.text(), Some(&*fatal.to_string()), "{key}");
        assert!(or_timeout(letters.receive_no_wait()).await.unwrap().is_none(), "{key}");
    }
}

/// Not a test, but the process that the one above starts.
#[tokio::test(flavor = "multi_thread")]
async fn crashing_service() {
    let Ok(arguments) = std::env::var(CRASHING_SERVICE) else { return };
    let [url, queue, fatal, key, value] = Vec::from_iter(arguments.leak().split(' '))[..] else {
        panic!("five arguments")
    };
    let listener = ListenerDef::new("orders", async move |number: u32| {
        if number.to_string() == fatal {
            // Lets the prefetch fill up.
            tokio::time::sleep(Duration::from_millis(100)).await;
            std::process::exit(1);
        }
        if fatal == "0" {
            // The other workers are busy at the time of the crash.
            tokio::time::sleep(Duration::from_millis(300)).await;
        }
    });
    let _app = application(url, listener.queue(queue).set(key, value)).start().await.unwrap();
    std::future::pending::<()>().await;
}
