//! The operations that the scaling benchmark measures.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use corriere::core::AcknowledgeMode::{Auto, Client, DupsOk, Transacted};
use corriere::core::{Destination, Message, MessageId, Schedule, SendOptions};
use corriere::templates::JmsTemplate;
use corriere_broker_admin::{AdminOptions, AdminServer};
use corriere_core::message::DUPLICATE_ID;
use serde_json::{Value, json};

use super::fixture::{
    Fixture, LAST_VALUE_KEY, LAST_VALUE_QUEUE, SAMPLES, Storage, other_queue, payload, request,
};
use super::{Costs, Size, cpu_time};

const QUEUE: &str = "orders";
/// The number of repetitions of an operation that can take seconds.
const SLOW_SAMPLES: usize = 3;
const PAGE_MESSAGES: usize = 50;

/// Each group of operations has its own broker, so that the background work of one does not count
/// for another.
pub(super) async fn measure_all(costs: &mut Costs, directory: &Path, size: Size) -> Result<()> {
    let (queue, storage) = (
        Destination::queue(QUEUE)?,
        Storage::journal(directory, "backlog"),
    );
    let fixture = Fixture::with_destinations(&storage, size).await?;
    let ids = fixture
        .fill(size.messages, |_| Ok((queue.clone(), dead_letter()?)))
        .await?;
    // These come first, because the client operations consume some of the messages.
    admin_api(costs, &fixture, &ids).await?;
    messaging(costs, &fixture, &queue).await?;
    resources(costs, &fixture, &queue).await?;
    wildcard(costs, &fixture, size).await?;
    restart(costs, "Start with a journal", fixture, &storage).await?;

    scheduling(costs, &Storage::journal(directory, "scheduled"), size).await?;
    last_values(costs, &Storage::journal(directory, "last-values"), size).await?;
    duplicate_ids(costs, &Storage::journal(directory, "duplicate-ids"), size).await?;

    let storage = Storage::Sqlite(directory.join("store.db"));
    let fixture = Fixture::with_destinations(&storage, size).await?;
    fixture
        .fill(size.messages, |_| Ok((queue.clone(), payload())))
        .await?;
    restart(costs, "Start with SQLite", fixture, &storage).await
}

/// Returns a message that an operator can retry.
fn dead_letter() -> Result<Message> {
    let mut message = payload();
    message.set_property("dlqOriginalDestination", "queue://retried")?;
    Ok(message)
}

async fn restart(
    costs: &mut Costs,
    name: &'static str,
    fixture: Fixture,
    storage: &Storage,
) -> Result<()> {
    fixture.stop().await?;
    for _ in 0..SLOW_SAMPLES {
        costs
            .measure(name, Fixture::start(storage))
            .await?
            .stop()
            .await?;
    }
    Ok(())
}

async fn messaging(costs: &mut Costs, fixture: &Fixture, queue: &Destination) -> Result<()> {
    let (message, options) = (payload(), SendOptions::default());
    let (session, transacted) = (
        fixture.session(Client).await?,
        fixture.session(Transacted).await?,
    );
    let consumer = session.create_consumer_with_prefetch(queue, 0).await?;
    let transacted_consumer = transacted.create_consumer_with_prefetch(queue, 0).await?;
    for _ in 0..SAMPLES {
        costs
            .measure("Send", session.send(queue, &message, &options))
            .await?;
        let delivery = costs
            .measure("Receive", consumer.receive())
            .await?
            .context("the consumer is closed")?;
        costs.measure("Acknowledge", delivery.acknowledge()).await?;
        transacted_consumer.receive().await?;
        transacted.send(queue, &message, &options).await?;
        costs
            .measure("Commit a receive and a send", transacted.commit())
            .await?;
        transacted.send(queue, &message, &options).await?;
        costs
            .measure("Roll back a send", transacted.rollback())
            .await?;
    }
    transacted.close().await?;
    session.close().await?;

    let (session, selector) = (fixture.session(Auto).await?, "urgent = TRUE");
    let mut urgent = payload();
    urgent.set_property("urgent", true)?;
    for sample in 0..SAMPLES {
        session.send(queue, &urgent, &options).await?;
        let name = if sample == 0 {
            "Receive with a new selector"
        } else {
            "Receive with a known selector"
        };
        let receive = async {
            let consumer = session
                .create_consumer_with_selector(queue, selector)
                .await?;
            consumer.receive().await?;
            consumer.close().await
        };
        costs.measure(name, receive).await?;
    }
    for _ in 0..SAMPLES {
        let browse = async {
            let mut browser = session.create_browser(queue).await?;
            for _ in 0..PAGE_MESSAGES {
                browser.next().await?;
            }
            browser.close().await
        };
        costs.measure("Browse 50 messages", browse).await?;
    }
    Ok(session.close().await?)
}

