//! Rejects unimplemented ActiveMQ features that clients request through a property.

use corriere_core::Message;
use corriere_core::provider::{Capability, ProviderError};

pub(crate) fn check_message(message: &Message) -> Result<(), ProviderError> {
    if message.properties().names().any(|name| name.starts_with("AMQ_SCHEDULE")) {
        return Err(ProviderError::Unsupported(Capability::Scheduling));
    }
    Ok(())
}
