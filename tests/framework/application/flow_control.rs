//! Tests flow control for overloaded listener pipelines, queues and topics, over both in-process
//! and TCP connections.

use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};

use corriere::core::{
    AcknowledgeMode, ConnectionFactory, DeliveryMode, Destination, Message, SendOptions, Session,
};
use corriere::prelude::*;
use corriere_tests::client_helpers::{next, or_timeout, queue, wait_until};
use corriere_tests::log_capture::LogCapture;

use crate::application;

const MEMORY_LIMIT: u64 = 8 * 1024 * 1024;

/// Starts a broker and returns its application and a client URL, which is `tcp://` if `is_remote`
/// and `vm://` otherwise. `keys` holds extra settings for the `[broker]` table.
async fn start_broker(is_remote: bool, keys: &str) -> (Application, String) {
    static NEXT_ID: AtomicU64 = AtomicU64::new(0);
    let name = format!("flow-{}", NEXT_ID.fetch_add(1, Ordering::Relaxed));
    let config = format!("[broker]\nname = '{name}'\nlisten = ['tcp://127.0.0.1:0']\n{keys}");
    let app = application(&config).listeners([]).start().await.unwrap();
    let url = if is_remote {
        app.listen_urls().remove(0)
    } else {
        format!("vm://{name}")
    };
    (app, url)
}

fn on_disk(directory: &Path) -> String {
    format!(
        "memory_limit = {MEMORY_LIMIT}\ndata_directory = {directory:?}\nsync_on_write = false\nstore.max_file_length = '4MiB'\n"
    )
}

async fn session(url: &str, mode: AcknowledgeMode) -> Session {
    let connection = ConnectionFactory::from_url(url)
        .unwrap()
        .create_connection()
        .await
        .unwrap();
    connection.start().unwrap();
    connection.create_session(mode).await.unwrap()
}

fn numbered(number: u32, bytes: usize) -> Message {
    Message::from_bytes(number.to_le_bytes().repeat(bytes / 4))
}

async fn send(session: &Session, to: &Destination, message: &Message, delivery_mode: DeliveryMode) {
    or_timeout(session.send(
        to,
        message,
        &SendOptions::default().with_delivery_mode(delivery_mode),
    ))
    .await
    .unwrap();
}

async fn check_bystander(url: &str) {
    let (session, own) = (
        session(url, AcknowledgeMode::Auto).await,
        queue("bystander"),
    );
    send(
        &session,
        &own,
        &numbered(7, 16_384),
        DeliveryMode::Persistent,
    )
    .await;
    next(&session.create_consumer(&own).await.unwrap()).await;
    session.close().await.unwrap();
}

/// The first listener in the pipeline. On a message's first pass, sends it back to the input queue.
/// On the second pass, sends two copies to the next stage.
#[jms_listener(queue = "in")]
async fn first_stage(delivery: Delivery, template: Bean<JmsTemplate>) -> Result<(), ListenerError> {
    let bytes = delivery.as_bytes().unwrap();
    for to in if bytes.as_bytes()[0] == 0 {
        &["in"][..]
    } else {
        &["mid", "mid"]
    } {
        template.to(*to).send(&numbered(1, bytes.len())).await?;
    }
    Ok(delivery.acknowledge().await?)
}

#[jms_listener(queue = "mid", send_to = "out")]
async fn second_stage(delivery: Delivery) -> Message {
    numbered(2, delivery.as_bytes().unwrap().len())
}

#[jms_listener(queue = "out")]
async fn last_stage(_delivery: Delivery) {}

