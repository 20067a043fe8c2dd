//! Tests how handlers share a data source's connections, and what happens when those die silently.

use std::sync::Arc;
use std::sync::atomic::{AtomicI64, AtomicUsize, Ordering};

use corriere::observability::HealthStatus;
use corriere::prelude::*;
use corriere_core::identity::MESSAGE_KEY;
use corriere_tests::client_helpers::{or_timeout, wait_until};
use corriere_tests::databases::Database;
use corriere_tests::fault_proxy::FaultProxy;
use corriere_tests::log_capture::LogCapture;
use futures_util::future::try_join_all;
use sqlx::postgres::PgPoolOptions;
use sqlx::{Executor, PgPool, Postgres};
use tokio::sync::Semaphore;

use super::brokers::wait_for_readiness;
use super::support::{Fixture, add_effect};

/// Holds the calls of a handler inside their transactions, before they write.
struct Gate {
    calls: AtomicUsize,
    permits: Semaphore,
}

impl Gate {
    fn new() -> Arc<Self> {
        Arc::new(Self {
            calls: AtomicUsize::new(0),
            permits: Semaphore::new(0),
        })
    }

    fn listener(self: &Arc<Self>) -> ListenerDef {
        let gate = Arc::clone(self);
        let handler = move |id: i64, inbox: Inbox<Postgres>| Arc::clone(&gate).handle(id, inbox);
        let listener = ListenerDef::new("gated", handler)
            .queue("orders")
            .set("prefetch", "0");
        listener
            .set("concurrency", "6-6")
            .set("redelivery.maximum_redeliveries", "0")
    }

    async fn handle(self: Arc<Self>, id: i64, mut inbox: Inbox<Postgres>) -> sqlx::Result<()> {
        self.calls.fetch_add(1, Ordering::Relaxed);
        _ = self.permits.acquire().await;
        sqlx::query("INSERT INTO effects VALUES ($1)")
            .bind(id)
            .execute(&mut *inbox)
            .await
            .map(drop)
    }

    fn calls(&self) -> usize {
        self.calls.load(Ordering::Relaxed)
    }

    fn open(&self) {
        self.permits.close();
    }
}

