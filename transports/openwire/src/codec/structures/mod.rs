//! OpenWire commands and data structures.
//!
//! Types and fields are named as in ActiveMQ, with Rust casing. Nullable fields are `Option`s.
//!
//! ActiveMQ models destinations, transaction ids and messages as class hierarchies. This module uses a single
//! Rust type for each hierarchy, and the type code on the wire identifies the subclass.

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
    ConnectionControl, ConnectionError, ConsumerControl, ControlCommand, FlushCommand, KeepAliveInfo,
    LastPartialCommand, PartialCommand, ProducerAck, ReplayCommand, ShutdownInfo,
};
pub use destination::Destination;
pub use dispatch::{MessageAck, MessageDispatch, MessageDispatchNotification, MessagePull};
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

/// A nullable string of at most 65,535 bytes in modified UTF-8.
pub type Text = Option<Arc<str>>;