#[tokio::test]
async fn listener_pipeline_keeps_processing_while_the_broker_is_at_its_memory_limit() {
    const COUNT: u64 = 40;
    for is_remote in [false, true] {
        for ack in ["auto", "transacted", "dups_ok", "client"] {
            for (mode, size) in [("persistent", 100_000), ("non_persistent", 30_000)] {
                // The last producer waits for almost the whole run, which is long on a busy
                // machine.
                let (server, url) =
                    start_broker(is_remote, "memory_limit = '1MiB'\nsend_timeout = '10m'").await;
                let reply_ack = if ack == "client" { "auto" } else { ack };
                let config = format!(
                    "[connection_factories.server]\nurl = '{url}'\n\
                     [templates.main]\ndelivery_mode = '{mode}'\nsession_pool_size = 1\n\
                     [listeners.first_stage]\nack = '{ack}'\n[listeners.second_stage]\nack = '{reply_ack}'"
                );
                let listeners = [first_stage::DEF, second_stage::DEF, last_stage::DEF];
                let app = application(&config)
                    .listeners(listeners)
                    .start()
                    .await
                    .unwrap();
                let broker = server.broker().unwrap();
                let template: JmsTemplate = app.bean("main").unwrap();
                // Concurrent sends fill the memory faster than the listeners can free it.
                let mut sends = tokio::task::JoinSet::new();
                for number in 0..COUNT {
                    let (template, url) = (template.clone(), url.clone());
                    sends.spawn(async move {
                        if number % 8 == 0 {
                            template.to("in").send(&numbered(0, size)).await.unwrap();
                        } else {
                            let session = session(&url, AcknowledgeMode::Auto).await;
                            send(
                                &session,
                                &queue("in"),
                                &numbered(0, size),
                                DeliveryMode::Persistent,
                            )
                            .await;
                        }
                    });
                }
                wait_until(
                    &format!("the pipeline to drain: {url} {ack} {mode} {size}"),
                    || {
                        assert!(broker.memory_used() < 2_400_000);
                        broker
                            .counts(&queue("out"))
                            .is_some_and(|it| it.acknowledged == 2 * COUNT)
                    },
                )
                .await;
                sends.join_all().await;
                assert!(
                    app.listener_registry()
                        .all()
                        .iter()
                        .all(|container| container.status().failed == 0)
                );
                app.stop().await;
                server.stop().await;
            }
        }
    }
}

#[tokio::test]
async fn backlog_larger_than_memory_is_delivered_in_order() {
    use AcknowledgeMode::{Auto, Client, Transacted};
    use DeliveryMode::{NonPersistent, Persistent};
    for is_remote in [false, true] {
        let directory = tempfile::tempdir().unwrap();
        let (server, url) = start_broker(is_remote, &on_disk(directory.path())).await;
        let (broker, producer) = (server.broker().unwrap(), session(&url, Auto).await);
        for (mode, count, size, ack, options) in [
            (Persistent, 200, 102_400, Auto, ""),
            (
                NonPersistent,
                2_000,
                10_240,
                Auto,
                "?jms.optimizeAcknowledge=true",
            ),
            (NonPersistent, 140, 102_400, Client, ""),
            (NonPersistent, 8, 2_500_000, Transacted, ""),
        ] {
            let to = queue(&format!("{mode:?}.{size}"));
            for number in 0..count {
                send(&producer, &to, &numbered(number, size), mode).await;
            }
            wait_until("all sends", || {
                broker.counts(&to).unwrap().pending == u64::from(count)
            })
            .await;
            assert!(broker.memory_used() <= MEMORY_LIMIT);
            assert_eq!(
                broker
                    .queue(to.name())
                    .unwrap()
                    .purge(|_| false)
                    .await
                    .unwrap()
                    .unreadable,
                0
            );
            let session = session(&format!("{url}{options}"), ack).await;
            let consumer = session.create_consumer(&to).await.unwrap();
            check_bystander(&url).await;
            assert!(broker.memory_used() <= MEMORY_LIMIT + size as u64);
            for number in 0..count {
                assert!(
                    next(&consumer).await.body() == numbered(number, size).body(),
                    "{to} {number}"
                );
            }
            if ack == Transacted {
                session.commit().await
            } else {
                session.acknowledge().await
            }
            .unwrap();
            session.close().await.unwrap();
        }
        let file = directory
            .path()
            .join(broker.name())
            .join("tmp-storage/spill");
        wait_until("the spill file to shrink", || {
            file.metadata().unwrap().len() == 0
        })
        .await;
        server.stop().await;
    }
}

#[tokio::test]
async fn transaction_larger_than_memory_commits_with_a_data_directory_and_fails_at_once_without() {
    for (is_remote, has_disk) in [(false, true), (true, true), (false, false), (true, false)] {
        let directory = tempfile::tempdir().unwrap();
        let keys = if has_disk {
            on_disk(directory.path())
        } else {
            format!("memory_limit = {MEMORY_LIMIT}\n")
        };
        let (server, url) = start_broker(is_remote, &(keys + "send_timeout = '1h'")).await;
        let (session, topic) = (
            session(&url, AcknowledgeMode::Transacted).await,
            Destination::topic("t").unwrap(),
        );
        let subscriber = session
            .create_shared_durable_consumer(&topic, "s")
            .await
            .unwrap();
        for number in 0..200 {
            let sent = or_timeout(session.send(
                &topic,
                &numbered(number, 102_400),
                &SendOptions::default(),
            ))
            .await;
            if let Err(error) = sent {
                assert!(
                    matches!(
                        error,
                        corriere::core::JmsError::TransactionRolledBack { .. }
                    ),
                    "{error}"
                );
            }
        }
        let committed = or_timeout(session.commit()).await;
        if has_disk {
            committed.unwrap();
            for number in 0..200 {
                assert!(next(&subscriber).await.body() == numbered(number, 102_400).body());
            }
            let broker = server.broker().unwrap();
            wait_until("received messages to be paged out", || {
                broker.memory_used() <= MEMORY_LIMIT
            })
            .await;
            or_timeout(session.commit()).await.unwrap();
        } else {
            assert!(
                committed
                    .unwrap_err()
                    .to_string()
                    .contains("`broker.data_directory`")
            );
        }
        server.stop().await;
    }
}

