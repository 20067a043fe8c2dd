//! Converts ids and destinations between their OpenWire and core forms.

use std::sync::Arc;

use corriere_core::id::Xid;
use corriere_core::internal::ConnectionIdInternals;
use corriere_core::{DestinationError, DestinationKind};

use super::ConversionError;
use crate::codec::memo::{Memo, ShardedMemo, digest};
use crate::codec::structures::{
    ConnectionId, Destination, LocalTransactionId, MessageId, ProducerId, TransactionId,
    XaTransactionId,
};

thread_local! {
    static CORE_PRODUCERS: ShardedMemo<ProducerId, Arc<str>> = const { ShardedMemo::new() };
    static CORE_DESTINATIONS: Memo<Destination, corriere_core::Destination> = const { Memo::new() };
}

impl MessageId {
    /// Returns the id of the send. `text_view` does not affect it, so that a preserved id cannot
    /// make two sends look like duplicates.
    ///
    /// # Errors
    /// Fails if the sequence number is negative or the producer id is missing.
    pub fn to_core(&self) -> Result<corriere_core::MessageId, ConversionError> {
        if let Some(id) = self.text_view_as_id() {
            return Ok(id);
        }
        let producer = self
            .producer_id
            .as_ref()
            .ok_or(ConversionError::NoProducer)?;
        let number = self.producer_sequence_id;
        let sequence = u64::try_from(number).map_err(|_| ConversionError::Number {
            number: number.into(),
            object: "message",
        })?;
        let format = || Ok(producer.to_string().into());
        let numbers = (producer.session_id.rotate_left(32) ^ producer.value).cast_unsigned();
        let digest = digest(producer.connection_id.as_bytes()) ^ numbers;
        let producer = CORE_PRODUCERS.with(|memo| {
            memo.shard(digest)
                .get(producer, producer.connection_id.len(), format)
        });
        producer.map(|producer| corriere_core::MessageId::new(producer, sequence))
    }

    /// Returns the `JMSMessageID` if it differs from the id of the send.
    pub(super) fn preserved_id(&self) -> Option<Arc<str>> {
        (self.text_view.is_some() && self.text_view_as_id().is_none())
            .then(|| self.to_string().into())
    }

    /// Returns the id in `text_view` if the other fields do not identify the send: they are
    /// missing, or the encoder has filled them with a producer that is not in ActiveMQ's format.
    fn text_view_as_id(&self) -> Option<corriere_core::MessageId> {
        let text = self.text_view.as_deref()?;
        match &self.producer_id {
            None => self.to_string().parse().ok(),
            Some(ProducerId {
                connection_id,
                session_id: 0,
                value: 0,
            }) => {
                let sequence = u64::try_from(self.producer_sequence_id).ok()?;
                let id = corriere_core::MessageId::new(Arc::clone(connection_id), sequence);
                (id.to_string() == text).then_some(id)
            }
            Some(_) => None,
        }
    }
}

impl ConnectionId {
    /// Converts this OpenWire id to a `corriere_core::ConnectionId`.
    #[must_use]
    pub fn to_core(&self) -> corriere_core::ConnectionId {
        corriere_core::ConnectionId::from_peer(&self.value)
    }
}

impl From<&corriere_core::ConnectionId> for ConnectionId {
    fn from(id: &corriere_core::ConnectionId) -> Self {
        Self {
            value: id.as_str().into(),
        }
    }
}

impl TransactionId {
    /// Converts to a core transaction id, dropping the connection id of a local transaction.
    ///
    /// # Errors
    /// Returns [`ConversionError::Number`] if a local transaction number is negative.
    pub fn to_core(&self) -> Result<corriere_core::TransactionId, ConversionError> {
        match self {
            Self::Local(id) => u64::try_from(id.value)
                .map(corriere_core::TransactionId::Local)
                .map_err(|_| ConversionError::Number {
                    number: id.value.into(),
                    object: "transaction",
                }),
            Self::Xa(id) => Ok(corriere_core::TransactionId::Xa(id.to_core())),
        }
    }

    /// Converts from a core transaction id. A local transaction is scoped to `connection`.
    ///
    /// # Errors
    /// Returns [`ConversionError::Number`] if a local transaction number exceeds `i64::MAX`.
    pub fn from_core(
        id: &corriere_core::TransactionId,
        connection: &ConnectionId,
    ) -> Result<Self, ConversionError> {
        match id {
            corriere_core::TransactionId::Local(number) => {
                let value = i64::try_from(*number).map_err(|_| ConversionError::Number {
                    number: (*number).into(),
                    object: "transaction",
                })?;
                Ok(Self::Local(LocalTransactionId {
                    value,
                    connection_id: connection.clone(),
                }))
            }
            corriere_core::TransactionId::Xa(xid) => Ok(Self::Xa(xid.into())),
        }
    }
}

impl XaTransactionId {
    /// Converts to a core `Xid`. A null global transaction id or branch qualifier becomes an empty
    /// byte string.
    #[must_use]
    pub fn to_core(&self) -> Xid {
        // A branch can be in doubt for a long time, so its id must not keep the read buffer alive.
        let copy = |part: Option<&bytes::Bytes>| part.map_or_default(super::copy_if_small);
        Xid {
            format: self.format_id,
            global: copy(self.global_transaction_id.as_ref()),
            branch: copy(self.branch_qualifier.as_ref()),
        }
    }
}

impl From<&Xid> for XaTransactionId {
    fn from(xid: &Xid) -> Self {
        Self {
            format_id: xid.format,
            global_transaction_id: Some(xid.global.clone()),
            branch_qualifier: Some(xid.branch.clone()),
        }
    }
}

impl Destination {
    /// Converts to a core destination.
    ///
    /// # Errors
    /// Fails if the name is invalid.
    pub fn to_core(&self) -> Result<corriere_core::Destination, DestinationError> {
        let parse = || match self.kind {
            DestinationKind::Queue => corriere_core::Destination::queue(&self.physical_name),
            DestinationKind::Topic => corriere_core::Destination::topic(&self.physical_name),
            kind @ (DestinationKind::TemporaryQueue | DestinationKind::TemporaryTopic) => {
                corriere_core::Destination::temporary(kind, &self.physical_name)
            }
        };
        CORE_DESTINATIONS.with(|memo| memo.get(self, self.physical_name.len(), parse))
    }
}

impl From<&corriere_core::Destination> for Destination {
    fn from(destination: &corriere_core::Destination) -> Self {
        Self::new(destination.kind(), destination.name())
    }
}