async fn resources(costs: &mut Costs, fixture: &Fixture, queue: &Destination) -> Result<()> {
    let (session, topic) = (fixture.session(Auto).await?, Destination::topic("events")?);
    let unrelated = Destination::queue("unrelated.>")?;
    for _ in 0..SAMPLES {
        let connection = costs
            .measure("Open a connection", fixture.factory.create_connection())
            .await?;
        costs
            .measure("Close a connection", connection.close())
            .await?;
        let consumer = costs
            .measure(
                "Open a consumer",
                session.create_consumer_with_prefetch(queue, 10),
            )
            .await?;
        costs.measure("Close a consumer", consumer.close()).await?;
        let name = "Open a wildcard consumer that matches nothing";
        costs
            .measure(name, session.create_consumer(&unrelated))
            .await?
            .close()
            .await?;
        let subscribe = session.create_durable_consumer(&topic, "audit");
        costs
            .measure("Create a durable subscription", subscribe)
            .await?
            .close()
            .await?;
        costs
            .measure("Unsubscribe", session.unsubscribe("audit"))
            .await?;
        let temporary = costs
            .measure("Create a temporary queue", session.create_temporary_queue())
            .await?;
        costs
            .measure("Delete a temporary queue", temporary.delete())
            .await?;
    }
    Ok(session.close().await?)
}

async fn wildcard(costs: &mut Costs, fixture: &Fixture, size: Size) -> Result<()> {
    let count = size.wildcard_messages;
    fixture
        .fill(count, |number| {
            Ok((other_queue(number % size.destinations)?, payload()))
        })
        .await?;
    let (session, start) = (fixture.session(DupsOk).await?, cpu_time()?);
    let consumer = session
        .create_consumer_with_prefetch(&Destination::queue("tenant.>")?, 10)
        .await?;
    for _ in 0..count {
        consumer.receive().await?;
    }
    costs.record(
        "Receive from all queues with a wildcard",
        cpu_time()?.saturating_sub(start) / count,
    );
    Ok(session.close().await?)
}

