//! The tagged values used in message properties, map bodies and stream bodies.

mod read;
mod write;

pub(crate) use write::write_map;

use std::borrow::Borrow;
use std::sync::Arc;

use bytes::Bytes;
use corriere_core::Value;

use crate::codec::error::{DecodeError, EncodeError};

/// An OpenWire primitive: a core [`Value`], a map or a list.
///
/// ```
/// # use corriere_core::Value;
/// # use corriere_activemq::primitive::Primitive;
/// assert_eq!(Primitive::from(12), Primitive::Plain(Value::Int(12)));
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Primitive {
    /// A scalar, string or byte array (tags 0 to 10, or 13 for a long string).
    Plain(Value),
    /// A nested map (tag 11).
    Map(PrimitiveMap),
    /// A nested list (tag 12).
    List(Vec<Primitive>),
}

impl<T: Into<Value>> From<T> for Primitive {
    fn from(value: T) -> Self {
        Self::Plain(value.into())
    }
}

/// Named values in wire order. If a name occurs more than once, the last entry wins.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PrimitiveMap(pub Vec<(Arc<str>, Primitive)>);

/// Limits for decoding untrusted values. Regardless of these limits, decoding fails if a length
/// prefix exceeds the remaining input.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PrimitiveLimits {
    /// Maximum number of entries per map.
    pub entries: usize,
    /// Maximum length of a name, string or byte array, in bytes.
    pub bytes: usize,
    /// Maximum nesting depth of maps and lists. The outermost map or list counts as one level.
    pub depth: usize,
    /// Maximum total size of the decoded values in bytes, including per-value overhead.
    pub memory: usize,
}

impl PrimitiveLimits {
    /// ActiveMQ's maximum nesting depth.
    pub const MAXIMUM_DEPTH: usize = 127;

    /// Creates limits that restrict only total memory and nesting depth.
    #[must_use]
    pub fn with_memory(memory: usize) -> Self {
        Self {
            entries: usize::MAX,
            bytes: usize::MAX,
            depth: Self::MAXIMUM_DEPTH,
            memory,
        }
    }
}

impl PrimitiveMap {
    /// Decodes all of `bytes` as a map. Returns `None` for a null map.
    ///
    /// # Errors
    /// Fails if the input is malformed or exceeds `limits`.
    pub fn decode(bytes: &Bytes, limits: PrimitiveLimits) -> Result<Option<Self>, DecodeError> {
        read::map(bytes, limits)
    }

    /// Encodes the map.
    ///
    /// # Errors
    /// Fails if a name or value is too long, or if the nesting is too deep.
    pub fn encode(&self) -> Result<Bytes, EncodeError> {
        write::map(self.0.len(), self.iter())
    }

    fn iter(&self) -> impl Iterator<Item = (&str, &Primitive)> {
        self.0.iter().map(|(name, value)| (&**name, value))
    }

    /// Returns the value for `name`. If the name occurs more than once, returns the last value.
    #[must_use]
    pub fn get(&self, name: &str) -> Option<&Primitive> {
        self.0
            .iter()
            .rev()
            .find(|(key, _)| &**key == name)
            .map(|(_, value)| value)
    }

    /// Appends an entry.
    pub fn push(&mut self, name: &str, value: impl Into<Primitive>) {
        self.0.push((name.into(), value.into()));
    }
}

impl Primitive {
    /// Decodes `bytes` as a sequence of values, which is the body format of a `StreamMessage`.
    ///
    /// # Errors
    /// Fails if the input is malformed or exceeds `limits`.
    pub fn decode_all(bytes: &Bytes, limits: PrimitiveLimits) -> Result<Vec<Self>, DecodeError> {
        read::all(bytes, limits)
    }

    /// Encodes a sequence of values.
    ///
    /// # Errors
    /// See [`PrimitiveMap::encode`].
    pub fn encode_all(
        values: impl IntoIterator<Item = impl Borrow<Self>>,
    ) -> Result<Bytes, EncodeError> {
        write::all(values)
    }
}

#[cfg(test)]
mod tests;
