//! Encodes and decodes message bodies.

use bytes::Bytes;
use corriere_core::Body;
use corriere_core::message::{BytesBody, MapBody, ObjectBody, StreamBody};

use super::inflate::Inflater;
use super::{ConversionError, ConversionLimits, copy_if_small, value};
use crate::codec::error::{DecodeError, EncodeError};
use crate::codec::format::WireFormat;
use crate::codec::loose::{Field, Reader, Writer};
use crate::codec::primitive::{Primitive, PrimitiveLimits, PrimitiveMap, write_map};
use crate::codec::structures::{Message, MessageKind};

/// Decodes the body of a wire message.
pub(super) fn read(message: &Message, limits: ConversionLimits) -> Result<Body, ConversionError> {
    let inflated = if message.compressed {
        inflate(message, limits)?
    } else {
        None
    };
    let content = inflated.as_ref().or(message.content.as_ref());
    match message.kind {
        MessageKind::Plain => match content.map_or(0, Bytes::len) {
            // Artemis sends empty content instead of none.
            0 => Ok(Body::Empty),
            length => Err(ConversionError::UnexpectedBody { length }),
        },
        MessageKind::Text => content
            .map_or(Ok(Body::Text(None)), read_text)
            .map_err(ConversionError::Body),
        MessageKind::Bytes => Ok(Body::Bytes(
            content.map_or_else(BytesBody::default, |content| {
                BytesBody::new(copy_if_small(content))
            }),
        )),
        MessageKind::Object => Ok(Body::Object(
            content.map_or_else(ObjectBody::default, |content| {
                ObjectBody::new(copy_if_small(content))
            }),
        )),
        MessageKind::Map => read_map(content, limits).map(Body::Map),
        MessageKind::Stream => read_stream(content, limits).map(Body::Stream),
        MessageKind::Blob => Err(ConversionError::Blob),
    }
}

pub(super) fn kind(body: &Body) -> MessageKind {
    match body {
        Body::Empty => MessageKind::Plain,
        Body::Text(_) => MessageKind::Text,
        Body::Bytes(_) => MessageKind::Bytes,
        Body::Object(_) => MessageKind::Object,
        Body::Map(_) => MessageKind::Map,
        Body::Stream(_) => MessageKind::Stream,
    }
}

/// Writes the `content` field of a message.
pub(super) fn write(body: &Body, writer: &mut Writer<'_>) -> Result<(), EncodeError> {
    match body {
        Body::Text(Some(text)) => writer.byte_array(|writer| writer.long_text(text)),
        Body::Bytes(body) => non_empty(body.as_bytes()).write(writer),
        Body::Object(body) => non_empty(body.as_bytes()).write(writer),
        Body::Map(body) if !body.is_empty() => {
            let entries = body
                .iter()
                .map(|(name, entry)| (name, value::from_core(entry)));
            writer.byte_array(|writer| write_map(body.len(), entries, writer))
        }
        Body::Stream(body) => {
            non_empty(&Primitive::encode_all(body.iter().map(value::from_core))?).write(writer)
        }
        Body::Empty | Body::Text(None) | Body::Map(_) => {
            writer.null();
            Ok(())
        }
    }
}

/// Decompresses the message's body. Returns `None` if there is nothing to decompress.
fn inflate(message: &Message, limits: ConversionLimits) -> Result<Option<Bytes>, ConversionError> {
    match Inflater::new(message, limits)? {
        Some(mut inflater) => inflater.step(usize::MAX),
        None => Ok(None),
    }
}

fn read_text(content: &Bytes) -> Result<Body, DecodeError> {
    if content.is_empty() {
        return Ok(Body::Text(None));
    }
    let mut reader = Reader::new(content, WireFormat::default());
    let body = match reader.nullable_length(1)? {
        Some(length) => match reader.text(length) {
            Ok(text) => Body::Text(Some(text)),
            // ActiveMQ stores the text of a STOMP or C++ client unconverted, in any encoding.
            Err(_) => Body::bytes(content[size_of::<i32>()..][..length].to_vec()),
        },
        None => Body::Text(None),
    };
    reader.finish()?;
    Ok(body)
}

fn read_map(content: Option<&Bytes>, limits: ConversionLimits) -> Result<MapBody, ConversionError> {
    let mut body = MapBody::new();
    let Some(content) = content.filter(|content| !content.is_empty()) else {
        return Ok(body);
    };
    let map = PrimitiveMap::decode(content, PrimitiveLimits::with_memory(limits.memory));
    for (name, entry) in map.map_err(ConversionError::Body)?.unwrap_or_default().0 {
        body.set_unchecked(
            name,
            value::to_core(entry).map_err(ConversionError::WriteBody)?,
        );
    }
    Ok(body)
}

fn read_stream(
    content: Option<&Bytes>,
    limits: ConversionLimits,
) -> Result<StreamBody, ConversionError> {
    let mut body = StreamBody::new();
    let Some(content) = content else {
        return Ok(body);
    };
    let items = Primitive::decode_all(content, PrimitiveLimits::with_memory(limits.memory));
    for item in items.map_err(ConversionError::Body)? {
        body.push(value::to_core(item).map_err(ConversionError::WriteBody)?);
    }
    Ok(body)
}

fn non_empty(bytes: &Bytes) -> Option<Bytes> {
    Some(bytes.clone()).filter(|bytes| !bytes.is_empty())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_body_may_be_standard_utf8() {
        let text = read_text(&Bytes::from_static(b"\0\0\0\x04\xf0\x9f\x98\x80")).unwrap();
        assert_eq!(text, Body::text("😀"));
        read_text(&Bytes::from_static(b"\0\0\0\x03\xf0\x9f\x98\x80")).unwrap_err();
    }
}
