//! Handles `DestinationInfo` commands, which create and delete temporary destinations. Other
//! destinations need no such command, because they are created on first use.

use corriere_activemq::structures::{self as wire, DestinationOperation, JavaException};
use corriere_core::provider::Command;

use super::{Connection, PendingAction, Rejection, Responder};
use crate::acceptor::unacked::LAST_DELIVERED_UNKNOWN;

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
                DestinationOperation::Remove => self.submit(
                    Command::DeleteDestination { destination },
                    PendingAction::Respond(responder),
                ),
            };
        }

        self.check_owner(
            wire_destination.owner().unwrap_or_default(),
            &destination.to_string(),
        )?;
        let command = match info.operation_type {
            DestinationOperation::Add => Command::CreateTemporary { destination },
            DestinationOperation::Remove => {
                if self.dialect.deletes_temporaries_first() {
                    self.close_consumers_of(wire_destination)?;
                }
                Command::DeleteTemporary { destination }
            }
        };
        self.submit(command, PendingAction::Respond(responder))
    }

    fn close_consumers_of(&mut self, destination: &wire::Destination) -> Result<(), Rejection> {
        let state = self.deliveries.lock();
        let attached = state
            .consumers
            .values()
            .filter(|it| it.destination.as_ref() == Some(destination));
        let ids: Vec<_> = attached.map(|consumer| consumer.id.clone()).collect();
        drop(state);
        for id in ids {
            self.close_consumer(&id, LAST_DELIVERED_UNKNOWN, Responder::none())?;
        }
        Ok(())
    }
}
