//! Holds back the inputs that depend on the duplicate ids, while those are being loaded after a restart.

use corriere_core::TransactionId;
use corriere_core::collections::LookupSet;
use corriere_core::message::{BRIDGE_DUPLICATE_ID, DUPLICATE_ID};
use corriere_core::provider::Command;

use crate::machine::ids::ConnectionKey;
use crate::machine::io::{AdminRequest, Input};

#[derive(Debug, Default)]
pub(crate) struct HeldInputs {
    inputs: Vec<Input>,
    /// The connections that have a held command. Their later commands must not overtake it.
    connections: LookupSet<ConnectionKey>,
    /// Whether one of `connections` has ended. A new connection may reuse its ids, so it must wait until the
    /// machine has seen that end.
    has_ended_connection: bool,
}

impl HeldInputs {
    /// Keeps `input` if it must wait for the duplicate ids. Otherwise returns it.
    pub(crate) fn hold(&mut self, input: Input) -> Option<Input> {
        let (connection, must_wait, is_end) = match &input {
            Input::Connect { connection, .. } => (*connection, self.has_ended_connection, false),
            Input::Command { connection, command, .. } => {
                (*connection, needs_duplicate_ids(command), matches!(command, Command::Close))
            }
            Input::Disconnected { connection } => (*connection, false, true),
            Input::Admin { request: AdminRequest::Import(_, messages), .. }
                if messages.iter().any(|(_, duplicate_id)| duplicate_id.is_some()) =>
            {
                self.inputs.push(input);
                return None;
            }
            _ => return Some(input),
        };
        if !must_wait && !self.connections.contains(&connection) {
            return Some(input);
        }
        self.connections.insert(connection);
        self.has_ended_connection |= is_end;
        self.inputs.push(input);
        None
    }

    pub(crate) fn into_inputs(self) -> Vec<Input> {
        self.inputs
    }
}

fn needs_duplicate_ids(command: &Command) -> bool {
    match command {
        Command::Send(send) => [DUPLICATE_ID, BRIDGE_DUPLICATE_ID]
            .iter()
            .any(|name| send.message.properties().get(name).is_some()),
        // The ids of a recovered branch are newer than the stored ids, and must not be evicted before them.
        Command::Commit { transaction, .. } => matches!(transaction, TransactionId::Xa(_)),
        _ => false,
    }
}