#[tokio::test]
async fn stalled_subscriber_causes_a_warning_but_does_not_block_the_topic() {
    let log = LogCapture::global(tracing::Level::WARN);
    for (is_remote, mode) in [
        (false, DeliveryMode::Persistent),
        (true, DeliveryMode::NonPersistent),
    ] {
        let directory = tempfile::tempdir().unwrap();
        let (server, url) = start_broker(is_remote, &on_disk(directory.path())).await;
        let topic = Destination::topic("prices").unwrap();
        let stuck_session = session(
            &format!("{url}?jms.clientID=stuck"),
            AcknowledgeMode::DupsOk,
        )
        .await;
        let stuck = stuck_session.create_consumer(&topic).await.unwrap();
        let session = session(&url, AcknowledgeMode::Auto).await;
        let healthy = session.create_consumer(&topic).await.unwrap();
        for number in 0..2_000 {
            send(&session, &topic, &numbered(number, 10_240), mode).await;
            assert!(next(&healthy).await.body() == numbered(number, 10_240).body());
        }
        check_bystander(&url).await;
        let name = format!("{:?}", server.broker().unwrap().name());
        assert!(
            !log.lines_containing(&[&name, "spilling", "topic://prices", "client `stuck`"])
                .is_empty()
        );
        for number in 0..2_000 {
            assert!(next(&stuck).await.body() == numbered(number, 10_240).body());
        }
        server.stop().await;
    }
}

#[tokio::test]
async fn producer_blocks_when_temp_storage_is_full_and_no_messages_are_lost() {
    let (log, directory) = (
        LogCapture::global(tracing::Level::WARN),
        tempfile::tempdir().unwrap(),
    );
    let (server, url) =
        start_broker(true, &(on_disk(directory.path()) + "temp_limit = '1MiB'")).await;
    let (producer, to) = (
        session(&url, AcknowledgeMode::Auto).await,
        queue("overflow"),
    );
    let produce = async {
        for number in 0..150 {
            send(
                &producer,
                &to,
                &numbered(number, 100_000),
                DeliveryMode::NonPersistent,
            )
            .await;
        }
    };
    let consume = async {
        let parts = [
            "producer blocked",
            "`broker.temp_limit`",
            "no consumer on queue://overflow",
        ];
        wait_until("the warning", || !log.lines_containing(&parts).is_empty()).await;
        let file = directory
            .path()
            .join(server.broker().unwrap().name())
            .join("tmp-storage/spill");
        assert!(file.metadata().unwrap().len() <= 1024 * 1024);
        check_bystander(&url).await;
        let session = session(&url, AcknowledgeMode::Auto).await;
        let consumer = session.create_consumer(&to).await.unwrap();
        for number in 0..150 {
            assert!(next(&consumer).await.body() == numbered(number, 100_000).body());
        }
    };
    tokio::join!(produce, consume);
    server.stop().await;
}

#[tokio::test]
async fn configured_flow_control_policies_apply_to_remote_clients() {
    let keys = "policies.a = { queue = 'q', max_messages = 1, full_policy = 'fail' }\n\
                policies.b = { topic = 't', prefetch = 1, pending_limit = 1, disconnect_slow_subscribers = true }";
    let (server, url) = start_broker(true, keys).await;
    let (session, message) = (session(&url, AcknowledgeMode::Auto).await, numbered(0, 4));
    send(&session, &queue("q"), &message, DeliveryMode::Persistent).await;
    let error = session
        .send(&queue("q"), &message, &SendOptions::default())
        .await
        .unwrap_err();
    assert!(
        matches!(&error, corriere::core::JmsError::Provider(it) if it.is_resource_exhausted()),
        "{error}"
    );
    let topic = Destination::topic("t").unwrap();
    let subscriber = session.create_consumer(&topic).await.unwrap();
    for _ in 0..4 {
        send(&session, &topic, &message, DeliveryMode::Persistent).await;
    }
    or_timeout(subscriber.receive()).await.unwrap_err();
    server.stop().await;
}
