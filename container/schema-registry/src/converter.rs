//! Gives the converter the schema and the framing of each message, in the
//! Schema Registry's wire format.

use std::fmt;
use std::sync::Arc;

use bytes::Bytes;
use corriere_core::{Body, Message};
use corriere_templates::ConversionError;
use corriere_templates::converter::avro::{Incoming, Outgoing, Registry, unreadable};
use corriere_templates::converter::{SchemaFetch, SchemaSource};

use crate::cache::{Cache, Key};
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
        match self.cache.get(Key::new(frame.schema_id, message)) {
            Ok(format) => Ok((frame, format)),
            Err(Failure::Refused(reason)) => Err(unreadable(message, frame.schema_id, &reason)),
            Err(Failure::Unreachable(reason) | Failure::Denied(reason)) => {
                Err(ConversionError::unavailable(reason))
            }
        }
    }
}

impl Registry for RegistryConverter {
    fn outgoing(&self, type_name: Option<&str>) -> Result<Outgoing<'_>, ConversionError> {
        let writer = self.writers.of_type(type_name)?;
        if self.is_test {
            return Ok(Outgoing::Json(
                writer.file.as_ref().map(|file| &*file.schema),
            ));
        }

        let Some((id, schema)) = writer.version.get() else {
            return Err(ConversionError::unavailable(
                self.writers.outage().unwrap_or_default(),
            ));
        };
        Ok(Outgoing::Avro(frame::header(*id), schema))
    }

    fn incoming<'a>(&self, message: &'a Message) -> Result<Incoming<'a>, ConversionError> {
        if matches!(message.body(), Body::Empty) || (self.is_test && Frame::of(message).is_none()) {
            return Ok(Incoming::Json(None));
        }

        match self.unframe(message)? {
            (frame, Format::Avro(schema)) => {
                Ok(Incoming::Avro(frame.schema_id, schema, frame.payload))
            }
            (frame, Format::Json) => {
                // Clone the message to keep its headers, so that a conversion error can identify
                // the message.
                let mut plain = message.clone();
                plain.clear_body();
                *plain.body_mut()? = Body::bytes(frame.payload.to_vec());
                Ok(Incoming::Json(Some(Box::new(plain))))
            }
            (frame, Format::Protobuf) => Err(unreadable(
                message,
                frame.schema_id,
                &"it is Protobuf, which needs a `Proto<T>`",
            )),
        }
    }

    fn is_framed(&self, message: &Message) -> bool {
        Frame::of(message).is_some()
    }
}

impl SchemaSource for RegistryConverter {
    fn fetch<'a>(&'a self, message: &'a Message) -> SchemaFetch<'a> {
        Box::pin(async move {
            let Some(frame) = Frame::of(message) else {
                return Ok(());
            };
            match self.cache.fetch(&Key::new(frame.schema_id, message)).await {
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
                    frame.schema_id,
                    &"the indexes of the message type are invalid",
                )),
            },
            (frame, Format::Avro(_) | Format::Json) => {
                Err(unreadable(message, frame.schema_id, &"it is not Protobuf"))
            }
        }
    }
}

impl fmt::Debug for RegistryConverter {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RegistryConverter").finish_non_exhaustive()
    }
}
