//! Single-byte ack types and operation codes.

use crate::codec::error::{DecodeError, DecodeErrorKind, EncodeError};
use crate::codec::loose::{Field, Reader, Writer};

macro_rules! codes {
    ($($(#[$meta:meta])* $name:ident, $of:literal { $($(#[$code_meta:meta])* $code:ident = $number:literal,)* })*) => {$(
        $(#[$meta])*
        #[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
        pub enum $name {
            $($(#[$code_meta])* $code = $number,)*
        }

        impl Field for $name {
            fn read(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
                match reader.i8()? {
                    $($number => Ok(Self::$code),)*
                    code => Err(reader.error_at(1, DecodeErrorKind::Code { code, expected: $of })),
                }
            }

            fn write(&self, writer: &mut Writer<'_>) -> Result<(), EncodeError> {
                writer.i8(*self as i8);
                Ok(())
            }

            #[cfg(test)]
            fn sample(source: &mut crate::codec::sample::Source) -> Self {
                let known = [$(Self::$code,)*];
                known[source.below(known.len())]
            }
        }
    )*};
}

codes! {
    /// The type of an acknowledgement (`MessageAck.ackType`).
    AckType, "ack type" {
        /// The application has received the messages but has not acknowledged them yet. The broker
        /// extends the prefetch window so that it can dispatch more messages.
        Delivered = 0,
        /// The messages cannot be processed and should be dead-lettered.
        Poison = 1,
        /// Acknowledges that the client has consumed the messages.
        #[default]
        Standard = 2,
        /// The client is redelivering the messages locally.
        Redelivered = 3,
        /// Acknowledges a single message without acknowledging earlier messages.
        Individual = 4,
        /// Reports that the messages did not match the consumer's selector.
        Unmatched = 5,
        /// The messages expired at the client.
        Expired = 6,
    }

    /// An operation on a transaction (`TransactionInfo.type`).
    TransactionOperation, "transaction operation" {
        /// Starts a transaction.
        #[default]
        Begin = 0,
        /// Runs the first phase of an XA commit.
        Prepare = 1,
        /// Commits without a prepare phase.
        CommitOnePhase = 2,
        /// Commits a prepared XA transaction.
        CommitTwoPhase = 3,
        /// Rolls back a transaction.
        Rollback = 4,
        /// Lists the prepared XA transactions.
        Recover = 5,
        /// Forgets a heuristically completed XA transaction.
        Forget = 6,
        /// Dissociates the connection from an XA transaction.
        End = 7,
    }

    /// An operation on a destination (`DestinationInfo.operationType`).
    DestinationOperation, "destination operation" {
        /// Creates the destination.
        #[default]
        Add = 0,
        /// Deletes the destination.
        Remove = 1,
    }
}
