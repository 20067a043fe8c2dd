//! Client commands that complete transactions and close resources.

use corriere_broker::machine::{ConnectionKey, Input};
use corriere_core::TransactionId;
use corriere_core::provider::{Cause, Command, Confirmation};

use super::{Branch, Consumer, Session, id_of};
use crate::crash::harness::Harness;
use crate::crash::history::{FailureKind, TransactionMode};
use crate::crash::oracle::{CheckResult, TransactionKey, Violation};

impl Harness {
    pub(crate) fn commit(&mut self, session: usize) -> CheckResult {
        let Some((connection, transaction, name)) = self.end_transaction(session) else {
            return Ok(());
        };
        let request_id = self.next_request_id();
        self.oracle.record_commit(&name, request_id);
        self.forget_acknowledged(session);
        self.submit(
            connection,
            request_id,
            Command::Commit {
                transaction,
                one_phase: true,
            },
        )
    }

    fn end_transaction(
        &mut self,
        session: usize,
    ) -> Option<(ConnectionKey, TransactionId, TransactionKey)> {
        let session = &mut self.clients.sessions[session];
        let (connection, transaction) = (session.connection, session.transaction.take()?);
        let name = self.transaction_key(connection, &transaction);
        self.coverage.paged_transactions +=
            u64::from(self.machine.bound_sends(connection, &transaction) > 0);
        Some((connection, transaction, name))
    }

    fn consumers_of(&self, session: usize) -> Vec<usize> {
        let Session { connection, id, .. } = self.clients.sessions[session];
        let consumers = self.clients.consumers.iter().enumerate();
        consumers
            .filter(|(_, consumer)| consumer.connection == connection && consumer.session == id)
            .map(|(index, _)| index)
            .collect()
    }

    fn forget_acknowledged(&mut self, session: usize) {
        for consumer in self.consumers_of(session) {
            self.clients.consumers[consumer].acknowledged.clear();
        }
    }

    /// Rolls back the session's transaction and then, like the real client, requests redelivery of
    /// the messages that the session received.
    pub(crate) fn roll_back(&mut self, session: usize) -> CheckResult {
        let Some((connection, transaction, name)) = self.end_transaction(session) else {
            return Ok(());
        };
        let request_id = self.next_request_id();
        self.oracle.record_rollback(&name, request_id);
        let cause = Some(Cause::failure("rolled back by hand"));
        self.submit(
            connection,
            request_id,
            Command::Rollback { transaction, cause },
        )?;
        for consumer in self.consumers_of(session) {
            let state = &mut self.clients.consumers[consumer];
            let mut dispatches = std::mem::take(&mut state.acknowledged);
            dispatches.extend(std::mem::take(&mut state.unacked));
            self.redeliver(consumer, None, FailureKind::Handler, &dispatches)?;
        }
        Ok(())
    }

    pub(crate) fn prepare(&mut self, session: usize) -> CheckResult {
        if self.clients.sessions[session].mode != TransactionMode::Xa {
            return Ok(());
        }
        let Some((connection, transaction, name)) = self.end_transaction(session) else {
            return Ok(());
        };

        self.command(
            connection,
            Command::End {
                transaction: transaction.clone(),
            },
        )?;
        let request_id = self.next_request_id();
        self.oracle.record_prepare(&name, request_id);
        self.forget_acknowledged(session);
        if let TransactionKey::Branch(xid) = name {
            self.clients.branches.push(Branch {
                xid,
                prepare: Some(request_id),
            });
        }
        self.submit(connection, request_id, Command::Prepare { transaction })
    }

    /// Returns the indices of the XA branches that are known to be prepared.
    pub(crate) fn prepared_branches(&self) -> Vec<usize> {
        let branches = self.clients.branches.iter().enumerate();
        let is_prepared = |branch: &Branch| {
            branch.prepare.is_none_or(|request_id| {
                matches!(
                    self.oracle.outcome(request_id),
                    Some(Ok(Confirmation::Prepared { must_commit: true }))
                )
            })
        };
        branches
            .filter(|(_, branch)| is_prepared(branch))
            .map(|(index, _)| index)
            .collect()
    }

