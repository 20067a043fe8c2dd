//! Sends messages in the caller's transaction.
//!
//! This module only inserts rows in the caller's transaction. It never contacts the broker.

mod recipient;
pub(super) mod statement;

use corriere_core::{Message, MessageId};
use corriere_templates::internal::SendBuilderInternals;
use corriere_templates::{Carries, DestinationRef, JmsTemplate, SendBuilder, TemplateError};
use serde::Serialize;

use self::recipient::{Recipient, outbox_error};
use self::statement::SendStatement;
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
