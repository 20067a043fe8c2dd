//! Keeps the secrets in messages from the console's users.

use std::fmt;
use std::sync::Arc;

use corriere_core::internal::{MessageInternals, PropertiesInternals};
use corriere_core::{Body, Message};
use serde_json::Value;

pub(crate) const MASK: &str = "[redacted]";

/// A bean that changes what the console shows of each message, download and saga state. The stored message stays as it is,
/// and a retry uses that. The texts of errors are not redacted.
///
/// ```
/// // Needs Corriere's `console` feature.
/// use corriere::Application;
/// use corriere::console::Redactor;
///
/// let builder = Application::without_config().bean(Redactor::fields(["password", "iban"]));
/// ```
#[derive(Clone)]
pub struct Redactor(Arc<dyn Fn(&mut Message) + Send + Sync>);

impl Redactor {
    /// Creates a redactor that calls `redact` with a writable copy of each message. A saga's state is a text message. An Avro
    /// message is passed as JSON text; if it cannot be decoded, its whole body is masked beforehand.
    pub fn new(redact: impl Fn(&mut Message) + Send + Sync + 'static) -> Self {
        Self(Arc::new(redact))
    }

    /// Creates a redactor that masks the properties, and the JSON fields at any depth, that have one of `names` in any
    /// case. It masks the whole of a body that is not JSON, because it cannot find the fields there.
    pub fn fields(names: impl IntoIterator<Item = impl Into<String>>) -> Self {
        let names: Vec<String> = names.into_iter().map(Into::into).collect();
        Self::new(move |message| {
            let properties = message.properties().clone();
            for (name, _) in properties.iter().filter(|(name, _)| is_listed(&names, name)) {
                message.properties_mut_unchecked().set_unchecked(name, MASK.into());
            }
            mask_body(&names, message.body_mut().expect("the copy is writable"));
        })
    }

    pub(crate) fn apply(&self, view: &mut Message) {
        self.0(view);
    }
}

impl fmt::Debug for Redactor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Redactor").finish_non_exhaustive()
    }
}

fn is_listed(names: &[String], name: &str) -> bool {
    names.iter().any(|listed| listed.eq_ignore_ascii_case(name))
}

fn mask_body(names: &[String], body: &mut Body) {
    if matches!(body, Body::Empty) {
        return;
    }
    let Some(Ok(mut value)) = bytes_of(body).map(serde_json::from_slice::<Value>) else {
        *body = Body::text(MASK);
        return;
    };
    if mask_fields(names, &mut value) {
        *body = Body::text(value.to_string());
    }
}

/// Masks the fields of `value` that have one of `names`, and returns whether there were any. The JSON parser has limited the
/// depth of the recursion.
fn mask_fields(names: &[String], value: &mut Value) -> bool {
    let mut has_masked = false;
    match value {
        Value::Object(fields) => {
            for (name, field) in fields {
                if is_listed(names, name) {
                    *field = MASK.into();
                    has_masked = true;
                } else {
                    has_masked |= mask_fields(names, field);
                }
            }
        }
        Value::Array(items) => {
            for item in items {
                has_masked |= mask_fields(names, item);
            }
        }
        _ => {}
    }
    has_masked
}

pub(crate) fn bytes_of(body: &Body) -> Option<&[u8]> {
    match body {
        Body::Text(Some(text)) => Some(text.as_bytes()),
        Body::Bytes(bytes) => Some(bytes.as_bytes()),
        _ => None,
    }
}
