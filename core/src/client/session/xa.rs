//! Sessions that take part in distributed (XA) transactions.

use std::ops::Deref;
use std::sync::Arc;

use super::Session;
use crate::client::connection::ConnectionSession;
use crate::collections::LookupMap;
use crate::error::JmsError;
use crate::id::{TransactionId, Xid};
use crate::provider::{AckKind, BranchRequest, Cause, Command, Confirmation, ProviderError};
use crate::xa::Vote;

/// A session whose transactions are controlled by a transaction manager.
///
/// It combines Java's `XASession` and `XAResource` interfaces, and dereferences to a [`Session`]
/// for sending and receiving.
///
/// A *branch* is the broker's part of a distributed transaction. Sends are allowed only between
/// [`start`](Self::start) and [`end`](Self::end). A received message joins a branch at the next
/// call to `end`. Keep the session open until that branch is committed or rolled back, and commit
/// or roll back on the same connection. Otherwise the client cannot release the message after a
/// rollback.
///
/// Once the future of any method has been polled, dropping it does not cancel the request. Use
/// [`JmsError::xa_code`] to get the XA error code for any error.
///
/// ```
/// use corriere::core::xa::Vote;
/// use corriere::core::{Connection, Destination, JmsError, Message, SendOptions, Xid};
///
/// async fn send(connection: &Connection, xid: &Xid) -> Result<(), JmsError> {
///     let session = connection.create_xa_session().await?;
///     session.start(xid).await?;
///
///     session
///         .send(
///             &Destination::queue("ledger")?,
///             &Message::from_text("debit"),
///             &SendOptions::default(),
///         )
///         .await?;
///     session.end(xid).await?;
///
///     if session.prepare(xid).await? == Vote::Prepared {
///         session.commit(xid).await?;
///     }
///     Ok(())
/// }
/// ```
#[derive(Clone, Debug)]
pub struct XaSession(Session);

impl Deref for XaSession {
    type Target = Session;

    fn deref(&self) -> &Session {
        &self.0
    }
}

impl XaSession {
    pub(super) fn new(session: Session) -> Self {
        session.inner.state.lock().xa_branches = Some(LookupMap::new());
        Self(session)
    }

    /// Associates the session with the branch `xid`.
    ///
    /// The broker creates the branch if it does not exist. Otherwise the session joins or resumes
    /// it, like `TMJOIN` and `TMRESUME` in Java.
    ///
    /// # Errors
    /// Fails if the session is already associated with a branch, the branch is prepared, `xid` is
    /// invalid, or the user may not use XA transactions.
    pub async fn start(&self, xid: &Xid) -> Result<(), JmsError> {
        let transaction = TransactionId::Xa(xid.clone());
        let receipt = {
            let mut state = self.inner.state.lock();
            self.inner.check_usable("start")?;
            if let Some(current) = &state.transaction {
                let reason = format!("the session is associated with {current}; call `end` first");
                return Err(JmsError::IllegalState {
                    operation: "start",
                    reason,
                });
            }
            state.transaction = Some(transaction.clone());
            self.inner.connection.submit(Command::Begin {
                transaction: transaction.clone(),
            })
        };

        if let Err(error) = receipt.await {
            self.inner
                .state
                .lock()
                .transaction
                .take_if(|current| *current == transaction);
            return Err(error.into());
        }
        Ok(())
    }

    /// Adds the session's received messages to the branch `xid`, then dissociates the session from
    /// the branch.
    ///
    /// Also use this method to suspend a branch: [`start`](Self::start) can resume any unprepared
    /// branch.
    ///
    /// # Errors
    /// Returns [`JmsError::IllegalState`] if the session is not associated with `xid`. If a send
    /// has failed or a delivery was released, rolls back the branch and returns
    /// [`JmsError::TransactionRolledBack`].
    pub async fn end(&self, xid: &Xid) -> Result<(), JmsError> {
        let transaction = TransactionId::Xa(xid.clone());
        let (receipt, rollback_only) = {
            let mut state = self.inner.state.lock();
            self.inner.check_usable("end")?;
            if state
                .transaction
                .take_if(|current| *current == transaction)
                .is_none()
            {
                let reason = format!("the session is not associated with {xid}");
                return Err(JmsError::IllegalState {
                    operation: "end",
                    reason,
                });
            }

            let (_, ranges) =
                self.inner
                    .settle_ranges(&mut state, &AckKind::Standard, Some(&transaction));
            if !ranges.is_empty() {
                state
                    .xa_branches
                    .get_or_insert_default()
                    .entry(xid.clone())
                    .or_default()
                    .extend(ranges);
            }
            (
                self.inner.connection.submit(Command::End { transaction }),
                state.rollback_only.take(),
            )
        };

        if let Some(reason) = rollback_only {
            self.rollback(xid).await?;
            return Err(JmsError::TransactionRolledBack {
                reason: reason.text,
                is_full: reason.is_full,
                is_partial_send: false,
            });
        }
        Ok(receipt.await.map(drop)?)
    }

