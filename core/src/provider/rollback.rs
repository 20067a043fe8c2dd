//! The reason why a transaction cannot commit.

use super::ProviderError;

/// The failure that made a transaction rollback-only. It is kept until the commit reports it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RollbackReason {
    /// A description of the failure.
    pub text: String,
    /// The failure's [`ProviderError::is_full`].
    pub is_full: bool,
}

impl From<&str> for RollbackReason {
    fn from(text: &str) -> Self {
        Self {
            text: text.to_owned(),
            is_full: false,
        }
    }
}

impl From<&ProviderError> for RollbackReason {
    fn from(error: &ProviderError) -> Self {
        let text = match error {
            ProviderError::RolledBack { reason, .. } => reason.clone(),
            _ => error.to_string(),
        };
        Self {
            text,
            is_full: error.is_full(),
        }
    }
}
