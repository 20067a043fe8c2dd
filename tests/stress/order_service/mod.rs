//! An order service with three sagas gives each order one correct outcome, through graceful
//! restarts, `kill -9` and an outage that is longer than its timeouts.
//!
//! `CORRIERE_ORDERS` sets the number of orders. For every 50 of them there is one restart and one
//! kill.

mod jobs;
mod process;
mod service;

use std::collections::BTreeMap;
use std::path::Path;
use std::time::{Duration, Instant};

use corriere::core::ConnectionFactory;
use corriere::prelude::*;
use corriere_tests::client_helpers::or_timeout;
use corriere_tests::databases::Database;
use corriere_tests::free_port;
use corriere_tests::rabbitmq::RabbitMq;
use corriere_tests::random::{Random, env_u64};
use sqlx::{AnyPool, Executor};
use tokio::time::sleep;

use self::process::Process;
use self::service::{
    BILLED, LEDGER_TABLE, PURCHASES, PurchaseEvent, WINDOW, is_ignored_by_first_carrier, is_prepaid,
};

const ORDERS_PER_FAULT: u64 = 25;
/// Only a service that has lost an order makes no progress for this long.
const STALL_TIMEOUT: Duration = Duration::from_secs(180);

#[tokio::test(flavor = "multi_thread")]
async fn each_order_has_one_outcome_embedded_on_sqlite() {
    let directory = tempfile::tempdir().unwrap();
    let (url, broker) = broker_config(directory.path());
    run(
        &url,
        Some(broker),
        &format!("sqlite:{}/shop.db?mode=rwc", directory.path().display()),
    )
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs PostgreSQL; run `cargo xtask interop`"]
async fn each_order_has_one_outcome_with_two_processes_on_a_server() {
    let (directory, database) = (tempfile::tempdir().unwrap(), Database::postgres());
    let (url, broker) = broker_config(directory.path());
    let _server = Process::start(&broker).await;
    run(&url, None, &with_public_tables(&database)).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs PostgreSQL and RabbitMQ; run `cargo xtask release-check slow`"]
async fn each_order_has_one_outcome_with_two_processes_on_rabbitmq() {
    let (rabbitmq, database) = (
        RabbitMq::start(1, &std::env::temp_dir(), ""),
        Database::postgres(),
    );
    run(&rabbitmq.url(0), None, &with_public_tables(&database)).await;
}

/// Returns a URL with which the checks find our tables by the same names as on SQLite.
fn with_public_tables(database: &Database) -> String {
    database.url() + "?postgres.schema=public"
}

/// Returns the URL and the configuration of a persistent broker.
fn broker_config(directory: &Path) -> (String, String) {
    let url = format!("tcp://127.0.0.1:{}", free_port());
    let config = format!(
        "broker = {{ data_directory = '{}/broker', listen = ['{url}'] }}",
        directory.display()
    );
    (url, config)
}

/// Runs one process with the broker `embedded`, or else two that connect to `broker_url`.
async fn run(broker_url: &str, embedded: Option<String>, database_url: &str) {
    let seed = env_u64("CORRIERE_SEED").unwrap_or(7);
    println!("CORRIERE_SEED={seed}");
    let (mut random, faults) = (
        Random::new(seed),
        env_u64("CORRIERE_ORDERS").unwrap_or(100) / ORDERS_PER_FAULT,
    );
    let (is_embedded, size) = if embedded.is_some() {
        (true, 1)
    } else {
        (false, 2)
    };
    let broker =
        embedded.unwrap_or_else(|| format!("connection_factories.default.url = '{broker_url}'"));
    let config = format!("{broker}\ndata_sources.shop.url = '{database_url}'");
    sqlx::any::install_default_drivers();
    let pool = AnyPool::connect(database_url).await.unwrap();
    pool.execute(LEDGER_TABLE).await.unwrap();

    let (mut orders, mut processes) = (Vec::new(), Vec::new());
    let fill = async |processes: &mut Vec<Process>| {
        while processes.len() < size {
            processes.push(Process::start(&config).await);
        }
    };
    fill(&mut processes).await;
    for fault in 0..faults {
        let template = JmsTemplate::builder(ConnectionFactory::from_url(broker_url).unwrap())
            .build()
            .unwrap();
        let first = orders.len();
        for _ in 0..ORDERS_PER_FAULT {
            orders.push(or_timeout(Order::place(&template, orders.len() as i64)).await);
        }
        sleep(Duration::from_millis(random.below(1_000))).await;
        // Customers cancel during the outage, unless it includes the broker.
        let has_outage = fault == faults / 2;
        if has_outage && !is_embedded {
            processes.clear();
        }
        for order in orders[first..].iter_mut().filter(|order| order.id % 4 == 0) {
            or_timeout(order.cancel(&template, is_embedded)).await;
        }
        or_timeout(template.close()).await.unwrap();
        if has_outage {
            processes.clear();
            sleep(2 * WINDOW).await;
            fill(&mut processes).await;
        }
        let process = processes.swap_remove(random.below(size as u64) as usize);
        if fault % 2 == 0 {
            process.stop().await;
        } else {
            process.kill();
        }
        fill(&mut processes).await;
    }

    wait_for_outcomes(&pool, &orders).await;
    for process in processes {
        process.stop().await;
    }
    let mut totals = BTreeMap::<_, u64>::new();
    for (order, facts) in read_ledger(&pool, &orders).await {
        assert!(order.is_correct(&facts), "{order:?}: {facts}");
        *totals.entry(facts).or_default() += 1;
    }
    println!("{totals:#?}");
}

#[derive(Debug)]
struct Order {
    id: i64,
    placed_at: Instant,
    cancellation: Option<Cancellation>,
}

#[derive(Clone, Copy, Debug)]
enum Cancellation {
    /// It was in the queue of a single process before the deadline.
    MustWin,
    /// If the timeout wins, the order ships and is returned.
    MayLose,
}

impl Order {
    async fn place(template: &JmsTemplate, id: i64) -> Self {
        if is_prepaid(id) {
            template.convert_and_send_to(BILLED, &id).await.unwrap();
        }
        let placed_at = Instant::now();
        template
            .convert_and_send_to(PURCHASES, &PurchaseEvent::Placed(id))
            .await
            .unwrap();
        Self {
            id,
            placed_at,
            cancellation: None,
        }
    }

    async fn cancel(&mut self, template: &JmsTemplate, has_one_process: bool) {
        template
            .convert_and_send_to(PURCHASES, &PurchaseEvent::Cancelled(self.id))
            .await
            .unwrap();
        let must_win = has_one_process && self.placed_at.elapsed() < WINDOW;
        self.cancellation = Some(if must_win {
            Cancellation::MustWin
        } else {
            Cancellation::MayLose
        });
    }

    fn is_correct(&self, facts: &str) -> bool {
        let shipments: &[&str] = if is_ignored_by_first_carrier(self.id) {
            &["shipped Second"]
        } else {
            &["shipped First", "revoked First, shipped Second"]
        };
        match (self.cancellation, facts.strip_prefix("returned, ")) {
            (None, _) => shipments.contains(&facts),
            (Some(Cancellation::MayLose), Some(shipment)) => shipments.contains(&shipment),
            (Some(_), _) => facts == "cancelled",
        }
    }
}

/// Returns each order with its facts, in alphabetical order.
async fn read_ledger<'a>(pool: &AnyPool, orders: &'a [Order]) -> Vec<(&'a Order, String)> {
    let select =
        sqlx::query_as::<_, (i64, String)>("SELECT order_id, fact FROM ledger ORDER BY fact");
    let mut facts = vec![Vec::new(); orders.len()];
    for (order_id, fact) in select.fetch_all(pool).await.unwrap() {
        facts[order_id as usize].push(fact);
    }
    orders
        .iter()
        .zip(facts.iter().map(|facts| facts.join(", ")))
        .collect()
}

/// Waits until each order has a correct outcome, and the database holds no more work.
async fn wait_for_outcomes(pool: &AnyPool, orders: &[Order]) {
    let select = "SELECT (SELECT COUNT(*) FROM corriere_inbox), (SELECT COUNT(*) FROM corriere_outbox) + \
        (SELECT COUNT(*) FROM corriere_saga_held) + (SELECT COUNT(*) FROM corriere_saga WHERE status <> 'completed')";
    let (mut last_processed, mut progressed_at) = (0, Instant::now());
    loop {
        let mut open = read_ledger(pool, orders).await;
        open.retain(|(order, facts)| !order.is_correct(facts));
        let (processed, pending): (i64, i64) =
            sqlx::query_as(select).fetch_one(pool).await.unwrap();
        if processed > last_processed {
            (last_processed, progressed_at) = (processed, Instant::now());
        } else if open.is_empty() && pending == 0 {
            return;
        }
        assert!(
            progressed_at.elapsed() < STALL_TIMEOUT,
            "{pending} pending rows, and {open:?}"
        );
        sleep(Duration::from_millis(500)).await;
    }
}
