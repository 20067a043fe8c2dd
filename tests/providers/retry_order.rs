//! Tests which messages of a listener wait behind one that awaits its retry.

use std::future::ready;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use ::corriere::listener::{Batch, Disposition, ListenerDef, ListenerError, Shutdown};
use ::corriere::listener_container::ListenerContainer;
use ::corriere_container::listener::AckMode;
use ::corriere_container::listener_container::ContainerSettings;
use corriere_container::internal::ListenerContainerInternals;
use corriere_container::internal::SuspendInternals;
use corriere_core::message::GROUP_ID;
use corriere_core::{AcknowledgeMode, Delivery, Destination, Message, SendOptions};
use corriere_templates::JsonConverter;

use crate::peer::*;

/// A delay that outlasts the test, but not RabbitMQ's consumer timeout.
const LONG_DELAY: &str = "jms.redeliveryPolicy.initialRedeliveryDelay=600000";

type Calls = Arc<Mutex<Vec<String>>>;

/// Sends each text, in the group of its first word if `is_grouped`.
async fn send(peer: &Peer, to: &Destination, texts: &[String], is_grouped: bool) {
    let session = peer.session(AcknowledgeMode::Auto).await;
    for text in texts {
        let mut message = Message::from_text(text);
        if is_grouped {
            message
                .set_property(GROUP_ID, text.split(' ').next().unwrap())
                .unwrap();
        }
        or_timeout(session.send(to, &message, &SendOptions::default()))
            .await
            .unwrap();
    }
}

/// Starts a listener that fails the first attempt of each message whose text starts with "down", or
/// every attempt if `options` is [`LONG_DELAY`].
fn start(
    peer: &Peer,
    from: &Destination,
    options: &str,
    configure: impl FnOnce(&mut ContainerSettings),
) -> (ListenerContainer, Calls) {
    let calls = Calls::default();
    let (log, stays_down) = (Arc::clone(&calls), options == LONG_DELAY);
    let listener = ListenerDef::new("webhooks", move |delivery: Delivery| {
        let text = text(&delivery).to_owned();
        let fails = text.starts_with("down") && (stays_down || delivery.delivery_count() == 1);
        log.lock().unwrap().push(text);
        async move {
            if fails {
                Err(ListenerError::redeliver("down"))
            } else {
                Ok(())
            }
        }
    });
    (
        start_listener(peer, from, options, listener, configure),
        calls,
    )
}

fn start_listener(
    peer: &Peer,
    from: &Destination,
    options: &str,
    listener: ListenerDef,
    configure: impl FnOnce(&mut ContainerSettings),
) -> ListenerContainer {
    let mut settings = ContainerSettings::new(
        peer.factory(options),
        from.clone(),
        Arc::new(JsonConverter::new()),
    );
    configure(&mut settings);
    ListenerContainer::start(listener, settings).unwrap()
}

/// Returns 30 messages for an endpoint that is down, between 60 for healthy ones.
fn webhooks() -> Vec<String> {
    (0..30)
        .flat_map(|n| {
            [
                format!("down {n}"),
                format!("up{} {n}", n % 7),
                format!("up7 {n}"),
            ]
        })
        .collect()
}

fn starting_with(calls: &Calls, prefix: &str) -> Vec<String> {
    calls
        .lock()
        .unwrap()
        .iter()
        .filter(|text| text.starts_with(prefix))
        .cloned()
        .collect()
}

async fn failed_message_holds_back_only_its_group(peer: &Peer) {
    let cases = [
        ("1", AckMode::Auto, None, None),
        ("1", AckMode::Auto, Some(0), None),
        ("1", AckMode::Transacted, Some(1), Some(false)),
        ("1", AckMode::Transacted, None, Some(true)),
        ("2-8", AckMode::Auto, None, None),
    ];
    for (index, case @ (concurrency, mode, prefetch, non_blocking)) in cases.into_iter().enumerate()
    {
        let queue = peer.queue(&format!("grouped{index}"));
        send(peer, &queue, &webhooks(), true).await;
        let (container, calls) = start(peer, &queue, LONG_DELAY, |settings| {
            (settings.concurrency, settings.acknowledge) = (concurrency.parse().unwrap(), mode);
            (settings.prefetch, settings.options.redelivery.non_blocking) =
                (prefetch, non_blocking);
        });
        wait_until(&format!("the healthy groups pass: {case:?}"), || {
            starting_with(&calls, "up").len() >= 60
        })
        .await;
        or_timeout(container.stop()).await;
        assert_eq!(starting_with(&calls, "down"), ["down 0"], "{case:?}");
    }
}

