//! Payload validation with `garde`.

use std::ops::Deref;

use corriere_templates::MessageConverter;
use garde::{Report, Validate};
use serde::de::DeserializeOwned;

use super::from_delivery::payload;
use super::{FromDelivery, Invocation, ListenerError};

/// A payload that has passed [`garde`] validation, like a parameter with `@Valid` in Spring.
///
/// If validation fails, the handler is not called. The message is dead-lettered, with the
/// violations recorded as the failure cause.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Valid<T>(pub T);

impl<T> Deref for Valid<T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.0
    }
}

#[diagnostic::do_not_recommend]
impl<T: DeserializeOwned + Validate<Context: Default> + Send> FromDelivery for Valid<T> {
    const IS_PAYLOAD: bool = true;
    const CAN_ACKNOWLEDGE: bool = false;

    fn payload_type_id(converter: &dyn MessageConverter) -> Option<&str> {
        converter.type_id_of::<T>()
    }

    async fn from_delivery(invocation: &mut Invocation) -> Result<Self, ListenerError> {
        let value: T = payload(invocation)?;
        value
            .validate()
            .map_err(|report| ListenerError::dead_letter(describe(&report)))?;
        Ok(Self(value))
    }
}

/// Formats the validation errors as a single line, for use in a log entry.
fn describe(report: &Report) -> String {
    format!(
        "invalid payload: {}",
        report.to_string().trim_end().replace('\n', "; ")
    )
}
