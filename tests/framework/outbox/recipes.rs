use corriere::prelude::*;
use corriere::sql::sqlx::{self, Postgres};

#[jms_listener(queue = "reports", concurrency = "1-8", send_to = "finished-batches")]
pub(crate) async fn on_report(job: i64, inbox: Inbox<Postgres>) -> anyhow::Result<Option<i64>> {
    anyhow::ensure!(job > 0, "no such report");
    finish(job, "done", &format!("/reports/{job}.pdf"), inbox).await
}

#[jms_listener(queue = "DLQ.reports", send_to = "finished-batches")]
pub(crate) async fn on_failed_report(
    job: i64,
    inbox: Inbox<Postgres>,
) -> anyhow::Result<Option<i64>> {
    finish(job, "failed", "", inbox).await
}

async fn finish(
    job: i64,
    status: &str,
    result: &str,
    mut inbox: Inbox<Postgres>,
) -> anyhow::Result<Option<i64>> {
    // The job's status and result.
    let update = "UPDATE jobs SET status = $2, result = $3 WHERE id = $1 AND status = 'queued' RETURNING batch";
    let update = sqlx::query_scalar::<_, i64>(update)
        .bind(job)
        .bind(status)
        .bind(result);
    let Some(batch) = update.fetch_optional(&mut *inbox).await? else {
        return Ok(None);
    };

    // The fan-out. The row's lock lets exactly one job see zero.
    let count_down =
        "UPDATE batches SET remaining = remaining - 1 WHERE id = $1 RETURNING remaining";
    let remaining: i64 = sqlx::query_scalar(count_down)
        .bind(batch)
        .fetch_one(&mut *inbox)
        .await?;
    Ok((remaining == 0).then_some(batch))
}