async fn group_continues_in_order_after_each_retry(peer: &Peer) {
    for non_blocking in [false, true] {
        let queue = peer.queue(&format!("retried{non_blocking}"));
        send(peer, &queue, &webhooks(), true).await;
        let options = format!(
            "jms.redeliveryPolicy.initialRedeliveryDelay=5&jms.nonBlockingRedelivery={non_blocking}"
        );
        let (container, calls) = start(peer, &queue, &options, |_| {});
        wait_until("all messages are handled", || {
            calls.lock().unwrap().len() >= 120
        })
        .await;
        or_timeout(container.stop()).await;
        let expected: Vec<_> = (0..60).map(|call| format!("down {}", call / 2)).collect();
        assert_eq!(starting_with(&calls, "down"), expected);
    }
}

async fn ungrouped_messages_pass_a_failed_one_if_there_are_several_workers(peer: &Peer) {
    let queue = peer.queue("concurrent");
    send(peer, &queue, &webhooks(), false).await;
    let (container, calls) = start(peer, &queue, LONG_DELAY, |settings| {
        settings.concurrency = "1-2".parse().unwrap();
    });
    wait_until("the healthy messages pass", || {
        starting_with(&calls, "up").len() == 60
    })
    .await;
    or_timeout(container.stop()).await;
}

async fn single_worker_waits_for_an_ungrouped_message_and_reports_it(peer: &Peer) {
    let queue = peer.queue("sequential");
    send(peer, &queue, &["down".to_owned(), "up".to_owned()], false).await;
    let (container, calls) = start(
        peer,
        &queue,
        "jms.redeliveryPolicy.initialRedeliveryDelay=1500",
        |settings| {
            settings.options.stall_threshold = Duration::from_millis(50);
        },
    );
    or_timeout(container.ready()).await;
    // On a busy machine, the first attempt can exceed `stall_threshold`. The status then reports a
    // stalled handler before it reports the retry.
    wait_until("the status names the settings that end the wait", || {
        container
            .status()
            .problem()
            .is_some_and(|it| it.contains("`concurrency`") && it.contains("non_blocking"))
    })
    .await;

    wait_until("the wait has ended", || {
        container.status().handled == 2 && container.status().problem().is_none()
    })
    .await;
    assert_eq!(*calls.lock().unwrap(), ["down", "down", "up"]);
    or_timeout(container.stop()).await;
}

async fn only_the_size_of_the_waiting_retries_holds_up_other_messages(peer: &Peer) {
    let queue = peer.queue("overflowing");
    let session = peer.session(AcknowledgeMode::Transacted).await;
    let send_all = async |texts: &[&str]| {
        for text in texts {
            let mut message = Message::from_text(*text);
            if peer.kind != Kind::RabbitMq {
                message.set_property(GROUP_ID, &text[..2]).unwrap();
            }
            session
                .send(&queue, &message, &SendOptions::default())
                .await
                .unwrap();
        }
        or_timeout(session.commit()).await.unwrap();
    };
    send_all(&["down"; 1_200]).await;
    send_all(&["up"]).await;
    let (container, calls) = start(peer, &queue, LONG_DELAY, |settings| {
        (settings.prefetch, settings.options.redelivery.non_blocking) = (Some(10), Some(true));
    });
    wait_until("the healthy message passes", || {
        !starting_with(&calls, "up").is_empty()
    })
    .await;
    assert_eq!(container.status().problem(), None);

    // The kit's limit has a unit test, and the other brokers keep the waiting messages themselves.
    if peer.kind == Kind::ActiveMq {
        let mebibyte = "down".repeat(256 * 1024);
        for _ in 0..16 {
            send_all(&[mebibyte.as_str(); 4]).await;
        }
        let is_reported = || {
            container
                .status()
                .problem()
                .is_some_and(|it| it.contains("filled the provider's window"))
        };
        wait_until("the status reports the window", is_reported).await;
        let names_message = || {
            container
                .status()
                .problem()
                .is_some_and(|it| it.contains("has failed most often") && !it.contains("`do`"))
        };
        wait_until("the status names the cause", names_message).await;
    }
    or_timeout(container.stop()).await;
}

