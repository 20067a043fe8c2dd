//! The commands that the broker has not answered yet.

use std::collections::BTreeSet;
use std::time::Duration;

use corriere_core::provider::{Command, Confirmer, ProviderError, Receipt};
use corriere_core::{MessageId, Timestamp};

use super::recorder::Follows;
use crate::machine::{ConnectionKey, RequestId, SequenceMap};

/// Never complete or drop a confirmer while holding the broker lock, because doing so calls a
/// waker, which can run arbitrary code.
#[derive(Debug)]
pub(super) struct PendingCommand {
    pub(super) connection: ConnectionKey,
    pub(super) follows: Follows,
    pub(super) confirmer: Confirmer,
    /// The deadline and the message id of a send.
    send: Option<(Timestamp, MessageId)>,
}

#[derive(Debug, Default)]
pub(super) struct PendingCommands {
    /// Keyed by request id.
    commands: SequenceMap<u64, PendingCommand>,
    send_timeout: Duration,
    /// The deadlines of the pending sends, during a store outage only. The state machine times out
    /// the sends that it has blocked, but not those that it has passed to the store.
    deadlines: Option<BTreeSet<(Timestamp, RequestId)>>,
}

impl PendingCommands {
    pub(super) fn new(send_timeout: Duration) -> Self {
        Self {
            send_timeout,
            ..Self::default()
        }
    }

    pub(super) fn insert(
        &mut self,
        connection: ConnectionKey,
        request: RequestId,
        command: &Command,
        now: Timestamp,
    ) -> Receipt {
        let mut send = None;
        if let Command::Send(it) = command
            && let Some(id) = &it.message.headers().message_id
        {
            let deadline = now.saturating_add(it.timeout.unwrap_or(self.send_timeout));
            if let Some(deadlines) = &mut self.deadlines {
                deadlines.insert((deadline, request));
            }
            send = Some((deadline, id.clone()));
        }

        let ((confirmer, receipt), follows) = (Receipt::pending(), Follows::response_to(command));
        self.commands.insert(
            request.0,
            PendingCommand {
                connection,
                follows,
                confirmer,
                send,
            },
        );
        receipt
    }

    /// Adds a command whose response follows no delivery, and which the state machine times out
    /// itself.
    pub(super) fn insert_blocked(
        &mut self,
        connection: ConnectionKey,
        request: RequestId,
    ) -> Receipt {
        let (confirmer, receipt) = Receipt::pending();
        self.commands.insert(
            request.0,
            PendingCommand {
                connection,
                follows: Follows::Nothing,
                confirmer,
                send: None,
            },
        );
        receipt
    }

    pub(super) fn remove(&mut self, request: RequestId) -> Option<PendingCommand> {
        let command = self.commands.remove(request.0)?;
        if let (Some(deadlines), Some((deadline, _))) = (&mut self.deadlines, &command.send) {
            deadlines.remove(&(*deadline, request));
        }
        Some(command)
    }

    pub(super) fn remove_connection(&mut self, connection: ConnectionKey) -> Vec<Confirmer> {
        self.remove_matching(|command| command.connection == connection)
    }

    pub(super) fn remove_all(&mut self) -> Vec<Confirmer> {
        self.deadlines = None;
        self.remove_matching(|_| true)
    }

    fn remove_matching(&mut self, matches: impl Fn(&PendingCommand) -> bool) -> Vec<Confirmer> {
        let requests: Vec<_> = self
            .commands
            .iter()
            .filter(|(_, it)| matches(it))
            .map(|(id, _)| RequestId(id))
            .collect();
        requests
            .into_iter()
            .filter_map(|request| Some(self.remove(request)?.confirmer))
            .collect()
    }

    pub(super) fn begin_outage(&mut self) {
        let sends = self
            .commands
            .iter()
            .filter_map(|(request, it)| Some((it.send.as_ref()?.0, RequestId(request))));
        self.deadlines = Some(sends.collect());
    }

    pub(super) fn end_outage(&mut self) {
        self.deadlines = None;
    }

    pub(super) fn next_deadline(&self) -> Option<Timestamp> {
        self.deadlines
            .as_ref()?
            .first()
            .map(|(deadline, _)| *deadline)
    }

    /// Removes a send that has timed out while the store is writing it, and returns it with its
    /// error.
    pub(super) fn pop_timed_out(&mut self, now: Timestamp) -> Option<(Confirmer, ProviderError)> {
        let (deadline, request) = *self.deadlines.as_ref()?.first()?;
        if deadline > now {
            return None;
        }
        let PendingCommand {
            confirmer, send, ..
        } = self.remove(request)?;
        let message_id = send.map_or_default(|(_, id)| id.to_string());
        Some((confirmer, ProviderError::InDoubt { message_id }))
    }
}
