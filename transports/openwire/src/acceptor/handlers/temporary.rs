//! Handles `DestinationInfo` commands, which create and delete temporary destinations. Other destinations
//! need no such command, because they are created on first use.

use corriere_core::provider::Command;

use super::{Connection, PendingAction, Rejection, Responder};
use crate::codec::structures::{self as wire, DestinationOperation, JavaException};

impl Connection {
    /// Creates or deletes a destination.
    pub(crate) fn change_destination(
        &mut self,
        info: &wire::DestinationInfo,
        responder: Responder,
    ) -> Result<(), Rejection> {
        self.provider()?;
        let Some(wire_destination) = &info.destination else {
            return Err(Rejection::new(
                JavaException::InvalidDestination,
                "DestinationInfo has no destination",
            ));
        };
        let destination = wire_destination.to_core()?;
        if !destination.is_temporary() {
            return match info.operation_type {
                DestinationOperation::Add => {
                    self.respond_ok(responder);
                    Ok(())
                }
                DestinationOperation::Remove => {
                    self.submit(Command::DeleteDestination { destination }, PendingAction::Respond(responder))
                }
            };
        }
        self.check_owner(wire_destination.owner().unwrap_or_default(), &destination.to_string())?;
        let command = match info.operation_type {
            DestinationOperation::Add => Command::CreateTemporary { destination },
            DestinationOperation::Remove => Command::DeleteTemporary { destination },
        };
        self.submit(command, PendingAction::Respond(responder))
    }
}
