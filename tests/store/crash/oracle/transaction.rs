//! The oracle's record of one transaction.

use corriere_broker::machine::RequestId;
use corriere_core::id::Xid;
use corriere_core::{ConnectionId, MessageId};

use super::{Guarantees, Responses};

/// A broker-wide transaction identifier.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum TransactionKey {
    Local(ConnectionId, u64),
    Branch(Xid),
}

/// The state of a transaction after recovery.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Outcome {
    RolledBack,
    Prepared,
    Committed,
}

/// A transaction's sends and acks, plus any prepare, commit or rollback request issued since the
/// last restart.
#[derive(Clone, Debug, Default)]
pub(super) struct Transaction {
    pub(super) sends: Vec<MessageId>,
    pub(super) settled: Vec<MessageId>,
    /// Whether the broker recovered the transaction in the prepared state at the last restart.
    pub(super) was_prepared: bool,
    pub(super) prepare: Option<RequestId>,
    pub(super) commit: Option<RequestId>,
    pub(super) rollback: Option<RequestId>,
    /// Whether the transaction contains a persistent operation. A transaction without persistent
    /// operations does not survive a restart, even if it was prepared.
    pub(super) is_persistent: bool,
    /// The message copies that the transaction sent to durable subscriptions.
    pub(super) copies: Vec<super::durable::CopyKey>,
    pub(super) settled_copies: Vec<super::durable::CopyKey>,
    /// Whether the transaction sent any persistent message. Unlike `is_persistent`, this includes
    /// topic messages, which are stored only if they reach a durable subscription.
    pub(super) may_be_persistent: bool,
    /// Whether a message sent in this transaction was dispatched to a consumer, which proves that
    /// the transaction committed.
    pub(super) was_dispatched: bool,
}

impl Transaction {
    /// Returns the states that the transaction is allowed to be in after a crash, given the
    /// responses that its client received.
    pub(super) fn outcomes(&self, responses: &Responses, guarantees: &Guarantees) -> Vec<Outcome> {
        let took_effect = |request_id: Option<RequestId>| {
            request_id.map(|request_id| responses.took_effect(request_id))
        };
        let is_prepared = if self.was_prepared {
            Some(Some(true))
        } else {
            took_effect(self.prepare)
        };
        let before = match is_prepared {
            Some(Some(true)) if self.is_persistent => vec![Outcome::Prepared],
            Some(Some(true)) if self.may_be_persistent => {
                vec![Outcome::RolledBack, Outcome::Prepared]
            }
            Some(Some(true)) => vec![Outcome::RolledBack],
            Some(None) => vec![Outcome::RolledBack, Outcome::Prepared],
            Some(Some(false)) | None => vec![Outcome::RolledBack],
        };
        if self.was_dispatched {
            return vec![Outcome::Committed];
        }

        match (took_effect(self.commit), took_effect(self.rollback)) {
            (Some(Some(true)), _) => vec![Outcome::Committed],
            (Some(None), _) => [vec![Outcome::Committed], before].concat(),
            // A rollback is written but not fsynced, so the branch may be prepared again after a
            // power failure.
            (_, Some(confirmed)) if confirmed.is_none() || !guarantees.writes_survive() => {
                let mut outcomes = before;
                if !outcomes.contains(&Outcome::RolledBack) {
                    outcomes.push(Outcome::RolledBack);
                }
                outcomes
            }
            (_, Some(_)) => vec![Outcome::RolledBack],
            (Some(Some(false)), None) if !before.contains(&Outcome::RolledBack) => {
                vec![Outcome::RolledBack, Outcome::Prepared]
            }
            (_, None) => before,
        }
    }
}
