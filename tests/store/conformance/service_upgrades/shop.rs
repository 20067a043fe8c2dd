//! A service that leaves every kind of unfinished work, and finishes it in a later release.
//!
//! The fixtures depend on the names in this file, and on the name of the test binary.

use std::time::Duration;

use corriere::core::{Destination, Timestamp};
use corriere::prelude::*;
use corriere::service::State;
use corriere::sql::{Outbox, Sagas};
use corriere_core::identity::MESSAGE_KEY;
use corriere_tests::application_helpers::{DeadLettersOf, application_builder};
use corriere_tests::client_helpers::HANG_TIMEOUT;
use sqlx::{AnyPool, AssertSqlSafe, Executor};

/// A wait that outlasts the writing of a fixture, and is over when a later release opens it.
const SOON: Duration = Duration::from_secs(60);
/// A wait or a retention that is never over.
const DECADES: Duration = Duration::from_hours(50 * 365 * 24);
const PAUSED: [&str; 2] = ["on_parcel", "on_price"];

/// Whether the handlers fail, as they do while the fixture is written.
struct IsFailing(bool);

/// Records a call in a table without a key, so that a repeat shows.
async fn record(inbox: &mut Inbox, effect: &str) -> sqlx::Result<()> {
    let insert = format!("INSERT INTO effects VALUES ('{effect}')");
    (&mut **inbox)
        .execute(AssertSqlSafe(insert))
        .await
        .map(drop)
}

async fn on_text(text: String, mut inbox: Inbox) -> sqlx::Result<()> {
    record(&mut inbox, &text).await
}

async fn on_parcel(text: String, delivery: Delivery, mut inbox: Inbox) -> anyhow::Result<()> {
    let weight = delivery.property::<i64>("weight")?.unwrap();
    let headers = delivery.headers();
    let correlation = headers.correlation_id.as_deref().unwrap();
    Ok(record(&mut inbox, &format!("{text} {weight} {correlation}")).await?)
}

async fn on_payment(
    text: String,
    delivery: Delivery,
    is_failing: Bean<IsFailing>,
    mut inbox: Inbox,
) -> Result<(), ListenerError> {
    if is_failing.0 {
        return Err(ListenerError::retry_after(SOON, "the bank is closed"));
    }
    let effect = format!("{text}, attempt {}", delivery.delivery_count());
    Ok(record(&mut inbox, &effect).await?)
}

async fn on_invoice(
    text: String,
    is_failing: Bean<IsFailing>,
    mut inbox: Inbox,
) -> Result<(), ListenerError> {
    if is_failing.0 {
        return Err(ListenerError::reject("no tax number"));
    }
    Ok(record(&mut inbox, &text).await?)
}

async fn report(occurrence: Occurrence, mut inbox: Inbox) -> sqlx::Result<()> {
    let insert = format!("INSERT INTO runs VALUES ({})", occurrence.time.as_millis());
    (&mut *inbox).execute(AssertSqlSafe(insert)).await.map(drop)
}

#[derive(Serialize, Deserialize)]
struct Trip {
    guest: String,
    is_urgent: bool,
}

#[corriere::saga(header = "trip")]
impl Trip {
    #[start(queue = "trips.booked")]
    async fn booked(trip: Trip, saga: &mut Saga<Self>) -> Self {
        saga.timeout(Self::OVERDUE, if trip.is_urgent { SOON } else { DECADES });
        trip
    }

    #[on(queue = "trips.paid")]
    async fn paid(&mut self, _cents: u64, saga: &mut Saga<Self>) {
        saga.send("orders", &format!("ticket for {}", self.guest));
        saga.complete();
    }

    #[timeout]
    async fn overdue(&mut self, saga: &mut Saga<Self>) {
        saga.send("orders", &format!("timeout for {}", self.guest));
        saga.complete();
    }
}

pub(super) struct Shop {
    config: String,
    /// Whether the fixture includes the broker's messages.
    has_queues: bool,
    has_delivery_counts: bool,
}

struct Running {
    app: Application,
    template: JmsTemplate,
    pool: AnyPool,
}

impl Shop {
    /// Creates a service on `database`, whose configuration ends with `more`.
    fn new(database: &str, more: &str) -> Self {
        let decades = DECADES.as_secs();
        let config = format!(
            "listeners.on_order.history = '{decades}s'\n\
             [data_sources.db]\nurl = '{database}'\ninbox_retention = '{decades}s'\n{more}"
        );
        Self {
            config,
            has_queues: true,
            has_delivery_counts: true,
        }
    }

