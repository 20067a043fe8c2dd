//! Transaction commands and ids.

use std::fmt;

use bytes::Bytes;

use super::{ConnectionId, Structure, TransactionOperation};
use crate::codec::error::{DecodeError, EncodeError};
use crate::codec::loose::{Described, Nested, Reader, Writer, describe};

describe! {
    /// Requests a transaction operation, such as begin, commit or rollback.
    command 7 TransactionInfo {
        /// The requesting connection.
        connection_id: Option<ConnectionId>,
        /// The id of the transaction. `None` for an XA recover request, which lists all prepared
        /// transactions.
        transaction_id: Option<TransactionId>,
        /// The operation to perform.
        operation: TransactionOperation,
    }

    /// The id of a local transaction.
    #[derive(Hash)]
    structure 111 LocalTransactionId {
        /// The transaction's number within the connection.
        value: i64,
        /// The owning connection.
        connection_id: ConnectionId,
    }

    /// The id of an XA transaction branch.
    #[derive(Hash)]
    structure 112 XaTransactionId {
        /// The format identifier of the XID.
        format_id: i32,
        /// The global transaction id of the XID.
        global_transaction_id: Option<Bytes>,
        /// The branch qualifier of the XID.
        branch_qualifier: Option<Bytes>,
    }
}

/// A local or XA transaction id.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum TransactionId {
    /// A local transaction (type 111).
    Local(LocalTransactionId),
    /// An XA transaction branch (type 112).
    Xa(XaTransactionId),
}

impl From<TransactionId> for Structure {
    fn from(id: TransactionId) -> Self {
        match id {
            TransactionId::Local(id) => id.into(),
            TransactionId::Xa(id) => id.into(),
        }
    }
}

impl Nested for TransactionId {
    const NAME: &'static str = "TransactionId";

    fn accepts(data_type: u8) -> bool {
        matches!(data_type, LocalTransactionId::TYPE | XaTransactionId::TYPE)
    }

    fn read_as(data_type: u8, reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        if data_type == LocalTransactionId::TYPE {
            LocalTransactionId::read_as(data_type, reader).map(Self::Local)
        } else {
            XaTransactionId::read_as(data_type, reader).map(Self::Xa)
        }
    }

    fn data_type(&self) -> u8 {
        match self {
            Self::Local(id) => id.data_type(),
            Self::Xa(id) => id.data_type(),
        }
    }

    fn write_fields(&self, writer: &mut Writer<'_>) -> Result<(), EncodeError> {
        match self {
            Self::Local(id) => id.write_fields(writer),
            Self::Xa(id) => id.write_fields(writer),
        }
    }

    #[cfg(test)]
    fn sample_any(source: &mut crate::codec::sample::Source) -> Self {
        if source.flag() {
            Self::Local(Nested::sample_any(source))
        } else {
            Self::Xa(Nested::sample_any(source))
        }
    }
}

impl fmt::Display for TransactionId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Local(id) => write!(f, "TX:{}:{}", id.connection_id, id.value),
            Self::Xa(id) => {
                write!(f, "XID:[{},globalId=", id.format_id)?;
                hexadecimal(f, id.global_transaction_id.as_deref())?;
                f.write_str(",branchId=")?;
                hexadecimal(f, id.branch_qualifier.as_deref())?;
                f.write_str("]")
            }
        }
    }
}

fn hexadecimal(f: &mut fmt::Formatter<'_>, bytes: Option<&[u8]>) -> fmt::Result {
    bytes
        .unwrap_or_default()
        .iter()
        .try_for_each(|byte| write!(f, "{byte:02x}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn transaction_ids_are_displayed_with_a_tx_or_xid_prefix() {
        let connection_id = ConnectionId {
            value: "ID:host-1:1".into(),
        };
        let local = TransactionId::Local(LocalTransactionId {
            value: 7,
            connection_id,
        });
        assert_eq!(local.to_string(), "TX:ID:host-1:1:7");
        let distributed = TransactionId::Xa(XaTransactionId {
            format_id: 86,
            global_transaction_id: Some(Bytes::from_static(&[1, 0xff])),
            branch_qualifier: None,
        });
        assert_eq!(distributed.to_string(), "XID:[86,globalId=01ff,branchId=]");
    }
}
