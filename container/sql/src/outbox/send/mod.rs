//! Sends messages in the caller's transaction.
//!
//! This folder may touch only that transaction, in which it inserts rows. It never contacts the broker.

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
/// The methods insert a row and do not contact the broker. If the queues are in the same PostgreSQL database, the row is the
/// message. Otherwise the [`Outbox`](crate::Outbox) of that database publishes it after the commit, through its own
/// connection factory. The returned id need not be the message's `JMSMessageID`. It becomes the
/// message's [key](crate::MESSAGE_KEY), unless the sender has set one.
/// After the commit, [`cancel_scheduled`](corriere_templates::JmsTemplate::cancel_scheduled) accepts this id for a
/// scheduled message.
///
/// `transaction` can also be a connection. Unless that has an open transaction, the send commits at once. For many
/// messages or another driver, use a [`SendStatement`].
///
/// If a call fails or is cancelled, roll the transaction back.
///
/// ```
/// // Needs Corriere's `postgres`, `mysql` or `sqlite` feature.
/// use corriere::prelude::*;
/// use corriere::sql::sqlx::{self, AnyPool};
///
/// async fn place_order(template: &JmsTemplate, pool: &AnyPool) -> Result<(), Box<dyn std::error::Error>> {
///     let mut transaction = pool.begin_write().await?;
///     sqlx::query("INSERT INTO orders (id) VALUES (7)").execute(&mut *transaction).await?;
///     template.to("orders").convert_and_send_in(&mut transaction, &7).await?;
///     transaction.commit().await?;
///     Ok(())
/// }
/// ```
pub trait SendInTransaction<D> {
    /// Sends a copy of `message` if `transaction` commits.
    ///
    /// # Errors
    /// Fails if the destination or a header is invalid, if the broker would never accept the message, or if the database
    /// rejects the row.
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
        store::<C::Driver>(transaction.as_connection(), self.template(), self.stage(|_| Ok(message.clone())))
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
        route.insert::<DB>(connection, &message, None).await.map_err(outbox_error)?;
    } else {
        let mut statement = SendStatement::for_recipient(recipient);
        statement.push(message)?;
        statement.run::<DB>(connection).await?;
    }
    Ok(id)
}
