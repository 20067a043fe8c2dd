//! Runs the guide's recipes for sending in the transactions of other database drivers. Needs
//! PostgreSQL and `libpq`.

#[allow(dead_code, reason = "the other tests use the rest")]
#[path = "../src/databases.rs"]
mod databases;

use anyhow::Result;
use corriere::prelude::{Application, secs};
use corriere::sql::{Dialect, SendStatement};

use self::databases::Database;

/// Runs an expression, which the guide must show.
macro_rules! recipe {
    ($code:expr) => {{
        let guide = include_str!("../../docs/reference/outbox.md").replace(char::is_whitespace, "");
        assert!(guide.contains(&stringify!($code).replace(char::is_whitespace, "")));
        $code
    }};
}

fn with_diesel(url: &str, send: &SendStatement, commits: bool) -> Result<()> {
    use diesel::result::Error::RollbackTransaction;
    use diesel::sql_types::{Binary, Text};
    use diesel::{Connection, PgConnection, RunQueryDsl};

    let result = PgConnection::establish(url)?.transaction(|tx| {
        recipe!(
            diesel::sql_query(send.sql())
                .bind::<Text, _>(send.text())
                .bind::<Binary, _>(send.bytes())
                .execute(tx)?
        );
        if commits {
            Ok(())
        } else {
            Err(RollbackTransaction)
        }
    });
    match result {
        Err(RollbackTransaction) => Ok(()),
        result => Ok(result?),
    }
}

async fn with_sea_orm(url: &str, send: &SendStatement, commits: bool) -> Result<()> {
    use sea_orm::{ConnectionTrait, DbBackend, Statement, TransactionTrait};

    let database = sea_orm::Database::connect(url).await?;
    let tx = database.begin().await?;
    recipe!(
        tx.execute_raw(Statement::from_sql_and_values(
            DbBackend::Postgres,
            send.sql(),
            [send.text().into(), send.bytes().into()]
        ))
        .await?
    );
    Ok(if commits {
        tx.commit().await
    } else {
        tx.rollback().await
    }?)
}

async fn with_tokio_postgres(url: &str, send: &SendStatement, commits: bool) -> Result<()> {
    let (mut client, connection) = tokio_postgres::connect(url, tokio_postgres::NoTls).await?;
    tokio::spawn(connection);
    let tx = client.transaction().await?;
    recipe!(
        tx.execute(send.sql(), &[&send.text(), &send.bytes()])
            .await?
    );
    Ok(if commits {
        tx.commit().await
    } else {
        tx.rollback().await
    }?)
}

#[tokio::test(flavor = "multi_thread")]
async fn each_driver_sends_only_if_its_transaction_commits() -> Result<()> {
    let database = Database::postgres();
    for (name, key) in [
        ("with_source", "data_sources.db.url"),
        ("only_queues", "connection_factories.default.url"),
    ] {
        let url = database.create(name);
        let app = Application::without_config()
            .set(key, url.as_str())
            .start()
            .await?;
        let template = app.template()?.with_receive_timeout(secs(60));
        template
            .convert_and_send_to("orders", &("template", true))
            .await?;
        for commits in [false, true] {
            let statement = |driver: &str| {
                let mut send = SendStatement::new(&template, Dialect::Postgres);
                send.add(template.to("orders"), &(driver, commits))
                    .map(|_| send)
            };
            with_diesel(&url, &statement("Diesel")?, commits)?;
            with_sea_orm(&url, &statement("SeaORM")?, commits).await?;
            with_tokio_postgres(&url, &statement("tokio-postgres")?, commits).await?;
        }
        for driver in ["template", "Diesel", "SeaORM", "tokio-postgres"] {
            assert_eq!(
                template.receive_and_convert_from("orders").await?,
                Some((driver.to_owned(), true))
            );
        }
        app.stop().await;
    }
    Ok(())
}
