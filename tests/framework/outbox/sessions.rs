//! Tests that the limits on connections hold as the server counts them, while statements wait for
//! a lock and their callers give up.

use std::time::Duration;

use corriere::prelude::*;
use corriere::sql::Outbox;
use corriere_database::DataSource;
use corriere_tests::client_helpers::{or_timeout, wait_until};
use corriere_tests::databases::Database;
use corriere_tests::pgbouncer::PgBouncer;
use futures_util::future::join_all;
use sqlx::{AnyConnection, AnyPool, Executor};
use tokio::time::{Instant, sleep, timeout};

use super::brokers::with_database_url;
use super::connections::proxied;
use super::postgres::{Shop, booking};
use super::support::{Fixture, add_effect};

const POOL_SIZE: i64 = 3;
const PATIENCE: Duration = Duration::from_millis(200);
/// Longer than a pool waits for a ping. A slow machine can only hide a surplus session.
const LOCK_TIME: Duration = Duration::from_secs(5);
const UPDATE: &str = "UPDATE effects SET id = id + 1";

/// A transaction of another program.
struct Lock {
    holder: AnyConnection,
    observer: AnyConnection,
}

impl Lock {
    async fn take(url: &str, statement: &'static str) -> Self {
        let source = DataSource::from_url(url).unwrap();
        let mut holder = source.connect().await.unwrap();
        holder.execute("BEGIN").await.unwrap();
        holder.execute(statement).await.unwrap();
        Self {
            holder,
            observer: source.connect().await.unwrap(),
        }
    }

    async fn waiting_sessions(&mut self) -> i64 {
        let count = if self.observer.backend_name() == "MySQL" {
            "SELECT COUNT(*) FROM information_schema.PROCESSLIST \
             WHERE DB = DATABASE() AND INFO LIKE 'UPDATE effects%'"
        } else {
            self.observer.execute("SET ROLE NONE").await.unwrap();
            "SELECT COUNT(*) FROM pg_stat_activity \
             WHERE datname = current_database() AND wait_event_type = 'Lock'"
        };
        sqlx::query_scalar(count)
            .fetch_one(&mut self.observer)
            .await
            .unwrap()
    }

    /// Starts and drops `request` again and again. Releases the lock `time` after the first session
    /// has begun to wait, and returns the highest number of waiting sessions.
    async fn hold(mut self, time: Duration, request: impl AsyncFn()) -> i64 {
        let mut most = 0;
        let mut end = Instant::now();
        or_timeout(async {
            while most == 0 || Instant::now() < end {
                if most == 0 {
                    end = Instant::now() + time;
                }
                _ = tokio::join!(timeout(PATIENCE, request()), sleep(PATIENCE));
                most = most.max(self.waiting_sessions().await);
            }
        })
        .await;

        self.holder.execute("ROLLBACK").await.unwrap();
        most
    }
}

#[derive(Clone, Copy, Debug)]
enum Caller {
    Request,
    Handler,
    InboxHandler,
    /// Uses the pool of Corriere's own statements.
    Outbox,
    /// Uses the pool of the PostgreSQL provider.
    Queues,
}

impl Caller {
    const OF_THE_APPLICATION: &[Self] = &[Self::Request, Self::Handler, Self::InboxHandler];
    const ALL: &[Self] = &[
        Self::Request,
        Self::Handler,
        Self::InboxHandler,
        Self::Outbox,
        Self::Queues,
    ];

    fn limit(self) -> i64 {
        match self {
            Self::Request | Self::Handler => POOL_SIZE,
            Self::InboxHandler => POOL_SIZE - 1,
            Self::Outbox => 2,
            Self::Queues => 3,
        }
    }
}

async fn block_the_application(caller: Caller, url: &str, direct_url: &str) -> i64 {
    let listener = if matches!(caller, Caller::InboxHandler) {
        ListenerDef::new("update", async |mut inbox: Inbox| {
            inbox.execute(UPDATE).await.map(drop)
        })
    } else {
        ListenerDef::new("update", async |pool: Bean<AnyPool>| {
            pool.execute(UPDATE).await.map(drop)
        })
    };
    let listener = listener
        .queue("orders")
        .set("concurrency", "8-8")
        .set("timeout", "500ms");
    let fixture = Fixture::start_with(url, |builder| {
        builder
            .add_listener(listener)
            .set("data_sources.db.max_connections", POOL_SIZE)
    })
    .await;
    fixture
        .pool
        .execute("INSERT INTO effects VALUES (0)")
        .await
        .unwrap();

    // MariaDB notices a closed socket during the wait for a table, but not for a row.
    let lock = if url.starts_with("mysql") {
        UPDATE
    } else {
        "LOCK TABLE effects"
    };
    let request = async || match caller {
        Caller::Request => _ = fixture.pool.execute(UPDATE).await,
        _ => _ = fixture.template.convert_and_send_to("orders", &0).await,
    };
    let most = Lock::take(direct_url, lock)
        .await
        .hold(LOCK_TIME, request)
        .await;

    fixture.wait_until_consumed("orders").await;
    assert_eq!(fixture.effects().await.len(), 1);
    or_timeout(fixture.app.stop()).await;
    most
}

