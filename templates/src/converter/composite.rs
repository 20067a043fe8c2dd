//! A converter that delegates to several other converters.

use std::sync::Arc;

use corriere_core::Message;

use super::{ConversionError, JsonConverter, MessageConverter, SchemaSource, TypeIds, Visit};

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

impl MessageConverter for CompositeConverter {
    fn to_message(&self, value: &dyn erased_serde::Serialize) -> Result<Message, ConversionError> {
        let mut first_error = None;
        for converter in &self.converters {
            match converter.to_message(value) {
                Ok(message) => return Ok(message),
                // A converter with schemas can fail because its registry is down, or because the
                // value violates its schema. Do not fall back to the next converter, which would
                // put a different format on the topic.
                Err(error) if converter.schemas().is_some() => return Err(error),
                Err(error) => first_error = first_error.or(Some(error)),
            }
        }

        Err(first_error.unwrap_or_else(|| ConversionError::write(NO_CONVERTERS)))
    }

    fn read(&self, message: &Message, visit: Visit<'_>) -> Result<(), ConversionError> {
        if let Some(converter) = self
            .converters
            .iter()
            .find(|converter| converter.matches_content_type(message))
        {
            return converter.read(message, visit);
        }

        let mut errors = Vec::new();
        for converter in &self.converters {
            match converter.read(message, visit) {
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
