//! A shop with a listener for each job feature. Its instances run in this process or in a child.

use std::path::PathBuf;
use std::process::Command;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::Duration;

use corriere::ApplicationBuilder;
use corriere::core::{Clock, Timestamp};
use corriere::prelude::*;
use corriere::sql::FanOutSummary;
use corriere_sql::harness::keep_house;
use corriere_tests::application_helpers::application_builder;
use corriere_tests::client_helpers::{or_timeout, wait_until};
use corriere_tests::process::KillOnDrop;
use nix::sys::signal::{Signal, raise};
use sqlx::{AnyConnection, AnyPool, AssertSqlSafe, Executor};
use tempfile::TempDir;

/// 26 March 2027, 12:00 UTC. Europe changes to summer time in the second night after it.
pub(super) const START: Timestamp = Timestamp(1_806_062_400_000);
const HALF_DAY: Duration = Duration::from_hours(12);
pub(super) const DAYS: u32 = 3;
const CONFIG: &str = "CORRIERE_TEST_SHOP_CONFIG";
const EFFECTS_BEFORE_THE_KILL: i64 = 40;

/// The number of effects that this process may still begin. Only a child has a limit.
static EFFECTS_LEFT: AtomicI64 = AtomicI64::new(i64::MAX);

/// An order's id, and the number of its customer.
pub(super) type Order = (i64, i64);

/// Returns the Northwind orders if they are available, and otherwise the sample orders.
pub(super) fn orders() -> Vec<Order> {
    let sample = concat!(
        env!("CARGO_MANIFEST_DIR"),
        "/../examples/order_pipeline/sample"
    );
    let directory = std::env::var_os("CORRIERE_ORDERS_DIR").map_or(sample.into(), PathBuf::from);
    let mut reader = csv::Reader::from_path(directory.join("orders.csv")).unwrap();
    let column = reader
        .headers()
        .unwrap()
        .iter()
        .position(|it| it == "email")
        .unwrap();
    let (mut customers, mut orders) = (Vec::new(), Vec::new());
    for record in reader.records().map(Result::unwrap) {
        if !customers.contains(&record[column].to_owned()) {
            customers.push(record[column].to_owned());
        }
        let customer = customers
            .iter()
            .position(|it| *it == record[column])
            .unwrap();
        orders.push((record[0].parse().unwrap(), customer as i64));
    }
    orders
}

/// A repeated effect adds a second row.
pub(super) async fn add_effect(
    to: &mut AnyConnection,
    kind: &str,
    a: i64,
    b: i64,
) -> sqlx::Result<()> {
    to.execute(AssertSqlSafe(format!(
        "INSERT INTO effects VALUES ('{kind}', {a}, {b})"
    )))
    .await?;
    if EFFECTS_LEFT.fetch_sub(1, Ordering::Relaxed) == 0 {
        raise(Signal::SIGKILL).unwrap();
    }
    Ok(())
}

pub(super) fn fails_for_good(order: i64) -> bool {
    order % 50 == 0
}

async fn report(customer: i64, occurrence: Occurrence, mut inbox: Inbox) -> sqlx::Result<()> {
    add_effect(&mut inbox, "report", customer, occurrence.time.as_millis()).await
}

async fn import(order: i64, delivery: Delivery, mut inbox: Inbox) -> Result<(), ListenerError> {
    add_effect(&mut inbox, "row", order, 0).await?;
    if fails_for_good(order) || (order % 37 == 0 && delivery.delivery_count() == 1) {
        return Err("the warehouse has refused it".into());
    }
    Ok(())
}

async fn summarize(summary: FanOutSummary, mut inbox: Inbox) -> sqlx::Result<()> {
    let counts = [
        summary.succeeded,
        summary.failed,
        summary.cancelled,
        summary.unfinished,
    ];
    for (position, count) in (0..).zip(counts) {
        add_effect(&mut inbox, "summary", position, count.cast_signed()).await?;
    }
    Ok(())
}

async fn count_changes(mut inbox: Inbox) -> sqlx::Result<()> {
    let count = sqlx::query_scalar("SELECT COUNT(*) FROM effects WHERE kind = 'change'");
    let changes = count.fetch_one(&mut *inbox).await?;
    add_effect(&mut inbox, "statistics", changes, 0).await
}

fn builder(config: &str) -> ApplicationBuilder {
    application_builder(config).listeners([
        ListenerDef::new("report", report).queue("shop.reports"),
        ListenerDef::new("import", import).queue("shop.rows"),
        ListenerDef::new("summarize", summarize).queue("shop.summaries"),
        ListenerDef::new("count_changes", count_changes).queue("shop.statistics"),
    ])
}

/// An instance whose clock runs at the normal speed, but begins at [`START`].
pub(super) struct Instance {
    pub(super) app: Application,
    pub(super) pool: AnyPool,
    clock: Clock,
    _ticker: tokio_util::task::AbortOnDropHandle<()>,
}

impl Instance {
    async fn start(builder: ApplicationBuilder) -> Self {
        let clock = Clock::manual(START);
        let ticking = clock.clone();
        let ticker = tokio::spawn(async move {
            loop {
                tokio::time::sleep(Duration::from_millis(5)).await;
                ticking.advance(Duration::from_millis(5));
            }
        });
        let app = or_timeout(builder.clock(clock.clone()).start())
            .await
            .unwrap();
        Self {
            pool: app.bean("db").unwrap(),
            app,
            clock,
            _ticker: tokio_util::task::AbortOnDropHandle::new(ticker),
        }
    }

