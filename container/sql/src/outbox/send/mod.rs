//! Sends messages in the caller's transaction.
//!
//! This module only inserts rows in the caller's transaction. It never contacts the broker.

mod fan_out;
mod job_rows;
mod recipient;
mod spares;
pub(super) mod statement;
mod stored_send;

use std::fmt::Display;
use std::time::Duration;

use corriere_container::stored_schedules::Recurrence;
use corriere_core::{Message, MessageId};
use corriere_templates::internal::SendBuilderInternals;
use corriere_templates::{Carries, DestinationRef, JmsTemplate, SendBuilder, TemplateError};
use serde::Serialize;

pub use self::fan_out::FanOut;
pub(crate) use self::job_rows::JobRoute;
use self::recipient::{Recipient, outbox_error};
use self::statement::SendStatement;
use self::stored_send::{Kind, Uniqueness};
pub use self::stored_send::{StoredSend, UniqueSend};
use crate::database::{Driver, SqlConnection};

/// Sends messages as part of a database transaction.
///
/// A message is sent only if the transaction commits. The methods insert a row and do not contact
/// the broker. If the queues are in the same PostgreSQL database, the row normally goes directly
/// into the queue. Otherwise, the database's [`Outbox`](crate::Outbox) publishes the message after
/// the commit, through the outbox's own connection factory.
///
/// Each method returns an id, which may differ from the `JMSMessageID` of the delivered message.
/// The returned id becomes the message's [deduplication key](crate::MESSAGE_KEY), unless you have
/// set a key yourself. To cancel a scheduled message after the commit, pass the returned id to
/// [`cancel_scheduled`](corriere_templates::JmsTemplate::cancel_scheduled).
///
/// You can also pass a connection as `transaction`. If the connection has no open transaction, the
/// send commits immediately. To send many messages at once, or to use another database driver, use
/// a [`SendStatement`].
///
/// If a call fails or is cancelled, roll the transaction back.
///
/// ```
/// // Needs Corriere's `postgres`, `mysql` or `sqlite` feature.
/// use corriere::prelude::*;
/// use corriere::sql::sqlx::{self, AnyPool};
///
/// async fn place_order(
///     template: &JmsTemplate,
///     pool: &AnyPool,
/// ) -> Result<(), Box<dyn std::error::Error>> {
///     let mut transaction = pool.begin_write().await?;
///     sqlx::query("INSERT INTO orders (id) VALUES (7)")
///         .execute(&mut *transaction)
///         .await?;
///     template
///         .to("orders")
///         .convert_and_send_in(&mut transaction, &7)
///         .await?;
///     transaction.commit().await?;
///     Ok(())
/// }
/// ```
pub trait SendInTransaction<D> {
    /// Sends a copy of `message` if `transaction` commits.
    ///
    /// # Errors
    /// Fails if the destination or a header is invalid, if the broker would never accept the
    /// message, or if the database rejects the row.
    fn send_in<C: SqlConnection>(
        self,
        transaction: &mut C,
        message: &Message,
    ) -> impl Future<Output = Result<MessageId, TemplateError>> + Send;

    /// Converts `value` with the template's converter, and sends it if `transaction` commits.
    ///
    /// # Errors
    /// See [`SendInTransaction::send_in`]. Also fails if the value cannot be converted.
    fn convert_and_send_in<C: SqlConnection, T: Serialize + ?Sized>(
        self,
        transaction: &mut C,
        value: &T,
    ) -> impl Future<Output = Result<MessageId, TemplateError>> + Send
    where
        D: Carries<T>;

    /// Makes the send record the message's state, error and result in the data source.
    ///
    /// The send returns the id for `Service::tracked`. The message must go to one queue. It cannot
    /// have a time to live, a repeating `Schedule`, a `replace_key`, a `duplicate_id` or a
    /// deduplication key of your own. See [`StoredSend`] for an example.
    fn tracked<'a>(self) -> StoredSend<'a, D, MessageId>
    where
        Self: Sized + 'a,
    {
        StoredSend::new(self.into_builder(), Kind::Tracked(None), |sent| sent.id)
    }