    /// Prepares a branch. A prepared branch survives a crash of the client or of a persistent
    /// broker.
    ///
    /// # Errors
    /// Returns [`JmsError::TransactionRolledBack`] if the broker has rolled back the branch
    /// instead. Also fails if the branch is unknown, or if a session is still associated with it.
    pub async fn prepare(&self, xid: &Xid) -> Result<Vote, JmsError> {
        Ok(
            match self
                .complete("prepare", BranchRequest::Prepare, xid)
                .await?
            {
                Confirmation::Prepared { must_commit: false } => Vote::ReadOnly,
                _ => Vote::Prepared,
            },
        )
    }

    /// Commits a prepared branch.
    ///
    /// # Errors
    /// Fails if the branch is unknown or not prepared, or if an operator has heuristically rolled
    /// it back.
    pub async fn commit(&self, xid: &Xid) -> Result<(), JmsError> {
        self.complete("commit", BranchRequest::Commit, xid)
            .await
            .map(drop)
    }

    /// Commits a branch without preparing it. Use this if the broker is the transaction's only
    /// resource.
    ///
    /// # Errors
    /// See [`XaSession::prepare`].
    pub async fn commit_one_phase(&self, xid: &Xid) -> Result<(), JmsError> {
        self.complete("commit_one_phase", BranchRequest::CommitOnePhase, xid)
            .await
            .map(drop)
    }

    /// Rolls back a branch: discards its sends and releases its received messages for redelivery.
    ///
    /// # Errors
    /// Fails if the branch is unknown, is still associated with this session, or was heuristically
    /// committed.
    pub async fn rollback(&self, xid: &Xid) -> Result<(), JmsError> {
        self.complete("rollback", BranchRequest::Rollback, xid)
            .await
            .map(drop)
    }

    /// Returns the ids of all prepared or heuristically completed branches on the broker, including
    /// the branches of other clients.
    ///
    /// A branch is *heuristically completed* if an operator has committed it or rolled it back by
    /// hand.
    ///
    /// A transaction manager must ignore the ids that it did not create.
    ///
    /// # Errors
    /// Fails if the session is closed, or if the user may not use XA transactions.
    pub async fn recover(&self) -> Result<Vec<Xid>, JmsError> {
        self.inner.check_usable("recover")?;
        Ok(
            match self.inner.connection.submit(Command::Recover).await? {
                Confirmation::Recovered(branches) => branches,
                _ => Vec::new(),
            },
        )
    }

    /// Deletes the broker's record of a heuristically completed branch.
    ///
    /// # Errors
    /// Fails if the broker has no such record.
    pub async fn forget(&self, xid: &Xid) -> Result<(), JmsError> {
        self.inner.check_usable("forget")?;
        let transaction = TransactionId::Xa(xid.clone());
        Ok(self
            .inner
            .connection
            .submit(Command::Forget { transaction })
            .await
            .map(drop)?)
    }

    async fn complete(
        &self,
        operation: &'static str,
        request: BranchRequest,
        xid: &Xid,
    ) -> Result<Confirmation, JmsError> {
        self.inner.check_usable(operation)?;

        let connection = Arc::clone(&self.inner.connection);
        let xid = xid.clone();
        let transaction = TransactionId::Xa(xid.clone());

        // A rollback is allowed while other sessions work on the branch, because their work then
        // fails.
        let is_associated = if request == BranchRequest::Rollback {
            self.inner.is_associated_with(&transaction)
        } else {
            connection
                .sessions()
                .iter()
                .any(|session| session.is_associated_with(&transaction))
        };
        if is_associated {
            let reason = format!("a session is still associated with {xid}; call `end` first");
            return Err(JmsError::IllegalState { operation, reason });
        }

        let receipt = connection.submit(request.command(transaction));
        // The task releases the received messages after a rollback, even if the caller drops this
        // future.
        let task = tokio::spawn(async move {
            let result = receipt.await;
            if let Some(is_committed) = request.is_committed(&result) {
                let cause =
                    (!is_committed).then(|| Cause::failure("the XA transaction was rolled back"));
                for session in connection.sessions() {
                    session.finish_branch(&xid, cause.as_ref());
                }
            }
            result
        });

        Ok(task.await.unwrap_or(Err(ProviderError::ConnectionLost))?)
    }
}
