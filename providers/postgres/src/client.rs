//! One provider connection, as the database knows it.

use std::sync::Arc;

use corriere_core::provider::ProviderError;
use corriere_provider_kit::Context;

use crate::claim::Claims;
use crate::failure::{Failure, rejected};

/// A row of `queue_clients`, and the connection that it stands for.
#[derive(Debug)]
pub(crate) struct Client {
    pub(crate) id: i64,
    pub(crate) context: Arc<Context>,
    pub(crate) claims: Arc<Claims>,
}

impl Client {
    /// Converts the failure of a statement. An outage also ends the connection.
    pub(crate) fn error(&self, failure: impl Into<Failure>) -> ProviderError {
        let failure = failure.into();
        let reason = failure.to_string();
        if failure.is_outage() {
            self.context.fail(&reason);
            ProviderError::ConnectionLost
        } else if failure.is_denied() {
            ProviderError::Security { reason }
        } else {
            rejected(reason)
        }
    }
}
