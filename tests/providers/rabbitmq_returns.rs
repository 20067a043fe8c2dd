//! Tests that healthy messages do not use up the delivery limit of a quorum queue that another
//! client has declared.

use std::collections::BTreeSet;
use std::io::Write;
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::sync::{Arc, Mutex, Once};
use std::time::Duration;

use corriere::prelude::*;
use corriere_container::internal::SuspendInternals;
use corriere_container::listener_container::HoldReason;
use corriere_core::internal::ConsumerInternals;
use corriere_core::{AcknowledgeMode, Destination};
use corriere_tests::fault_proxy::FaultProxy;
use corriere_tests::log_capture::LogCapture;
use corriere_tests::process::KillOnDrop;
use futures_util::future::join_all;
use lapin::options::{BasicGetOptions, BasicRejectOptions, QueueDeclareOptions};
use lapin::types::{AMQPValue, FieldTable};

use crate::peer::{
    Peer, eventually, next, or_timeout, send_text, shared_rabbitmq, wait_until, with_timeout,
};
use crate::rabbitmq::{amqp_url, application, declare_quorum_queue, raw_channel};

const CRASHING_SERVICE: &str = "CORRIERE_TEST_CRASHING_SERVICE";

/// Declares a queue that moves a message to its `DLQ.` queue after `limit` returns, and fills it
/// with `0..count`.
async fn limited_queue(peer: &Peer, name: &str, limit: i32, count: u32) -> Destination {
    let (queue, mut arguments) = (peer.queue(name), FieldTable::default());
    let dead = peer.dlq_for(&queue);
    declare_quorum_queue(peer, &dead, FieldTable::default()).await;
    arguments.insert("x-delivery-limit".into(), AMQPValue::LongInt(limit));
    arguments.insert(
        "x-dead-letter-exchange".into(),
        AMQPValue::LongString("".into()),
    );
    arguments.insert(
        "x-dead-letter-routing-key".into(),
        AMQPValue::LongString(dead.name().into()),
    );
    declare_quorum_queue(peer, &queue, arguments).await;
    fill(peer, &queue, count).await;
    queue
}

/// Sends `0..count`.
pub(crate) async fn fill(peer: &Peer, queue: &Destination, count: u32) {
    let session = peer.session(AcknowledgeMode::Transacted).await;
    for number in 0..count {
        send_text(&session, queue, &number.to_string()).await;
    }
    or_timeout(session.commit()).await.unwrap();
}

/// Returns the URL of a user who has only the read permission.
fn read_only_url(peer: &Peer) -> String {
    static USER: Once = Once::new();
    USER.call_once(|| {
        shared_rabbitmq().control(0, "add_user reader secret");
        shared_rabbitmq().control(0, "set_permissions reader ^$ ^$ .*");
    });
    amqp_url(peer).replace("//", "//reader:secret@")
}

/// Declares a queue of the type `kind`, whose dead-letter key is its own name.
async fn typed_queue(peer: &Peer, name: &str, kind: &str, is_single_active: bool) -> Destination {
    let queue = peer.queue(&format!("{name}.{kind}.{is_single_active}"));
    let mut arguments = FieldTable::default();
    arguments.insert("x-queue-type".into(), AMQPValue::LongString(kind.into()));
    if is_single_active {
        arguments.insert("x-single-active-consumer".into(), AMQPValue::Boolean(true));
        arguments.insert(
            "x-dead-letter-exchange".into(),
            AMQPValue::LongString("amq.direct".into()),
        );
        arguments.insert(
            "x-dead-letter-routing-key".into(),
            AMQPValue::LongString(queue.name().into()),
        );
    }

    let channel = raw_channel(peer).await;
    channel
        .queue_declare(
            queue.name().into(),
            QueueDeclareOptions::durable(),
            arguments,
        )
        .await
        .unwrap();
    queue
}

/// Returns the number of messages in `queue` that no consumer holds.
async fn ready(channel: &lapin::Channel, queue: &str) -> u32 {
    let passive = QueueDeclareOptions {
        passive: true,
        ..QueueDeclareOptions::default()
    };
    channel
        .queue_declare(queue.into(), passive, FieldTable::default())
        .await
        .unwrap()
        .message_count()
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
    start_at(peer.url(), queue, listener).await
}