async fn block_corriere(caller: Caller, url: &str, direct_url: &str) -> i64 {
    let shop = Shop::start(with_database_url(url).add_listener(booking())).await;
    let outbox: Bean<Outbox> = shop.app.bean("database").unwrap();
    shop.template.browse("orders").await.unwrap();

    let most = if matches!(caller, Caller::Outbox) {
        let lock = Lock::take(direct_url, "LOCK TABLE corriere_queues.corriere_outbox").await;
        lock.hold(LOCK_TIME, async || _ = outbox.status().await)
            .await
    } else {
        let lock = Lock::take(direct_url, "LOCK TABLE corriere_queues.queue_messages").await;
        lock.hold(LOCK_TIME, async || _ = shop.template.browse("orders").await)
            .await
    };

    outbox.status().await.unwrap();
    shop.order(1).await.unwrap();
    assert_eq!(shop.receive("booked").await, 1);
    or_timeout(shop.stop()).await;
    most
}

/// Runs each caller in a database of its own, which it reaches through `port`.
async fn check_limits(database: &Database, port: u16, callers: &[Caller]) {
    let counts = join_all(callers.iter().map(async |&caller| {
        let direct_url = database.create(&format!("db_{caller:?}").to_lowercase());
        let url = direct_url.replace(&format!(":{}/", database.port()), &format!(":{port}/"));
        let sessions = match caller {
            Caller::Outbox | Caller::Queues => {
                Box::pin(block_corriere(caller, &url, &direct_url)).await
            }
            _ => Box::pin(block_the_application(caller, &url, &direct_url)).await,
        };
        (caller, sessions)
    }))
    .await;
    assert!(
        counts
            .iter()
            .all(|(caller, sessions)| *sessions <= caller.limit()),
        "{counts:?}"
    );
}

