//! The identity behind a request of a protocol that sends credentials with every request.

use std::hash::{Hash, Hasher};
use std::sync::Arc;

/// A verified user, or an anonymous client. Equal identities have the same permissions, so their
/// requests may share a provider connection. Two tokens of one user are equal only if they grant
/// the same groups.
#[derive(Clone, Debug, Default)]
pub struct Identity {
    user: Option<Arc<str>>,
    external_groups: Arc<[String]>,
    #[cfg(feature = "security")]
    validity: Option<crate::security::Validity>,
}

impl Identity {
    #[cfg(feature = "security")]
    pub(crate) fn new(login: crate::security::Login) -> Self {
        let user = login.principal.user().cloned();
        Self {
            user,
            external_groups: login.external_groups.into(),
            validity: login.validity,
        }
    }

    /// Returns the verified user name, or `None` for an anonymous client.
    #[must_use]
    pub fn user(&self) -> Option<&Arc<str>> {
        self.user.as_ref()
    }

    /// Waits until the token or the certificate expires, or the user's directory entry changes, and
    /// returns the reason. Never completes for other clients. This method is cancel safe.
    pub async fn lapsed(&self) -> &'static str {
        #[cfg(feature = "security")]
        if let Some(validity) = &self.validity {
            return validity.lapsed().await;
        }
        std::future::pending().await
    }
}

impl PartialEq for Identity {
    fn eq(&self, other: &Self) -> bool {
        self.user == other.user && self.external_groups == other.external_groups
    }
}

impl Eq for Identity {}

impl Hash for Identity {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.user.hash(state);
    }
}
