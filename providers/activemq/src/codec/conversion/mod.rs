//! Converts between OpenWire messages and `corriere-core` messages.
//!
//! | OpenWire | Core |
//! | --- | --- |
//! | `destination`, `reply_to` | headers; an invalid name is an error |
//! | `message_id`, `correlation_id`, `message_type` | headers |
//! | `text_view` of `message_id` | the preserved id |
//! | `persistent`, `priority`, `timestamp`, `expiration` | headers |
//! | `group_id`, `group_sequence` | the properties `JMSXGroupID`, `JMSXGroupSeq` |
//! | `user_id`, `jmsx_group_first_for_consumer` | the properties `JMSXUserID`, `JMSXGroupFirstForConsumer` |
//! | `marshalled_properties` | properties, with their names unchanged |
//! | `content` | the body, decompressed; Java objects stay serialised |
//! | a nested map or list | [`Value::Bytes`](corriere_core::Value::Bytes), see [`nested_value`] |
//! | `redelivery_counter` of a dispatch | the delivery count minus one |
//! | `data_structure` of an advisory | the properties of an [`Advisory`](corriere_core::advisory::Advisory) |
//! | other fields | not mapped, see [`Message::unmapped_fields`](crate::structures::Message::unmapped_fields) |
//!
//! As in Java, the priority is clamped to 0..=9 and a non-positive expiration means no expiry. A
//! negative timestamp becomes 0. Outgoing bodies are never compressed.
//!
//! ```
//! use corriere_activemq::conversion::ConversionLimits;
//! use corriere_activemq::structures::Message;
//! use corriere_core::{Body, Destination};
//!
//! # fn main() -> Result<(), Box<dyn std::error::Error>> {
//! let mut order = corriere_core::Message::new(Body::text("three of A-17"));
//! order.headers_mut().destination = Some(Destination::queue("orders")?);
//!
//! let wire = Message::from_core(&order)?;
//! assert_eq!(
//!     wire.destination
//!         .as_ref()
//!         .map(ToString::to_string)
//!         .as_deref(),
//!     Some("queue://orders")
//! );
//! assert_eq!(wire.to_core(ConversionLimits::default())?, order);
//! # Ok(())
//! # }
//! ```

pub mod advisory;
mod body;
mod error;
mod identifiers;
mod incoming;
mod inflate;
mod outgoing;
mod value;

pub use error::ConversionError;
pub use inflate::Inflater;
pub use outgoing::Envelope;
pub use value::nested_value;

use bytes::Bytes;

use crate::codec::format::DEFAULT_MAXIMUM_FRAME_SIZE;

/// Limits on the decoded size of an untrusted message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ConversionLimits {
    /// The maximum decoded size in bytes, applied separately to the body and the properties. The
    /// frame size limit is not enough, because decoded data is larger than its encoding: a
    /// compressed body can expand a thousandfold.
    pub memory: usize,
}

impl Default for ConversionLimits {
    /// Returns a memory limit of 100 MiB, which equals the default maximum frame size.
    fn default() -> Self {
        Self {
            memory: DEFAULT_MAXIMUM_FRAME_SIZE,
        }
    }
}

const USER_ID: &str = "JMSXUserID";
/// The wire property in which Corriere peers exchange the original encoding of an AMQP message.
const AMQP_SECTIONS: &str = "JMS_AMQP_SECTIONS";

/// Returns a copy of `bytes` if it is small, so that it does not keep the whole read buffer alive.
/// A large slice is returned without copying.
fn copy_if_small(bytes: &Bytes) -> Bytes {
    const MIN_SHARED_BYTES: usize = 16 * 1024;
    if bytes.len() < MIN_SHARED_BYTES {
        Bytes::copy_from_slice(bytes)
    } else {
        bytes.clone()
    }
}

#[cfg(test)]
mod tests;