    pub(super) fn with_default_queues(database: &str) -> Self {
        Self::new(database, "")
    }

    /// Creates a service whose messages pass through an export, which omits their delivery counts.
    pub(super) fn exported(database: &str, broker: &str) -> Self {
        Self {
            has_delivery_counts: false,
            ..Self::new(database, broker)
        }
    }

    pub(super) fn beside_broker(database: &str, broker: &str) -> Self {
        let more = format!(
            "broker_id = 'shop'\ncollect_dead_letters = true\n\
             [connection_factories.default]\nurl = '{broker}'"
        );
        Self {
            has_queues: false,
            ..Self::new(database, &more)
        }
    }

    async fn start(&self, is_failing: bool) -> Running {
        let listeners = [
            ListenerDef::new("on_order", on_text).queue("orders"),
            ListenerDef::new("on_parcel", on_parcel).queue("parcels"),
            ListenerDef::new("on_price", on_text)
                .topic("prices")
                .set("subscription", "shop")
                .set("shared", "true"),
            ListenerDef::new("on_payment", on_payment)
                .queue("payments")
                .set("concurrency", "2"),
            ListenerDef::new("on_invoice", on_invoice).queue("invoices"),
            ListenerDef::new("report", report).set("every", "5m"),
            Trip::DEFS,
        ];
        let app = application_builder(&self.config)
            .listeners(listeners)
            .bean(IsFailing(is_failing))
            .before_listeners(async |beans| {
                let pool = beans.get::<AnyPool>()?;
                pool.execute("CREATE TABLE IF NOT EXISTS effects (effect VARCHAR(100))")
                    .await?;
                pool.execute("CREATE TABLE IF NOT EXISTS runs (due BIGINT)")
                    .await?;
                Ok(())
            });
        let app = Box::pin(app.start()).await.unwrap();
        Running {
            template: app.template().unwrap(),
            pool: app.bean("db").unwrap(),
            app,
        }
    }

    pub(super) async fn leave_work(self) {
        let shop = self.start(true).await;
        let template = &shop.template;
        let service = shop.app.service();

        shop.send_keyed_messages().await;
        shop.await_effects(&["first order", "first price"]).await;
        for listener in PAUSED {
            service.listener(listener).unwrap().pause().await.unwrap();
        }
        for (key, guest, is_urgent) in [("1", "Ada", true), ("2", "Zoë", false)] {
            let guest = guest.to_owned();
            let booking = template.to("trips.booked").property("trip", key);
            booking
                .convert_and_send(&Trip { guest, is_urgent })
                .await
                .unwrap();
        }
        shop.send("payments", "payment").await;
        shop.send("invoices", "invoice").await;
        shop.await_messages("on_payment", State::Retrying, 1).await;
        shop.await_messages("on_invoice", State::Dead, 1).await;
        let trips = Sagas::<Trip>::new(shop.app.beans()).unwrap();
        for key in ["1", "2"] {
            let is_stored = async || trips.find(key).await.unwrap().is_some();
            eventually("a trip", true, is_stored).await;
        }

        if self.has_queues {
            for weight in 1..=3_i64 {
                let parcel = template.to("parcels").group("größe");
                parcel
                    .property("weight", weight)
                    .correlation_id("order 7")
                    .convert_and_send("parcel")
                    .await
                    .unwrap();
            }
            let price = Destination::topic("prices").unwrap();
            template
                .convert_and_send_to(price, "waiting price")
                .await
                .unwrap();
            for (delay, text) in [(SOON, "due reminder"), (DECADES, "distant reminder")] {
                let reminder = template.to("orders").delay(delay);
                reminder.convert_and_send(text).await.unwrap();
            }
        } else {
            for table in ["corriere_retries", "corriere_dead_letters"] {
                let select = format!("SELECT COUNT(*) FROM corriere_queues.{table}");
                eventually(table, 1, async || shop.number(&select).await).await;
            }
        }

        // On PostgreSQL's queues, the following rows skip the outbox and wait in their queue.
        let orders = service.listener("on_order").unwrap();
        orders.pause().await.unwrap();
        shop.app.bean::<Bean<Outbox>>("db").unwrap().stop().await;
        let mut transaction = shop.pool.begin_write().await.unwrap();
        for text in ["outbox row 1", "outbox row 2"] {
            let row = template.to("orders");
            row.convert_and_send_in(&mut transaction, text)
                .await
                .unwrap();
        }
        transaction.commit().await.unwrap();
        shop.app.stop().await;
    }

