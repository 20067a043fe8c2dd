//! Splits input into frames and decodes their performatives (AMQP 1.0, section 2.3).

use bytes::{Buf, BytesMut};
use fe2o3_amqp_types::definitions::{Handle, Role};
use fe2o3_amqp_types::messaging::{Accepted, DeliveryState};
use fe2o3_amqp_types::performatives::{Disposition, Performative, Transfer};
use serde::de::DeserializeOwned;
use serde_amqp::primitives::{Array, Symbol};

use super::reader::{Descriptor, Encoded, Items, Value};
use super::writer::Writer;
use crate::error::{Condition, Error, Result};

/// The largest frame that the acceptor reads or writes. A larger message spans several frames.
pub(crate) const MAX_FRAME_BYTES: usize = 64 * 1024;
/// The frame size that every AMQP peer must support.
pub(crate) const MIN_FRAME_BYTES: usize = 512;
pub(super) const HEADER_BYTES: usize = 8;

pub(super) const TRANSFER: Descriptor = Descriptor(0x14, "amqp:transfer:list");
pub(super) const DISPOSITION: Descriptor = Descriptor(0x15, "amqp:disposition:list");
pub(super) const ACCEPTED: Descriptor = Descriptor(0x24, "amqp:accepted:list");

/// The protocol layer that a frame belongs to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum FrameKind {
    Amqp = 0,
    Sasl = 1,
}

impl FrameKind {
    /// Returns the bytes that both peers send before the first frame of this layer.
    pub(crate) fn protocol_header(self) -> &'static [u8; 8] {
        match self {
            Self::Amqp => b"AMQP\x00\x01\x00\x00",
            Self::Sasl => b"AMQP\x03\x01\x00\x00",
        }
    }
}

/// A received frame. The body of a heartbeat is empty.
#[derive(Debug)]
pub(crate) struct Frame {
    pub(crate) channel: u16,
    pub(crate) body: BytesMut,
}

impl Frame {
    /// Removes the first frame from `input`. Returns `None` if the frame is incomplete.
    pub(crate) fn split(input: &mut BytesMut, expected: FrameKind) -> Result<Option<Self>> {
        let Some(mut header) = input.get(..HEADER_BYTES) else {
            return Ok(None);
        };
        let (size, offset) = (header.get_u32() as usize, usize::from(header.get_u8()) * 4);
        let (kind, channel) = (header.get_u8(), header.get_u16());
        if size > MAX_FRAME_BYTES {
            return Err(Condition::FRAMING_ERROR.error(format_args!(
                "frame of {size} bytes exceeds the max-frame-size of {MAX_FRAME_BYTES}"
            )));
        }
        if !(HEADER_BYTES..=size).contains(&offset) || kind != expected as u8 {
            return Err(Condition::FRAMING_ERROR.error(format_args!(
                "invalid frame header: size {size}, data offset {offset}, type {kind}"
            )));
        }
        if input.len() < size {
            return Ok(None);
        }

        input.advance(offset);
        Ok(Some(Self {
            channel,
            body: input.split_to(size - offset),
        }))
    }

    /// Decodes the performative, and returns it with the payload that follows it.
    pub(crate) fn performative(&self) -> Result<(Performative, &[u8])> {
        let mut payload = &self.body[..];
        let encoded = Encoded::read(&mut payload)?;
        let fields_of = |descriptor| encoded.described_as(descriptor).map(Encoded::value);
        let performative = if let Some(Value::List(fields)) = fields_of(TRANSFER) {
            Performative::Transfer(transfer(fields)?)
        } else if let Some(Value::List(fields)) = fields_of(DISPOSITION) {
            Performative::Disposition(disposition(fields)?)
        } else {
            deserialize(encoded)?
        };
        Ok((performative, payload))
    }
}

/// Decodes the fields of a transfer that the acceptor uses.
fn transfer(mut fields: Items<'_>) -> Result<Transfer> {
    Ok(Transfer {
        handle: Handle(
            fields
                .field("handle", Value::integer)?
                .ok_or_else(|| missing("handle"))?,
        ),
        delivery_id: fields.field("delivery-id", Value::integer)?,
        delivery_tag: fields.next().and(None),
        message_format: fields.field("message-format", Value::integer)?,
        settled: fields.field("settled", Value::boolean)?,
        more: fields.field("more", Value::boolean)? == Some(true),
        rcv_settle_mode: fields.next().and(None),
        state: fields.next().map_or(Ok(None), delivery_state)?,
        resume: fields.field("resume", Value::boolean)? == Some(true),
        aborted: fields.field("aborted", Value::boolean)? == Some(true),
        batchable: false,
    })
}

fn disposition(mut fields: Items<'_>) -> Result<Disposition> {
    let is_receiver = fields
        .field("role", Value::boolean)?
        .ok_or_else(|| missing("role"))?;
    Ok(Disposition {
        role: if is_receiver {
            Role::Receiver
        } else {
            Role::Sender
        },
        first: fields
            .field("first", Value::integer)?
            .ok_or_else(|| missing("first"))?,
        last: fields.field("last", Value::integer)?,
        settled: fields.field("settled", Value::boolean)? == Some(true),
        state: fields.next().map_or(Ok(None), delivery_state)?,
        batchable: false,
    })
}

fn delivery_state(state: Encoded<'_>) -> Result<Option<DeliveryState>> {
    if state.described_as(ACCEPTED).is_some() {
        return Ok(Some(DeliveryState::Accepted(Accepted {})));
    }
    if matches!(state.value(), Value::Null) {
        Ok(None)
    } else {
        deserialize(state).map(Some)
    }
}

fn missing(field: &str) -> Error {
    Condition::DECODE_ERROR.error(format_args!("mandatory field `{field}` is missing"))
}

/// Decodes a validated value as one of the types of `fe2o3-amqp-types`.
pub(crate) fn deserialize<T: DeserializeOwned>(value: Encoded<'_>) -> Result<T> {
    let mut bytes = Vec::new();
    remove_unused_arrays(value, &mut Writer::new(&mut bytes));
    serde_amqp::from_slice(&bytes).map_err(|error| Condition::DECODE_ERROR.error(error))
}

/// Copies `value` to `writer`, replacing every array that does not contain symbols with null. The
/// acceptor uses only arrays of symbols.
///
/// This works around `serde_amqp`, which loses its position in the input after an empty array or an
/// array of compound values. It then interprets arbitrary bytes as lengths, which were never
/// validated.
fn remove_unused_arrays(value: Encoded<'_>, writer: &mut Writer<'_>) {
    match value.value() {
        Value::Array { has_symbols: false } => writer.null(),
        Value::List(items) => {
            writer.list(|list| items.for_each(|item| remove_unused_arrays(item, list)));
        }
        Value::Map(items) => {
            writer.map(|map| items.for_each(|item| remove_unused_arrays(item, map)));
        }
        Value::Described(descriptor, value) => {
            remove_unused_arrays(value, writer.described_by(descriptor));
        }
        _ => writer.encoded(value),
    }
}

/// Builds a list of capabilities or SASL mechanisms.
pub(crate) fn symbols(names: &[&str]) -> Array<Symbol> {
    Array(names.iter().copied().map(Symbol::from).collect())
}

/// Returns whether a list of capabilities contains `name`.
pub(crate) fn has_symbol(symbols: Option<&Array<Symbol>>, name: &str) -> bool {
    symbols.is_some_and(|symbols| symbols.0.iter().any(|symbol| symbol.0 == name))
}
