//! Temporary destinations.

use std::ops::Deref;

use super::Connection;
use crate::destination::Destination;
use crate::error::JmsError;
use crate::provider::Command;

/// A temporary queue or topic, typically used for replies (Jakarta Messaging 3.1, sections 4.1.5
/// and 6.2.2).
///
/// Any connection can send to the destination, but only the connection that created it can consume
/// from it. The destination exists until it is deleted or that connection closes. Messages sent to
/// a temporary destination are never persisted or dead-lettered.
///
/// This handle dereferences to [`Destination`] and keeps the connection alive. Dropping the handle
/// does not delete the destination.
#[derive(Clone, Debug)]
pub struct TemporaryDestination {
    connection: Connection,
    destination: Destination,
}

impl TemporaryDestination {
    pub(super) fn new(connection: Connection, destination: Destination) -> Self {
        Self {
            connection,
            destination,
        }
    }

    /// Returns the underlying destination, for example to set as `reply_to`.
    #[must_use]
    pub fn destination(&self) -> &Destination {
        &self.destination
    }

    /// Deletes the destination and its messages.
    ///
    /// The broker rejects any further sends to the destination. Once the future has been polled,
    /// dropping it does not cancel the deletion.
    ///
    /// # Errors
    /// Returns
    /// [`ProviderError::InvalidDestination`](crate::provider::ProviderError::InvalidDestination) if
    /// the destination has consumers or is already deleted, or [`JmsError::IllegalState`] if the
    /// connection is closed.
    pub async fn delete(&self) -> Result<(), JmsError> {
        let connection = self.connection.inner();
        connection.check_open("delete")?;
        let destination = self.destination.clone();
        connection
            .submit(Command::DeleteTemporary { destination })
            .await?;
        Ok(())
    }
}

impl Deref for TemporaryDestination {
    type Target = Destination;

    fn deref(&self) -> &Destination {
        &self.destination
    }
}