    pub(super) async fn finish_work(self) {
        let started_at = Timestamp::from(std::time::SystemTime::now()).as_millis();
        let shop = self.start(false).await;
        let service = shop.app.service();

        let orders = service.listener("on_order").unwrap();
        let history = orders.history().list().await.unwrap().attempts;
        let attempts = Vec::from_iter(history.iter().map(|it| (it.number, it.outcome.as_str())));
        assert_eq!(attempts, [(1, "handled")]);
        assert!(format!("{:?}", history[0].message.body()).contains("first order"));

        let letters = service.dead("on_invoice").list().await.unwrap().messages;
        let causes = Vec::from_iter(letters.iter().map(|it| it.last_error.as_deref().unwrap()));
        assert!(
            matches!(causes[..], [cause] if cause.contains("no tax number")),
            "{causes:?}"
        );
        assert_eq!(
            service.dead("on_invoice").retry().await.unwrap().succeeded,
            1
        );

        for listener in PAUSED.into_iter().chain(["on_order"]) {
            let handle = service.listener(listener).unwrap();
            assert!(handle.is_paused().await.unwrap(), "{listener}");
            handle.resume().await.unwrap();
        }

        // Each listener has one worker, so it meets the duplicate before the last message.
        shop.send_keyed_messages().await;
        shop.send("orders", "last order").await;
        let prices = Destination::topic("prices").unwrap();
        shop.template
            .convert_and_send_to(prices, "last price")
            .await
            .unwrap();
        let payment = shop.template.to("trips.paid").property("trip", "2");
        payment.convert_and_send(&1_250).await.unwrap();

        let mut expected = vec![
            "first order",
            "first price",
            "last order",
            "last price",
            "invoice",
            if self.has_delivery_counts {
                "payment, attempt 2"
            } else {
                "payment, attempt 1"
            },
            "outbox row 1",
            "outbox row 2",
            "ticket for Zoë",
            "timeout for Ada",
        ];
        if self.has_queues {
            expected.extend(["parcel 1 order 7", "parcel 2 order 7", "parcel 3 order 7"]);
            expected.extend(["waiting price", "due reminder"]);
            shop.await_messages("on_order", State::Scheduled, 1).await;
        }
        shop.await_effects(&expected).await;

        // A job that remembers its progress runs at once, for the latest occurrence that it has
        // missed. That occurrence may have come during the startup.
        let missed = format!(
            "SELECT COUNT(*) FROM runs WHERE due BETWEEN {} AND {}",
            started_at - 300_000,
            started_at + 30_000
        );
        eventually("the missed run", true, async || {
            shop.number(&missed).await > 0
        })
        .await;
        shop.app.stop().await;
    }
}

impl Running {
    async fn send(&self, queue: &str, text: &str) {
        self.template
            .convert_and_send_to(queue, text)
            .await
            .unwrap();
    }

    async fn send_keyed_messages(&self) {
        for (destination, text) in [
            (Destination::queue("orders").unwrap(), "first order"),
            (Destination::topic("prices").unwrap(), "first price"),
        ] {
            let send = self.template.to(destination).property(MESSAGE_KEY, text);
            send.convert_and_send(text).await.unwrap();
        }
    }

    async fn number(&self, select: &str) -> i64 {
        let query = sqlx::query_scalar(AssertSqlSafe(select));
        query.fetch_one(&self.pool).await.unwrap()
    }

    async fn await_effects(&self, expected: &[&str]) {
        let mut expected = Vec::from_iter(expected.iter().map(|&effect| effect.to_owned()));
        expected.sort();
        eventually("the effects", expected, async || {
            let select = sqlx::query_scalar("SELECT effect FROM effects");
            let mut effects: Vec<String> = select.fetch_all(&self.pool).await.unwrap();
            effects.sort();
            effects
        })
        .await;
    }

    async fn await_messages(&self, listener: &str, state: State, expected: u64) {
        let messages = self
            .app
            .service()
            .listener(listener)
            .unwrap()
            .messages(state);
        let count = async || messages.count().await.unwrap().messages;
        eventually(listener, expected, count).await;
    }
}

async fn eventually<T: PartialEq + std::fmt::Debug>(
    subject: &str,
    expected: T,
    read: impl AsyncFn() -> T,
) {
    let deadline = tokio::time::Instant::now() + HANG_TIMEOUT;
    while read().await != expected && tokio::time::Instant::now() < deadline {
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    assert_eq!(read().await, expected, "{subject}");
}
