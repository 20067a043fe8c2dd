//! A converter that delegates to several other converters.

use std::sync::Arc;

use corriere_core::Message;

use super::dispatch::dispatched_methods;
use super::lossless::is_refusal;
use super::{ConversionError, JsonConverter, MessageConverter, SchemaSource, TypeIds};

/// A converter that delegates each message to one of several converters.
///
/// For an incoming message, it uses the first converter that
/// [matches the message's content type](MessageConverter::matches_content_type). If none matches,
/// it tries all converters in order. For an outgoing value, it uses the first converter that can
/// serialise the value.
#[derive(Clone, Debug)]
pub struct CompositeConverter {
    converters: Vec<Arc<dyn MessageConverter>>,
}

impl CompositeConverter {
    /// Creates a converter that delegates to `converters`, in order of preference.
    #[must_use]
    pub fn new(converters: Vec<Arc<dyn MessageConverter>>) -> Self {
        Self { converters }
    }
}

impl Default for CompositeConverter {
    /// Creates a composite converter that supports JSON, plus XML and MessagePack if the `xml` and
    /// `msgpack` features are enabled.
    fn default() -> Self {
        Self::new(vec![
            Arc::new(JsonConverter::new()),
            #[cfg(feature = "xml")]
            Arc::new(super::XmlConverter),
            #[cfg(feature = "msgpack")]
            Arc::new(super::MessagePackConverter),
        ])
    }
}

const NO_CONVERTERS: &str = "the composite converter has no converters";

impl CompositeConverter {
    #[cfg(feature = "protobuf")]
    pub(super) fn first(&self) -> Option<&dyn MessageConverter> {
        self.converters.first().map(Arc::as_ref)
    }

    /// Returns the message from the first converter for which `write` succeeds.
    pub(super) fn write_with(
        &self,
        write: &dyn Fn(&dyn MessageConverter) -> Result<Message, ConversionError>,
    ) -> Result<Message, ConversionError> {
        let mut first_error = None;
        for converter in &self.converters {
            match write(&**converter) {
                Ok(message) => return Ok(message),
                // A converter with schemas can fail because its registry is down, or because the
                // value violates its schema. Do not fall back to the next converter, which would
                // put a different format on the topic.
                Err(error) if converter.schemas().is_some() => return Err(error),
                // Nor may one odd value, such as NaN, change the format that readers get.
                Err(error) if is_refusal(&error) => return Err(error),
                Err(error) => first_error = first_error.or(Some(error)),
            }
        }

        Err(first_error.unwrap_or_else(|| ConversionError::write(NO_CONVERTERS)))
    }

    /// Calls `read` with the converter for `message`, or else with each one until it succeeds.
    pub(super) fn read_with(
        &self,
        message: &Message,
        read: &mut dyn FnMut(&dyn MessageConverter) -> Result<(), ConversionError>,
    ) -> Result<(), ConversionError> {
        if let Some(converter) = self
            .converters
            .iter()
            .find(|converter| converter.matches_content_type(message))
        {
            return read(&**converter);
        }

        let mut errors = Vec::new();
        for converter in &self.converters {
            match read(&**converter) {
                Err(error @ (ConversionError::Body { .. } | ConversionError::Read { .. })) => {
                    errors.push(error);
                }
                // A later converter must not accept a message whose type id was rejected.
                result => return result,
            }
        }

        // The most useful error comes from the first converter that supports the body type.
        let error = errors
            .into_iter()
            .min_by_key(|error| matches!(error, ConversionError::Body { .. }));
        Err(error.unwrap_or_else(|| ConversionError::read(message, NO_CONVERTERS)))
    }
}

impl MessageConverter for CompositeConverter {
    dispatched_methods!();

    fn matches_content_type(&self, message: &Message) -> bool {
        self.converters
            .iter()
            .any(|converter| converter.matches_content_type(message))
    }

    fn adapt_reply(&self, request: &Message, reply: &mut Message) {
        for converter in &self.converters {
            converter.adapt_reply(request, reply);
        }
    }

    fn failure_reply(&self, request: &Message, reason: &str, is_invalid: bool) -> Option<Message> {
        // Use only a converter that matches the request's content type. The sender would mistake a
        // failure reply in any other format for a result.
        let converter = self
            .converters
            .iter()
            .find(|converter| converter.matches_content_type(request))?;
        converter.failure_reply(request, reason, is_invalid)
    }

    fn type_ids(&self) -> Option<&TypeIds> {
        self.converters
            .iter()
            .find_map(|converter| converter.type_ids())
    }

    fn schemas(&self) -> Option<&dyn SchemaSource> {
        self.converters
            .iter()
            .find_map(|converter| converter.schemas())
    }
}
