//! Tests on each broker that the timeline of an order has exactly the e-mails of that order.
//!
//! No e-mail contains its order's number. The mailer knows the order only from a property, which
//! the history does not use.

use std::collections::HashSet;

use ::corriere::prelude::*;
use ::corriere::service::Timeline;
use ::corriere::sql::sqlx::AnyPool;
use corriere_tests::kafka::Kafka;
use corriere_tests::nats::Nats;
use futures_util::{StreamExt, stream};

use crate::peer::{Peer, or_timeout, shared_postgres, wait_until, with_timeout};

const KINDS: [&str; 4] = ["invoice", "outbox", "reply", "template"];

/// The names of the queues, which are unique because tests share their brokers.
#[derive(Clone)]
struct Queues {
    emails: String,
    invoices: String,
}

/// Returns an e-mail that says only which way it has taken.
fn email(kind: &str, order: u32) -> Message {
    let mut message = Message::from_text(format!("\"{kind}\""));
    message.set_property("owner", i64::from(order)).unwrap();
    message
}

/// Fails the first attempt at every fifth order, after its sends.
async fn on_order(
    order: u32,
    delivery: Delivery,
    template: Bean<JmsTemplate>,
    pool: Bean<AnyPool>,
    queues: Bean<Queues>,
) -> anyhow::Result<Message> {
    let emails = || template.to(queues.emails.as_str());
    let mut transaction = pool.begin_write().await?;
    emails()
        .send_in(&mut transaction, &email("outbox", order))
        .await?;
    anyhow::ensure!(
        !order.is_multiple_of(5) || delivery.delivery_count() > 1,
        "the warehouse is down"
    );
    transaction.commit().await?;

    emails().send(&email("template", order)).await?;
    let invoice = template
        .to(queues.invoices.as_str())
        .property("invoice", i64::from(order));
    invoice.convert_and_send(&(order, &queues.emails)).await?;
    Ok(email("reply", order))
}

#[derive(Serialize, Deserialize)]
struct Invoice {}

#[::corriere::saga(header = "invoice")]
impl Invoice {
    #[start(queue = "invoices")]
    async fn issued(invoice: (u32, String), saga: &mut Saga<Self>) -> Self {
        let (order, emails) = invoice;
        saga.to(emails.as_str())
            .property("owner", i64::from(order))
            .send(&"invoice");
        saga.complete();
        Self {}
    }
}

/// Fails the first attempt at some of the e-mails.
async fn on_email(_kind: String, delivery: Delivery) -> anyhow::Result<()> {
    let is_unlucky = owner_of(delivery.message()) % 7 == 0;
    anyhow::ensure!(
        !is_unlucky || delivery.delivery_count() > 1,
        "the mail server is down"
    );
    Ok(())
}

fn owner_of(email: &Message) -> i64 {
    email.property("owner").unwrap().unwrap()
}

/// Returns the kinds of the e-mails that were handled, and checks that `order` owns each attempt.
fn kinds_of_emails(timeline: &Timeline, order: u32) -> Vec<String> {
    let mut kinds = Vec::new();
    for attempt in timeline.attempts().filter(|it| it.listener == "on_email") {
        assert_eq!(
            owner_of(&attempt.message),
            i64::from(order),
            "{timeline:#?}"
        );
        if attempt.outcome == "handled" {
            let payload = crate::peer::text(&attempt.message);
            kinds.push(payload.trim_matches('"').to_owned());
        }
    }
    kinds.sort();
    kinds
}

