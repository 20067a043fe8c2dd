//! The state that a broker keeps in facts and internal queues. A store does not interpret them,
//! but their encoding is part of the format too.
//!
//! The `broker` fixtures hold this state. If a released one does, keep [`assert_state`] true for
//! it. Both functions start their manual clock at the same fixed time, so nothing in a fixture ever
//! expires.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use corriere_broker::internal::BrokerInternals;
use corriere_broker::{WaitReason, all};
use corriere_broker_store::SubscriptionName;
use corriere_core::AcknowledgeMode::Auto;
use corriere_core::internal::{MessageInternals, PropertiesInternals};
use corriere_core::message::{DUPLICATE_ID, REPLACE_KEY, RETAIN};
use corriere_core::provider::{
    AcceptorCommand, Command, Confirmation, MailboxCommand, MailboxContents, MailboxFilter,
    OpenMailbox, SendMessage,
};
use corriere_core::virtual_topics::VirtualTopics;
use corriere_core::{
    Clock, Destination, DestinationPattern, Message, Schedule, SessionId, SubscriptionId,
    Timestamp, Value,
};

use crate::durability::subscriber::{Client, PRODUCER, create_subscriptions};
use crate::durability::support::{
    RunningBroker, TestEnv, first, next, or_timeout, queue, schedule, send_text, text, wait_until,
};

const START: Timestamp = Timestamp(1_700_000_000_000);
const MINUTE: Duration = Duration::from_secs(60);
const HOUR: Duration = Duration::from_hours(1);
const STATE: (u32, Bytes) = (6, Bytes::from_static(b"state"));
/// The consumer queue of the selector-aware virtual topic `events`.
const RED_EVENTS: &str = "Sub.red.events";
/// A topic whose name must be escaped in that of its job queue.
const NEW_YEAR: &str = "new/year";

fn environment(directory: &Path) -> TestEnv {
    let mut env = TestEnv::on_disk();
    directory.clone_into(&mut env.options.directory);
    env.clock = Clock::manual(START);
    env.config.duplicate_id_window = 24 * HOUR;
    env.config.virtual_topics.push(VirtualTopics {
        topics: DestinationPattern::topic("events").unwrap(),
        prefix: "Sub.*.".to_owned(),
        is_selector_aware: true,
    });
    env
}

fn topic(name: &str) -> Destination {
    Destination::topic(name).unwrap()
}

fn message(client: &Client, to: Destination, text: &str) -> Message {
    let mut message = Arc::unwrap_or_clone(client.message(text.to_owned()));
    message.headers_mut().destination = Some(to);
    message
}

async fn send(client: &Client, to: Destination, text: &str, property: Option<(&str, Value)>) {
    let mut message = message(client, to, text);
    if let Some((name, value)) = property {
        message
            .properties_mut_unchecked()
            .set_unchecked(name, value);
    }
    let send = SendMessage {
        producer: PRODUCER,
        message: Arc::new(message),
        transaction: None,
        timeout: None,
    };
    client.submit(Command::Send(send)).await.unwrap();
}

async fn send_order(client: &Client, id: &str) {
    send(
        client,
        queue("orders"),
        id,
        Some((DUPLICATE_ID, Value::from(id))),
    )
    .await;
}

async fn send_keyed(client: &Client, key: &str, text: &str) {
    send(
        client,
        queue("reindex"),
        text,
        Some((REPLACE_KEY, Value::from(key))),
    )
    .await;
}

async fn request(device: &Client, command: MailboxCommand) -> Confirmation {
    device
        .submit(Command::Acceptor(AcceptorCommand::Mailbox(Box::new(
            command,
        ))))
        .await
        .unwrap()
}

fn open_mailbox(will: Option<Message>) -> MailboxCommand {
    MailboxCommand::Open(OpenMailbox {
        name: "session".into(),
        subscription: SubscriptionId(1_000),
        session: SessionId(1),
        prefetch: 10,
        resumes: true,
        expiry: 24 * HOUR,
        will: will.map(Arc::new),
        will_delay: 10 * MINUTE,
    })
}

/// Returns the filters of the mailbox: one of its own, and one of a group.
fn filters() -> [MailboxFilter; 2] {
    [
        MailboxFilter {
            topic: topic("alerts.>"),
            group: None,
            collects_offline: true,
            options: 7,
        },
        MailboxFilter {
            topic: topic("print.jobs"),
            group: Some("printers".into()),
            collects_offline: true,
            options: 1,
        },
    ]
}

fn bind(filter: MailboxFilter, replays_retained: bool) -> MailboxCommand {
    let consumer = if filter.group.is_some() {
        Some((SubscriptionId(1_001), 10))
    } else {
        None
    };
    MailboxCommand::Bind {
        filter,
        replays_retained,
        consumer,
    }
}

fn subscription(client_id: &str) -> SubscriptionName {
    SubscriptionName {
        client_id: client_id.into(),
        name: "prices".into(),
    }
}

