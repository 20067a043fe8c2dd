//! OpenWire commands and data structures.
//!
//! Types and fields are named as in ActiveMQ, with Rust casing. Nullable fields are `Option`s.
//!
//! ActiveMQ models destinations, transaction ids and messages as class hierarchies. This module
//! uses a single Rust type for each hierarchy, and the type code on the wire identifies the
//! subclass.

mod broker;
mod codes;
mod connection;
mod control;
mod destination;
mod dispatch;
mod identifiers;
mod journal;
mod message;
mod password;
mod response;
mod subscription;
mod throwable;
mod transaction;
mod wire_format_info;

use std::sync::Arc;

pub use broker::{BrokerInfo, BrokerSubscriptionInfo, DiscoveryEvent, NetworkBridgeFilter};
pub use codes::{AckType, DestinationOperation, TransactionOperation};
pub use connection::{
    ConnectionInfo, DestinationInfo, ProducerInfo, RemoveInfo, RemoveSubscriptionInfo, SessionInfo,
};
pub use control::{
    ConnectionControl, ConnectionError, ConsumerControl, ControlCommand, FlushCommand,
    KeepAliveInfo, LastPartialCommand, PartialCommand, ProducerAck, ReplayCommand, ShutdownInfo,
};
pub use destination::Destination;
pub use dispatch::{MessageAck, MessageDispatch, MessageDispatchNotification, MessagePull};
pub(crate) use identifiers::ProducerIdRef;
pub use identifiers::{
    BrokerId, ConnectionId, ConsumerId, IdentifierError, MessageId, ProducerId, SessionId,
};
pub use journal::{JournalQueueAck, JournalTopicAck, JournalTrace, JournalTransaction};
pub use message::{Blob, Message, MessageKind};
pub use response::{DataArrayResponse, DataResponse, ExceptionResponse, IntegerResponse, Response};
pub use subscription::{ConsumerInfo, SubscriptionInfo};
pub use throwable::{JavaException, StackTraceElement, Throwable};
pub use transaction::{LocalTransactionId, TransactionId, TransactionInfo, XaTransactionId};
pub use wire_format_info::{Magic, WireFormatInfo};

use crate::codec::error::{DecodeError, DecodeErrorKind, EncodeError, EncodeErrorKind};
use crate::codec::loose::{Described, Nested, Reader, Writer};

/// A nullable string of at most 65,535 bytes in modified UTF-8.
pub type Text = Option<Arc<str>>;

