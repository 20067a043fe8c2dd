//! Placeholder for a message converter bean that has not been created yet.

use corriere_core::Message;
use corriere_templates::converter::Visit;
use corriere_templates::{ConversionError, MessageConverter, erased_serde};
use thiserror::Error;

/// A placeholder converter whose conversions always fail. It is replaced by the real converter bean
/// at startup.
#[derive(Debug)]
pub(super) struct ConverterStub {
    pub(super) name: String,
}

#[derive(Debug, Error)]
#[error("message converter `{name}` is not available until the application starts")]
struct NotCreated {
    name: String,
}

impl MessageConverter for ConverterStub {
    fn to_message(&self, _value: &dyn erased_serde::Serialize) -> Result<Message, ConversionError> {
        Err(ConversionError::write(NotCreated {
            name: self.name.clone(),
        }))
    }

    fn read(&self, message: &Message, _visit: Visit<'_>) -> Result<(), ConversionError> {
        Err(ConversionError::read(
            message,
            NotCreated {
                name: self.name.clone(),
            },
        ))
    }
}
