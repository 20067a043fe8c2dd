//! The commands that wait to be written to the broker.

use std::sync::Arc;

use corriere_core::Message;

use crate::codec::conversion::Envelope;
use crate::codec::{EncodeError, Structure};
use crate::link::{CommandWriter, OutboxItem};

#[derive(Debug)]
pub(super) enum Outgoing {
    Command(Structure),
    Send(Arc<Message>, Box<Envelope>),
}

impl Outgoing {
    pub(super) fn command_id(&self) -> Option<i32> {
        match self {
            Self::Command(structure) => structure.command_id(),
            Self::Send(_, envelope) => Some(envelope.command_id),
        }
    }

    pub(super) fn set_command_id(&mut self, id: i32) {
        match self {
            Self::Command(structure) => structure.set_command_id(id),
            Self::Send(_, envelope) => envelope.command_id = id,
        }
    }

    pub(super) fn response_required(&self) -> bool {
        match self {
            Self::Command(structure) => structure.response_required(),
            Self::Send(_, envelope) => envelope.response_required,
        }
    }

    pub(super) fn encode(&self, writer: &mut CommandWriter) -> Result<(), EncodeError> {
        match self {
            Self::Command(structure) => writer.put(structure),
            Self::Send(message, envelope) => {
                writer
                    .format()
                    .encode_send(message, envelope, &mut writer.output)
            }
        }
    }
}

impl<T: Into<Structure>> From<T> for Outgoing {
    fn from(command: T) -> Self {
        Self::Command(command.into())
    }
}

impl OutboxItem for Outgoing {}