/// Creates a database, and returns a proxy to it with its URL.
pub(super) async fn proxied(database: &Database, name: &str) -> (FaultProxy, String) {
    let address = format!("127.0.0.1:{}", database.port());
    let proxy = FaultProxy::start(&format!("tcp://{address}")).await;
    let url = database
        .create(name)
        .replace(&address, proxy.url().trim_start_matches("tcp://"));
    (proxy, url)
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs PostgreSQL; run `cargo xtask test-framework`"]
async fn either_kind_of_pool_recovers_from_silent_connections() {
    let database = Database::shared_postgres();
    tokio::join!(
        Box::pin(work_resumes_after_the_connections_fall_silent(
            database, false
        )),
        Box::pin(work_resumes_after_the_connections_fall_silent(
            database, true
        ))
    );
}

/// The server keeps the dead transaction open, with the lock on its key.
async fn work_resumes_after_the_connections_fall_silent(database: &Database, is_own_pool: bool) {
    let name = format!("db_silent_{is_own_pool}");
    let (proxy, url) = proxied(database, &name).await;
    if is_own_pool {
        // The owner may not end the dead transaction, but the login role may.
        database.switch_role_at_login(&name);
    }
    let gate = Gate::new();
    let fixture = Fixture::start_with(&url, |mut builder| {
        if is_own_pool {
            builder = builder.data_source("db", PgPoolOptions::new().connect_lazy(&url).unwrap());
        }
        builder.add_listener(gate.listener())
    })
    .await;
    let pool: PgPool = fixture.app.bean("db").unwrap();
    let use_every_connection =
        async || drop(try_join_all((0..10).map(|_| pool.acquire())).await.unwrap());
    use_every_connection().await;
    wait_until("the connections are back", || pool.num_idle() == 10).await;
    fixture
        .template
        .convert_and_send_to("orders", &1)
        .await
        .unwrap();
    wait_until("the handler runs", || gate.calls() == 1).await;

    proxy.silence_open_connections();
    gate.open();
    fixture.wait_until_consumed("orders").await;
    wait_for_readiness(&fixture.app, HealthStatus::Up).await;
    use_every_connection().await;
    assert_eq!((fixture.effects().await, gate.calls()), (vec![1], 2));
    or_timeout(fixture.app.stop()).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs PostgreSQL; run `cargo xtask test-framework`"]
async fn waiting_handlers_leave_a_reserve_write_nothing_and_exclude_duplicates() {
    let database = Database::shared_postgres();
    let gate = Gate::new();
    let fixture = Fixture::start_with(&database.create("db_reserve"), |builder| {
        builder
            .add_listener(gate.listener())
            .set("data_sources.db.max_connections", 5)
    })
    .await;
    for id in [1, 1, 2, 3, 4, 5] {
        let send = fixture
            .template
            .to("orders")
            .property(MESSAGE_KEY, r"'); \' ? {now} corriere_inbox é");
        send.convert_and_send(&id).await.unwrap();
    }

    let busy = || {
        fixture
            .app
            .listener_registry()
            .get("gated")
            .unwrap()
            .status()
            .busy
    };
    wait_until("every worker has a message", || {
        busy() == 6 && gate.calls() >= 4
    })
    .await;
    let pool: PgPool = fixture.app.bean("db").unwrap();
    let select = "SELECT COUNT(*) FROM pg_stat_activity WHERE datname = current_database() \
        AND state = 'idle in transaction' AND backend_xid IS NULL AND backend_xmin IS NULL";
    assert_eq!(
        sqlx::query_scalar::<_, i64>(select)
            .fetch_one(&pool)
            .await
            .unwrap(),
        4
    );

    gate.open();
    fixture.wait_until_consumed("orders").await;
    assert_eq!(
        (fixture.effects().await, gate.calls()),
        (vec![1, 2, 3, 4, 5], 5)
    );
    fixture.app.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs PostgreSQL; run `cargo xtask test-framework`"]
async fn consecutive_handlers_share_no_transaction_and_skip_no_hook_of_an_own_pool() {
    const MESSAGES: i64 = 40;
    async fn book(id: i64, mut inbox: Inbox<Postgres>) -> Result<(), ListenerError> {
        let inherited = "SELECT COALESCE(current_setting('shop.tenant', true), '')";
        let inherited: String = sqlx::query_scalar(inherited).fetch_one(&mut *inbox).await?;
        assert_eq!(inherited, "");
        let insert =
            "INSERT INTO effects SELECT $1 WHERE set_config('shop.tenant', 'a', true) = 'a'";
        sqlx::query(insert).bind(id).execute(&mut *inbox).await?;
        match id % 4 {
            0 => Err(ListenerError::discard("void")),
            _ => Ok(()),
        }
    }

    for is_own_pool in [false, true] {
        let url = Database::shared_postgres().create_unique();
        let releases = Arc::new(AtomicI64::new(0));
        let counter = Arc::clone(&releases);
        let own_pool = PgPoolOptions::new().after_release(move |_, _| {
            counter.fetch_add(1, Ordering::Relaxed);
            Box::pin(async { Ok(true) })
        });
        let fixture = Fixture::start_with(&url, |mut builder| {
            if is_own_pool {
                builder = builder.data_source("db", own_pool.connect_lazy(&url).unwrap());
            }
            builder.add_listener(ListenerDef::new("book", book).queue("orders"))
        })
        .await;
        let ids = Vec::from_iter(0..MESSAGES);
        let send = fixture.template.to("orders");
        send.convert_and_send_batch(&ids).await.unwrap();
        fixture.wait_until_consumed("orders").await;

        let committed = Vec::from_iter(ids.into_iter().filter(|id| id % 4 != 0));
        assert_eq!(fixture.effects().await, committed);
        let open = "pg_stat_activity WHERE datname = current_database() \
                    AND state = 'idle in transaction'";
        fixture.wait_for_count(open, 0).await;
        let has_run_hooks = || !is_own_pool || releases.load(Ordering::Relaxed) >= MESSAGES;
        wait_until("each connection has returned", has_run_hooks).await;
        fixture.app.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs PostgreSQL; run `cargo xtask test-framework`"]
async fn handler_that_commits_by_itself_runs_once() {
    let database = Database::shared_postgres();
    async fn commits(id: i64, mut inbox: Inbox) -> sqlx::Result<()> {
        add_effect(&mut inbox, id).await?;
        inbox.execute("COMMIT").await.map(drop)
    }
    let listener = ListenerDef::new("commits", commits).queue("orders");
    let fixture = Fixture::start_with(&database.create("db_commits"), |builder| {
        builder.add_listener(listener)
    })
    .await;
    fixture
        .template
        .convert_and_send_to("orders", &1)
        .await
        .unwrap();
    fixture.wait_until_consumed("orders").await;
    assert_eq!(fixture.effects().await, [1]);
    fixture.app.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs PostgreSQL; run `cargo xtask test-framework`"]
async fn startup_waits_for_the_database() {
    let database = Database::shared_postgres();
    let (log, (proxy, url)) = (
        LogCapture::global(tracing::Level::INFO),
        proxied(database, "db_late").await,
    );
    proxy.go_offline();
    let start_database = async {
        let has_warned = || {
            !log.lines_containing(&["startup is waiting", "db_late"])
                .is_empty()
        };
        wait_until("startup says what it waits for", has_warned).await;
        proxy.set_target(&format!("tcp://127.0.0.1:{}", database.port()));
    };
    let (fixture, ()) = tokio::join!(or_timeout(Fixture::start(&url)), start_database);
    fixture.app.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs PostgreSQL; run `cargo xtask test-framework`"]
async fn pooled_connection_outlasts_the_runtime_that_asked_for_it() {
    let database = Database::shared_postgres();
    let fixture = Fixture::start(&database.create("db_runtimes")).await;
    let pool: PgPool = fixture.app.bean("db").unwrap();
    let acquire_on_a_worker = move || {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .unwrap();
        runtime.block_on(pool.acquire()).unwrap()
    };
    let mut connection = tokio::task::spawn_blocking(acquire_on_a_worker)
        .await
        .unwrap();
    connection.execute("SELECT 1").await.unwrap();
    drop(connection);
    fixture.app.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs PostgreSQL; run `cargo xtask test-framework`"]
async fn end_of_a_standby_that_once_had_the_name_of_the_primary_cancels_no_handler() {
    let primary = Database::postgres();
    let (proxy, url) = proxied(&primary, "db_standby").await;
    let point_at = |to: &Database| proxy.set_target(&format!("tcp://127.0.0.1:{}", to.port()));
    let gate = Gate::new();
    let fixture = Fixture::start_with(&url, |builder| builder.add_listener(gate.listener())).await;
    let mut standby = primary.start_replica();
    // The renewer has a round each second. A slow machine can only hide the fault.
    let some_rounds = || tokio::time::sleep(secs(3));

    point_at(&standby);
    proxy.cut();
    some_rounds().await;
    point_at(&primary);
    wait_for_readiness(&fixture.app, HealthStatus::Up).await;

    let send = fixture.template.convert_and_send_to("orders", &1);
    send.await.unwrap();
    wait_until("the handler runs", || gate.calls() == 1).await;
    standby.stop();
    some_rounds().await;

    gate.open();
    fixture.wait_until_consumed("orders").await;
    assert_eq!((fixture.effects().await, gate.calls()), (vec![1], 1));
    or_timeout(fixture.app.stop()).await;
}
