//! Tests the `checkout` example: its traces and metrics, and two of its processes that are killed
//! while their events arrive late, twice and out of order.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use corriere::core::Destination;
use corriere::prelude::*;
use corriere_broker::internal::BrokerInternals;
use corriere_core::identity;
use corriere_core::identity::MESSAGE_KEY;
use corriere_tests::databases::Database;
use corriere_tests::random::{Random, env_u64};
use serde_json::json;
use sqlx::PgPool;

use crate::examples::collector::Collector;
use crate::examples::data_set::DataSet;
use crate::examples::expected::rows;
use crate::examples::program::Program;

const KILLS: usize = 50;
const INITIAL_STOCK: i64 = 1_000;
/// Only a hung run takes this long.
const TIMEOUT: Duration = Duration::from_secs(600);
/// The saga's methods and their queues. The test moves each message from the queue to
/// `shuffled.QUEUE`.
const INPUTS: [(&str, &str); 5] = [
    ("placed", "orders"),
    ("withdrawn", "cancellations"),
    ("reserved", "reserved"),
    ("paid", "payments"),
    ("shipped", "shipped"),
];

#[derive(Serialize)]
struct Order {
    order_id: i64,
    email: String,
    cents: i64,
    products: BTreeMap<String, i64>,
}

fn read_orders(data: DataSet) -> Vec<Order> {
    let DataSet { folder, valid, .. } = data;
    let lines = rows(&folder, "order_lines.csv");
    let mut orders = Vec::new();
    for row in valid {
        let mut products = BTreeMap::new();
        for line in lines
            .iter()
            .filter(|line| line["order_id"] == row["order_id"])
        {
            *products.entry(line["product"].clone()).or_default() +=
                line["quantity"].parse::<i64>().unwrap();
        }
        let cents = (row["total"].parse::<f64>().unwrap() * 100.0).round() as i64;
        orders.push(Order {
            order_id: row["order_id"].parse().unwrap(),
            email: row["email"].clone(),
            cents,
            products,
        });
    }
    orders
}

