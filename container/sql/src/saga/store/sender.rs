//! Gives a held message its sender back.
//!
//! The application sends the copy of a held message, so the broker puts the application's user name
//! into the copy's `JMSXUserID`. The original name comes from the held row. A property of the copy
//! could not carry the name, because any sender could forge that property.

use corriere_core::internal::{MessageInternals, PropertiesInternals};
use corriere_core::{Message, Value};

use super::SagaStore;
use super::envelope::{Envelope, deduplication_key};
use super::instance::failed_row;
use crate::database::columns::bounded;
use crate::outbox::{keys, row};

const USER_ID: &str = "JMSXUserID";

impl SagaStore {
    /// Returns `message` with the `JMSXUserID` of its original. Returns `None` unless `message` is
    /// the copy of a held message that names another sender.
    pub(in crate::saga) async fn with_original_sender(
        &self,
        saga: &str,
        message: &Message,
    ) -> sqlx::Result<Option<Message>> {
        // The application itself is the sender of a timeout.
        let Some(Envelope {
            key,
            method,
            timeout_id: None,
        }) = Envelope::of(message)
        else {
            return Ok(None);
        };

        let database = &self.shared.tables.database;
        let message_key = message.properties().get(keys::MESSAGE_KEY);
        let queued_row = message_key.and_then(Value::as_str).unwrap_or_default();
        let select = "SELECT headers, body FROM corriere_saga_held \
                      WHERE saga = ? AND instance_key = ? AND name IN (?, ?)";
        let fetch = || {
            let select = database
                .statement(select)
                .bind(saga)
                .bind(bounded(key.to_owned()));
            let select = select
                .bind(bounded(queued_row.to_owned()))
                .bind(failed_row(method, message));
            database.fetch_optional(select)
        };
        let Some(held) = database.failover().repeating(fetch).await? else {
            return Ok(None);
        };
        let Some(held) = row::stored(&held, 0)?.decode() else {
            return Ok(None);
        };

        let sender = held.properties().get(USER_ID);
        if sender == message.properties().get(USER_ID) || !is_copy(message, &held) {
            return Ok(None);
        }
        let mut message = message.clone();
        let properties = message.properties_mut_unchecked();
        match sender {
            Some(sender) => properties.set_unchecked(USER_ID, sender.clone()),
            None => _ = properties.remove(USER_ID),
        }
        Ok(Some(message))
    }
}

/// Returns whether `message` has the key, the body and the properties of `held`. Otherwise somebody
/// has edited or imitated the message, and is its sender.
fn is_copy(message: &Message, held: &Message) -> bool {
    let has_property = |name: &str, value: &Value| {
        message.properties().get(name).map(Value::to_string) == Some(value.to_string())
    };
    deduplication_key(message) == deduplication_key(held)
        && held
            .properties()
            .iter()
            .all(|(name, value)| name.starts_with("JMS") || has_property(name, value))
}