/// Sends the numbers from 1 to 10, in one group if the broker has groups.
async fn send_ten(peer: &Peer, to: &Destination) {
    let session = peer.session(AcknowledgeMode::Auto).await;
    for number in 1..=10 {
        let mut message = Message::from_text(number.to_string());
        if peer.kind != Kind::RabbitMq {
            message.set_property(GROUP_ID, "numbers").unwrap();
        }
        or_timeout(session.send(to, &message, &SendOptions::default()))
            .await
            .unwrap();
    }
}

async fn failed_batch_keeps_its_order(peer: &Peer) {
    for (mode, delay) in [
        (AckMode::Auto, 100),
        (AckMode::Auto, 0),
        (AckMode::Transacted, 100),
    ] {
        let queue = peer.queue(&format!("halved{mode:?}{delay}"));
        send_ten(peer, &queue).await;
        let state = Arc::new(Mutex::new((Vec::<u32>::new(), 0)));
        let shared = Arc::clone(&state);
        let listener = ListenerDef::new("bulk", move |batch: Batch<u32>| {
            let (handled, lone_failures) = &mut *shared.lock().unwrap();
            if batch.contains(&3) && *lone_failures < 2 {
                *lone_failures += u32::from(batch.len() == 1);
                return ready(Err(ListenerError::retry_after(
                    Duration::from_millis(delay),
                    "down",
                )));
            }
            handled.extend(batch.iter());
            ready(Ok(()))
        });
        let container = start_listener(peer, &queue, "", listener, |settings| {
            settings.acknowledge = mode;
        });
        wait_until("all are handled", || state.lock().unwrap().0.len() >= 10).await;
        or_timeout(container.stop()).await;
        assert_eq!(
            state.lock().unwrap().0,
            Vec::from_iter(1..=10),
            "{mode:?}, {delay} ms"
        );
    }
}

async fn postponed_batch_returns_as_a_whole(peer: &Peer) {
    for mode in [AckMode::Auto, AckMode::Transacted] {
        let queue = peer.queue(&format!("throttled{mode:?}"));
        send_ten(peer, &queue).await;
        let batches = Arc::new(Mutex::new(Vec::new()));
        let shared = Arc::clone(&batches);
        let listener = ListenerDef::new("bulk", move |batch: Batch<u32>| {
            let mut batches = shared.lock().unwrap();
            batches.push(batch.to_vec());
            ready(if batches.len() < 3 {
                Err(ListenerError::postpone(Duration::ZERO, "429"))
            } else {
                Ok(())
            })
        });
        let container = start_listener(peer, &queue, "", listener, |settings| {
            (
                settings.acknowledge,
                settings.options.redelivery.maximum_redeliveries,
            ) = (mode, Some(Some(0)));
            (settings.options.batch.size, settings.options.batch.linger) =
                (10, Duration::from_hours(1));
        });
        wait_until("the third call is made", || {
            batches.lock().unwrap().len() >= 3
        })
        .await;
        or_timeout(container.stop()).await;
        assert_eq!(
            *batches.lock().unwrap(),
            vec![Vec::from_iter(1..=10); 3],
            "{mode:?}"
        );
    }
}

async fn messages_pass_a_postponed_one_unless_the_listener_insists_on_its_order(peer: &Peer) {
    for (name, non_blocking, delay, expected) in [
        ("passing", None, 600, ["update", "order"]),
        ("blocking", Some(false), 0, ["update", "update"]),
        ("exclusive", None, 0, ["update", "update"]),
    ] {
        let options = if name == "exclusive" {
            "?consumer.exclusive=true"
        } else {
            ""
        };
        let to = peer.queue(name);
        let from = queue(&format!("{}{options}", to.name()));
        let calls = Calls::default();
        let log = Arc::clone(&calls);
        let listener = ListenerDef::new("updates", move |delivery: Delivery| {
            log.lock().unwrap().push(text(&delivery).to_owned());
            ready(Err::<(), _>(ListenerError::postpone(
                Duration::from_secs(delay),
                "not ready",
            )))
        });
        let container = start_listener(peer, &from, "", listener, |settings| {
            settings.options.redelivery.non_blocking = non_blocking;
        });
        or_timeout(container.ready()).await;
        send(peer, &to, &["update", "order"].map(String::from), false).await;
        wait_until(name, || calls.lock().unwrap().len() >= 2).await;
        or_timeout(container.stop()).await;
        assert_eq!(calls.lock().unwrap()[..2], expected, "{name}");
    }
}