/// Generates the [`Structure`] enum from a list of types. The types listed under `families`, such
/// as `Message` and `Destination`, each cover several OpenWire type codes.
macro_rules! structures {
    ([$($name:ident,)*] families [$($family:ident,)*]) => {
        /// Any OpenWire data structure: the content of a frame or of a polymorphic field.
        #[derive(Clone, Debug, PartialEq, Eq)]
        #[non_exhaustive]
        pub enum Structure {
            $(#[doc = concat!("See [`", stringify!($name), "`].")] $name(Box<$name>),)*
            $(#[doc = concat!("See [`", stringify!($family), "`].")] $family(Box<$family>),)*
        }

        impl Structure {
            /// Returns the structure's OpenWire name.
            #[must_use]
            pub fn name(&self) -> &'static str {
                match self {
                    $(Self::$name(_) => <$name as Nested>::NAME,)*
                    $(Self::$family(_) => <$family as Nested>::NAME,)*
                }
            }

            /// Returns the structure name for a type code.
            pub(crate) fn name_of(data_type: u8) -> Option<&'static str> {
                match data_type {
                    $($name::TYPE => Some(<$name as Nested>::NAME),)*
                    $(_ if $family::accepts(data_type) => Some(<$family as Nested>::NAME),)*
                    _ => None,
                }
            }

            fn command(&self) -> Option<(i32, bool)> {
                match self {
                    $(Self::$name(structure) => structure.command(),)*
                    Self::Message(message) => Some((message.command_id, message.response_required)),
                    Self::Destination(_) => None,
                }
            }

            /// Sets the command id. Does nothing if the structure is not a command.
            pub fn set_command_id(&mut self, id: i32) {
                match self {
                    $(Self::$name(structure) => structure.set_command_id(id),)*
                    Self::Message(message) => message.command_id = id,
                    Self::Destination(_) => {}
                }
            }
        }

        impl Nested for Structure {
            const NAME: &'static str = "Structure";

            fn accepts(data_type: u8) -> bool {
                Self::name_of(data_type).is_some()
            }

            fn type_mismatch(data_type: u8) -> DecodeErrorKind {
                DecodeErrorKind::UnknownType { data_type }
            }

            fn read_as(data_type: u8, reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
                match data_type {
                    $($name::TYPE if $name::is_in(reader.version()) => {
                        <$name as Nested>::read_boxed(data_type, reader).map(Self::$name)
                    })*
                    $(_ if $family::accepts(data_type) => {
                        <$family as Nested>::read_boxed(data_type, reader).map(Self::$family)
                    })*
                    _ => Err(reader.error_at(1, Self::type_mismatch(data_type))),
                }
            }

            fn data_type(&self) -> u8 {
                match self {
                    $(Self::$name(_) => $name::TYPE,)*
                    $(Self::$family(structure) => structure.data_type(),)*
                }
            }

            fn write_fields(&self, writer: &mut Writer<'_>) -> Result<(), EncodeError> {
                match self {
                    $(Self::$name(_) if !$name::is_in(writer.version()) => {
                        Err(EncodeError::new(EncodeErrorKind::Version { version: writer.version() }))
                    })*
                    $(Self::$name(structure) => structure.write_fields(writer),)*
                    $(Self::$family(structure) => structure.write_fields(writer),)*
                }
            }

            #[cfg(test)]
            fn sample_any(source: &mut crate::codec::sample::Source) -> Self {
                let known: Vec<fn(&mut crate::codec::sample::Source) -> Self> = vec![
                    $(|source| Self::$name(Box::new(Nested::sample_any(source))),)*
                    $(|source| Self::$family(Box::new(Nested::sample_any(source))),)*
                ];
                match known[source.below(known.len())](source) {
                    // Use a `KeepAliveInfo` instead if the chosen structure does not exist in this
                    // version.
                    $(Self::$name(_) if !$name::is_in(source.version()) => {
                        Self::KeepAliveInfo(Box::default())
                    })*
                    picked => picked,
                }
            }
        }

        $(impl From<$name> for Structure {
            fn from(structure: $name) -> Self {
                Self::$name(Box::new(structure))
            }
        })*

        $(impl From<$family> for Structure {
            fn from(structure: $family) -> Self {
                Self::$family(Box::new(structure))
            }
        })*
    };
}

structures! {
    [
        WireFormatInfo,
        BrokerInfo,
        ConnectionInfo,
        SessionInfo,
        ConsumerInfo,
        ProducerInfo,
        TransactionInfo,
        DestinationInfo,
        RemoveSubscriptionInfo,
        KeepAliveInfo,
        ShutdownInfo,
        RemoveInfo,
        ControlCommand,
        FlushCommand,
        ConnectionError,
        ConsumerControl,
        ConnectionControl,
        ProducerAck,
        MessagePull,
        MessageDispatch,
        MessageAck,
        Response,
        ExceptionResponse,
        DataResponse,
        DataArrayResponse,
        IntegerResponse,
        DiscoveryEvent,
        JournalTopicAck,
        JournalQueueAck,
        JournalTrace,
        JournalTransaction,
        SubscriptionInfo,
        PartialCommand,
        LastPartialCommand,
        ReplayCommand,
        MessageDispatchNotification,
        NetworkBridgeFilter,
        BrokerSubscriptionInfo,
        MessageId,
        LocalTransactionId,
        XaTransactionId,
        ConnectionId,
        SessionId,
        ConsumerId,
        ProducerId,
        BrokerId,
    ]
    families [Message, Destination,]
}

impl Structure {
    /// Returns the id that correlates a command with its response, or `None` if this is not a
    /// command.
    #[must_use]
    pub fn command_id(&self) -> Option<i32> {
        self.command().map(|(id, _)| id)
    }

    /// Returns whether the sender expects a response.
    #[must_use]
    pub fn response_required(&self) -> bool {
        self.command().is_some_and(|(_, required)| required)
    }
}
