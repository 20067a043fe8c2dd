//! Hides the secrets in messages from the console's users.

use std::fmt;
use std::sync::Arc;

use corriere_core::internal::{MessageInternals, PropertiesInternals};
use corriere_core::{Body, Message};
use serde::Deserialize;
use serde_json::Deserializer;
use serde_json::value::RawValue;

pub(crate) const MASK: &str = "[redacted]";

/// A bean that hides sensitive data from the console's users.
///
/// A redactor changes what the console shows of each message, download and saga state. The stored
/// message does not change, and a retry uses the stored message.
///
/// Error texts are not redacted.
///
/// ```
/// // Needs Corriere's `console` feature.
/// use corriere::Application;
/// use corriere::console::Redactor;
///
/// let builder =
///     Application::without_config().bean(Redactor::fields(["password", "iban"]));
/// ```
#[derive(Clone)]
pub struct Redactor(Arc<dyn Fn(&mut Message) + Send + Sync>);

impl Redactor {
    /// Creates a redactor that calls `redact` with a writable copy of each message.
    ///
    /// A saga's state is passed as a text message. An Avro message is passed as JSON text. If an
    /// Avro message cannot be decoded, its whole body is masked before `redact` is called.
    pub fn new(redact: impl Fn(&mut Message) + Send + Sync + 'static) -> Self {
        Self(Arc::new(redact))
    }

    /// Creates a redactor that masks the properties and JSON fields that have one of `names`.
    ///
    /// The comparison of names ignores the case of ASCII letters only, so `iban` matches `IBAN`,
    /// but `clé` does not match `CLÉ`.
    ///
    /// JSON fields are masked at any depth. The redactor cannot find fields in a body that is not
    /// JSON, so it masks such a body completely.
    pub fn fields(names: impl IntoIterator<Item = impl Into<String>>) -> Self {
        let names: Vec<String> = names.into_iter().map(Into::into).collect();
        Self::new(move |message| {
            let properties = message.properties().clone();
            for (name, _) in properties
                .iter()
                .filter(|(name, _)| is_listed(&names, name))
            {
                message
                    .properties_mut_unchecked()
                    .set_unchecked(name, MASK.into());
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
    let json = text_of(body).unwrap_or_default();
    match mask_fields(names, json) {
        Ok(masked) if masked == json => {}
        Ok(masked) => *body = Body::text(masked),
        Err(_) => *body = Body::text(MASK),
    }
}

/// Masks the fields of `json` that have one of `names`. The rest is copied as text, because
/// `serde_json::Value` would round large numbers and overlook a field that is repeated.
fn mask_fields(names: &[String], json: &str) -> serde_json::Result<String> {
    serde_json::from_str::<&RawValue>(json)?;

    let mut masked = String::new();
    let mut copied = 0;
    let mut rest = json;
    while let Some(quote) = rest.find('"') {
        let (string, after_string) = split_first_value(&rest[quote..])?;
        rest = after_string;

        if let Some(value) = rest.trim_start().strip_prefix(':').map(str::trim_start)
            && is_listed(names, &serde_json::from_str::<String>(string)?)
        {
            masked.extend([&json[copied..json.len() - value.len()], "\"", MASK, "\""]);
            (_, rest) = split_first_value(value)?;
            copied = json.len() - rest.len();
        }
    }
    Ok(masked + &json[copied..])
}

/// Splits `text` after the JSON value with which it begins.
fn split_first_value(text: &str) -> serde_json::Result<(&str, &str)> {
    let value = <&RawValue>::deserialize(&mut Deserializer::from_str(text))?;
    Ok(text.split_at(value.get().len()))
}

pub(crate) fn text_of(body: &Body) -> Option<&str> {
    str::from_utf8(bytes_of(body)?).ok()
}

pub(crate) fn bytes_of(body: &Body) -> Option<&[u8]> {
    match body {
        Body::Text(Some(text)) => Some(text.as_bytes()),
        Body::Bytes(bytes) => Some(bytes.as_bytes()),
        _ => None,
    }
}
