//! Sends a tracked or unique message, or stores a schedule, in the caller's transaction.

use std::fmt;
use std::time::Duration;

use corriere_container::internal::RecurrenceInternals;
use corriere_container::stored_schedules::Recurrence;
use corriere_core::{DiscardReason, Message, MessageId};
use corriere_database::Dialect;
use corriere_templates::internal::SendBuilderInternals;
use corriere_templates::telemetry::SendObservation;
use corriere_templates::{Carries, JmsTemplate, SendBuilder, TemplateError};
use serde::Serialize;

use super::job_rows::{JobRoute, NewTrackedRow, UniqueKey};
use super::recipient::outbox_error;
use crate::database::{Driver, SqlConnection, columns};
use crate::job_tables::timestamp;
use crate::outbox::keys;

type Staged = Result<(MessageId, Message, SendObservation), TemplateError>;

#[derive(Debug)]
pub(super) enum Kind {
    Tracked(Option<Uniqueness>),
    Recurring { key: String, recurrence: Recurrence },
}

#[derive(Debug)]
pub(super) struct Uniqueness {
    pub(super) key: String,
    pub(super) max_hold: Duration,
    pub(super) is_freed_by_start: bool,
}

/// The result of a unique send.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct UniqueSend {
    /// The id of the tracked message that holds the key. If that message goes missing, a dropped
    /// send replaces it under another id.
    pub id: MessageId,
    /// Whether this send has stored the message. Otherwise, an earlier message holds the key.
    pub is_new: bool,
}

/// A send whose state is kept in the data source. `R` is what the send returns.
///
/// [`tracked`](crate::SendInTransaction::tracked),
/// [`unique_until_start`](crate::SendInTransaction::unique_until_start),
/// [`unique_until_end`](crate::SendInTransaction::unique_until_end) and
/// [`recurring`](crate::SendInTransaction::recurring) create this type, as the last step of a
/// builder. It needs an open transaction, and a handler passes its [`Inbox`](crate::Inbox).
///
/// ```
/// // Needs Corriere's `postgres`, `mysql` or `sqlite` feature.
/// use corriere::prelude::*;
/// use corriere::sql::sqlx::AnyPool;
///
/// async fn request_export(
///     template: &JmsTemplate,
///     pool: &AnyPool,
/// ) -> Result<String, Box<dyn std::error::Error>> {
///     let mut transaction = pool.begin_write().await?;
///     let send = template.to("exports").tracked();
///     let id = send.convert_and_send_in(&mut transaction, "VINET").await?;
///     transaction.commit().await?;
///     Ok(id.to_string())
/// }
/// ```
#[must_use = "nothing is sent until one of the `send_in` methods is awaited"]
pub struct StoredSend<'a, D, R> {
    builder: SendBuilder<'a, D>,
    kind: Kind,
    result: fn(UniqueSend) -> R,
}

impl<'a, D, R> StoredSend<'a, D, R> {
    pub(super) fn new(
        builder: SendBuilder<'a, D>,
        kind: Kind,
        result: fn(UniqueSend) -> R,
    ) -> Self {
        Self {
            builder,
            kind,
            result,
        }
    }

    /// Sends a copy of `message`, or stores its schedule, if `transaction` commits.
    ///
    /// If the call fails or is cancelled, roll the transaction back.
    ///
    /// # Errors
    /// Fails if no transaction is open, if this process does not have the data source, or if the
    /// message has a setting that the kind of send does not allow. See also
    /// [`SendInTransaction::send_in`](crate::SendInTransaction::send_in).
    pub fn send_in<C: SqlConnection>(
        self,
        transaction: &mut C,
        message: &Message,
    ) -> impl Future<Output = Result<R, TemplateError>> + Send {
        let template = self.builder.template();
        let staged = self.builder.stage_tentatively(|_| Ok(message.clone()));
        let connection = transaction.as_connection();
        let stored = store::<C::Driver>(connection, template, self.kind, staged);
        let result = self.result;
        async move { stored.await.map(result) }
    }

    /// Converts `value` with the template's converter, and continues as [`Self::send_in`] does.
    ///
    /// # Errors
    /// See [`Self::send_in`]. Also fails if the value cannot be converted.
    pub fn convert_and_send_in<C: SqlConnection, T: Serialize + ?Sized>(
        self,
        transaction: &mut C,
        value: &T,
    ) -> impl Future<Output = Result<R, TemplateError>> + Send
    where
        D: Carries<T>,
    {
        let template = self.builder.template();
        let staged = self.builder.stage_tentatively(|it| it.encode(value));
        let connection = transaction.as_connection();
        let stored = store::<C::Driver>(connection, template, self.kind, staged);
        let result = self.result;
        async move { stored.await.map(result) }
    }
}

impl<D, R> fmt::Debug for StoredSend<'_, D, R> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("StoredSend")
            .field("builder", &self.builder)
            .finish_non_exhaustive()
    }
}