/// Runs a broker in `directory` for one minute of its clock.
pub(crate) async fn write_state(directory: &Path) {
    let env = environment(directory);
    let running = env.start();
    let (broker, session) = (&running.broker, running.session(Auto).await);
    let client = Client::connect(&running, None).await;

    schedule(
        &session,
        &queue("reminders"),
        "reminder",
        &Schedule::after(MINUTE).repeat(1, HOUR),
    )
    .await;
    env.clock.advance(MINUTE);
    running
        .wait_for_stats(&queue("reminders"), |stats| stats.pending == 1)
        .await;
    let job = schedule(
        &session,
        &topic(NEW_YEAR),
        "greeting",
        &Schedule::cron("0 0 1 1 *"),
    )
    .await;
    send_text(&session, &queue("job-ids"), &job.to_string()).await;

    send_order(&client, "order-1").await;
    let consumer = session
        .create_consumer_with_selector(&queue(RED_EVENTS), "color = 'red'")
        .await
        .unwrap();
    consumer.close().await.unwrap();

    send_keyed(&client, "a", "outdated").await;
    send_keyed(&client, "b", "kept").await;

    send(&client, queue("paused"), "waiting", None).await;
    or_timeout(broker.queue("paused").unwrap().pause())
        .await
        .unwrap();
    broker.create_destination(&queue("created")).await.unwrap();
    broker.keep_queue(&queue("created")).await.unwrap();

    create_subscriptions(&running, "before", &["prices"]).await;
    client.publish("price").await;
    or_timeout(broker.rename_subscription(subscription("before"), subscription("after")))
        .await
        .unwrap();

    let device = Client::connect(&running, Some("device")).await;
    request(
        &device,
        open_mailbox(Some(message(&device, topic("wills"), "gone"))),
    )
    .await;
    for filter in filters() {
        request(&device, bind(filter, false)).await;
    }
    request(
        &device,
        MailboxCommand::Put {
            key: STATE.0,
            value: Some(STATE.1),
            acknowledges: None,
        },
    )
    .await;
    device.close().await;
    send(&client, topic("alerts.a"), "earlier alert", None).await;
    send(&client, topic("print.jobs"), "job", None).await;
    send(
        &client,
        topic("temperature"),
        "retained",
        Some((RETAIN, Value::Boolean(true))),
    )
    .await;

    wait_until("the store is idle", || broker.pending_writes() == 0).await;
    running.stop();
}

/// Starts a broker in `directory`, five minutes after [`write_state`] has stopped one there.
pub(crate) async fn assert_state(directory: &Path) {
    let env = environment(directory);
    env.clock.advance(6 * MINUTE);
    let running = env.start();
    let (broker, client) = (&running.broker, Client::connect(&running, None).await);

    send_order(&client, "order-1").await;
    send_order(&client, "order-2").await;
    assert_eq!(
        running.drain(&queue("orders")).await,
        [first("order-1"), first("order-2")]
    );

    send_keyed(&client, "a", "latest").await;
    assert_eq!(
        running.drain(&queue("reindex")).await,
        [first("latest"), first("kept")]
    );

    for color in ["grey", "red"] {
        send(
            &client,
            topic("events"),
            color,
            Some(("color", Value::from(color))),
        )
        .await;
    }
    assert_eq!(running.drain(&queue(RED_EVENTS)).await, [first("red")]);

    assert_eq!(
        broker
            .destination_status(&queue("paused"))
            .unwrap()
            .wait_reasons,
        [WaitReason::Paused]
    );
    assert!(broker.queue("created").is_ok());
    assert_eq!(
        broker
            .subscription("after", "prices")
            .unwrap()
            .counts()
            .pending,
        1
    );
    assert!(broker.subscription("before", "prices").is_err());

    assert_mailbox(&running, &client).await;
    assert_schedules(&running).await;
    running.stop();
}

async fn assert_mailbox(running: &RunningBroker, client: &Client) {
    // The delay of the will began before the restart, and half of it is left.
    let watcher = running.consumer(Auto, &topic("wills")).await;
    running.clock.advance(5 * MINUTE);
    assert_eq!(text(next(&watcher).await.message()), "gone");

    send(client, topic("alerts.b"), "later alert", None).await;
    let device = Client::connect(running, Some("device")).await;
    let contents = MailboxContents {
        filters: filters().into(),
        state: vec![STATE],
    };
    assert_eq!(
        request(&device, open_mailbox(None)).await,
        Confirmation::Resumed(Box::new(contents))
    );
    assert_eq!(device.next().await.1, "earlier alert");
    assert_eq!(device.next().await.1, "later alert");

    let [own, shared] = filters();
    request(&device, bind(shared, false)).await;
    assert_eq!(device.next().await.1, "job");
    request(
        &device,
        bind(
            MailboxFilter {
                topic: topic("temperature"),
                ..own
            },
            true,
        ),
    )
    .await;
    assert_eq!(device.next().await.1, "retained");
}

async fn assert_schedules(running: &RunningBroker) {
    let (broker, reminders) = (&running.broker, queue("reminders"));
    // A lookup by id uses the hash that the store has kept.
    let id = running.drain(&queue("job-ids")).await.remove(0).text;
    let job = broker.scheduled(&topic(NEW_YEAR)).unwrap().with_ids([id]);
    assert_eq!(or_timeout(job.purge(all)).await.unwrap().done, 1);

    // The first of the two reminders was delivered before the restart.
    assert_eq!(running.drain(&reminders).await, [first("reminder")]);
    assert_eq!(broker.schedules(), [(reminders.clone(), 1)]);
    running.clock.advance(50 * MINUTE);
    wait_until("the schedule has ended", || {
        !broker.fire_scheduled(&reminders) && broker.schedules().is_empty()
    })
    .await;
    running
        .wait_for_stats(&reminders, |stats| stats.pending > 0)
        .await;
    assert_eq!(running.drain(&reminders).await, [first("reminder")]);
}
