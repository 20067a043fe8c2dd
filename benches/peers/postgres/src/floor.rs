//! The least that a queue can do: one loop and one index, without notifications, groups or retries.
//! Like the others, it commits a claim before it runs the handlers.

use std::time::Duration;

use anyhow::Result;
use sqlx::{PgPool, Postgres, Transaction};

use crate::scenarios::{Order, Queue, handle};

const TABLE: &str = "CREATE TABLE jobs (
    id bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY,
    visible_at timestamptz NOT NULL DEFAULT now(),
    body bytea NOT NULL)";
const CLAIM: &str = "UPDATE jobs SET visible_at = now() + interval '30 seconds'
    WHERE id = ANY (ARRAY (SELECT id FROM jobs WHERE visible_at <= now() ORDER BY id LIMIT 100 FOR UPDATE SKIP LOCKED))
    RETURNING id, body";
const CLAIM_ROWS: usize = 100;

pub(crate) struct Floor(PgPool);

impl Floor {
    pub(crate) async fn new(pool: PgPool) -> Result<Self> {
        sqlx::query(TABLE).execute(&pool).await?;
        Ok(Self(pool))
    }
}

impl Queue for Floor {
    const UNFINISHED: &'static str = "SELECT count(*) FROM jobs";

    async fn enqueue(
        &self,
        transaction: &mut Transaction<'static, Postgres>,
        order: Order,
    ) -> Result<()> {
        let body = serde_json::to_vec(&order)?;
        sqlx::query("INSERT INTO jobs (body) VALUES ($1)")
            .bind(body)
            .execute(&mut **transaction)
            .await?;
        Ok(())
    }

    async fn fill(&self, pool: &PgPool, orders: Vec<Order>) -> Result<()> {
        let bodies = orders
            .iter()
            .map(serde_json::to_vec)
            .collect::<serde_json::Result<Vec<_>>>()?;
        sqlx::query("INSERT INTO jobs (body) SELECT unnest($1::bytea[])")
            .bind(bodies)
            .execute(pool)
            .await?;
        Ok(())
    }

    async fn work(&self) -> Result<()> {
        let mut connection = self.0.acquire().await?;
        loop {
            let rows: Vec<(i64, Vec<u8>)> =
                sqlx::query_as(CLAIM).fetch_all(&mut *connection).await?;
            let mut ids = Vec::new();
            for (id, body) in rows {
                handle(&serde_json::from_slice(&body)?);
                ids.push(id);
            }
            if !ids.is_empty() {
                sqlx::query("DELETE FROM jobs WHERE id = ANY ($1)")
                    .bind(&ids)
                    .execute(&mut *connection)
                    .await?;
            }
            if ids.len() < CLAIM_ROWS {
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        }
    }
}