    /// Sends a [tracked](Self::tracked) message, unless one with the same destination and `key` has
    /// yet to start. A handler therefore starts after every such send.
    ///
    /// A message holds its key for at most `max_hold` after it was due. If a broker's own tool
    /// removes the message, one of the dropped sends takes its place.
    fn unique_until_start<'a>(
        self,
        key: impl Display,
        max_hold: Duration,
    ) -> StoredSend<'a, D, UniqueSend>
    where
        Self: Sized + 'a,
    {
        unique(self.into_builder(), key.to_string(), max_hold, true)
    }

    /// Like [`Self::unique_until_start`], but the message holds its key until it has succeeded, has
    /// failed for good or is cancelled.
    ///
    /// **A send during the run is dropped too,** even if the handler has already read the data that
    /// the sender has changed.
    fn unique_until_end<'a>(
        self,
        key: impl Display,
        max_hold: Duration,
    ) -> StoredSend<'a, D, UniqueSend>
    where
        Self: Sized + 'a,
    {
        unique(self.into_builder(), key.to_string(), max_hold, false)
    }

    /// Makes the send store a schedule, which sends the message at each time of `recurrence`.
    ///
    /// The schedule replaces the destination's schedule with the same `key`. The next occurrence
    /// keeps its time if the recurrence is unchanged, or if that time has come.
    ///
    /// The key can have 255 bytes. The message cannot have a delay, a `Schedule`, a `duplicate_id`
    /// or a deduplication key of your own.
    fn recurring<'a>(self, key: impl Display, recurrence: Recurrence) -> StoredSend<'a, D, ()>
    where
        Self: Sized + 'a,
    {
        let key = key.to_string();
        StoredSend::new(
            self.into_builder(),
            Kind::Recurring { key, recurrence },
            drop,
        )
    }

    /// Deletes the destination's [schedule](Self::recurring) with this `key` if `transaction`
    /// commits. Returns whether there was such a schedule.
    ///
    /// Messages that the schedule has already sent still arrive.
    ///
    /// # Errors
    /// Fails if no transaction is open, if this process does not have the data source, or if the
    /// database rejects the statement.
    fn cancel_recurring_in<'a, C: SqlConnection>(
        self,
        transaction: &'a mut C,
        key: impl Display,
    ) -> impl Future<Output = Result<bool, TemplateError>> + Send
    where
        Self: Sized + 'a,
    {
        let (builder, connection) = (self.into_builder(), transaction.as_connection());
        let delete = builder.destination().and_then(|destination| {
            let route = JobRoute::of::<C::Driver>(builder.template(), connection)?;
            Ok(route.tables.delete_schedule(&destination, &key.to_string()))
        });
        async move {
            let deleted = delete?.execute::<C::Driver>(connection).await;
            Ok(deleted.map_err(outbox_error)? > 0)
        }
    }

    #[doc(hidden)]
    fn into_builder<'a>(self) -> SendBuilder<'a, D>
    where
        Self: 'a;
}

fn unique<D>(
    builder: SendBuilder<'_, D>,
    key: String,
    max_hold: Duration,
    is_freed_by_start: bool,
) -> StoredSend<'_, D, UniqueSend> {
    let uniqueness = Uniqueness {
        key,
        max_hold,
        is_freed_by_start,
    };
    StoredSend::new(builder, Kind::Tracked(Some(uniqueness)), |sent| sent)
}

impl<D> SendInTransaction<D> for SendBuilder<'_, D> {
    fn send_in<C: SqlConnection>(
        self,
        transaction: &mut C,
        message: &Message,
    ) -> impl Future<Output = Result<MessageId, TemplateError>> + Send {
        store::<C::Driver>(
            transaction.as_connection(),
            self.template(),
            self.stage(|_| Ok(message.clone())),
        )
    }

    fn convert_and_send_in<C: SqlConnection, T: Serialize + ?Sized>(
        self,
        transaction: &mut C,
        value: &T,
    ) -> impl Future<Output = Result<MessageId, TemplateError>> + Send
    where
        D: Carries<T>,
    {
        store::<C::Driver>(
            transaction.as_connection(),
            self.template(),
            self.stage(|converter| converter.encode(value)),
        )
    }

    fn into_builder<'a>(self) -> SendBuilder<'a, D>
    where
        Self: 'a,
    {
        self
    }
}

/// Sends to the template's default destination.
impl SendInTransaction<DestinationRef> for &JmsTemplate {
    fn send_in<C: SqlConnection>(
        self,
        transaction: &mut C,
        message: &Message,
    ) -> impl Future<Output = Result<MessageId, TemplateError>> + Send {
        self.send_builder().send_in(transaction, message)
    }

    fn convert_and_send_in<C: SqlConnection, T: Serialize + ?Sized>(
        self,
        transaction: &mut C,
        value: &T,
    ) -> impl Future<Output = Result<MessageId, TemplateError>> + Send {
        self.send_builder().convert_and_send_in(transaction, value)
    }

    fn into_builder<'a>(self) -> SendBuilder<'a, DestinationRef>
    where
        Self: 'a,
    {
        self.send_builder()
    }
}

async fn store<DB: Driver>(
    connection: &mut DB::Connection,
    template: &JmsTemplate,
    staged: Result<(MessageId, Message), TemplateError>,
) -> Result<MessageId, TemplateError> {
    let (id, mut message) = staged?;
    let recipient = Recipient::of(template, DB::dialect(connection));

    if let Some(route) = &recipient.route {
        recipient.admit(&mut message)?;
        route
            .insert::<DB>(connection, &message, None)
            .await
            .map_err(outbox_error)?;
    } else {
        let mut statement = SendStatement::for_recipient(recipient);
        statement.push(message)?;
        statement.run::<DB>(connection).await?;
    }

    Ok(id)
}
