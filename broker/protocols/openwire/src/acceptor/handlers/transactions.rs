//! Handles local and XA transactions. A commit fails if a failover may have lost any of the
//! transaction's acks.

use corriere_activemq::structures::{self as wire, TransactionOperation};
use corriere_core::TransactionId;
use corriere_core::provider::{AcceptorCommand, Command, Confirmation, ProviderError};

use super::commands::DEFAULT_SESSION;
use super::{Connection, PendingAction, Rejection, Responder};

impl Connection {
    /// Handles `TransactionInfo`.
    pub(crate) fn handle_transaction(
        &mut self,
        info: &wire::TransactionInfo,
        responder: Responder,
    ) -> Result<(), Rejection> {
        self.provider()?;
        if info.operation == TransactionOperation::Recover {
            return self.submit(
                Command::Recover,
                PendingAction::Xa {
                    joined: None,
                    responder,
                },
            );
        }

        let transaction = self
            .transactions
            .resolve(info.transaction_id.as_ref())?
            .ok_or_else(|| Rejection::illegal_state("TransactionInfo has no transaction id"))?;
        if matches!(transaction, TransactionId::Xa(_)) {
            return self.handle_xa(info.operation, transaction, responder);
        }

        match info.operation {
            TransactionOperation::Begin => {
                if !self.transactions.begin(&transaction) {
                    self.respond_ok(responder);
                    return Ok(());
                }
                let command = Command::Begin {
                    transaction: transaction.clone(),
                };
                self.submit(
                    command,
                    PendingAction::TransactionBegun {
                        transaction,
                        responder,
                    },
                )
            }
            TransactionOperation::CommitOnePhase => {
                self.transactions.mark_ending(&transaction);
                self.transactions.end_replay();
                if let Err(reason) = self.check_no_ack_is_lost(&transaction) {
                    self.mark_rollback_only(info.transaction_id.as_ref(), &reason);
                }
                let command = Command::Commit {
                    transaction: transaction.clone(),
                    one_phase: true,
                };
                self.submit(
                    command,
                    PendingAction::TransactionEnded {
                        transaction,
                        is_commit: true,
                        responder,
                    },
                )
            }
            TransactionOperation::Rollback => {
                self.transactions.mark_ending(&transaction);
                let command = Command::Rollback {
                    transaction: transaction.clone(),
                    cause: None,
                };
                self.submit(
                    command,
                    PendingAction::TransactionEnded {
                        transaction,
                        is_commit: false,
                        responder,
                    },
                )
            }
            // `End` has no effect on a local transaction.
            TransactionOperation::End => {
                self.respond_ok(responder);
                Ok(())
            }
            TransactionOperation::Prepare
            | TransactionOperation::CommitTwoPhase
            | TransactionOperation::Forget
            | TransactionOperation::Recover => Err(Rejection::illegal_state(format_args!(
                "{:?} is only valid for XA transactions",
                info.operation
            ))),
        }
    }