    /// Steps through the days, and leaves each step only when no schedule is due in it.
    pub(super) async fn live_through_the_days(&self) {
        for step in 1..=2 * DAYS {
            self.clock.set(START.saturating_add(HALF_DAY * step));
            loop {
                keep_house(&self.app).await;
                let schedules = self.app.service().schedules(None).await.unwrap();
                if schedules.iter().all(|it| it.due_at > self.clock.now()) {
                    break;
                }
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
        }
    }

    /// Moves the clock beyond the latest time that a child's clock can have shown.
    pub(super) async fn overtake_children(&self) {
        self.live_through_the_days().await;
        self.clock.advance(Duration::from_hours(1));
    }

    pub(super) async fn effects(&self, kind: &str) -> Vec<(i64, i64)> {
        let select = format!("SELECT a, b FROM effects WHERE kind = '{kind}' ORDER BY a, b");
        sqlx::query_as(AssertSqlSafe(select))
            .fetch_all(&self.pool)
            .await
            .unwrap()
    }

    pub(super) async fn stop(self) {
        or_timeout(self.app.stop()).await;
    }
}

/// A broker and a database.
pub(super) struct Deployment {
    config: String,
    /// The embedded broker allows only one.
    instances: usize,
    _directory: TempDir,
}

impl Deployment {
    /// Without a `broker`, the queues are in PostgreSQL or in the embedded broker. Without a
    /// `database`, it is SQLite.
    pub(super) fn new(broker: Option<&str>, database: Option<&str>) -> Self {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().display();
        let database = database.map_or_else(|| format!("sqlite:{path}/shop.db"), str::to_owned);
        let is_embedded = broker.is_none() && !database.starts_with("postgres");
        let broker = match broker {
            Some(url) => format!("[connection_factories.default]\nurl = '{url}'"),
            None if is_embedded => {
                let name = directory.path().file_name().unwrap().display();
                format!("[broker]\nname = 'shop{name}'\ndata_directory = '{path}/broker'")
            }
            None => String::new(),
        };
        Self {
            config: format!(
                "{broker}\n[data_sources.db]\nurl = '{database}'\nlease = '2s'\n\
                 [listener_containers.default]\nconcurrency = '4'\nmaximum_recovery_interval = '1s'\n\
                 redelivery = {{ maximum_redeliveries = 5, initial_delay = '1ms', delay = '1ms' }}\n"
            ),
            instances: if is_embedded { 1 } else { 2 },
            _directory: directory,
        }
    }

    /// Starts an instance whose listeners do not run.
    pub(super) async fn start_idle(&self) -> Instance {
        let idle = builder(&self.config).set("listener_containers.default.auto_start", false);
        let instance = Instance::start(idle).await;
        let create = "CREATE TABLE IF NOT EXISTS effects (kind VARCHAR(20), a BIGINT, b BIGINT)";
        instance.pool.execute(create).await.unwrap();
        instance
    }

    pub(super) async fn start(&self) -> Vec<Instance> {
        let mut instances = Vec::new();
        for _ in 0..self.instances {
            instances.push(Instance::start(builder(&self.config)).await);
        }
        instances
    }

    /// Starts instances with the system's clock, and with only `listeners`.
    pub(super) async fn start_with(&self, listeners: &[ListenerDef]) -> Vec<Application> {
        let mut instances = Vec::new();
        for _ in 0..self.instances {
            let builder = application_builder(&self.config).listeners(listeners.to_vec());
            instances.push(or_timeout(builder.start()).await.unwrap());
        }
        instances
    }

    /// Kills two processes: one after the other, or the second at the moment at which the first has
    /// died. A process kills itself in a handler's open transaction.
    pub(super) async fn crash_twice(&self, effects: usize) {
        let spawn = || {
            let mut command = Command::new(std::env::current_exe().unwrap());
            command.args(["--exact", "job_features::shop::child_main", "--ignored"]);
            let limit = EFFECTS_BEFORE_THE_KILL.min(effects as i64 / 4);
            KillOnDrop(
                command
                    .env(CONFIG, format!("#{limit}\n{}", self.config))
                    .spawn()
                    .unwrap(),
            )
        };
        for _ in 0..2 / self.instances {
            let children =
                std::sync::Mutex::new(Vec::from_iter((0..self.instances).map(|_| spawn())));
            wait_until("a process has killed itself", || {
                let mut children = children.lock().unwrap();
                let status = children.iter_mut().find_map(|it| it.0.try_wait().unwrap());
                status.inspect(|it| assert_eq!(it.code(), None)).is_some()
            })
            .await;
        }
    }
}

/// Not a test, but the process that [`Deployment::crash_twice`] starts.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "the child process of the other tests"]
async fn child_main() {
    let Ok(config) = std::env::var(CONFIG) else {
        return;
    };
    let limit = config.lines().next().unwrap()[1..].parse().unwrap();
    EFFECTS_LEFT.store(limit, Ordering::Relaxed);
    let instance = Instance::start(builder(&config)).await;
    instance.live_through_the_days().await;
    or_timeout(std::future::pending::<()>()).await;
}