async fn admin_api(costs: &mut Costs, fixture: &Fixture, ids: &[MessageId]) -> Result<()> {
    let server = AdminServer::start(
        &"127.0.0.1:0".parse()?,
        fixture.broker.clone(),
        AdminOptions::default(),
    )
    .await?;
    for _ in 0..SAMPLES {
        for (name, method, path) in [
            ("Admin: statistics of a queue", "GET", "queues/orders"),
            (
                "Admin: browse the first page",
                "GET",
                "queues/orders/messages",
            ),
            ("Admin: create a queue", "PUT", "queues/new"),
            ("Admin: delete a queue", "DELETE", "queues/new"),
            ("Admin: list the connections", "GET", "connections"),
            ("Admin: list the schedules", "GET", "scheduled"),
            ("Admin: list the queues", "GET", "queues"),
            ("Admin: overview", "GET", "overview"),
            ("Admin: metrics", "GET", "metrics"),
        ] {
            costs
                .measure(name, request(server.url(), method, path, &Value::Null))
                .await?;
        }
    }

    // The messages are near the middle of the queue.
    let mut ids = ids
        .iter()
        .skip(ids.len() / 3)
        .map(|id| json!({ "ids": [id.to_string()] }));
    for _ in 0..SLOW_SAMPLES {
        let mut filter = || ids.next().context("too few messages");
        let (first, second, third) = (filter()?, filter()?, filter()?);
        for (name, path, body) in [
            (
                "Admin: copy one message by id",
                "move",
                json!({ "to": "copies", "copy": true, "filter": &first }),
            ),
            (
                "Admin: move one message by id",
                "move",
                json!({ "to": "moved", "filter": &first }),
            ),
            ("Admin: delete one message by id", "purge", second),
            ("Admin: retry one message by id", "retry", third),
        ] {
            let path = format!("queues/{QUEUE}/{path}");
            let response = costs
                .measure(name, request(server.url(), "POST", &path, &body))
                .await?;
            ensure!(response.contains(r#""done":1"#), "{name}: {response}");
        }
    }
    server.stop().await;
    Ok(())
}

async fn scheduling(costs: &mut Costs, storage: &Storage, size: Size) -> Result<()> {
    let (queue, mut timeout) = (Destination::queue(QUEUE)?, payload());
    Schedule::after(Duration::from_hours(24)).apply_to(&mut timeout);
    let fixture = Fixture::with_destinations(storage, size).await?;
    let ids = fixture
        .fill(size.messages, |_| Ok((queue.clone(), timeout.clone())))
        .await?;
    let session = fixture.session(Auto).await?;
    for _ in 0..SAMPLES {
        costs
            .measure(
                "Schedule a message",
                session.send(&queue, &timeout, &SendOptions::default()),
            )
            .await?;
    }
    fixture.stop().await?;

    let fixture = Fixture::start(storage).await?;
    let template = JmsTemplate::builder(fixture.factory.clone()).build()?;
    let cancel_unknown = || template.cancel_scheduled(&queue, "ID:unknown:1");
    costs
        .measure("First cancellation after a restart", cancel_unknown())
        .await?;
    for id in ids {
        let is_found = costs
            .measure(
                "Cancel a scheduled message",
                template.cancel_scheduled(&queue, &id),
            )
            .await?;
        ensure!(is_found, "scheduled message {id} was not found");
        costs
            .measure("Cancel an unknown id", cancel_unknown())
            .await?;
    }
    fixture.stop().await
}

/// A last-value queue keeps an entry in memory for each message, so it gets only a tenth of the
/// backlog.
async fn last_values(costs: &mut Costs, storage: &Storage, size: Size) -> Result<()> {
    let queue = Destination::queue(LAST_VALUE_QUEUE)?;
    let price = |symbol: u32| -> Result<Message> {
        let mut message = payload();
        message.set_property(LAST_VALUE_KEY, symbol.to_string())?;
        Ok(message)
    };
    let fixture = Fixture::with_destinations(storage, size).await?;
    fixture
        .fill(size.messages / 10, |symbol| {
            Ok((queue.clone(), price(symbol)?))
        })
        .await?;
    let session = fixture.session(Auto).await?;
    for symbol in 0..SAMPLES {
        costs
            .measure(
                "Replace a last value",
                session.send(&queue, &price(symbol)?, &SendOptions::default()),
            )
            .await?;
    }

    fixture.stop().await?;
    let start_and_receive = async {
        let fixture = Fixture::start(storage).await?;
        fixture
            .session(Auto)
            .await?
            .create_consumer_with_prefetch(&queue, 1)
            .await?
            .receive()
            .await?;
        anyhow::Ok(fixture)
    };
    costs
        .measure("Start and receive a last value", start_and_receive)
        .await?
        .stop()
        .await
}

async fn duplicate_ids(costs: &mut Costs, storage: &Storage, size: Size) -> Result<()> {
    let queue = Destination::queue(QUEUE)?;
    let order = |number: u32| -> Result<Message> {
        let mut message = payload();
        message.set_property(DUPLICATE_ID, format!("order-{number}"))?;
        Ok(message)
    };
    let fixture = Fixture::with_destinations(storage, size).await?;
    fixture
        .fill(size.messages, |number| Ok((queue.clone(), order(number)?)))
        .await?;
    let (session, options) = (fixture.session(Auto).await?, SendOptions::default());
    for number in size.messages..size.messages + SAMPLES {
        let message = order(number)?;
        costs
            .measure(
                "Send with a new duplicate id",
                session.send(&queue, &message, &options),
            )
            .await?;
        costs
            .measure("Send a duplicate", session.send(&queue, &message, &options))
            .await?;
    }
    restart(costs, "Start with duplicate ids", fixture, storage).await
}