/// Passes the saga's messages on in random order, and repeats some of them.
struct Shuffler {
    template: JmsTemplate,
    random: Random,
    held: Vec<(&'static str, Message)>,
}

impl Shuffler {
    async fn step(&mut self) {
        for (_, queue) in INPUTS {
            while let Some(mut message) = self.template.from(queue).receive().await.unwrap() {
                identity::keep(&mut message);
                self.held.push((queue, message));
            }
        }
        self.random.shuffle(&mut self.held);
        for (queue, message) in self.held.split_off(self.held.len() / 2) {
            // A copy has the same `corriereMessageKey`, like a row that an outbox publishes twice.
            self.template
                .to(format!("shuffled.{queue}"))
                .send(&message)
                .await
                .unwrap();
            if self.random.one_in(5) {
                self.held.push((queue, message));
            }
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }

    async fn send(&self, queue: &str, id: i64, payload: &impl Serialize) {
        self.template
            .to(queue)
            .property(MESSAGE_KEY, id.to_string())
            .convert_and_send(payload)
            .await
            .unwrap();
    }
}

fn start_checkout(config: &str) -> Program {
    start_checkout_with(config, &[])
}

fn start_checkout_with(config: &str, environment: &[(&str, &str)]) -> Program {
    let environment = [environment, &[("CORRIERE_CONFIG", "config.toml")]].concat();
    let directory = tempfile::tempdir().unwrap();
    std::fs::write(directory.path().join("config.toml"), config).unwrap();
    let mut program = Program::start_with(directory, "checkout", [""; 0], &environment);
    program.wait_for_line("running until");
    program
}

#[tokio::test(flavor = "multi_thread")]
async fn instance_has_one_trace_and_its_steps_are_counted() {
    let collector = Collector::start().await;
    let broker = Application::without_config()
        .listeners([])
        .set("broker.name", "checkout-trace");
    let broker = broker
        .set("broker.listen", vec!["tcp://127.0.0.1:0"])
        .start()
        .await
        .unwrap();
    // Without a warehouse, the order waits for the cancellation. Without a data source, it is
    // stored in `sagas.db`.
    let config = format!(
        "connection_factories.default.url = '{}'\nmanagement.listen = '127.0.0.1:0'\nlisteners.reserve.enabled = false",
        broker.listen_urls()[0]
    );
    let mut program = start_checkout_with(
        &config,
        &[
            ("OTEL_EXPORTER_OTLP_ENDPOINT", &collector.endpoint),
            ("NO_PROXY", "127.0.0.1"),
        ],
    );

    let order = Order {
        order_id: 1,
        email: String::new(),
        cents: 0,
        products: BTreeMap::new(),
    };
    for (queue, trace) in [("cancellations", "2"), ("orders", "1")] {
        let traceparent = format!("00-{}-3333333333333333-01", trace.repeat(32));
        broker
            .template()
            .unwrap()
            .to(queue)
            .property("traceparent", traceparent)
            .convert_and_send(&order)
            .await
            .unwrap();
    }
    program.wait_for_line("Order 1 was cancelled");
    let url = format!(
        "http://{}/metrics",
        program.wait_for_line("management endpoint is listening on http://")
    );
    let agent = ureq::Agent::config_builder()
        .proxy(None)
        .build()
        .new_agent();
    for sample in [
        r#"corriere_saga_steps_total{saga="checkout",outcome="started"} 1"#,
        r#"corriere_saga_steps_total{saga="checkout",outcome="completed"} 1"#,
        r#"corriere_saga_failing_instances{saga="checkout"} 0"#,
    ] {
        program.wait_until(|_| {
            agent
                .get(&url)
                .call()
                .unwrap()
                .body_mut()
                .read_to_string()
                .unwrap()
                .contains(sample)
        });
    }
    program.signal("TERM");
    assert!(program.wait().directory.path().join("sagas.db").exists());

    let scopes = collector.exports().flat_map(|export| export.scope_spans);
    let spans: Vec<_> = scopes.flat_map(|scope| scope.spans).collect();
    let span = |name| spans.iter().find(|span| span.name == name).expect(name);
    for name in [
        "checkout placed",
        "send reservations",
        "checkout withdrawn",
        "send emails",
    ] {
        assert_eq!(span(name).trace_id, [0x11; 16], "{name}");
    }
    assert_eq!(span("checkout withdrawn").links[0].trace_id, [0x22; 16]);
    broker.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs PostgreSQL; run `cargo xtask interop`"]
async fn each_order_is_shipped_or_compensated_once_despite_kills_and_disorder() {
    Box::pin(check_out_despite_kills_and_disorder(
        "checkout",
        DataSet::sample(),
    ))
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs PostgreSQL, and the Northwind orders in `CORRIERE_ORDERS_DIR`"]
async fn each_northwind_order_is_shipped_or_compensated_once_despite_kills_and_disorder() {
    Box::pin(check_out_despite_kills_and_disorder(
        "checkout-northwind",
        DataSet::northwind(),
    ))
    .await;
}

async fn check_out_despite_kills_and_disorder(broker_name: &str, data: DataSet) {
    let seed = env_u64("CORRIERE_SEED").unwrap_or(33);
    println!("CORRIERE_SEED={seed}");
    let (mut random, orders, database) =
        (Random::new(seed), read_orders(data), Database::postgres());
    let broker = Application::without_config()
        .listeners([])
        .set("broker.name", broker_name)
        .set("broker.listen", vec!["tcp://127.0.0.1:0"])
        // A kill counts as a failed attempt of the messages in progress.
        .set("broker.redelivery.maximum_redeliveries", 1_000)
        .set("broker.redelivery.initial_delay", "10ms")
        .set("broker.redelivery.delay", "10ms");
    let broker = broker.start().await.unwrap();
    let mut config = format!(
        "connection_factories.default.url = '{}'\n\
         data_sources.shop = {{ url = '{}', lease = '1s' }}\n",
        broker.listen_urls()[0],
        database.url()
    );
    for (method, queue) in INPUTS {
        config += &format!("listeners.checkout_{method}.queue = 'shuffled.{queue}'\n");
    }
    let template = broker
        .template()
        .unwrap()
        .with_receive_timeout(ReceiveTimeout::NoWait);
    let mut shuffler = Shuffler {
        template,
        random: random.fork(),
        held: Vec::new(),
    };
    let mut processes = vec![start_checkout(&config), start_checkout(&config)];

    for round in 0..KILLS {
        for order in orders.iter().skip(round).step_by(KILLS) {
            shuffler.send("orders", order.order_id, order).await;
            if random.one_in(10) {
                shuffler
                    .send(
                        "cancellations",
                        order.order_id,
                        &json!({ "order_id": order.order_id }),
                    )
                    .await;
            }
        }
        for _ in 0..random.between(5, 15) {
            shuffler.step().await;
        }
        let (was_running, _) = processes.swap_remove(random.below(2) as usize).kill();
        assert!(was_running, "a process has exited by itself");
        processes.push(start_checkout(&config));
    }

    let pool = PgPool::connect(&database.url()).await.unwrap();
    let (broker_handle, start) = (broker.broker().unwrap(), Instant::now());
    let counts = || {
        let counts = |queue: &Destination| broker_handle.counts(queue).unwrap_or_default();
        broker_handle
            .destinations()
            .iter()
            .map(counts)
            .collect::<Vec<_>>()
    };
    loop {
        shuffler.step().await;
        // Work passes between the broker and the outbox, so the broker must not change while the
        // database is read.
        let (before, is_scheduled) = (
            counts(),
            broker_handle
                .schedules()
                .iter()
                .any(|(_, count)| *count > 0),
        );
        let select = "SELECT (SELECT COUNT(*) FROM corriere_queues.corriere_saga WHERE status = 'completed'), \
                      (SELECT COUNT(*) FROM corriere_queues.corriere_outbox) + (SELECT COUNT(*) FROM corriere_queues.corriere_saga_held)";
        let progress: (i64, i64) = sqlx::query_as(select).fetch_one(&pool).await.unwrap();
        let is_empty = shuffler.held.is_empty() && before.iter().all(|counts| counts.pending == 0);
        let is_scheduled = is_scheduled
            || broker_handle
                .schedules()
                .iter()
                .any(|(_, count)| *count > 0);
        if progress == (orders.len() as i64, 0) && is_empty && !is_scheduled && counts() == before {
            break;
        }
        assert!(
            start.elapsed() < TIMEOUT,
            "{progress:?} {:?}",
            broker_handle.status().destinations
        );
    }
    check_books(&pool, &orders).await;
    drop(processes);
    broker.stop().await;
}

/// Runs the unchanged example on the broker at `url`, until 50 orders are shipped or compensated.
pub(super) async fn check_out_on(url: &str) {
    check_out_with(url, &Database::postgres()).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs PostgreSQL; run `cargo xtask interop`"]
async fn checkout_saga_completes_with_its_queues_in_its_database() {
    let database = Database::postgres();
    Box::pin(check_out_with(&database.url(), &database)).await;
}

async fn check_out_with(url: &str, database: &Database) {
    let mut orders = read_orders(DataSet::sample());
    orders.truncate(50);
    let program = start_checkout(&format!(
        "connection_factories.default.url = '{url}'\ndata_sources.shop.url = '{}'",
        database.url()
    ));
    let client = Application::without_config()
        .listeners([])
        .url(url)
        .start()
        .await
        .unwrap();
    for order in &orders {
        client
            .template()
            .unwrap()
            .convert_and_send_to("orders", order)
            .await
            .unwrap();
    }
    client.stop().await;

    // An order that was in stock ends with its shipment or its release, and with a refund if the
    // bank approved too late.
    let select = "SELECT COUNT(*) FROM \
                  (SELECT order_id, string_agg(action, ' ' ORDER BY action) AS actions FROM ledger GROUP BY order_id) o \
                  WHERE actions IN ('mail', 'charge mail reserve ship', 'charge mail refund release reserve') \
                  OR (actions = 'mail release reserve' AND order_id % 10 = 3)";
    let (pool, start) = (
        PgPool::connect(&database.url()).await.unwrap(),
        Instant::now(),
    );
    loop {
        let finished: i64 = sqlx::query_scalar(select).fetch_one(&pool).await.unwrap();
        if finished == orders.len() as i64 {
            break;
        }
        assert!(
            start.elapsed() < TIMEOUT,
            "{finished} orders have finished: {}",
            program.stderr()
        );
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
    check_books(&pool, &orders).await;
}

async fn check_books(pool: &PgPool, orders: &[Order]) {
    let select = "SELECT order_id, string_agg(action, ' ' ORDER BY action), SUM(cents)::BIGINT, state_name \
                  FROM ledger JOIN corriere_queues.corriere_saga ON instance_key = order_id::TEXT GROUP BY order_id, state_name";
    let ledger: Vec<(i64, String, i64, String)> =
        sqlx::query_as(select).fetch_all(pool).await.unwrap();
    assert_eq!(ledger.len(), orders.len());

    let compensated = BTreeSet::from([
        "mail",
        "mail release reserve",
        "charge mail refund release reserve",
    ]);
    let (mut sold, mut endings) = (BTreeMap::<&str, i64>::new(), BTreeMap::<&str, usize>::new());
    for (id, actions, cents, state) in &ledger {
        let order = orders.iter().find(|order| order.order_id == *id).unwrap();
        *endings.entry(actions).or_default() += 1;
        if state == "Shipped" {
            assert_eq!(
                (actions.as_str(), *cents),
                ("charge mail reserve ship", order.cents),
                "order {id}"
            );
            for (product, quantity) in &order.products {
                *sold.entry(product).or_default() += quantity;
            }
        } else {
            assert!(
                state == "Cancelled" && compensated.contains(actions.as_str()),
                "order {id}: {state}, {actions}"
            );
            assert_eq!(*cents, 0, "order {id}");
        }
    }

    println!("{} orders: {endings:#?}", orders.len());
    let stock: Vec<(String, i64)> = sqlx::query_as("SELECT * FROM stock")
        .fetch_all(pool)
        .await
        .unwrap();
    for (product, left) in stock {
        assert!(left >= 0, "{product}");
        assert_eq!(
            left + sold.remove(product.as_str()).unwrap_or(0),
            INITIAL_STOCK,
            "{product}"
        );
    }
    assert!(sold.is_empty(), "{sold:?}");
}