async fn single_worker_keeps_its_order_if_it_restarts_or_pauses_during_a_retry(peer: &Peer) {
    for restarts in [true, false] {
        let queue = peer.queue(&format!("interrupted{restarts}"));
        let texts = ["1", "2", "3"].map(String::from);
        send(peer, &queue, &texts, false).await;
        let calls = Calls::default();
        let log = Arc::clone(&calls);
        let listener = ListenerDef::new("postings", move |delivery: Delivery| {
            let mut calls = log.lock().unwrap();
            calls.push(text(&delivery).to_owned());
            ready(if calls.len() == 1 {
                Err(ListenerError::redeliver("down"))
            } else {
                Ok(())
            })
        });
        let start = || {
            start_listener(peer, &queue, "", listener.clone(), |settings| {
                settings.prefetch = Some(10);
            })
        };
        let mut container = start();
        wait_until("the first message fails", || container.status().failed == 1).await;
        if restarts {
            or_timeout(container.stop()).await;
            container = start();
        } else {
            container.pause().unwrap();
            wait_until("the consumer is closed", || {
                container.status().subscribed == 0
            })
            .await;
            container.resume().unwrap();
        }
        wait_until("all are handled", || calls.lock().unwrap().len() >= 4).await;
        or_timeout(container.stop()).await;
        assert_eq!(calls.lock().unwrap()[1..], texts, "restarts: {restarts}");
    }
}

