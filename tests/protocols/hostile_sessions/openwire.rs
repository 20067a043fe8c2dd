//! OpenWire.

use std::collections::HashMap;
use std::io::Write;
use std::sync::LazyLock;

use bytes::Bytes;
use corriere_activemq::negotiation::WireFormatOptions;
use corriere_activemq::structures::{
    self as wire, ConnectionId, ConnectionInfo, ConsumerId, ConsumerInfo, DestinationInfo,
    DestinationOperation, LocalTransactionId, MessageId, MessageKind, ProducerId, ProducerInfo,
    SessionId, SessionInfo, TransactionId, TransactionInfo, TransactionOperation,
};
use corriere_activemq::{Structure, WireFormat};
use corriere_core::provider::Password;
use corriere_core::{DestinationKind, Message};
use flate2::Compression;
use flate2::write::DeflateEncoder;

use super::attacks::{Action, HUGE_BYTES, Outgoing, Place, TRICKLE_BYTES};
use super::{Identity, PASSWORD, Protocol};
use crate::MIB;

/// The command id of the login, by which the client recognises the response.
const LOGIN_ID: &[u8; 4] = b"\x7elog";

/// The content of a compressed `BytesMessage` of 99 MiB of zeros. One compressed MiB is simply
/// repeated.
static BOMB: LazyLock<Bytes> = LazyLock::new(|| {
    let mut encoder = DeflateEncoder::new(Vec::new(), Compression::default());
    encoder.write_all(&vec![0; MIB]).unwrap();
    encoder.flush().unwrap();
    let length = 99 * MIB as u32;
    let adler32 = ((length % 65_521) << 16) | 1;
    let blocks = encoder.get_ref().repeat(99);
    [
        &length.to_be_bytes()[..],
        b"\x78\x9c",
        &blocks,
        b"\x03\0",
        &adler32.to_be_bytes(),
    ]
    .concat()
    .into()
});

struct OpenWire {
    user: &'static str,
    connection: ConnectionId,
    last_id: i32,
    transaction: Option<TransactionId>,
    temporaries: HashMap<Place, wire::Destination>,
}

pub(super) fn new(Identity { user, number }: Identity) -> Box<dyn Protocol> {
    let connection = ConnectionId {
        value: format!("ID:hostile-{number}:1").into(),
    };
    Box::new(OpenWire {
        user,
        connection,
        last_id: 0,
        transaction: None,
        temporaries: HashMap::new(),
    })
}

/// Appends a command that requires a response, so that the broker reports errors without closing
/// the connection.
fn put(command: impl Into<Structure>, id: i32, output: &mut Vec<u8>) {
    let (mut command, start) = (command.into(), output.len());
    command.set_command_id(id);
    WireFormat::default().encode(&command, output).unwrap();
    // `response_required` follows the size (4 bytes), the type (1 byte) and the command id (4
    // bytes).
    output[start + 9] = 1;
}

impl OpenWire {
    fn next_id(&mut self) -> i32 {
        self.last_id += 1;
        self.last_id
    }

    fn producer(&self) -> ProducerId {
        ProducerId {
            connection_id: self.connection.value.clone(),
            session_id: 1,
            value: 1,
        }
    }

    fn destination(&mut self, place: &Place, output: &mut Vec<u8>) -> wire::Destination {
        if let Some(existing) = self.temporaries.get(place) {
            return existing.clone();
        }
        let kind = match (place.is_temporary, place.is_topic) {
            (false, false) => {
                return wire::Destination::new(DestinationKind::Queue, place.name.as_str());
            }
            (false, true) => {
                return wire::Destination::new(DestinationKind::Topic, place.name.as_str());
            }
            (true, false) => DestinationKind::TemporaryQueue,
            (true, true) => DestinationKind::TemporaryTopic,
        };
        let id = self.next_id();
        let created = wire::Destination::new(kind, &format!("{}:{id}", self.connection));
        let (destination, operation_type) = (Some(created.clone()), DestinationOperation::Add);
        put(
            DestinationInfo {
                destination,
                operation_type,
                ..Default::default()
            },
            id,
            output,
        );
        self.temporaries.insert(place.clone(), created.clone());
        created
    }

