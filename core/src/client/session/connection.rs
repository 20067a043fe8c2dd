//! How a connection creates its sessions and acts on them.

use std::pin::Pin;

use super::{AcknowledgeMode, Session, SessionInner, XaSession};
use crate::client::connection::{Connection, ConnectionSession};
use crate::error::JmsError;
use crate::id::{SessionId, TransactionId, Xid};
use crate::provider::{Capability, Cause, Command};

impl Connection {
    /// Creates a session with the given acknowledgement mode. Dropping the future closes the new
    /// session.
    ///
    /// # Errors
    /// Returns [`JmsError::IllegalState`] if the connection is closed, or [`JmsError::Unsupported`]
    /// if the provider does not support `mode`.
    pub async fn create_session(&self, mode: AcknowledgeMode) -> Result<Session, JmsError> {
        self.inner().check_open("create_session")?;

        let needed = match mode {
            AcknowledgeMode::Individual => Some(Capability::IndividualAcknowledge),
            AcknowledgeMode::DupsOk => Some(Capability::DupsOkAcknowledge),
            AcknowledgeMode::Auto | AcknowledgeMode::Client | AcknowledgeMode::Transacted => None,
        };
        if let Some(capability) = needed.filter(|capability| !self.capabilities().has(*capability))
        {
            return Err(JmsError::Unsupported(capability));
        }

        let id = SessionId(self.inner().next_number());
        let session = Session::open(self.inner(), id, mode);
        self.inner().add_session(id, session.downgrade())?;
        self.inner()
            .submit(Command::OpenSession { session: id, mode })
            .await?;
        Ok(session)
    }

    /// Creates a session for distributed (XA) transactions. Dropping the future closes the new
    /// session.
    ///
    /// # Errors
    /// Returns [`JmsError::IllegalState`] if the connection is closed, or [`JmsError::Unsupported`]
    /// if the provider does not support XA transactions.
    pub async fn create_xa_session(&self) -> Result<XaSession, JmsError> {
        if !self.inner().supports(Capability::DistributedTransactions) {
            return Err(JmsError::Unsupported(Capability::DistributedTransactions));
        }
        self.create_session(AcknowledgeMode::Transacted)
            .await
            .map(XaSession::new)
    }
}

impl ConnectionSession for SessionInner {
    fn flush_acks(&self) {
        Self::flush_acks(self);
    }

    fn is_current_handler(&self) -> bool {
        self.handlers.is_current()
    }

    fn begin_close(&self) {
        Self::begin_close(self);
    }

    fn close(&self) -> Pin<Box<dyn Future<Output = Result<(), JmsError>> + Send + '_>> {
        Box::pin(Self::close(self))
    }

    fn is_associated_with(&self, transaction: &TransactionId) -> bool {
        self.state.lock().transaction.as_ref() == Some(transaction)
    }

    fn finish_branch(&self, xid: &Xid, rollback_cause: Option<&Cause>) {
        let ranges = self
            .state
            .lock()
            .xa_branches
            .as_mut()
            .and_then(|it| it.remove(xid));
        self.finish_ranges(ranges.unwrap_or_default(), rollback_cause);
    }
}
