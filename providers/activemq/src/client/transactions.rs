//! Client support for local and XA transactions.

use corriere_core::TransactionId;
use corriere_core::provider::{BranchRequest, Confirmation, ProviderError, Receipt};

use super::commands::done;
use super::error::RequestContext;
use super::state::{PendingAction, State, not_found};
use crate::codec::structures::{
    TransactionId as WireTransactionId, TransactionInfo, TransactionOperation,
};

impl State {
    pub(super) fn begin(&mut self, transaction: TransactionId) -> Result<Receipt, ProviderError> {
        if let TransactionId::Xa(_) = transaction {
            return self.xa_request(transaction, TransactionOperation::Begin);
        }
        let info = self.transaction_info(&transaction, TransactionOperation::Begin)?;
        self.transactions.insert(transaction, Vec::new());
        self.send_oneway(info);
        Ok(done())
    }

    pub(super) fn end_transaction(
        &mut self,
        transaction: &TransactionId,
        operation: TransactionOperation,
    ) -> Result<Receipt, ProviderError> {
        let info = self.transaction_info(transaction, operation)?;
        let acknowledged = self
            .transactions
            .remove(transaction)
            .ok_or_else(|| not_found(format_args!("transaction {transaction}")))?;
        let info = TransactionInfo {
            response_required: true,
            ..info
        };
        let is_commit = operation == TransactionOperation::CommitOnePhase;
        let context = RequestContext::Transaction(transaction.to_string());
        Ok(self.request(
            info,
            context,
            PendingAction::TransactionEnded {
                acknowledged,
                is_commit,
            },
        ))
    }

    /// Sends an XA request. The branch may have been started on another connection.
    pub(super) fn xa_request(
        &mut self,
        transaction: TransactionId,
        operation: TransactionOperation,
    ) -> Result<Receipt, ProviderError> {
        let info = TransactionInfo {
            response_required: true,
            ..self.transaction_info(&transaction, operation)?
        };
        let context = RequestContext::Xa(transaction.to_string());
        let request = match operation {
            TransactionOperation::Prepare => BranchRequest::Prepare,
            TransactionOperation::CommitOnePhase => BranchRequest::CommitOnePhase,
            TransactionOperation::CommitTwoPhase => BranchRequest::Commit,
            TransactionOperation::Rollback => BranchRequest::Rollback,
            _ => {
                return Ok(self.request(info, context, PendingAction::Confirm(Confirmation::Done)));
            }
        };
        Ok(self.request(
            info,
            context,
            PendingAction::Branch {
                transaction,
                request,
            },
        ))
    }

    pub(super) fn recover(&mut self) -> Receipt {
        let info = TransactionInfo {
            response_required: true,
            connection_id: Some(self.peer.connection.clone()),
            operation: TransactionOperation::Recover,
            ..TransactionInfo::default()
        };
        self.request(
            info,
            RequestContext::Xa(String::new()),
            PendingAction::Recovered,
        )
    }

    /// Fails if `transaction` is a local transaction that is not open. XA branches are checked by
    /// the broker.
    pub(super) fn check_transaction(
        &self,
        transaction: &TransactionId,
    ) -> Result<(), ProviderError> {
        if matches!(transaction, TransactionId::Xa(_))
            || self.transactions.contains_key(transaction)
        {
            return Ok(());
        }
        Err(not_found(format_args!("transaction {transaction}")))
    }

    fn transaction_info(
        &self,
        transaction: &TransactionId,
        operation: TransactionOperation,
    ) -> Result<TransactionInfo, ProviderError> {
        Ok(TransactionInfo {
            connection_id: Some(self.peer.connection.clone()),
            transaction_id: Some(self.transaction_id(transaction)?),
            operation,
            ..TransactionInfo::default()
        })
    }

    pub(super) fn transaction_id(
        &self,
        transaction: &TransactionId,
    ) -> Result<WireTransactionId, ProviderError> {
        WireTransactionId::from_core(transaction, &self.peer.connection)
            .map_err(|_| not_found(format_args!("transaction {transaction}")))
    }
}
