//! Converts between values and messages in the Schema Registry's wire format.

use std::fmt;
use std::sync::Arc;

use bytes::Bytes;
use corriere_core::{Body, Message};
use corriere_templates::converter::{SchemaFetch, SchemaSource, Visit, serialized_name};
use corriere_templates::{ConversionError, JsonConverter, MessageConverter, erased_serde};

use crate::cache::Cache;
use crate::client::{Failure, Format};
use crate::frame::{self, Frame};
use crate::writers::Writers;

const FRAMED_BODY: &str =
    "the framing of the Schema Registry, which is a zero byte and a schema id";

pub(crate) struct RegistryConverter {
    pub(crate) cache: Arc<Cache>,
    pub(crate) writers: Arc<Writers>,
    /// Whether the application runs under the test kit.
    ///
    /// A test must not register schemas, and its helpers send and expect plain JSON. In a test, the
    /// converter therefore checks a value against its schema file, and then writes JSON.
    pub(crate) is_test: bool,
}

impl RegistryConverter {
    fn unframe<'a>(&self, message: &'a Message) -> Result<(Frame<'a>, Format), ConversionError> {
        let frame = Frame::of(message)
            .ok_or_else(|| ConversionError::unexpected_body(message, FRAMED_BODY))?;
        match self.cache.get(frame.schema_id) {
            Ok(format) => Ok((frame, format)),
            Err(Failure::Refused(reason)) => Err(unreadable(message, &frame, reason)),
            Err(Failure::Unreachable(reason) | Failure::Denied(reason)) => {
                Err(ConversionError::unavailable(reason))
            }
        }
    }
}

impl MessageConverter for RegistryConverter {
    fn to_message(&self, value: &dyn erased_serde::Serialize) -> Result<Message, ConversionError> {
        let json = serde_json::to_value(value).map_err(ConversionError::write)?;
        let name = serialized_name(value);
        if json.is_null() && name.is_none() {
            // A tombstone has no schema.
            return Ok(Message::new(Body::Empty));
        }

        let writer = self.writers.of_type(name)?;
        if self.is_test {
            if let Some(file) = &writer.file {
                file.schema
                    .write(&json, &mut Vec::new())
                    .map_err(ConversionError::write)?;
            }
            return JsonConverter::new().to_message(value);
        }

        let Some((id, schema)) = writer.version.get() else {
            return Err(ConversionError::unavailable(
                self.writers.outage().unwrap_or_default(),
            ));
        };
        let mut body = frame::header(*id);
        schema
            .write(&json, &mut body)
            .map_err(ConversionError::write)?;
        Ok(Message::from_bytes(body))
    }

    fn read(&self, message: &Message, visit: Visit<'_>) -> Result<(), ConversionError> {
        if matches!(message.body(), Body::Empty) || (self.is_test && Frame::of(message).is_none()) {
            return JsonConverter::new().read(message, visit);
        }

        match self.unframe(message)? {
            (frame, Format::Avro(schema)) => schema
                .read(frame.payload, visit)
                .map_err(|(path, reason)| unreadable(message, &frame, reason).at(path)),
            (frame, Format::Json) => {
                // Clone the message to keep its headers, so that a conversion error can identify
                // the message.
                let mut plain = message.clone();
                plain.clear_body();
                *plain.body_mut()? = Body::bytes(frame.payload.to_vec());
                JsonConverter::new().read(&plain, visit)
            }
            (frame, Format::Protobuf) => Err(unreadable(
                message,
                &frame,
                "it is Protobuf, which needs a `Proto<T>`",
            )),
        }
    }

    fn matches_content_type(&self, message: &Message) -> bool {
        Frame::of(message).is_some()
    }

    fn schemas(&self) -> Option<&dyn SchemaSource> {
        Some(self)
    }
}

impl SchemaSource for RegistryConverter {
    fn fetch<'a>(&'a self, message: &'a Message) -> SchemaFetch<'a> {
        Box::pin(async move {
            let Some(frame) = Frame::of(message) else {
                return Ok(());
            };
            match self.cache.fetch(frame.schema_id).await {
                Ok(_) | Err(Failure::Refused(_)) => Ok(()),
                Err(Failure::Unreachable(reason) | Failure::Denied(reason)) => {
                    Err(ConversionError::unavailable(reason))
                }
            }
        })
    }

    fn check_writable(&self) -> Result<(), ConversionError> {
        match self.writers.outage() {
            Some(reason) => Err(ConversionError::unavailable(reason)),
            None => Ok(()),
        }
    }

    fn protobuf_body(&self, message: &Message) -> Result<Bytes, ConversionError> {
        if self.is_test
            && Frame::of(message).is_none()
            && let Body::Bytes(body) = message.body()
        {
            return Ok(body.as_bytes().clone());
        }

        match self.unframe(message)? {
            (frame, Format::Protobuf) => match frame::skip_message_indexes(frame.payload) {
                Some(body) => Ok(Bytes::copy_from_slice(body)),
                None => Err(unreadable(
                    message,
                    &frame,
                    "the indexes of the message type are invalid",
                )),
            },
            (frame, Format::Avro(_) | Format::Json) => {
                Err(unreadable(message, &frame, "it is not Protobuf"))
            }
        }
    }
}

impl fmt::Debug for RegistryConverter {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RegistryConverter").finish_non_exhaustive()
    }
}

fn unreadable(message: &Message, frame: &Frame<'_>, reason: impl fmt::Display) -> ConversionError {
    ConversionError::read(message, format!("schema {}: {reason}", frame.schema_id))
}