/// The later workers prefetch only a part of what the first one has returned.
async fn order_survives_workers_that_stop_one_after_the_other(peer: &Peer) {
    for is_grouped in [false, true] {
        if is_grouped && peer.is_rabbitmq() {
            continue;
        }
        let queue = peer.queue(&format!("relay{is_grouped}"));
        let texts = Vec::from_iter((1..=12).map(|number| format!("a {number}")));
        send(peer, &queue, &texts, is_grouped).await;
        let calls = Calls::default();
        for prefetch in [20, 2, 2, 2] {
            let (log, earlier) = (Arc::clone(&calls), calls.lock().unwrap().len());
            let listener = ListenerDef::new(
                "postings",
                async move |delivery: Delivery, shutdown: Shutdown| {
                    log.lock().unwrap().push(text(&delivery).to_owned());
                    shutdown.requested().await;
                },
            );
            let container = start_listener(peer, &queue, "", listener, |settings| {
                settings.prefetch = Some(prefetch);
                settings.concurrency = if is_grouped { "2-2" } else { "1" }.parse().unwrap();
            });
            wait_until("a message is running", || {
                calls.lock().unwrap().len() > earlier
            })
            .await;
            or_timeout(container.stop()).await;
        }
        let mut order = calls.lock().unwrap().clone();
        let rest = peer.drain(&queue, texts.len() - order.len()).await;
        order.extend(rest.into_iter().map(|summary| summary.text));
        assert_eq!(order, texts, "grouped: {is_grouped}");
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Java and ActiveMQ; run `cargo xtask interop`"]
async fn paused_worker_keeps_its_groups_on_activemq() {
    let peer = Peer::activemq();
    let (queue, texts) = (
        peer.queue("paused"),
        ["a 1", "a 2", "a 3"].map(String::from),
    );
    send(&peer, &queue, &texts, true).await;
    let (calls, gate) = (Calls::default(), Arc::new(tokio::sync::Notify::new()));
    let (log, opened) = (Arc::clone(&calls), Arc::clone(&gate));
    let listener = ListenerDef::new("postings", async move |delivery: Delivery| {
        log.lock().unwrap().push(text(&delivery).to_owned());
        if text(&delivery) == "a 1" {
            opened.notified().await;
        }
    });
    let container = start_listener(&peer, &queue, "", listener, |_| {});
    wait_until("the first message is running", || {
        calls.lock().unwrap().len() == 1
    })
    .await;
    container.pause().unwrap();
    let session = peer.session(AcknowledgeMode::Auto).await;
    let _rival = or_timeout(session.create_consumer(&queue)).await.unwrap();
    gate.notify_one();
    wait_until("the first message is handled", || {
        container.status().handled == 1
    })
    .await;
    assert_eq!(container.status().subscribed, 1);

    container.resume().unwrap();
    wait_until("the same worker handles the rest", || {
        container.status().handled == 3
    })
    .await;
    or_timeout(container.stop()).await;
    assert_eq!(*calls.lock().unwrap(), texts);
}

async fn group_continues_when_its_failed_message_expires(peer: &Peer) {
    let queue = peer.queue("expiring");
    let (container, calls) = start(peer, &queue, LONG_DELAY, |_| {});
    or_timeout(container.ready()).await;
    let mut message = Message::from_text("down");
    message.set_property(GROUP_ID, "up").unwrap();
    let options = SendOptions::default().with_time_to_live(Duration::from_secs(2));
    or_timeout(
        peer.session(AcknowledgeMode::Auto)
            .await
            .send(&queue, &message, &options),
    )
    .await
    .unwrap();
    send(peer, &queue, &["up".to_owned()], true).await;
    wait_until("the group continues", || {
        !starting_with(&calls, "up").is_empty()
    })
    .await;
    or_timeout(container.stop()).await;
}

async fn default_delay_grows_if_the_listener_continues(peer: &Peer) {
    let queue = peer.queue("outage");
    send(peer, &queue, &["mail".to_owned()], false).await;
    let times = Arc::new(Mutex::new(Vec::new()));
    let log = Arc::clone(&times);
    let listener = ListenerDef::new("mails", move |_: Delivery| {
        let mut times = log.lock().unwrap();
        times.push(Instant::now());
        // Skipping the first delay only saves time.
        let delay = (times.len() == 1).then_some(Duration::ZERO);
        ready(Err::<(), _>(ListenerError::new(
            Disposition::Redeliver { delay },
            "down",
        )))
    });
    let container = start_listener(peer, &queue, "", listener, |settings| {
        settings.concurrency = "2-2".parse().unwrap();
    });
    wait_until("the third attempt is made", || {
        times.lock().unwrap().len() >= 3
    })
    .await;
    or_timeout(container.stop()).await;
    let times = times.lock().unwrap();
    // A slow machine can only lengthen the delay.
    assert!(times[2] - times[1] > Duration::from_secs(2), "{times:?}");
}

async fn groups_keep_their_order_while_the_prefetch_adapts_to_uneven_work(peer: &Peer) {
    let queue = peer.queue("uneven");
    let texts: Vec<_> = (0..240).map(|n| format!("g{} {n}", n % 12)).collect();
    send(peer, &queue, &texts, true).await;
    let calls = Calls::default();
    let log = Arc::clone(&calls);
    let listener = ListenerDef::new("uneven", move |delivery: Delivery| {
        log.lock().unwrap().push(text(&delivery).to_owned());
        let is_slow = text(&delivery).ends_with('9');
        async move {
            if is_slow {
                tokio::time::sleep(Duration::from_millis(120)).await;
            }
        }
    });
    let container = start_listener(peer, &queue, "", listener, |settings| {
        settings.concurrency = "4-4".parse().unwrap();
    });
    wait_until("all are handled", || {
        calls.lock().unwrap().len() >= texts.len()
    })
    .await;
    or_timeout(container.stop()).await;
    for group in 0..12 {
        let expected: Vec<_> = texts.iter().skip(group).step_by(12).cloned().collect();
        assert_eq!(starting_with(&calls, &format!("g{group} ")), expected);
    }
}

async fn slow_backlog_occupies_every_worker_of_a_large_pool(peer: &Peer) {
    let queue = peer.queue("slow");
    let session = peer.session(AcknowledgeMode::Transacted).await;
    for _ in 0..1_500 {
        send_text(&session, &queue, "call").await;
    }
    or_timeout(session.commit()).await.unwrap();
    let listener = ListenerDef::new("calls", async |shutdown: Shutdown| {
        shutdown.requested().await;
    });
    let start = Instant::now();
    let container = start_listener(peer, &queue, "", listener, |settings| {
        settings.concurrency = "1-500".parse().unwrap();
    });
    wait_until("all workers are busy", || container.status().busy == 500).await;
    println!("{:?} took {:?}", peer.kind, start.elapsed());
    or_timeout(container.stop()).await;
}

async fn non_blocking_subscriber_keeps_the_order_of_a_group(peer: &Peer) {
    let topic = peer.topic("events");
    let options = "jms.redeliveryPolicy.initialRedeliveryDelay=50&jms.nonBlockingRedelivery=true";
    let (container, calls) = start(peer, &topic, options, |_| {});
    or_timeout(container.ready()).await;
    send(
        peer,
        &topic,
        &["down 0".to_owned(), "down 1".to_owned()],
        true,
    )
    .await;
    wait_until("both messages are handled", || {
        calls.lock().unwrap().len() == 4
    })
    .await;
    assert_eq!(
        *calls.lock().unwrap(),
        ["down 0", "down 0", "down 1", "down 1"]
    );
    or_timeout(container.stop()).await;
}

async fn failed_message_holds_back_only_its_group_of_a_subscription(peer: &Peer) {
    let topic = peer.topic("hooks");
    let (container, calls) = start(peer, &topic, LONG_DELAY, |_| {});
    or_timeout(container.ready()).await;
    send(peer, &topic, &webhooks(), true).await;
    wait_until("the healthy groups pass", || {
        starting_with(&calls, "up").len() >= 60
    })
    .await;
    assert_eq!(starting_with(&calls, "down"), ["down 0"]);
    or_timeout(container.stop()).await;
}

over_each_peer! {
    failed_message_holds_back_only_its_group_of_a_subscription except RabbitMq "MessageGroups",
    failed_message_holds_back_only_its_group except RabbitMq "MessageGroups",
    group_continues_in_order_after_each_retry except RabbitMq "MessageGroups",
    non_blocking_subscriber_keeps_the_order_of_a_group except RabbitMq "MessageGroups",
    ungrouped_messages_pass_a_failed_one_if_there_are_several_workers,
    single_worker_waits_for_an_ungrouped_message_and_reports_it,
    only_the_size_of_the_waiting_retries_holds_up_other_messages,
    failed_batch_keeps_its_order,
    slow_backlog_occupies_every_worker_of_a_large_pool,
    postponed_batch_returns_as_a_whole,
    messages_pass_a_postponed_one_unless_the_listener_insists_on_its_order,
    single_worker_keeps_its_order_if_it_restarts_or_pauses_during_a_retry,
    order_survives_workers_that_stop_one_after_the_other,
    group_continues_when_its_failed_message_expires except RabbitMq "MessageGroups",
    default_delay_grows_if_the_listener_continues,
    groups_keep_their_order_while_the_prefetch_adapts_to_uneven_work except RabbitMq "MessageGroups",
}

#[test]
fn policy_that_outlasts_the_consumer_timeout_of_rabbitmq_fails_startup() {
    let check = |options: &str, redelivery: &str| {
        let text = format!(
            "connection_factories.default.url = 'rabbitmq://127.0.0.1:1{options}'\n\
             listeners.hooks.redelivery = {redelivery}"
        );
        let document = ::corriere::config::Document::from_text("config.toml", &text).unwrap();
        let listener = ListenerDef::new("hooks", async |_: Delivery| {}).queue("hooks");
        let builder = ::corriere::Application::from_document(document).listeners([listener]);
        builder.check().map(drop).map_err(|error| error.to_string())
    };
    for redelivery in [
        "'patient'",
        "{ delay = '10m' }",
        "{ maximum_redeliveries = -1, backoff_multiplier = 2 }",
    ] {
        let error = check("", redelivery).unwrap_err();
        assert!(
            error.contains("`hooks`") && error.contains("rabbitmq.consumerTimeout"),
            "{error}"
        );
    }
    check("", "{ maximum_redeliveries = -1, delay = '10m' }").unwrap();
    check("?rabbitmq.consumerTimeout=172800000", "'patient'").unwrap();
}