    /// After a failover, ActiveMQ's client replays a transaction's begin and sends, but not its
    /// acks. A transaction that may have been replayed therefore commits only if it has an ack from
    /// every consumer that could have taken part.
    fn check_no_ack_is_lost(&self, transaction: &TransactionId) -> Result<(), &'static str> {
        let Some(work) = self.transactions.replayed_work(transaction) else {
            return Ok(());
        };
        let Some(session) = work.session else {
            return Err(
                "transaction is empty after failover, so its acknowledgements may have been lost",
            );
        };
        for (&(owner, _), subscription) in &self.consumers {
            // A connection consumer delivers to any session.
            let could_take_part = owner == session || owner == DEFAULT_SESSION;
            if could_take_part && !work.acknowledged.contains(subscription) {
                return Err("a failover may have lost the transaction's acknowledgements");
            }
        }
        Ok(())
    }

    /// Forwards an XA request to the provider. The branch's acks are settled later, on
    /// `BranchCompleted`, because the transaction manager may commit or roll back through another
    /// connection.
    fn handle_xa(
        &mut self,
        operation: TransactionOperation,
        transaction: TransactionId,
        responder: Responder,
    ) -> Result<(), Rejection> {
        if operation == TransactionOperation::CommitOnePhase && self.dialect.omits_commit_phase() {
            let command = Command::Commit {
                transaction: transaction.clone(),
                one_phase: false,
            };
            return self.submit(
                command,
                PendingAction::SecondPhaseTried {
                    transaction,
                    responder,
                },
            );
        }

        let is_joining =
            operation == TransactionOperation::Begin && self.transactions.begin(&transaction);
        let joined = is_joining.then(|| transaction.clone());
        let command = match operation {
            TransactionOperation::Begin => Command::Begin { transaction },
            TransactionOperation::End => Command::End { transaction },
            TransactionOperation::Prepare => Command::Prepare { transaction },
            TransactionOperation::CommitOnePhase => Command::Commit {
                transaction,
                one_phase: true,
            },
            TransactionOperation::CommitTwoPhase => Command::Commit {
                transaction,
                one_phase: false,
            },
            TransactionOperation::Rollback => Command::Rollback {
                transaction,
                cause: None,
            },
            TransactionOperation::Forget => Command::Forget { transaction },
            TransactionOperation::Recover => Command::Recover,
        };
        self.submit(command, PendingAction::Xa { joined, responder })
    }

    /// Commits a branch in one phase if the provider has found that it is not prepared.
    pub(crate) fn on_second_phase_tried(
        &mut self,
        transaction: TransactionId,
        responder: Responder,
        outcome: Result<Confirmation, ProviderError>,
    ) {
        if !matches!(outcome, Err(ProviderError::NotPrepared { .. })) {
            return self.on_xa_response(None, responder, outcome);
        }
        let command = Command::Commit {
            transaction,
            one_phase: true,
        };
        if let Err(rejection) = self.submit(
            command,
            PendingAction::Xa {
                joined: None,
                responder,
            },
        ) {
            self.respond_error(responder, rejection);
        }
    }

    pub(crate) fn on_xa_response(
        &mut self,
        joined: Option<&TransactionId>,
        responder: Responder,
        outcome: Result<Confirmation, ProviderError>,
    ) {
        let correlation_id = responder.command_id;
        match outcome {
            Ok(Confirmation::Prepared { must_commit }) if responder.is_required => {
                let result = if must_commit {
                    wire::IntegerResponse::XA_OK
                } else {
                    wire::IntegerResponse::XA_READ_ONLY
                };
                self.deliveries.send_response(wire::IntegerResponse {
                    correlation_id,
                    result,
                    ..Default::default()
                });
            }
            Ok(Confirmation::Recovered(branches)) if responder.is_required => {
                let data = Some(
                    branches
                        .iter()
                        .map(|xid| wire::XaTransactionId::from(xid).into())
                        .collect(),
                );
                self.deliveries.send_response(wire::DataArrayResponse {
                    correlation_id,
                    data,
                    ..Default::default()
                });
            }
            Ok(_) => self.respond_ok(responder),
            Err(error) => {
                if let Some(transaction) = joined {
                    self.finish_transaction(transaction, false);
                }
                self.respond_error(responder, Rejection::xa(&error));
            }
        }
    }

    /// Marks a transaction rollback-only. Called when the acceptor itself rejects a transacted
    /// command, because the provider never sees that failure and would allow the commit.
    pub(crate) fn mark_rollback_only(
        &self,
        id: Option<&wire::TransactionId>,
        reason: &impl ToString,
    ) {
        if let (Ok(Some(transaction)), Ok(provider)) =
            (self.transactions.resolve(id), self.provider())
        {
            let rollback_only = AcceptorCommand::SetRollbackOnly {
                transaction,
                reason: reason.to_string(),
            };
            provider.submit_oneway(Command::Acceptor(rollback_only));
        }
    }

    /// Completes the commit or rollback of a local transaction and responds to the client.
    pub(crate) fn on_transaction_ended(
        &mut self,
        transaction: &TransactionId,
        is_commit: bool,
        responder: Responder,
        outcome: Result<(), ProviderError>,
    ) {
        self.finish_transaction(transaction, is_commit && outcome.is_ok());
        self.respond(responder, outcome);
    }

    /// Makes a transaction's acks final if it committed. Otherwise, marks the deliveries as
    /// unacknowledged again.
    pub(crate) fn finish_transaction(&mut self, transaction: &TransactionId, is_committed: bool) {
        let ranges = self.transactions.remove(transaction);
        let mut state = self.deliveries.lock();
        for (subscription, first, last) in &ranges {
            if let Some(consumer) = state.consumers.get_mut(subscription) {
                consumer
                    .unacked
                    .end_transaction(*first, *last, transaction, is_committed);
            }
        }
        drop(state);
        for (subscription, ..) in ranges {
            self.remove_consumer_if_done(subscription);
        }
    }
}
