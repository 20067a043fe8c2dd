//! Sends messages in the caller's transaction.

use corriere_core::{Message, MessageId};
use corriere_templates::{Carries, DestinationRef, JmsTemplate, SendBuilder, TemplateError};
use serde::Serialize;
use sqlx::Transaction;

use super::driver::Driver;
use super::route::Route;
use super::row::{self, NewRow};

/// Sends messages as part of a database transaction.
///
/// The methods insert a row and do not contact the broker. If the queues are in the same PostgreSQL database, the row is the
/// message. Otherwise the [`Outbox`](crate::Outbox) of that database publishes it after the commit, through its own
/// connection factory. The returned id is the message's [key](crate::MESSAGE_KEY), which need not be its `JMSMessageID`.
/// After the commit, [`cancel_scheduled`](corriere_templates::JmsTemplate::cancel_scheduled) accepts this id for a
/// scheduled message.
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
    fn send_in<DB: Driver>(
        self,
        transaction: &mut Transaction<'_, DB>,
        message: &Message,
    ) -> impl Future<Output = Result<MessageId, TemplateError>> + Send;

    /// Converts `value` with the template's converter, and sends it if `transaction` commits.
    ///
    /// # Errors
    /// See [`SendInTransaction::send_in`]. Also fails if the value cannot be converted.
    fn convert_and_send_in<DB: Driver, T: Serialize + ?Sized>(
        self,
        transaction: &mut Transaction<'_, DB>,
        value: &T,
    ) -> impl Future<Output = Result<MessageId, TemplateError>> + Send
    where
        D: Carries<T>;
}

impl<D> SendInTransaction<D> for SendBuilder<'_, D> {
    fn send_in<DB: Driver>(
        self,
        transaction: &mut Transaction<'_, DB>,
        message: &Message,
    ) -> impl Future<Output = Result<MessageId, TemplateError>> + Send {
        store::<DB>(transaction, self.template(), self.stage(|_| Ok(message.clone())))
    }

    fn convert_and_send_in<DB: Driver, T: Serialize + ?Sized>(
        self,
        transaction: &mut Transaction<'_, DB>,
        value: &T,
    ) -> impl Future<Output = Result<MessageId, TemplateError>> + Send
    where
        D: Carries<T>,
    {
        store::<DB>(transaction, self.template(), self.stage(|converter| converter.encode(value)))
    }
}

/// Sends to the template's default destination.
impl SendInTransaction<DestinationRef> for &JmsTemplate {
    fn send_in<DB: Driver>(
        self,
        transaction: &mut Transaction<'_, DB>,
        message: &Message,
    ) -> impl Future<Output = Result<MessageId, TemplateError>> + Send {
        self.send_builder().send_in(transaction, message)
    }

    fn convert_and_send_in<DB: Driver, T: Serialize + ?Sized>(
        self,
        transaction: &mut Transaction<'_, DB>,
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
    let outbox_error = |error: sqlx::Error| TemplateError::Outbox(error.into());
    let (id, mut message) = staged?;
    row::prepare(&mut message).map_err(outbox_error)?;
    let (own_factory, running) = (template.connection_factory(), Route::running(DB::dialect(connection)));
    let route = running.iter().find(|route| route.factory.is_same(own_factory));
    // The data source selects the broker, but a transaction does not say which data source it belongs to.
    let factory = match (route, running.as_slice()) {
        (Some(route), _) | (None, [route]) => Some(&route.factory),
        (None, []) => Some(own_factory),
        (None, _) => None,
    };
    if let Some(factory) = factory {
        factory.check_send(&message).map_err(corriere_core::Error::from)?;
    }
    match route {
        Some(route) => route.insert::<DB>(connection, &message, None).await.map_err(outbox_error)?,
        None => {
            let row = NewRow::of(&message, None).map_err(outbox_error)?;
            row.insert::<DB>(connection).await.map_err(outbox_error)?;
        }
    }
    Ok(id)
}