/// No failover frees this place, because the other connections work.
async fn dead_connection_loses_its_place(database: &Database) {
    let (proxy, url) = proxied(database, "db_dead").await;
    let direct_url = database.create("db_alive");
    let fixture = Fixture::start(&direct_url).await;
    while let Some(connection) = fixture.pool.try_acquire() {
        drop(connection.detach());
    }
    fixture.pool.set_connect_options(url.parse().unwrap());

    // The connection that created the fixture's table may have been on its way back to the pool.
    let connections = [
        fixture.pool.acquire().await.unwrap(),
        fixture.pool.acquire().await.unwrap(),
    ];
    proxy.silence_open_connections();
    drop(connections);
    wait_until("no place is taken", || {
        fixture.pool.size() as usize == fixture.pool.num_idle()
    })
    .await;
    or_timeout(fixture.app.stop()).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs PostgreSQL; run `cargo xtask test-framework`"]
async fn one_long_query_does_not_keep_all_dead_connections_in_their_places() {
    let database = Database::postgres();
    let (proxy, url) = proxied(&database, "db_dead").await;
    let fixture = Fixture::start(&database.url()).await;
    let mut report = DataSource::from_url(&database.url())
        .unwrap()
        .connect()
        .await
        .unwrap();
    timeout(PATIENCE, report.execute("SELECT pg_sleep(600)"))
        .await
        .unwrap_err();

    fixture.pool.set_connect_options(url.parse().unwrap());
    let connections = join_all((0..8).map(|_| fixture.pool.acquire())).await;
    proxy.silence_open_connections();
    drop(connections);

    // The query could be that of one connection.
    wait_until("the other places are free", || {
        fixture.pool.size() as usize <= fixture.pool.num_idle() + 1
    })
    .await;
    proxy.cut();
    or_timeout(fixture.app.stop()).await;
}

/// The first call of an `Inbox` handler times out in `slow_statement`. Its only retry must succeed.
async fn retry_follows_an_abandoned_statement(
    url: &str,
    slow_statement: &'static str,
    pool_size: i64,
) {
    let listener = ListenerDef::new(
        "record",
        move |delivery: Delivery, mut inbox: Inbox| async move {
            if !delivery.headers().redelivered() {
                inbox.execute(slow_statement).await?;
            }
            add_effect(&mut inbox, 1).await
        },
    );
    let listener = listener
        .queue("orders")
        .set("timeout", "2s")
        .set("redelivery.maximum_redeliveries", "1");
    let fixture = Fixture::start_with(url, |builder| {
        builder
            .add_listener(listener)
            .set("data_sources.db.max_connections", pool_size)
    })
    .await;

    fixture
        .template
        .convert_and_send_to("orders", &1)
        .await
        .unwrap();
    fixture.wait_until_consumed("orders").await;
    assert_eq!(fixture.effects().await, [1]);
    or_timeout(fixture.app.stop()).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs PostgreSQL; run `cargo xtask test-framework`"]
async fn timeout_of_an_inbox_handler_ends_its_statement_on_postgres() {
    // Handlers get one of the two connections.
    retry_follows_an_abandoned_statement(&Database::postgres().url(), "SELECT pg_sleep(600)", 2)
        .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs MariaDB; run `cargo xtask interop`"]
async fn timeout_of_an_inbox_handler_ends_its_statement_on_mariadb() {
    let url = Database::shared_mariadb().create_unique();
    retry_follows_an_abandoned_statement(&url, "SELECT SLEEP(600)", 2).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs MariaDB; run `cargo xtask release-check slow`"]
async fn wait_for_an_abandoned_transaction_costs_no_attempt_on_mariadb() {
    retry_follows_an_abandoned_statement(&Database::mariadb().url(), "SELECT SLEEP(7)", 10).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs PostgreSQL; run `cargo xtask test-framework`"]
async fn abandoned_statements_stay_within_the_limits_on_postgres() {
    let database = Database::postgres();
    tokio::join!(
        check_limits(&database, database.port(), Caller::ALL),
        Box::pin(dead_connection_loses_its_place(&database)),
    );
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs MariaDB; run `cargo xtask release-check slow`"]
async fn abandoned_statements_stay_within_the_limits_on_mariadb() {
    let database = Database::mariadb();
    tokio::join!(
        check_limits(&database, database.port(), Caller::OF_THE_APPLICATION),
        Box::pin(dead_connection_loses_its_place(&database)),
    );
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs PostgreSQL; run `cargo xtask test-framework`"]
async fn abandoned_statements_stay_within_the_limit_if_the_login_switches_its_role() {
    let database = Database::shared_postgres();
    let url = database.create("db_switched_role");
    database.switch_role_at_login("db_switched_role");

    let sessions = Box::pin(block_the_application(Caller::Request, &url, &url)).await;
    assert!(sessions <= POOL_SIZE, "{sessions}");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs PostgreSQL and PgBouncer; run `cargo xtask release-check slow`"]
async fn abandoned_statements_stay_within_the_limits_behind_a_pooler() {
    let database = Database::postgres();
    let settings = "ignore_startup_parameters = extra_float_digits";
    let pooler = PgBouncer::start(&database, settings);
    check_limits(&database, pooler.port(), Caller::ALL).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs PostgreSQL; run `cargo xtask release-check slow`"]
async fn timeouts_of_our_own_statements_add_no_sessions_during_a_long_lock() {
    let database = Database::postgres();
    let block = async |name, lock| {
        let url = database.create(name);
        let shop = Shop::start(with_database_url(&url).add_listener(booking())).await;
        shop.order(1).await.unwrap();
        assert_eq!(shop.receive("booked").await, 1);

        let request = async || _ = shop.template.browse("orders").await;
        let most = Lock::take(&url, lock).await.hold(secs(70), request).await;

        shop.order(2).await.unwrap();
        assert_eq!(shop.receive("booked").await, 2);
        or_timeout(shop.stop()).await;
        most
    };
    let (queues, service) = tokio::join!(
        Box::pin(block(
            "db_queues",
            "LOCK TABLE corriere_queues.queue_messages"
        )),
        Box::pin(block(
            "db_service",
            "LOCK TABLE corriere_queues.corriere_service"
        )),
    );
    // The renewer of the leases has a second connection while its first one is late.
    assert!(
        queues <= Caller::Queues.limit() && service <= Caller::Outbox.limit() + 2,
        "{queues}, {service}"
    );
}
