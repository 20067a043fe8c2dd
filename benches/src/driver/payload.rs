//! Benchmark payloads that the receiver can verify. A payload is either plain text or an `Order` struct
//! serialised as JSON.

use serde::{Deserialize, Serialize};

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
        let bits =
            u128::from(self.producer) << 96 | u128::from(self.sequence) << 64 | u128::from(self.sent_ns);
        let digits = bits
            .to_be_bytes()
            .map(|byte| [byte >> 4, byte & 15].map(|it| b"0123456789abcdef"[usize::from(it)]));
        [str::from_utf8(digits.as_flattened()).expect("hexadecimal digits are ASCII"), padding].concat()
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
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Order {
    producer: u32,
    sequence: u32,
    sent_ns: u64,
    customer: String,
    price: f64,
    note: String,
}

impl Order {
    pub(crate) fn new(padding: &str) -> Self {
        Self {
            customer: "customer-000042".to_owned(),
            price: 12.5,
            note: padding.to_owned(),
            ..Self::default()
        }
    }

    pub(crate) fn set_stamp(&mut self, stamp: Stamp) {
        (self.producer, self.sequence, self.sent_ns) = (stamp.producer, stamp.sequence, stamp.sent_ns);
    }

    pub(super) fn parts(&self) -> (Stamp, &str) {
        (Stamp { producer: self.producer, sequence: self.sequence, sent_ns: self.sent_ns }, &self.note)
    }
}