    pub(crate) fn resolve_branch(
        &mut self,
        branch: usize,
        connection: ConnectionKey,
        commit: bool,
    ) -> CheckResult {
        let Branch { xid, .. } = self.clients.branches.remove(branch);
        let (name, transaction) = (TransactionKey::Branch(xid.clone()), TransactionId::Xa(xid));
        let request_id = self.next_request_id();
        if commit {
            self.oracle.record_commit(&name, request_id);
            self.submit(
                connection,
                request_id,
                Command::Commit {
                    transaction,
                    one_phase: false,
                },
            )
        } else {
            self.oracle.record_rollback(&name, request_id);
            self.submit(
                connection,
                request_id,
                Command::Rollback {
                    transaction,
                    cause: None,
                },
            )
        }
    }

    pub(crate) fn close_consumer(&mut self, consumer: usize) -> CheckResult {
        // Roll back first, as the real client does. Delivered messages stay with the session.
        let Some(session) = self.session_of(consumer) else {
            return Ok(());
        };
        self.roll_back(session)?;
        let state = self.clients.consumers.remove(consumer);
        self.clients.sessions[session].keeps_topic_messages |=
            !state.from.retains_messages() && !state.unacked.is_empty();
        let last = state.unacked.back().map_or(0, |dispatch| dispatch.number);
        for dispatch in &state.unacked {
            // The attempt is counted only when the session closes, which may never happen.
            self.oracle.record_failure(
                &state.from,
                &id_of(dispatch),
                u64::MAX,
                dispatch.delivery_count,
            );
        }

        let close = Command::CloseSubscription {
            subscription: state.subscription,
            last_delivered: last,
        };
        self.command(state.connection, close).map(drop)
    }

    pub(crate) fn close_session(&mut self, session: usize) -> CheckResult {
        self.roll_back(session)?;
        let Session { connection, id, .. } = self.clients.sessions.remove(session);
        self.remove_consumers(|consumer| {
            consumer.connection == connection && consumer.session == id
        });
        self.command(connection, Command::CloseSession { session: id })
            .map(drop)
    }

    /// Ends one subscriber, transaction or session that can hold messages which are not in the
    /// store. Returns `false` if there is none. Uses `connection` to roll back a prepared XA
    /// branch.
    pub(crate) fn end_holder_of_unstored_messages(
        &mut self,
        connection: ConnectionKey,
    ) -> Result<bool, Violation> {
        if let Some(subscriber) = self
            .clients
            .consumers
            .iter()
            .position(|it| !it.from.retains_messages())
        {
            self.close_consumer(subscriber)?;
        } else if let Some(session) = self
            .clients
            .sessions
            .iter()
            .position(|it| it.transaction.is_some())
        {
            self.roll_back(session)?;
        } else if let Some(branch) = self.prepared_branches().pop() {
            self.resolve_branch(branch, connection, false)?;
        } else if let Some(session) = self
            .clients
            .sessions
            .iter()
            .position(|it| it.keeps_topic_messages)
        {
            self.close_session(session)?;
        } else {
            return Ok(false);
        }
        Ok(true)
    }

    pub(crate) fn close(&mut self, connection: ConnectionKey, disconnect: bool) -> CheckResult {
        for session in self
            .clients
            .sessions
            .clone()
            .iter()
            .filter(|session| session.connection == connection)
        {
            if let Some(transaction) = &session.transaction {
                let name = self.transaction_key(connection, transaction);
                let request_id = self.next_request_id();
                self.oracle.record_rollback(&name, request_id);
            }
        }

        self.clients
            .connections
            .retain(|other| other.key != connection);
        self.clients
            .sessions
            .retain(|session| session.connection != connection);
        self.remove_consumers(|consumer| consumer.connection == connection);
        if disconnect {
            self.input(Input::Disconnected { connection })
        } else {
            self.command(connection, Command::Close).map(drop)
        }
    }

    /// Removes the consumers that match `predicate`. Each message that they received but did not
    /// settle is reported to the oracle as a failed delivery attempt.
    fn remove_consumers(&mut self, predicate: impl Fn(&Consumer) -> bool) {
        let (removed, remaining) = std::mem::take(&mut self.clients.consumers)
            .into_iter()
            .partition(|item| predicate(item));
        self.clients.consumers = remaining;
        let removed: Vec<Consumer> = removed;
        for consumer in removed {
            for dispatch in consumer.unacked.iter().chain(&consumer.acknowledged) {
                self.oracle.record_failure(
                    &consumer.from,
                    &id_of(dispatch),
                    self.current_step + 1,
                    dispatch.delivery_count,
                );
            }
        }
    }
}
