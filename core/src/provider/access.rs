//! The permissions of a connection, as a provider sees them.

use std::fmt::Debug;

use super::ProviderError;
use crate::destination::Destination;

/// The current permissions of a client, for [`Reauthorize`](super::AcceptorCommand::Reauthorize).
///
/// The provider calls these methods while it holds its lock. They must not block or submit
/// commands.
pub trait AccessCheck: Debug + Send + Sync {
    /// Checks that the client may go on consuming or browsing `destination`.
    ///
    /// # Errors
    /// Returns the error with which the provider ends the subscription.
    fn check_read(&self, destination: &Destination) -> Result<(), ProviderError>;

    /// Checks that the client is still permitted to make a blocked send to `destination`.
    ///
    /// # Errors
    /// Returns the error with which the provider fails the send.
    fn check_write(&self, destination: &Destination) -> Result<(), ProviderError>;
}
