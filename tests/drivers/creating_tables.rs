//! The guide's ways to create tables, in two instances that start at the same time.

#[allow(dead_code, reason = "the other tests use the rest")]
#[path = "../src/databases.rs"]
mod databases;

use std::sync::Arc;

use anyhow::Result;
use corriere::ApplicationBuilder;
use corriere::prelude::Application;
use sqlx::{AnyPool, Executor};
use tokio::sync::Barrier;

use self::databases::Database;

/// Expands to the code, and checks that the guide shows it.
macro_rules! from_the_guide {
    ($($code:tt)*) => {{
        let guide = include_str!("../../docs/guide/outbox.md").replace(char::is_whitespace, "");
        assert!(guide.contains(&stringify!($($code)*).replace(char::is_whitespace, "")));
        $($code)*
    }};
}

/// Starts and stops two instances, whose hooks begin together.
async fn start_two(
    url: &str,
    add_hook: fn(ApplicationBuilder) -> ApplicationBuilder,
) -> Result<()> {
    let barrier = Arc::new(Barrier::new(2));
    let start = || {
        let barrier = Arc::clone(&barrier);
        let builder = Application::without_config()
            .set("data_sources.db.url", url)
            .before_listeners(async move |_| {
                barrier.wait().await;
                Ok(())
            });
        add_hook(builder).start()
    };

    let (first, second) = tokio::try_join!(start(), start())?;
    let pool: AnyPool = second.bean("db")?;
    pool.execute("SELECT id FROM orders").await?;
    tokio::join!(first.stop(), second.stop());
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn two_instances_migrate_at_once_and_start_after_a_later_migration() -> Result<()> {
    let add_hook = |builder: ApplicationBuilder| {
        builder.before_listeners(from_the_guide! {
            async |beans| {
                let pool = beans.get::<AnyPool>()?;
                sqlx::migrate!().set_ignore_missing(true).run(&*pool).await?;
                Ok(())
            }
        })
    };
    let database = Database::postgres();
    let url = database.create("shop");
    start_two(&url, add_hook).await?;

    let later = "INSERT INTO _sqlx_migrations \
                 (version, description, success, checksum, execution_time) \
                 VALUES (2, 'later', true, '', 0)";
    database.execute("shop", later);
    start_two(&url, add_hook).await
}

#[tokio::test(flavor = "multi_thread")]
async fn two_instances_create_a_table_at_once() -> Result<()> {
    let add_hook = |builder: ApplicationBuilder| {
        builder.before_listeners(async |beans| {
            let pool = beans.get::<AnyPool>()?;
            from_the_guide! {
                let create = "CREATE TABLE IF NOT EXISTS orders (id BIGINT PRIMARY KEY)";
                if pool.execute(create).await.is_err() {
                    pool.execute(create).await?;
                }
                Ok(())
            }
        })
    };
    let database = Database::postgres();
    for _ in 0..10 {
        start_two(&database.create_unique(), add_hook).await?;
    }
    Ok(())
}