async fn each_timeline_has_its_own_emails(broker: &str, database: &str, orders: u32) {
    let prefix = ::corriere::core::ConnectionId::unique().to_string();
    let name = |queue| format!("{}-{queue}", prefix.replace([':', '.'], "-"));
    let queues = Queues {
        emails: name("emails"),
        invoices: name("invoices"),
    };
    let listeners = [
        ListenerDef::new("on_order", on_order)
            .queue(name("orders").as_str())
            .set("send_to", queues.emails.as_str()),
        Invoice::ISSUED.queue(queues.invoices.as_str()),
        ListenerDef::new("on_email", on_email).queue(queues.emails.as_str()),
    ];
    let builder = Application::without_config()
        .set("connection_factories.broker.url", broker)
        .set("data_sources.database.url", database)
        .set("listener_containers.default.history", "1h")
        .set("listener_containers.default.concurrency", "4-4")
        .set(
            "listener_containers.default.redelivery.initial_delay",
            "10ms",
        )
        .bean(queues)
        .listeners(listeners);
    let app = or_timeout(builder.start()).await.unwrap();

    // Half of the orders share one correlation id, which their replies inherit.
    let template = app.template().unwrap();
    let queue = name("orders");
    let place = async |order: u32| {
        let mut send = template.to(queue.as_str());
        if order.is_multiple_of(2) {
            send = send.correlation_id("customer-7");
        }
        send.convert_and_send(&order).await.unwrap().to_string()
    };
    let keys: Vec<String> = stream::iter(0..orders)
        .map(place)
        .buffered(50)
        .collect()
        .await;
    let mailer = app.listener_registry().get("on_email").unwrap();
    let expected = u64::from(orders) * KINDS.len() as u64;
    wait_until("the e-mails are sent", || {
        mailer.status().handled >= expected
    })
    .await;

    let mut emails = HashSet::new();
    for (order, key) in (0..).zip(&keys) {
        let complete = async {
            loop {
                let timeline = app.service().timeline(key).await.unwrap();
                if kinds_of_emails(&timeline, order).len() >= KINDS.len() {
                    return timeline;
                }
                tokio::time::sleep(secs(1) / 10).await;
            }
        };
        let timeline =
            with_timeout(&format!("the e-mails of order {order}"), Box::pin(complete)).await;
        assert_eq!(kinds_of_emails(&timeline, order), KINDS, "{timeline:#?}");
        assert!(
            timeline.entries.iter().all(|it| it.attempt.is_some()),
            "{timeline:#?}"
        );
        assert_eq!(
            timeline.entries[0]
                .attempt
                .as_ref()
                .unwrap()
                .error
                .is_some(),
            order % 5 == 0
        );
        let attempts = timeline.attempts().filter(|it| it.listener == "on_email");
        emails.extend(attempts.map(|it| it.key.clone()));
    }
    assert_eq!(emails.len() as u64, expected);
    or_timeout(app.stop()).await;
}

async fn with_sqlite(broker: &str, orders: u32) {
    let directory = tempfile::tempdir().unwrap();
    let database = format!("sqlite:{}/shop.db", directory.path().display());
    Box::pin(each_timeline_has_its_own_emails(broker, &database, orders)).await;
}

async fn with_postgres(broker: Option<&str>, orders: u32) {
    let database = shared_postgres().create_unique();
    let broker = broker.unwrap_or(&database);
    Box::pin(each_timeline_has_its_own_emails(broker, &database, orders)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn on_the_embedded_broker() {
    with_sqlite(Peer::vm().url(), 70).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs PostgreSQL; run `cargo xtask interop`"]
async fn on_postgres() {
    with_postgres(None, 70).await;
}

mod of_a_thousand_orders {
    use super::*;

    const ORDERS: u32 = 1_000;

    #[tokio::test(flavor = "multi_thread")]
    #[ignore = "needs PostgreSQL; run `cargo xtask release-check slow`"]
    async fn on_corriere_and_postgres() {
        with_sqlite(Peer::vm().url(), ORDERS).await;
        with_postgres(Some(Peer::corriere().await.url()), ORDERS).await;
        with_postgres(None, ORDERS).await;
    }

    #[tokio::test(flavor = "multi_thread")]
    #[ignore = "needs ActiveMQ and PostgreSQL; run `cargo xtask release-check slow`"]
    async fn on_activemq() {
        with_postgres(Some(Peer::activemq().url()), ORDERS).await;
    }

    #[tokio::test(flavor = "multi_thread")]
    #[ignore = "needs RabbitMQ and PostgreSQL; run `cargo xtask release-check slow`"]
    async fn on_rabbitmq() {
        with_postgres(Some(Peer::rabbitmq().url()), ORDERS).await;
    }

    #[tokio::test(flavor = "multi_thread")]
    #[ignore = "needs NATS and PostgreSQL; run `cargo xtask release-check slow`"]
    async fn on_nats() {
        with_postgres(Some(&Nats::start(1, "").url()), ORDERS).await;
    }

    #[tokio::test(flavor = "multi_thread")]
    #[ignore = "needs Kafka and PostgreSQL; run `cargo xtask release-check slow`"]
    async fn on_kafka() {
        with_postgres(Some(&Kafka::shared().url_for("timelines")), ORDERS).await;
    }
}
