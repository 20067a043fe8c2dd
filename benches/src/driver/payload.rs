//! Benchmark payloads that the receiver can verify. A payload is either plain text or an `Order`
//! struct serialised as JSON.

use serde::{Deserialize, Serialize};

use super::order::Details;

/// Identifies a message and records when it was sent.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Stamp {
    pub(crate) producer: u32,
    /// The number of messages that the producer sent before this message.
    pub(crate) sequence: u32,
    pub(crate) sent_ns: u64,
}

impl Stamp {
    /// Number of bytes that a stamp occupies at the start of a text body.
    pub(super) const TEXT_BYTES: usize = 32;

    /// Returns a text body that consists of this stamp and `padding`.
    pub(crate) fn to_text(self, padding: &str) -> String {
        // `format!` with zero padding would account for 5% of the measured time.
        let bits = u128::from(self.producer) << 96
            | u128::from(self.sequence) << 64
            | u128::from(self.sent_ns);
        let digits = bits
            .to_be_bytes()
            .map(|byte| [byte >> 4, byte & 15].map(|it| b"0123456789abcdef"[usize::from(it)]));
        [
            str::from_utf8(digits.as_flattened()).expect("hexadecimal digits are ASCII"),
            padding,
        ]
        .concat()
    }

    /// Splits a text body into its stamp and its padding.
    pub(super) fn parse(text: &str) -> Option<(Self, &str)> {
        let stamp = Self {
            producer: u32::from_str_radix(text.get(..8)?, 16).ok()?,
            sequence: u32::from_str_radix(text.get(8..16)?, 16).ok()?,
            sent_ns: u64::from_str_radix(text.get(16..Self::TEXT_BYTES)?, 16).ok()?,
        };
        Some((stamp, text.get(Self::TEXT_BYTES..)?))
    }
}

/// The payload of the JSON scenarios.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Order {
    producer: u32,
    sequence: u32,
    sent_ns: u64,
    pub(super) details: Details,
}

impl Order {
    pub(crate) fn sample() -> Self {
        Self {
            producer: 0,
            sequence: 0,
            sent_ns: 0,
            details: Details::sample(),
        }
    }

    pub(crate) fn set_stamp(&mut self, stamp: Stamp) {
        (self.producer, self.sequence, self.sent_ns) =
            (stamp.producer, stamp.sequence, stamp.sent_ns);
    }

    pub(super) fn stamp(&self) -> Stamp {
        Stamp {
            producer: self.producer,
            sequence: self.sequence,
            sent_ns: self.sent_ns,
        }
    }
}

/// Builds the bodies for a client that has no converter.
#[derive(Clone, Debug)]
pub(crate) enum Encoder {
    Text { padding: &'static str },
    Json(Box<Order>),
}

impl Encoder {
    pub(crate) fn new(is_json: bool, padding: &'static str) -> Self {
        if is_json {
            Self::Json(Box::new(Order::sample()))
        } else {
            Self::Text { padding }
        }
    }

    pub(crate) fn encode(&mut self, stamp: Stamp) -> serde_json::Result<String> {
        match self {
            Self::Text { padding } => Ok(stamp.to_text(padding)),
            Self::Json(order) => {
                order.set_stamp(stamp);
                serde_json::to_string(order)
            }
        }
    }
}