    fn message(&mut self, outgoing: &Outgoing, output: &mut Vec<u8>) -> wire::Message {
        let mut message = Message::from_text(outgoing.body());
        for (name, value) in &outgoing.properties {
            message.set_property(name, value.as_str()).unwrap();
        }
        let (producer_id, producer_sequence_id) = (Some(self.producer()), self.next_id().into());
        wire::Message {
            producer_id: producer_id.clone(),
            message_id: Some(MessageId {
                producer_id,
                producer_sequence_id,
                ..MessageId::default()
            }),
            destination: Some(self.destination(&outgoing.to, output)),
            transaction_id: self.transaction.clone(),
            persistent: outgoing.is_persistent,
            ..wire::Message::from_core(&message).unwrap()
        }
    }
}

impl Protocol for OpenWire {
    fn login(&mut self) -> Vec<(Vec<u8>, &'static [u8])> {
        let (mut output, mut options) = (Vec::new(), WireFormatOptions::default());
        options.maximum_inactivity = None;
        WireFormat::default()
            .encode(&options.info().unwrap().into(), &mut output)
            .unwrap();
        let connection = ConnectionInfo {
            connection_id: self.connection.clone(),
            client_id: Some(self.connection.value.clone()),
            user_name: Some(self.user.into()),
            password: Some(Password(PASSWORD.into())),
            ..Default::default()
        };
        put(connection, self.next_id(), &mut output);
        let session_id = SessionId {
            connection_id: self.connection.value.clone(),
            value: 1,
        };
        put(
            SessionInfo {
                session_id,
                ..Default::default()
            },
            self.next_id(),
            &mut output,
        );
        let producer = ProducerInfo {
            producer_id: self.producer(),
            ..Default::default()
        };
        put(producer, i32::from_be_bytes(*LOGIN_ID), &mut output);
        vec![(output, LOGIN_ID)]
    }

    fn render(&mut self, action: &Action, output: &mut Vec<u8>) {
        let id = self.next_id();
        match action {
            Action::Send(outgoing) => put(self.message(outgoing, output), id, output),
            Action::Subscribe {
                to,
                selector,
                is_durable,
            } => {
                let connection_id = self.connection.value.clone();
                let consumer = ConsumerInfo {
                    consumer_id: ConsumerId {
                        connection_id,
                        session_id: 1,
                        value: id.into(),
                    },
                    destination: Some(self.destination(to, output)),
                    prefetch_size: 32_767,
                    selector: selector.as_deref().map(Into::into),
                    subscription_name: is_durable.then(|| id.to_string().into()),
                    ..Default::default()
                };
                put(consumer, id, output);
            }
            Action::Begin => {
                let local = LocalTransactionId {
                    value: id.into(),
                    connection_id: self.connection.clone(),
                };
                self.transaction = Some(TransactionId::Local(local));
                let begin = TransactionInfo {
                    connection_id: Some(self.connection.clone()),
                    transaction_id: self.transaction.clone(),
                    operation: TransactionOperation::Begin,
                    ..Default::default()
                };
                put(begin, id, output);
            }
            Action::End { commits } => {
                let operation = if *commits {
                    TransactionOperation::CommitOnePhase
                } else {
                    TransactionOperation::Rollback
                };
                let end = TransactionInfo {
                    connection_id: Some(self.connection.clone()),
                    transaction_id: self.transaction.take(),
                    operation,
                    ..Default::default()
                };
                put(end, id, output);
            }
            Action::Bomb(to) => {
                let mut message = self.message(&Outgoing::to(to.clone()), output);
                (message.kind, message.compressed) = (MessageKind::Bytes, true);
                message.content = Some(BOMB.clone());
                put(message, id, output);
            }
            Action::StartHuge(to) => {
                let message = self.message(&Outgoing::to(to.clone()), output);
                let start = output.len();
                put(message, id, output);
                output[start..start + 4].copy_from_slice(&(HUGE_BYTES as u32).to_be_bytes());
            }
            Action::Trickle => output.append(&mut vec![0; TRICKLE_BYTES]),
        }
    }
}
