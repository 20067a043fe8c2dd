//! Decides whether a provider may create a queue or topic that its broker lacks.
//!
//! Another team may own the destination. If the provider created it with Corriere's defaults, it
//! would lack the owner's bindings, partitions and limits. The owner's declaration of the
//! destination would also fail.

use corriere_core::internal::DestinationInternals;
use corriere_core::provider::ProviderError;
use corriere_core::{Destination, DiscardReason};

use crate::checks::invalid_destination;
use crate::context::Context;

impl Context {
    /// Records that the provider has found or created `destination`.
    ///
    /// If the destination disappears later, [`Self::check_creation`] refuses to create it again.
    /// This also applies to later connections of the same connection factory.
    pub fn note_existing(&self, destination: &Destination) {
        if !destination.is_temporary() && !destination.is_reply_address() {
            self.options().creation.remember(destination);
        }
    }

    /// Checks that the provider may create the missing `destination` of a send or a consumer.
    ///
    /// # Errors
    /// Returns [`ProviderError::InvalidDestination`] if `create_destinations` is `false`, if
    /// somebody has deleted the destination, or if the destination is the reply address of a
    /// request.
    pub fn check_creation(&self, destination: &Destination) -> Result<(), ProviderError> {
        self.check_own_creation(destination)?;
        let reason = if destination.is_reply_address() {
            format!(
                "it does not exist on {}, and an answer creates nothing",
                self.broker
            )
        } else if self.options().creation.has_seen(destination) {
            format!(
                "it has been deleted on {}; create it again, or restart the application",
                self.broker
            )
        } else {
            return Ok(());
        };
        Err(invalid_destination(destination, &reason))
    }

    /// Checks that the provider may create or recreate a dead-letter queue, or the queue of a
    /// subscription.
    ///
    /// # Errors
    /// Returns [`ProviderError::InvalidDestination`] if `create_destinations` is `false`.
    pub fn check_own_creation(&self, destination: &Destination) -> Result<(), ProviderError> {
        if self.options().creation.is_off {
            let reason = format!(
                "it does not exist on {}, and `create_destinations` is `false`",
                self.broker
            );
            return Err(invalid_destination(destination, &reason));
        }
        Ok(())
    }

    /// Counts and logs a reply that is discarded because its `JMSReplyTo` destination does not
    /// exist.
    ///
    /// The provider then confirms the send. The caller that waited for the reply has gone, so
    /// running the handler again would not help.
    pub fn discard_answer(&self, reply_to: &Destination) {
        DiscardReason::DestinationDeleted.record(
            format_args!("{reply_to} (`JMSReplyTo`) on {}", self.broker),
            1,
        );
    }
}
