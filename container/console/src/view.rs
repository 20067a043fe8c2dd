//! Decodes and redacts messages for operators. Every payload that the console shows passes through
//! this module.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use corriere_core::internal::MessageInternals;
use corriere_core::{Body, Message};
use corriere_templates::MessageConverter;
use serde_json::Value;
use tokio::time::{Instant, timeout_at};

use crate::matching::View;
use crate::redactor::{MASK, Redactor, bytes_of};

const PREVIEW_BYTES: usize = 200;
/// If several messages start with the same prefix, their previews omit the middle of that prefix.
/// This many bytes are kept at each end of the prefix, unless a field ends nearby.
const SHARED_BYTES: usize = 20;
/// The most that is kept at each end of a shared prefix in order to show whole fields.
const MAX_SHARED_BYTES: usize = 60;
/// The total time that one request may spend waiting for a schema registry.
const SCHEMA_TIMEOUT: Duration = Duration::from_secs(3);
/// The length of the Schema Registry's framing: a marker and the schema's id.
const FRAME_BYTES: usize = 5;

/// Presents the messages of one request.
pub(crate) struct Viewer<'a> {
    redactors: &'a [Redactor],
    converter: Option<Arc<dyn MessageConverter>>,
    deadline: Instant,
}

impl<'a> Viewer<'a> {
    pub(crate) fn new(
        redactors: &'a [Redactor],
        converter: Option<Arc<dyn MessageConverter>>,
    ) -> Self {
        Self {
            redactors,
            converter,
            deadline: Instant::now() + SCHEMA_TIMEOUT,
        }
    }

    /// Returns whether messages are shown exactly as they are stored, without decoding or
    /// redaction.
    pub(crate) fn is_verbatim(&self) -> bool {
        self.redactors.is_empty()
            && self
                .converter
                .as_ref()
                .is_none_or(|it| it.schemas().is_none())
    }

    pub(crate) async fn view(&self, message: &Message) -> Message {
        self.examine(message).await.shown
    }

    /// Like [`Self::view`], but the result can also be matched against conditions.
    pub(crate) async fn examine(&self, message: &Message) -> View {
        if self.is_verbatim() {
            return View::new(message.clone(), message.clone(), false);
        }

        let lacks_schema = !self.fetch_schema(message).await;
        let body = match self.decode(message) {
            Some(decoded) => decoded,
            // The undecodable body is masked, because a redactor that expects JSON would leave the
            // strings in it readable.
            None if !self.redactors.is_empty() && is_framed(message.body()) => Body::text(MASK),
            None => message.body().clone(),
        };
        // The view is a new message. A clone would be read-only, and would also keep the original's
        // wire encoding, which is not redacted.
        let mut view = Message::new(body);
        view.headers_mut().clone_from(message.headers());
        view.properties_mut_unchecked()
            .clone_from(message.properties());

        let unredacted = view.clone();
        for redactor in self.redactors {
            redactor.apply(&mut view);
        }
        View::new(view, unredacted, lacks_schema)
    }

    /// Returns `false` if `message` needs a schema that the registry does not deliver in time.
    async fn fetch_schema(&self, message: &Message) -> bool {
        match self
            .converter
            .as_ref()
            .and_then(|converter| converter.schemas())
        {
            Some(schemas) if is_framed(message.body()) => {
                matches!(
                    timeout_at(self.deadline, schemas.fetch(message)).await,
                    Ok(Ok(()))
                )
            }
            _ => true,
        }
    }

    /// Decodes a body that cannot be read without its schema, and returns it as JSON.
    fn decode(&self, message: &Message) -> Option<Body> {
        let converter = self.converter.as_ref()?;
        if converter.schemas().is_none() || !is_framed(message.body()) {
            return None;
        }
        let value: Value = converter.decode(message).ok()?;

        // Framed JSON is shown as it was written, because `Value` has rounded its large numbers.
        let payload = bytes_of(message.body())?
            .get(FRAME_BYTES..)
            .unwrap_or_default();
        if serde_json::from_slice::<Value>(payload).is_ok_and(|written| written == value) {
            return Some(Body::text(String::from_utf8_lossy(payload).into_owned()));
        }
        Some(Body::text(value.to_string()))
    }
}

/// Returns whether `body` begins with the marker of the Schema Registry's framing.
fn is_framed(body: &Body) -> bool {
    bytes_of(body).is_some_and(|bytes| bytes.starts_with(&[0]))
}

/// Returns a preview of each body, or `None` for a body that is neither text nor bytes.
///
/// A preview is the beginning of the body. If several bodies share a prefix, the middle of the
/// prefix is left out, so that their previews can be told apart.
pub(crate) fn previews(views: &[Message]) -> Vec<Option<String>> {
    let bodies = Vec::from_iter(views.iter().map(|view| bytes_of(view.body())));
    let mut sorted = Vec::from_iter(bodies.iter().flatten().copied());
    sorted.sort_unstable();
    sorted.dedup();

    let preview = |body: &[u8]| {
        // In sorted order, the body that shares the longest prefix with this body is one of its two
        // neighbours.
        let place = sorted.partition_point(|other| *other < body);
        let neighbours = sorted[..place]
            .last()
            .into_iter()
            .chain(sorted.get(place + 1));
        let shared = neighbours
            .map(|other| body.iter().zip(*other).take_while(|(a, b)| a == b).count())
            .max();
        match omitted_part(&body[..shared.unwrap_or(0)]) {
            Range { start, end } if start < end => {
                format!(
                    "{}…{}",
                    text(body, start),
                    text(&body[end..], PREVIEW_BYTES)
                )
            }
            _ => text(body, PREVIEW_BYTES),
        }
    };

    bodies.iter().map(|body| body.map(preview)).collect()
}

/// Returns the part of a shared prefix that a preview leaves out, which can be empty. It cuts after
/// commas if it can, because a cut inside `shop-420` could show another customer's name.
fn omitted_part(prefix: &[u8]) -> Range<usize> {
    let length = prefix.len();
    if length <= 2 * SHARED_BYTES {
        return 0..0;
    }
    let follows_comma = |index: &usize| prefix[..*index].ends_with(b",");
    let start = (SHARED_BYTES..=length.min(MAX_SHARED_BYTES)).find(follows_comma);
    let end = (length.saturating_sub(MAX_SHARED_BYTES)..=length).rfind(follows_comma);
    start.unwrap_or(SHARED_BYTES)..end.unwrap_or(length - SHARED_BYTES)
}

/// Returns the first `length` bytes as text. A multi-byte character that was cut in half at either
/// end is left out.
fn text(bytes: &[u8], length: usize) -> String {
    String::from_utf8_lossy(&bytes[..bytes.len().min(length)])
        .trim_matches(char::REPLACEMENT_CHARACTER)
        .to_owned()
}