async fn start_at(url: &str, queue: &Destination, listener: ListenerDef) -> Application {
    or_timeout(application(url, listener.queue(queue.name())).start())
        .await
        .unwrap()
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
        let (queue, is_down) = (
            limited_queue(&peer, name, 1, 150).await,
            Arc::new(AtomicBool::new(true)),
        );
        let outage = Arc::clone(&is_down);
        let listener = ListenerDef::new("orders", async move |number: u32| {
            if number >= 30 && outage.load(Ordering::Relaxed) {
                Err(ListenerError::redeliver("down"))
            } else {
                Ok(())
            }
        });
        let listener = listener
            .set("circuit_breaker.failures", "1")
            .set("circuit_breaker.open_for", "30ms");
        let app = start(
            &peer,
            &queue,
            listener
                .set("redelivery.initial_delay", "10ms")
                .set(key, value),
        )
        .await;
        let status = || app.listener_registry().all()[0].status();
        wait_until("many trials have failed", || status().failed >= 20).await;
        is_down.store(false, Ordering::Relaxed);
        wait_until(&format!("{queue} has been handled"), || {
            status().handled == 150
        })
        .await;
        or_timeout(app.stop()).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs RabbitMQ; run `cargo xtask interop`"]
async fn prefetch_grows_in_order_and_pauses_return_nothing() {
    let peer = Peer::rabbitmq();
    for ack in ["auto", "transacted"] {
        let (queue, calls) = (
            limited_queue(&peer, ack, 1, 1_000).await,
            Arc::new(Mutex::new(Vec::new())),
        );
        let (record, gate) = (Arc::clone(&calls), Arc::new(tokio::sync::Notify::new()));
        let opened = Arc::clone(&gate);
        let listener = ListenerDef::new("orders", async move |number: u32, delivery: Delivery| {
            record
                .lock()
                .unwrap()
                .push((number, delivery.delivery_count()));
            if (200..204).contains(&number) {
                opened.notified().await;
            }
        });
        let app = start(&peer, &queue, listener.set("ack", ack)).await;
        let container = app.listener_registry().all()[0].clone();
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
        wait_until("the last message is handled", || {
            calls.lock().unwrap().last().unwrap().0 == 999
        })
        .await;
        assert_eq!(
            *calls.lock().unwrap(),
            Vec::from_iter((0..1_000).map(|number| (number, 1))),
            "{ack}"
        );
        eventually("the window has grown", || {
            let consumers =
                shared_rabbitmq().control(0, "list_consumers queue_name prefetch_count");
            let mut sizes = consumers
                .lines()
                .filter_map(|line| line.strip_prefix(queue.name()));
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
async fn read_permission_lets_messages_pass_waiting_retries_and_fill_batches() {
    let peer = Peer::rabbitmq();
    let url = read_only_url(&peer);
    for (kind, is_single_active) in [
        ("classic", false),
        ("classic", true),
        ("quorum", false),
        ("quorum", true),
    ] {
        let queue = typed_queue(&peer, "retries", kind, is_single_active).await;
        let listener = ListenerDef::new("jobs", async |number: u32| match number {
            0..3 => Err(ListenerError::postpone(Duration::from_secs(1), "not ready")),
            3..10 => Err(ListenerError::redeliver("down")),
            _ => Ok(()),
        });
        let listener = listener
            .set("concurrency", "4-4")
            .set("redelivery.non_blocking", "true");
        let listener = listener
            .set("redelivery.initial_delay", "3m")
            .set("redelivery.maximum_redeliveries", "1");
        let app = start_at(&url, &queue, listener).await;
        let status = || app.listener_registry().all()[0].status();
        // The second round finds the window full of retries, and the queue empty.
        for handled in [5, 10] {
            fill(&peer, &queue, 15).await;
            wait_until(&format!("the others have passed in {queue}"), || {
                status().handled == handled
            })
            .await;
        }
        or_timeout(app.stop()).await;

        let queue = typed_queue(&peer, "batches", kind, is_single_active).await;
        fill(&peer, &queue, 600).await;
        let listener = ListenerDef::new("jobs", async |batch: Batch<u32>| {
            assert_eq!(batch.len(), 300);
        });
        let app = start_at(
            &url,
            &queue,
            listener.set("batch.size", "300").set("batch.linger", "1h"),
        )
        .await;
        let status = || app.listener_registry().all()[0].status();
        wait_until(&format!("the batches of {queue} are full"), || {
            status().handled == 600
        })
        .await;
        or_timeout(app.stop()).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs RabbitMQ; run `cargo xtask interop`"]
async fn stream_is_refused() {
    let peer = Peer::rabbitmq();
    let stream = typed_queue(&peer, "events", "stream", false).await;
    for url in [peer.url(), &read_only_url(&peer)] {
        let app = start_at(url, &stream, ListenerDef::new("jobs", async || {})).await;
        let error = || app.listener_registry().all()[0].status().connection_error;
        wait_until("the listener is down", || {
            error().is_some_and(|it| it.contains("is a RabbitMQ stream"))
        })
        .await;
        or_timeout(app.stop()).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs RabbitMQ; run `cargo xtask interop`"]
async fn exclusive_listener_holds_one_message_of_a_queue_with_a_delivery_limit() {
    let peer = Peer::rabbitmq();
    let queue = peer.queue("q");
    let mut arguments = FieldTable::default();
    arguments.insert("x-single-active-consumer".into(), AMQPValue::Boolean(true));
    arguments.insert("x-delivery-limit".into(), AMQPValue::LongInt(3));
    declare_quorum_queue(&peer, &queue, arguments).await;
    fill(&peer, &queue, 60).await;
    for (round, url) in (1..).zip([peer.url(), &read_only_url(&peer), peer.url(), peer.url()]) {
        let listener = ListenerDef::new("jobs", async |shutdown: Shutdown| {
            shutdown.requested().await;
        });
        let listener = listener.queue(format!("{}?consumer.exclusive=true", queue.name()));
        let app = or_timeout(application(url, listener).start())
            .await
            .unwrap();
        wait_until("a job is running", || {
            app.listener_registry().all()[0].status().busy == 1
        })
        .await;
        wait_for_ready(&peer, queue.name(), 60 - round).await;
        or_timeout(app.stop()).await;
    }
    wait_for_ready(&peer, queue.name(), 56).await;
}

#[tokio::test]
#[ignore = "needs RabbitMQ; run `cargo xtask interop`"]
async fn backlog_that_has_returned_twice_causes_a_warning_and_soon_occupies_every_worker() {
    let (log, _guard) = LogCapture::capture();
    let peer = Peer::rabbitmq();
    let queue = typed_queue(&peer, "backlog", "quorum", false).await;
    fill(&peer, &queue, 200).await;
    for _ in 0..2 {
        let session = peer.session(AcknowledgeMode::Client).await;
        let _consumer = or_timeout(session.create_consumer_with_prefetch(&queue, 200))
            .await
            .unwrap();
        wait_for_ready(&peer, queue.name(), 0).await;
        or_timeout(session.connection().close()).await.unwrap();
        wait_for_ready(&peer, queue.name(), 200).await;
    }

    let listener = ListenerDef::new("jobs", async || {
        tokio::time::sleep(Duration::from_millis(200)).await;
    });
    let app = start(&peer, &queue, listener.set("concurrency", "8-8")).await;
    wait_until("all workers are busy", || {
        app.listener_registry().all()[0].status().busy == 8
    })
    .await;
    assert_eq!(
        log.lines_containing(&[queue.name(), "rabbitmq.deliveryLimit"])
            .len(),
        1
    );
    or_timeout(app.stop()).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs RabbitMQ; run `cargo xtask interop`"]
async fn auto_delete_queue_survives_resizing() {
    let peer = Peer::rabbitmq();
    let (channel, session) = (
        raw_channel(&peer).await,
        peer.session(AcknowledgeMode::Auto).await,
    );
    for (concurrency, key, value) in [("1", "ack", "auto"), ("1-4", "prefetch", "50")] {
        let queue = peer.queue(key);
        let options = QueueDeclareOptions {
            auto_delete: true,
            ..QueueDeclareOptions::durable()
        };
        channel
            .queue_declare(queue.name().into(), options, FieldTable::default())
            .await
            .unwrap();
        for number in 0..45 {
            send_text(&session, &queue, &number.to_string()).await;
        }
        let listener = ListenerDef::new("jobs", async |number: u32| {
            if (30..33).contains(&number) {
                tokio::time::sleep(Duration::from_secs(1)).await;
            }
        });
        let app = start(
            &peer,
            &queue,
            listener.set("concurrency", concurrency).set(key, value),
        )
        .await;
        wait_until("every message is handled", || {
            app.listener_registry().all()[0].status().handled == 45
        })
        .await;
        or_timeout(app.stop()).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs RabbitMQ; run `cargo xtask release-check slow`"]
async fn auto_delete_queue_survives_a_pause() {
    let peer = Peer::rabbitmq();
    let read_only = read_only_url(&peer);
    let channel = raw_channel(&peer).await;
    for (url, key, value) in [
        (peer.url(), "concurrency", "4-4"),
        (peer.url(), "prefetch", "0"),
        (read_only.as_str(), "ack", "auto"),
    ] {
        let queue = peer.queue(key);
        let options = QueueDeclareOptions {
            auto_delete: true,
            ..QueueDeclareOptions::durable()
        };
        channel
            .queue_declare(queue.name().into(), options, FieldTable::default())
            .await
            .unwrap();
        let listener = ListenerDef::new("jobs", async || {})
            .queue(queue.name())
            .set(key, value);
        let app = or_timeout(application(url, listener).start())
            .await
            .unwrap();
        let container = app.listener_registry().all()[0].clone();
        or_timeout(container.ready()).await;
        for handled in [30, 60] {
            container.pause().unwrap();
            wait_until("the listener has paused", || {
                container.status().subscribed == 0
            })
            .await;
            // Gives an idle consumer the time to be withdrawn.
            tokio::time::sleep(Duration::from_millis(1_500)).await;
            assert_eq!(ready(&channel, queue.name()).await, 0, "{key}");
            fill(&peer, &queue, 30).await;
            container.resume().unwrap();
            wait_until(&format!("{queue} has been handled"), || {
                container.status().handled == handled
            })
            .await;
        }
        or_timeout(app.stop()).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs RabbitMQ; run `cargo xtask release-check slow`"]
async fn single_active_consumer_keeps_its_turn_whatever_its_speed() {
    let peer = Peer::rabbitmq();
    let read_only = read_only_url(&peer);
    // RabbitMQ truncates the refusals that would describe a queue with such a name.
    let long_name = "n".repeat(180);
    for (url, name, kind, concurrency) in [
        (peer.url(), "one", "quorum", "1"),
        (peer.url(), "four", "quorum", "1-4"),
        (peer.url(), "one", "classic", "1"),
        (peer.url(), &long_name, "quorum", "1"),
        (peer.url(), &long_name, "classic", "1"),
        (&read_only, "read", "quorum", "1"),
        (&read_only, "read", "classic", "1"),
    ] {
        let queue = typed_queue(&peer, name, kind, true).await;
        let next = Arc::new(AtomicU32::new(0));
        let listener = ListenerDef::new("jobs", async move |number: u32| {
            assert!(
                concurrency != "1" || next.fetch_add(1, Ordering::Relaxed) == number,
                "{number} is out of order"
            );
            if (150..154).contains(&number) {
                tokio::time::sleep(Duration::from_millis(300)).await;
            }
        });
        let listener = listener.set("concurrency", concurrency);
        let apps = [
            start_at(url, &queue, listener.clone()).await,
            start_at(url, &queue, listener).await,
        ];
        for app in &apps {
            or_timeout(app.listener_registry().all()[0].ready()).await;
        }
        fill(&peer, &queue, 300).await;
        let handled = || {
            apps.each_ref()
                .map(|app| app.listener_registry().all()[0].status().handled)
        };
        wait_until("every message is handled", || {
            handled()[0] + handled()[1] == 300
        })
        .await;
        assert!(handled().contains(&0), "{queue}: {:?}", handled());
        for app in apps {
            or_timeout(app.stop()).await;
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs RabbitMQ; run `cargo xtask interop`"]
async fn single_worker_keeps_its_order_through_restarts_and_a_lost_connection_during_one_retry() {
    let peer = Peer::rabbitmq();
    let (queue, proxy) = (
        peer.queue("q"),
        FaultProxy::start(&peer.url().replace("rabbitmq", "tcp")).await,
    );
    declare_quorum_queue(&peer, &queue, FieldTable::default()).await;
    fill(&peer, &queue, 100).await;
    let failing = ListenerDef::new("orders", async || {
        Err::<(), _>(ListenerError::redeliver("down"))
    });
    let failing = failing
        .queue(queue.name())
        .set("redelivery.initial_delay", "3m");
    let url = proxy.url().replace("tcp", "rabbitmq");
    for (listener, is_cut) in [
        (failing.clone().set("prefetch", "100"), false),
        (failing.clone(), false),
        (failing, true),
    ] {
        let app = or_timeout(application(&url, listener).start())
            .await
            .unwrap();
        wait_until("the first message fails", || {
            app.listener_registry().all()[0].status().failed == 1
        })
        .await;
        wait_for_ready(&peer, queue.name(), 0).await;
        if is_cut {
            proxy.go_offline();
            wait_for_ready(&peer, queue.name(), 100).await;
        }
        or_timeout(app.stop()).await;
        wait_for_ready(&peer, queue.name(), 100).await;
    }

    let order = peer
        .drain(&queue, 100)
        .await
        .into_iter()
        .map(|it| it.text.parse::<u32>().unwrap());
    assert_eq!(Vec::from_iter(order), Vec::from_iter(0..100));
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs RabbitMQ; run `cargo xtask interop`"]
async fn slow_listener_holds_one_message_for_each_worker() {
    let peer = Peer::rabbitmq();
    for (concurrency, workers) in [("1", 1_u32), ("4-4", 4), ("1-4", 4)] {
        let queue = limited_queue(&peer, concurrency, 5, 40).await;
        let listener = ListenerDef::new("jobs", async |shutdown: Shutdown| {
            shutdown.requested().await;
        });
        let app = start(&peer, &queue, listener.set("concurrency", concurrency)).await;
        wait_until("all workers are busy", || {
            app.listener_registry().all()[0].status().busy == workers as usize
        })
        .await;
        let second = start(&peer, &queue, ListenerDef::new("jobs", async || {})).await;
        eventually("a second instance gets all other jobs", || {
            match second.listener_registry().all()[0].status().handled {
                handled if handled == 40 - u64::from(workers) => Ok(()),
                handled => Err(format!("{handled} beside {concurrency} workers")),
            }
        })
        .await;
        or_timeout(async { tokio::join!(app.stop(), second.stop()) }).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs RabbitMQ; run `cargo xtask interop`"]
async fn listener_that_has_become_slow_shares_what_it_has_prefetched() {
    let peer = Peer::rabbitmq();
    let cases = [("1", false), ("2-2", false), ("2-2", true)].map(async |(concurrency, fails)| {
        let queue = limited_queue(&peer, &format!("{concurrency}.{fails}"), 1, 600).await;
        // The slow jobs together take longer than the test may.
        let listener = ListenerDef::new("jobs", async move |number: u32, delivery: Delivery| {
            if number < 400 {
                return Ok(());
            }
            if fails && number.is_multiple_of(2) && delivery.delivery_count() == 1 {
                return Err(ListenerError::redeliver("busy"));
            }
            tokio::time::sleep(Duration::from_secs(2)).await;
            Ok(())
        });
        let slow = start(&peer, &queue, listener.set("concurrency", concurrency)).await;
        let handled = |app: &Application| app.listener_registry().all()[0].status().handled;
        wait_until("a slow job has finished", || handled(&slow) > 400).await;
        let fast = start(&peer, &queue, ListenerDef::new("jobs", async || {})).await;
        wait_until("all jobs are done", || {
            handled(&slow) + handled(&fast) == 600
        })
        .await;
        or_timeout(async { tokio::join!(slow.stop(), fast.stop()) }).await;
    });
    join_all(cases).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs RabbitMQ; run `cargo xtask release-check slow`"]
async fn straggler_holds_up_nothing_that_a_slow_listener_was_about_to_return() {
    let peer = Peer::rabbitmq();
    // With 1,200 jobs, the other worker finds some beyond the window. With 450, it is idle.
    let cases = [(1_200, true), (450, false)].map(async |(jobs, fails)| {
        let queue = limited_queue(&peer, &jobs.to_string(), 1, jobs).await;
        // The listener returns jobs only if another consumer might want them.
        let session = peer.session(AcknowledgeMode::Client).await;
        let other = session.create_consumer_with_prefetch(&queue, 1);
        let _other = or_timeout(other).await.unwrap();
        let slow_jobs = Arc::new(Mutex::new(Vec::new()));
        let has_skipped = tokio::sync::watch::Sender::new(false);
        let listener = ListenerDef::new("jobs", async move |number: u32, shutdown: Shutdown| {
            if number < 400 || *has_skipped.borrow() {
                return Ok(());
            }
            let earlier = slow_jobs.lock().unwrap().clone();
            slow_jobs.lock().unwrap().push(number);
            // Both workers have noticed their slowness by now.
            if earlier.len() == 16 && fails {
                let _ = has_skipped.subscribe().wait_for(|skipped| *skipped).await;
                return Err(ListenerError::redeliver("down"));
            } else if earlier.len() == 16 {
                shutdown.requested().await;
            } else if earlier.len() > 20 && number > earlier[earlier.len() - 1] + 8 {
                has_skipped.send_replace(true);
            }
            tokio::time::sleep(Duration::from_millis(300)).await;
            Ok(())
        });
        let listener = listener
            .set("concurrency", "2-2")
            .set("redelivery.initial_delay", "3m");
        let app = start(&peer, &queue, listener).await;
        // The other consumer holds a job, and the straggler's worker may have prefetched one.
        wait_until(&format!("the other jobs of {jobs} are done"), || {
            app.listener_registry().all()[0].status().handled >= u64::from(jobs) - 3
        })
        .await;
        or_timeout(app.stop()).await;
    });
    join_all(cases).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs RabbitMQ; run `cargo xtask release-check slow`"]
async fn instances_that_become_slow_together_return_no_message_twice() {
    let peer = Peer::rabbitmq();
    let queue = limited_queue(&peer, "q", 1, 2_000).await;
    let is_slow = Arc::new(AtomicBool::new(true));
    let returned_jobs = Arc::new(AtomicU32::new(0));
    let mut apps = Vec::new();
    for millis in [700, 1_100] {
        let (is_slow, returned) = (Arc::clone(&is_slow), Arc::clone(&returned_jobs));
        let started = Arc::new(AtomicU32::new(0));
        let listener = ListenerDef::new("jobs", async move |delivery: Delivery| {
            returned.fetch_add(
                delivery.message().headers().redelivered().into(),
                Ordering::Relaxed,
            );
            if started.fetch_add(1, Ordering::Relaxed) >= 400 && is_slow.load(Ordering::Relaxed) {
                tokio::time::sleep(Duration::from_millis(millis)).await;
            }
        });
        apps.push(start(&peer, &queue, listener).await);
    }
    wait_until("returned jobs are running", || {
        returned_jobs.load(Ordering::Relaxed) >= 10
    })
    .await;
    is_slow.store(false, Ordering::Relaxed);
    let handled = |app: &Application| app.listener_registry().all()[0].status().handled;
    wait_until("all jobs are done", || {
        apps.iter().map(handled).sum::<u64>() == 2_000
    })
    .await;
    for app in apps {
        or_timeout(app.stop()).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs RabbitMQ; run `cargo xtask interop`"]
async fn message_that_crashes_the_process_takes_no_other_with_it() {
    let peer = Peer::rabbitmq();
    for (fatal, key, value) in [
        (0, "concurrency", "4-4"),
        (30, "ack", "transacted"),
        (5, "prefetch", "250"),
    ] {
        let queue = limited_queue(&peer, key, 5, 51).await;
        assert_only_the_crasher_is_dead_lettered(&peer, peer.url(), &queue, fatal, (key, value))
            .await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs RabbitMQ; run `cargo xtask interop`"]
async fn message_that_crashes_the_process_is_saved_from_a_low_delivery_limit() {
    let peer = Peer::rabbitmq();
    for is_single_active in [false, true] {
        let (queue, mut arguments) = (
            peer.queue(&format!("single{is_single_active}")),
            FieldTable::default(),
        );
        arguments.insert("x-delivery-limit".into(), AMQPValue::LongInt(3));
        arguments.insert("x-message-ttl".into(), AMQPValue::LongInt(3_600_000));
        arguments.insert(
            "x-single-active-consumer".into(),
            AMQPValue::Boolean(is_single_active),
        );
        declare_quorum_queue(&peer, &queue, arguments).await;
        fill(&peer, &queue, 51).await;
        assert_only_the_crasher_is_dead_lettered(&peer, peer.url(), &queue, 0, ("ack", "auto"))
            .await;
    }

    let queue = peer.queue("policy");
    shared_rabbitmq().control(
        0,
        &format!(
            r#"set_policy low ^{}$ {{"delivery-limit":3}}"#,
            queue.name()
        ),
    );
    fill(&peer, &queue, 51).await;
    let url = format!("{}?rabbitmq.deliveryLimit=3", peer.url());
    assert_only_the_crasher_is_dead_lettered(&peer, &url, &queue, 0, ("ack", "auto")).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs RabbitMQ; run `cargo xtask interop`"]
async fn suspect_that_runs_alone_shows_as_a_hold() {
    static JOB_MAY_END: tokio::sync::Notify = tokio::sync::Notify::const_new();
    let peer = Peer::rabbitmq();
    let queue = limited_queue(&peer, "alone", 20, 1).await;
    let channel = raw_channel(&peer).await;
    // Each return doubles the time for which the message runs alone.
    for _ in 0..8 {
        wait_for_ready(&peer, queue.name(), 1).await;
        let message = channel
            .basic_get(queue.name().into(), BasicGetOptions::default())
            .await
            .unwrap()
            .unwrap();
        message
            .reject(BasicRejectOptions { requeue: true })
            .await
            .unwrap();
    }

    let listener = ListenerDef::new("orders", async |_: u32| JOB_MAY_END.notified().await);
    let app = start(&peer, &queue, listener.set("concurrency", "2-2")).await;
    let hold = || {
        app.listener_registry()
            .get("orders")
            .unwrap()
            .status()
            .hold
            .map(|hold| hold.reason)
    };
    wait_until("the listener names the hold", || {
        hold() == Some(HoldReason::CrashSuspect)
    })
    .await;

    JOB_MAY_END.notify_one();
    wait_until("the hold has ended", || hold().is_none()).await;
    or_timeout(app.stop()).await;
}

/// Restarts a service until it has handled all of `0..=50` but `fatal`.
async fn assert_only_the_crasher_is_dead_lettered(
    peer: &Peer,
    url: &str,
    queue: &Destination,
    fatal: u32,
    (key, value): (&str, &str),
) {
    let session = peer.session(AcknowledgeMode::Auto).await;
    let letters = or_timeout(session.create_consumer(&peer.dlq_for(queue)))
        .await
        .unwrap();
    let output = tempfile::NamedTempFile::new().unwrap();
    let handled = || {
        let text = std::fs::read_to_string(output.path()).unwrap();
        BTreeSet::from_iter(text.lines().filter_map(|line| line.parse::<u32>().ok()))
    };
    let is_done = || letters.has_buffered() && handled().len() == 50;
    for _ in 0..8 {
        if is_done() {
            break;
        }
        let mut command = Command::new(std::env::current_exe().unwrap());
        command
            .args(["--exact", "rabbitmq_returns::child_main", "--ignored"])
            .stdout(Stdio::null());
        command.env(
            CRASHING_SERVICE,
            format!("{url} {} {fatal} {key} {value}", queue.name()),
        );
        let mut service = KillOnDrop(
            command
                .stderr(output.as_file().try_clone().unwrap())
                .spawn()
                .unwrap(),
        );
        eventually("the service crashes or finishes", || {
            let is_over = service.0.try_wait().unwrap().is_some() || is_done();
            if is_over {
                Ok(())
            } else {
                Err(format!("{queue}: {:?}", handled()))
            }
        })
        .await;
    }

    assert!(is_done(), "{queue}: {:?}", handled());
    assert_eq!(
        next(&letters).await.text(),
        Some(&*fatal.to_string()),
        "{queue}"
    );
    assert!(
        or_timeout(letters.receive_no_wait())
            .await
            .unwrap()
            .is_none(),
        "{queue}"
    );
}

/// Not a test, but the process that the function above starts. It reports what it has handled on
/// stderr.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "the child process of the other tests"]
async fn child_main() {
    let Ok(arguments) = std::env::var(CRASHING_SERVICE) else {
        return;
    };
    let [url, queue, fatal, key, value] = Vec::from_iter(arguments.leak().split(' '))[..] else {
        panic!("five arguments")
    };

    let listener = ListenerDef::new("orders", async move |number: u32| {
        if number.to_string() == fatal {
            // Lets the prefetch fill up.
            tokio::time::sleep(Duration::from_millis(100)).await;
            std::process::exit(1);
        }
        if key == "concurrency" && number < 4 {
            // The other workers are busy at the time of the crash.
            tokio::time::sleep(Duration::from_millis(300)).await;
        }
        std::io::stderr()
            .write_all(format!("{number}\n").as_bytes())
            .unwrap();
    });
    let _app = application(url, listener.queue(queue).set(key, value))
        .start()
        .await
        .unwrap();
    std::future::pending::<()>().await;
}
