//! Records the commands that may have to be replayed after a reconnect: commands that opened a
//! resource, and commands that the broker has not responded to yet.

use std::collections::BTreeMap;

use tokio::time::Instant;

use super::link::Outcome;
use crate::id::{SubscriptionId, TransactionId};
use crate::provider::{Command, Confirmer, Receipt};

/// The commands that may have to be replayed after a reconnect, in submission order.
#[derive(Debug, Default)]
pub(super) struct CommandLog {
    pub(super) entries: BTreeMap<u64, Entry>,
    last_key: u64,
}

#[derive(Debug)]
pub(super) struct Entry {
    pub(super) command: Command,
    /// The sender that completes the caller's receipt, or `None` once the command has completed.
    confirmer: Option<Confirmer>,
    /// A predetermined result to report to the caller instead of the broker's response.
    fixed_outcome: Option<Outcome>,
    /// When the command started waiting for a reconnect.
    pub(super) waiting_since: Option<Instant>,
    /// The number of times that the connection has failed since a broker last responded to the
    /// command.
    pub(super) interruptions: u32,
}

impl CommandLog {
    /// Appends a command.
    ///
    /// Returns the command's key in `entries` and the caller's receipt. If `fixed_outcome` is set,
    /// the receipt reports that outcome instead of the broker's response.
    pub(super) fn push(
        &mut self,
        command: Command,
        fixed_outcome: Option<Outcome>,
    ) -> (u64, Receipt) {
        let (confirmer, receipt) = Receipt::pending();
        let confirmer = Some(confirmer);
        self.last_key += 1;
        let entry = Entry {
            command,
            confirmer,
            fixed_outcome,
            waiting_since: None,
            interruptions: 0,
        };
        self.entries.insert(self.last_key, entry);
        (self.last_key, receipt)
    }

    /// Completes and removes each entry for which `decide` returns an outcome. Returns the removed
    /// commands.
    pub(super) fn resolve(
        &mut self,
        mut decide: impl FnMut(&mut Entry) -> Option<Outcome>,
    ) -> Vec<Command> {
        let resolved = self.entries.extract_if(.., |_, entry| {
            decide(entry)
                .map(|outcome| entry.complete(outcome))
                .is_some()
        });
        resolved.map(|(_, entry)| entry.command).collect()
    }
}

impl Entry {
    pub(super) fn is_pending(&self) -> bool {
        self.confirmer.is_some()
    }

    pub(super) fn complete(&mut self, outcome: Outcome) {
        self.interruptions = 0;
        if let Some(confirmer) = self.confirmer.take() {
            confirmer.confirm(self.fixed_outcome.take().unwrap_or(outcome));
        }
    }
}

/// Determines what happens to a command when the connection to the broker fails.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Role {
    /// The command opens a resource. It is replayed after every reconnect until the resource is
    /// closed.
    Open,
    /// The command closes a resource. It is not replayed after a reconnect, because losing the
    /// connection has already closed the resource.
    Close,
    /// The command, such as an ack, is valid only on the connection that failed. It is not
    /// replayed.
    LinkState,
    /// The command is replayed after each reconnect until a broker responds to it.
    Request,
}

pub(super) fn role(command: &Command) -> Role {
    match command {
        Command::OpenSession { .. }
        | Command::OpenProducer { .. }
        | Command::OpenSubscription(_)
        | Command::Browse { .. }
        | Command::CreateTemporary { .. }
        | Command::WatchEvents => Role::Open,
        Command::CloseSession { .. }
        | Command::CloseProducer { .. }
        | Command::CloseSubscription { .. } => Role::Close,
        Command::Acknowledge(_)
        | Command::MarkDelivered { .. }
        | Command::GrantCredit { .. }
        | Command::Drain { .. }
        | Command::SetPrefetch { .. }
        | Command::Commit { .. }
        | Command::Rollback { .. } => Role::LinkState,
        _ => Role::Request,
    }
}

/// Returns whether the command `close` closes the resource that the command `open` opened.
pub(super) fn closes(close: &Command, open: &Command) -> bool {
    match (close, open) {
        (
            Command::CloseSession { session: closed },
            Command::OpenSession { session, .. }
            | Command::OpenProducer { session, .. }
            | Command::Browse { session, .. },
        ) => closed == session,
        (Command::CloseSession { session }, Command::OpenSubscription(subscribe)) => {
            *session == subscribe.session
        }
        (Command::CloseProducer { producer: closed }, Command::OpenProducer { producer, .. }) => {
            closed == producer
        }
        (Command::CloseSubscription { subscription, .. }, _) => {
            opened_subscription(open) == Some(*subscription)
        }
        (
            Command::DeleteTemporary {
                destination: deleted,
            },
            Command::CreateTemporary { destination },
        ) => deleted == destination,
        _ => false,
    }
}

pub(super) fn opened_subscription(command: &Command) -> Option<SubscriptionId> {
    match command {
        Command::OpenSubscription(subscribe) => Some(subscribe.subscription),
        Command::Browse { subscription, .. } => Some(*subscription),
        _ => None,
    }
}

/// Returns the transaction that `command` begins or adds work to.
pub(super) fn transaction(command: &Command) -> Option<&TransactionId> {
    match command {
        Command::Begin { transaction } => Some(transaction),
        Command::Send(send) => send.transaction.as_ref(),
        Command::Acknowledge(ack) => ack.transaction.as_ref(),
        _ => None,
    }
}
