//! Lists and cancels delayed messages.

use corriere_core::internal::{MessageInternals, PropertiesInternals};
use corriere_core::schedule::{NEXT_TIME, SchedulerAction, SchedulerRequest};
use corriere_core::{Destination, DiscardReason, Message, Value};
use sqlx::Row;

use crate::client::Client;
use crate::database::Statement;
use crate::failure::Failure;
use crate::instance::Instance;
use crate::record::{report_discarded, set_job_id, stored};

/// Returns the messages that `request` selects, addressed to `reply_to`.
pub(crate) async fn list(
    instance: &Instance,
    client: &Client,
    request: &SchedulerRequest,
    reply_to: &Destination,
) -> Result<Vec<Message>, Failure> {
    let statement = instance
        .database
        .statement("SELECT due_ms, headers, body FROM corriere.queue_scheduled($1, $2, $3, $4)");

    let mut messages = Vec::new();
    for row in instance
        .fetch_all(client, bind_selection(statement, request))
        .await?
    {
        let Some(mut message) = stored(&row)?.decode() else {
            continue;
        };
        set_job_id(&mut message);
        message
            .properties_mut_unchecked()
            .set_unchecked(NEXT_TIME, Value::Long(row.try_get("due_ms")?));
        let headers = message.headers_mut();
        headers.destination = Some(reply_to.clone());
        headers.expiration = None;
        messages.push(message);
    }

    Ok(messages)
}

/// Returns whether `request` has cancelled any message.
pub(crate) async fn cancel(
    instance: &Instance,
    client: &Client,
    request: &SchedulerRequest,
) -> Result<bool, Failure> {
    let statement = instance
        .database
        .statement("SELECT corriere.queue_cancel($1, $2, $3, $4)");
    let count: i64 = instance
        .fetch_one(client, bind_selection(statement, request))
        .await?
        .try_get(0)?;
    let from = request
        .destination
        .as_ref()
        .map_or_else(|| "all destinations".to_owned(), ToString::to_string);
    report_discarded(DiscardReason::Purged, from, count);
    Ok(count > 0)
}

fn bind_selection(statement: Statement, request: &SchedulerRequest) -> Statement {
    let job_id = if let SchedulerAction::Remove(id) = &request.action {
        Some(id.as_str())
    } else {
        None
    };
    statement
        .bind(request.destination.as_ref().map(ToString::to_string))
        .bind(job_id)
        .bind(request.due.start().as_millis())
        .bind(request.due.end().as_millis())
}
