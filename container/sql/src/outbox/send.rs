//! Writes messages to the outbox in the caller's transaction.

use std::sync::LazyLock;

use corriere_core::codec::message::encode_message;
use corriere_core::message::MAX_HEADER_BYTES;
use corriere_core::schedule::ORIGINAL_JOB_ID;
use corriere_core::{ConnectionId, Message, MessageError, MessageId, Schedule, Value};
use corriere_templates::{Carries, DestinationRef, JmsTemplate, SendBuilder, TemplateError};
use serde::Serialize;
use sqlx::Transaction;

use super::driver::Driver;
use super::keys::{self, MESSAGE_KEY};

/// The limit on a row's headers and properties. It leaves room for the message id and the `JMSXUserID` that the
/// message gets when it is published.
const MAX_ROW_HEADER_BYTES: usize = MAX_HEADER_BYTES - 1024;

/// A handler's message with a property of this name is not stored, but deletes the row whose key is the value. The name
/// never leaves the process, so a forwarded message cannot have it.
pub(super) static WITHDRAWAL: LazyLock<String> = LazyLock::new(|| ConnectionId::unique().to_string());

/// Sends messages as part of a database transaction.
///
/// The methods insert a row into the outbox and do not contact the broker. If the transaction commits, the
/// [`Outbox`](crate::Outbox) of that database publishes the row through its own connection factory. The
/// returned id is the row's [key](MESSAGE_KEY), not its eventual `JMSMessageID`. After the commit,
/// [`cancel_scheduled`](corriere_templates::JmsTemplate::cancel_scheduled) accepts this id for a scheduled message.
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
    /// Fails if the destination or a header is invalid, or if the database rejects the row.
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
        store::<DB>(transaction, self.stage(|_| Ok(message.clone())))
    }

    fn convert_and_send_in<DB: Driver, T: Serialize + ?Sized>(
        self,
        transaction: &mut Transaction<'_, DB>,
        value: &T,
    ) -> impl Future<Output = Result<MessageId, TemplateError>> + Send
    where
        D: Carries<T>,
    {
        store::<DB>(transaction, self.stage(|converter| converter.encode(value)))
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
    staged: Result<(MessageId, Message), TemplateError>,
) -> Result<MessageId, TemplateError> {
    let (id, message) = staged?;
    insert::<DB>(connection, message, None).await.map_err(|error| TemplateError::Outbox(error.into()))?;
    Ok(id)
}

/// Inserts `message` into the outbox table. The caller must already have set its headers. Messages without a
/// group are published in order if they have the same destination and `sender`.
pub(crate) async fn insert<DB: Driver>(
    connection: &mut DB::Connection,
    message: Message,
    sender: Option<&str>,
) -> sqlx::Result<()> {
    if let Some(key) = message.properties().get(&WITHDRAWAL).and_then(Value::as_str) {
        let delete = "DELETE FROM corriere_outbox WHERE message_key = ?";
        return DB::execute(connection, delete, &[key], None).await.map(drop);
    }
    let NewRow { key, destination, group, encoded } = new_row(message, sender)?;
    let statement = "INSERT INTO corriere_outbox (created_at, message_key, destination, message_group, message) \
                     VALUES ({now}, ?, ?, ?, ?)";
    DB::execute(connection, statement, &[&key, &destination, &group], Some(encoded)).await.map(drop)
}

/// The columns that a message determines.
pub(super) struct NewRow {
    pub(super) key: String,
    pub(super) destination: String,
    pub(super) group: String,
    pub(super) encoded: Vec<u8>,
}

/// Validates and encodes a message.
pub(super) fn new_row(mut message: Message, sender: Option<&str>) -> sqlx::Result<NewRow> {
    // No broker would accept the row, so it would block its message group forever.
    if let Some(destination) = &message.headers().destination
        && destination.members().any(|member| member.is_wildcard())
    {
        return Err(sqlx::Error::InvalidArgument(format!(
            "cannot send to the wildcard destination `{destination}`"
        )));
    }
    let schedule = Schedule::of(&message).map_err(|error| sqlx::Error::Encode(error.into()))?;
    let key = message.headers().message_id.as_ref().map(ToString::to_string).unwrap_or_default();
    if schedule.is_some() && !key.is_empty() {
        // The relay sends the message under a new id, but the application cancels it with this one.
        // The properties are read-only if a handler forwards the message that it received.
        message.properties_mut_unchecked().set_unchecked(ORIGINAL_JOB_ID, key.as_str().into());
    }
    // All firings of a recurring schedule would share the key, so the inbox would process only the first.
    let stable_key = if schedule.is_some_and(|schedule| schedule.is_recurring()) { "" } else { key.as_str() };
    let encoded = encode(&mut message, stable_key)?;
    let (destination, group) =
        (keys::bounded(keys::destination(&message)), keys::group_key(&message, sender));
    Ok(NewRow { key, destination, group, encoded })
}

/// Sets the deduplication key of `message`, and returns the value of an outbox row's `message` column.
pub(crate) fn encode(message: &mut Message, key: &str) -> sqlx::Result<Vec<u8>> {
    message.properties_mut_unchecked().set_unchecked(MESSAGE_KEY, Value::String(key.into()));
    let size = message.header_size();
    if size > MAX_ROW_HEADER_BYTES {
        let error = MessageError::HeadersTooLarge { size, limit: MAX_ROW_HEADER_BYTES };
        return Err(sqlx::Error::Encode(error.into()));
    }
    let mut encoded = Vec::new();
    encode_message(&mut encoded, message)
        .ok_or_else(|| sqlx::Error::Encode("the message is too large".into()))?;
    Ok(encoded)
}
