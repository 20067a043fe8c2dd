//! Test fixture: an application with a data source. Tests record their side effects in the
//! `effects` table.

use std::sync::Arc;
use std::time::Duration;

use corriere::ApplicationBuilder;
use corriere::broker::Broker;
use corriere::core::Clock;
use corriere::prelude::*;
use corriere_broker_store::MemoryStore;
use corriere_tests::broker_helpers::{
    broker_config, start_unique_broker, vm_factory, wait_for_stats,
};
use corriere_tests::client_helpers::{or_timeout, queue};
use sqlx::{AnyConnection, AnyPool, AssertSqlSafe, Executor};

pub(crate) fn broker() -> Broker {
    start_unique_broker(broker_config(), Arc::new(MemoryStore), Clock::system())
}

pub(crate) fn builder(broker: &Broker, url: &str) -> ApplicationBuilder {
    Application::without_config()
        .listeners([])
        .connection_factory("broker", vm_factory(broker, ""))
        .set("data_sources.db.url", url)
}

/// Inserts a row into `effects`. The table has no unique constraint, so a repeated effect adds a
/// second row.
pub(crate) async fn add_effect(connection: &mut AnyConnection, id: i64) -> sqlx::Result<()> {
    connection
        .execute(AssertSqlSafe(format!("INSERT INTO effects VALUES ({id})")))
        .await
        .map(drop)
}

/// Returns the block of SQL in the chapters on PostgreSQL that contains `part`.
pub(crate) fn sql_of_the_guide(part: &str) -> &'static str {
    let chapters = concat!(
        include_str!("../../../docs/reference/postgresql.md"),
        include_str!("../../../docs/reference/postgresql-operations.md")
    );
    chapters
        .split("```")
        .filter_map(|block| block.strip_prefix("sql"))
        .find(|sql| sql.contains(part))
        .unwrap()
}

pub(crate) struct Fixture {
    pub(crate) app: Application,
    pub(crate) pool: AnyPool,
    pub(crate) template: JmsTemplate,
    pub(crate) broker: Broker,
}

impl Fixture {
    pub(crate) async fn start(url: &str) -> Self {
        Self::start_with(url, |builder| builder).await
    }

    pub(crate) async fn start_with(
        url: &str,
        configure: impl FnOnce(ApplicationBuilder) -> ApplicationBuilder,
    ) -> Self {
        let broker = broker();
        Self::new(
            configure(builder(&broker, url)).start().await.unwrap(),
            broker,
        )
        .await
    }

    pub(crate) async fn new(app: Application, broker: Broker) -> Self {
        let pool: AnyPool = app.bean("db").unwrap();
        pool.execute("CREATE TABLE IF NOT EXISTS effects (id BIGINT)")
            .await
            .unwrap();
        Self {
            template: app.template().unwrap(),
            app,
            pool,
            broker,
        }
    }

    pub(crate) async fn effects(&self) -> Vec<i64> {
        sqlx::query_scalar("SELECT id FROM effects ORDER BY id")
            .fetch_all(&self.pool)
            .await
            .unwrap()
    }

    /// Waits until `SELECT COUNT(*) FROM {rows}` returns `expected`. `rows` may include a `WHERE`
    /// clause.
    pub(crate) async fn wait_for_count(&self, rows: &str, expected: i64) {
        println!("waiting for {expected} rows in {rows}");
        let count =
            || sqlx::query_scalar::<_, i64>(AssertSqlSafe(format!("SELECT COUNT(*) FROM {rows}")));
        or_timeout(async {
            while count().fetch_one(&self.pool).await.ok() != Some(expected) {
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        })
        .await;
    }

    pub(crate) async fn wait_until_consumed(&self, name: &str) {
        wait_for_stats(&self.broker, &queue(name), |stats| stats.pending == 0).await;
    }

    /// Receives all messages that are currently in the queue `name`, and returns their bodies as
    /// integers.
    pub(crate) async fn drain(&self, name: &str) -> Vec<i64> {
        let (template, mut values) = (
            self.template.with_receive_timeout(ReceiveTimeout::NoWait),
            Vec::new(),
        );
        while let Some(value) = template.receive_and_convert_from(name).await.unwrap() {
            values.push(value);
        }
        values
    }
}