async fn store<DB: Driver>(
    connection: &mut DB::Connection,
    template: &JmsTemplate,
    kind: Kind,
    staged: Staged,
) -> Result<UniqueSend, TemplateError> {
    let (id, mut message, observation) = staged?;
    let route = JobRoute::of::<DB>(template, connection)?;
    let uniqueness = match kind {
        Kind::Tracked(uniqueness) => uniqueness,
        Kind::Recurring { key, recurrence } => {
            store_schedule::<DB>(connection, &route, &key, &recurrence, message).await?;
            return Ok(UniqueSend { id, is_new: true });
        }
    };

    let mut row = NewTrackedRow::mark(&id, &mut message)?;
    route.recipient.admit(&mut message)?;
    if let Some(uniqueness) = uniqueness {
        let key = UniqueKey::new(&message, &uniqueness.key, uniqueness.is_freed_by_start);
        let hold = columns::millis(row.delay.saturating_add(uniqueness.max_hold));
        let holder = take_key::<DB>(connection, &route, &key, &row, hold).await;
        if let Some(holder) = holder.map_err(outbox_error)? {
            if !holder.has_spare {
                let insert =
                    route.insert_spare(&row, &message, &key, &holder.id, uniqueness.max_hold);
                let inserted = insert.execute::<DB>(connection).await;
                inserted.map_err(outbox_error)?;
            }
            DiscardReason::Duplicate.record(keys::destination(&message), 1);
            let id = holder.id.parse().map_err(outbox_error)?;
            return Ok(UniqueSend { id, is_new: false });
        }
        row.key = Some(key);
    }

    let insert = route.insert_tracked(std::slice::from_ref(&row), "");
    insert
        .execute::<DB>(connection)
        .await
        .map_err(outbox_error)?;
    let sent = route.route.insert::<DB>(connection, &message, None).await;
    sent.map_err(outbox_error)?;
    observation.finish(&Ok(id.clone()));
    Ok(UniqueSend { id, is_new: true })
}

/// The earlier message that holds a key.
struct Holder {
    id: String,
    has_spare: bool,
}

/// Takes `key` for `row`, or returns the other message that holds it.
///
/// The key stays locked until the transaction ends. The holder's start therefore waits for the
/// commit, and its handler sees the sender's changes. An insert that skips a duplicate would take
/// no such lock on PostgreSQL, and would deadlock on MySQL.
async fn take_key<DB: Driver>(
    connection: &mut DB::Connection,
    JobRoute { tables, .. }: &JobRoute,
    key: &UniqueKey,
    row: &NewTrackedRow,
    hold: i64,
) -> sqlx::Result<Option<Holder>> {
    let upsert = |assignments| {
        let values = "(id, holder, expires_at) VALUES (?, ?, {now} + ?)";
        let upsert = tables.upsert("corriere_unique_keys", values, assignments);
        upsert.bind(&key.id).bind(&row.id).bind(hold)
    };
    let lock = match tables.dialect() {
        // A write would make the key's other senders fail under REPEATABLE READ.
        Dialect::Postgres => "holder = existing.holder WHERE false",
        Dialect::MySql | Dialect::Sqlite => "holder = existing.holder",
    };
    upsert(lock).execute::<DB>(connection).await?;

    let select = format!(
        "SELECT holder, expires_at - {{now}} FROM corriere_unique_keys WHERE id = ? {}",
        tables.row_lock("FOR UPDATE")
    );
    let select = tables.statement(&select).bind(&key.id);
    let (holder, time_left) = select.fetch_entry::<DB>(connection).await?;
    if holder == row.id {
        return Ok(None);
    }

    // A success frees its key only after it has committed. This read takes no lock, because the
    // holder's transaction could be waiting for this sender.
    let select = "SELECT COALESCE((SELECT state FROM corriere_tracked WHERE id = ?), 'waiting'), \
                  COUNT(*) FROM corriere_spare_messages WHERE holder = ?";
    let select = tables.statement(select).bind(&holder).bind(&holder);
    let (state, spares) = select.fetch_entry::<DB>(connection).await?;
    if matches!(state.as_str(), "waiting" | "running" | "retrying") {
        if time_left > 0 {
            return Ok(Some(Holder {
                id: holder,
                has_spare: spares > 0,
            }));
        }
        tracing::warn!(
            destination = row.destination,
            message_id = holder,
            "a message has held its unique key beyond the limit, so another message takes the key"
        );
    }
    upsert("holder = VALUES(holder), expires_at = VALUES(expires_at)")
        .execute::<DB>(connection)
        .await?;
    Ok(None)
}

async fn store_schedule<DB: Driver>(
    connection: &mut DB::Connection,
    route: &JobRoute,
    key: &str,
    recurrence: &Recurrence,
    message: Message,
) -> Result<(), TemplateError> {
    let tables = &route.tables;
    // Adding a parameter makes the column a `BIGINT`, also with a manual clock.
    let clock = tables.statement("SELECT '', {now} + ?").bind(0_i64);
    let (_, now) = clock
        .fetch_entry::<DB>(connection)
        .await
        .map_err(outbox_error)?;
    let now = timestamp(now);
    let due_at = recurrence.after(now);

    let upsert = route.upsert_schedule(key, &recurrence.encode(), due_at, message)?;
    upsert
        .execute::<DB>(connection)
        .await
        .map_err(outbox_error)?;
    tables.wake_in(due_at.since(now));
    Ok(())
}
