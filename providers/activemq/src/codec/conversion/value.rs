//! Converts between OpenWire primitives and core values.

use bytes::Bytes;
use corriere_core::Value;

use super::copy_if_small;
use crate::codec::error::EncodeError;
use crate::codec::primitive::{Primitive, PrimitiveLimits};

/// The prefix that marks a byte array as containing an encoded map or list.
const NESTED_MARKER: &[u8] = b"\0openwire:nested\0";

/// Decodes the nested map or list that is stored in `value`. Returns `None` for an ordinary value.
///
/// OpenWire allows nested maps and lists, but the `Value` type of `corriere-core` does not. A
/// nested value is therefore stored as a byte array that holds a marker prefix followed by the
/// value's wire encoding. An application's byte array that happens to start with the marker is
/// wrapped in the same way, so that it is not mistaken for a map or list.
#[must_use]
pub fn nested_value(value: &Value) -> Option<Primitive> {
    let Value::Bytes(bytes) = value else {
        return None;
    };
    let encoded = bytes.slice_ref(bytes.strip_prefix(NESTED_MARKER)?);
    let mut values =
        Primitive::decode_all(&encoded, PrimitiveLimits::with_memory(usize::MAX)).ok()?;
    if values.len() == 1 {
        values.pop()
    } else {
        None
    }
}

pub(super) fn to_core(value: Primitive) -> Result<Value, EncodeError> {
    match value {
        Primitive::Plain(Value::Bytes(bytes)) if !bytes.starts_with(NESTED_MARKER) => {
            Ok(Value::Bytes(copy_if_small(&bytes)))
        }
        nested @ (Primitive::Plain(Value::Bytes(_)) | Primitive::Map(_) | Primitive::List(_)) => {
            let encoded = Primitive::encode_all([&nested])?;
            Ok(Value::Bytes(Bytes::from(
                [NESTED_MARKER, &encoded].concat(),
            )))
        }
        Primitive::Plain(value) => Ok(value),
    }
}

pub(super) fn from_core(value: &Value) -> Primitive {
    nested_value(value).unwrap_or_else(|| Primitive::Plain(value.clone()))
}
