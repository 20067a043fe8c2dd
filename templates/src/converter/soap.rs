//! The converter for SOAP over JMS.

use std::borrow::Cow;
use std::fmt::Display;

use corriere_core::internal::{MessageInternals, PropertiesInternals};
use corriere_core::soap::{Envelope, Fault, FaultCode, Version};
use corriere_core::xml::{Element, MAX_BYTES};
use corriere_core::{Body, Message, Properties, Value};
use serde::Serialize;

use super::dispatch::dispatched_methods;
use super::format::{Format, Target};
use super::read_value::read_null;
use super::xml::{self, Document, xml_text};
use super::{ConversionError, MessageConverter};

// The properties of the W3C recommendation "SOAP over Java Message Service 1.0".
const BINDING_VERSION: &str = "SOAPJMS_bindingVersion";
const CONTENT_TYPE: &str = "SOAPJMS_contentType";
const CONTENT_ENCODING: &str = "SOAPJMS_contentEncoding";
const REQUEST_URI: &str = "SOAPJMS_requestURI";
const IS_FAULT: &str = "SOAPJMS_isFault";

/// Converts a struct or an enum to and from the element in the body of a SOAP envelope.
///
/// The converter reads SOAP 1.1 and 1.2 from text and bytes messages. It writes bytes messages with
/// the W3C `SOAPJMS_*` properties. The element must have the serde name of the struct, or of one of
/// the enum's variants.
///
/// A listener's reply has the same SOAP version and message type (text or bytes) as the request. If
/// the listener gives up on the request, it replies with a SOAP fault. Reading a fault returns an
/// error that contains the fault's code and reason.
///
/// ```
/// // Needs Corriere's `xml` feature, and the crate `serde` with `derive`.
/// use corriere::templates::{MessageConverter, SoapConverter};
///
/// #[derive(Debug, PartialEq, serde::Serialize, serde::Deserialize)]
/// struct GetQuote {
///     item: String,
/// }
///
/// fn main() -> Result<(), corriere::templates::ConversionError> {
///     let converter: &dyn MessageConverter = &SoapConverter::SOAP_12;
///     let request = GetQuote { item: "tea".into() };
///     assert_eq!(
///         converter.decode::<GetQuote>(&converter.encode(&request)?)?,
///         request
///     );
///     Ok(())
/// }
/// ```
#[derive(Clone, Copy, Debug)]
pub struct SoapConverter(Version);

impl SoapConverter {
    /// The converter `"soap"`, which writes requests in SOAP 1.1.
    pub const SOAP_11: Self = Self(Version::V11);
    /// The converter `"soap12"`, which writes requests in SOAP 1.2.
    pub const SOAP_12: Self = Self(Version::V12);

    fn request(self, payload: &str) -> Result<Message, ConversionError> {
        let envelope = self.0.envelope("", payload);
        if envelope.len() > MAX_BYTES {
            return Err(ConversionError::write(too_large().reason));
        }
        let mut message = Message::from_bytes(envelope);
        set_binding(&mut message, self.0);
        Ok(message)
    }

    /// Returns the payload of a message that this converter has written.
    fn own_payload(self, message: &Message) -> Option<&str> {
        let empty = self.0.envelope("", "\0");
        let (start, end) = empty.split_once('\0')?;
        str::from_utf8(content(message)?)
            .ok()?
            .strip_prefix(start)?
            .strip_suffix(end)
    }
}

impl Format for SoapConverter {
    fn write<T: Serialize + ?Sized>(&self, value: &T) -> Result<Message, ConversionError> {
        let payload = xml::to_string(value).map_err(ConversionError::write)?;
        let mut message = self.request(&payload)?;
        message.set_property(xml::MARKED, true)?;
        Ok(message)
    }

    fn parse(&self, message: &Message, target: &mut impl Target) -> Result<(), ConversionError> {
        read_payload(message, &mut |payload| match payload {
            Some((document, ancestors)) => document
                .fill(message, &ancestors, target)
                .map_err(|error| ConversionError::read(message, error)),
            None => read_null(message, target),
        })
    }
}

impl MessageConverter for SoapConverter {
    dispatched_methods!();

    fn matches_content_type(&self, message: &Message) -> bool {
        text_property(message, CONTENT_TYPE).is_some()
            || text_property(message, Properties::CONTENT_TYPE)
                .is_some_and(|it| it.starts_with("application/soap+xml"))
    }

    fn adapt_reply(&self, request: &Message, reply: &mut Message) {
        let Some(payload) = self.own_payload(reply) else {
            return;
        };
        let version = inspect(request).map_or(self.0, |(version, _)| version);
        let mut adapted = reply_to(request, version, version.envelope("", payload));

        *adapted.headers_mut() = reply.headers().clone();
        for (name, value) in reply.properties().iter() {
            if adapted.properties().get(name).is_none() {
                adapted
                    .properties_mut_unchecked()
                    .set_unchecked(name, value.clone());
            }
        }

        *reply = adapted;
    }

    fn failure_reply(&self, request: &Message, reason: &str, is_invalid: bool) -> Option<Message> {
        // If the envelope itself is invalid, report that fault instead of `reason`. Its fault code
        // is more precise, and its description reveals nothing about the handler.
        let (version, defect) = inspect(request).unwrap_or_else(|fault| (self.0, Some(fault)));
        let code = if is_invalid {
            FaultCode::Sender
        } else {
            FaultCode::Receiver
        };
        let fault = defect.unwrap_or_else(|| Fault::new(code, reason));

        let mut reply = reply_to(request, version, version.fault(&fault));
        reply
            .properties_mut_unchecked()
            .set_unchecked(IS_FAULT, Value::Boolean(true));
        Some(reply)
    }
}

fn content(message: &Message) -> Option<&[u8]> {
    match message.body() {
        Body::Text(Some(text)) => Some(text.as_bytes()),
        Body::Bytes(body) => Some(&body.as_bytes()[..]),
        _ => None,
    }
}

fn text_property<'a>(message: &'a Message, name: &str) -> Option<&'a str> {
    message.properties().get(name)?.as_str()
}

fn invalid(reason: impl Display) -> Fault {
    Fault::new(FaultCode::Sender, reason)
}

fn too_large() -> Fault {
    invalid(format_args!(
        "the envelope exceeds the limit of {MAX_BYTES} bytes"
    ))
}

/// A document, with the indexes of its body and its envelope.
type Payload<'a> = (&'a Document<'a>, [usize; 2]);

/// Checks the envelope of `message`, and calls `read` with its payload, if it has one.
fn read_payload(
    message: &Message,
    read: &mut dyn FnMut(Option<Payload<'_>>) -> Result<(), ConversionError>,
) -> Result<(), ConversionError> {
    if content(message).is_none() {
        return Err(ConversionError::unexpected_body(
            message,
            "SOAP in a text or bytes body",
        ));
    }

    let rejected = |fault: Fault| ConversionError::read(message, fault.reason);
    let text = envelope_text(message).map_err(rejected)?;
    let parts = Parts::parse(&text).map_err(rejected)?;
    let envelope = Envelope::parse(parts.frame.as_bytes(), 1).map_err(rejected)?;
    let (Some(payload), Some(ancestors)) =
        (envelope.payload(&[]).map_err(rejected)?, parts.ancestors)
    else {
        return read(None);
    };

    if payload.is(envelope.version.namespace(), "Fault") {
        let envelope = Envelope::parse(parts.frame.as_bytes(), 4).map_err(rejected)?;
        let fault = envelope.payload(&[]).map_err(rejected)?.unwrap_or(payload);
        return Err(ConversionError::read(
            message,
            describe_fault(fault, envelope.version),
        ));
    }
    read(Some((&parts.document, ancestors)))
}

/// Returns the version of the envelope in `message`, and any defect of its headers or its body.
fn inspect(message: &Message) -> Result<(Version, Option<Fault>), Fault> {
    let text = envelope_text(message)?;
    let parts = Parts::parse(&text)?;
    let envelope = Envelope::parse(parts.frame.as_bytes(), 1)?;
    Ok((envelope.version, envelope.payload(&[]).err()))
}

/// An envelope, divided so that its payload is parsed only once.
struct Parts<'a> {
    document: Document<'a>,
    /// The indexes of the body and of the envelope in `document`.
    ancestors: Option<[usize; 2]>,
    /// The text for [`Envelope`], in which an empty element replaces any payload except a fault.
    frame: Cow<'a, str>,
}

impl<'a> Parts<'a> {
    fn parse(text: &'a str) -> Result<Self, Fault> {
        let document = Document::parse(text).map_err(invalid)?;
        let source = document.source();
        let mut frame = Cow::Borrowed(source);
        let mut ancestors = None;

        if let Some(root) = document.elements(0).next() {
            document
                .expect_end(0, document.after(root))
                .map_err(invalid)?;
            let is_body = |it: &usize| document.local_name(*it) == "Body";
            for body in document.elements(root).filter(is_body) {
                if ancestors.replace([body, root]).is_some() {
                    return Err(invalid("the envelope has several bodies"));
                }
            }
        }
        if let Some([body, _]) = ancestors
            && let Some(payload) = document.elements(body).next()
            && document.local_name(payload) != "Fault"
        {
            let span = document.span(payload);
            frame = [&source[..span.start], "<payload/>", &source[span.end..]]
                .concat()
                .into();
        }

        Ok(Self {
            document,
            ancestors,
            frame,
        })
    }
}

/// Returns the envelope of `message` as text. The binding's properties are optional, because Axis 1
/// predates them.
fn envelope_text(message: &Message) -> Result<Cow<'_, str>, Fault> {
    let unsupported = |reason: &str| Err(invalid(reason));
    if text_property(message, BINDING_VERSION).is_some_and(|version| version != "1.0") {
        return unsupported("`SOAPJMS_bindingVersion` is not `1.0`");
    }
    if text_property(message, CONTENT_ENCODING).is_some_and(|encoding| encoding != "identity") {
        return unsupported("`SOAPJMS_contentEncoding` is not `identity`");
    }

    // Axis 1 uses `contentType`, and only for attachments.
    let content_type =
        text_property(message, CONTENT_TYPE).or_else(|| text_property(message, "contentType"));
    if content_type.is_some_and(|it| it.to_ascii_lowercase().starts_with("multipart/")) {
        return unsupported("SOAP attachments are not supported");
    }

    if content(message).is_some_and(|body| body.len() > MAX_BYTES) {
        return Err(too_large());
    }
    let content_type = content_type.or_else(|| text_property(message, Properties::CONTENT_TYPE));
    let text = xml_text(message, content_type).transpose();
    Ok(text.map_err(invalid)?.unwrap_or_default())
}

fn set_binding(message: &mut Message, version: Version) {
    let properties = message.properties_mut_unchecked();
    properties.set_unchecked(BINDING_VERSION, "1.0".into());
    properties.set_unchecked(CONTENT_TYPE, version.content_type().into());
    properties.set_unchecked(Properties::CONTENT_TYPE, version.content_type().into());
}

/// Creates a reply that contains `envelope`. The SOAP over JMS binding requires the reply to have
/// the same message type and request URI as `request`.
fn reply_to(request: &Message, version: Version, envelope: String) -> Message {
    let mut reply = match request.body() {
        Body::Text(_) => Message::from_text(envelope),
        _ => Message::from_bytes(envelope),
    };
    set_binding(&mut reply, version);
    if let Some(uri) = request.properties().get(REQUEST_URI) {
        reply
            .properties_mut_unchecked()
            .set_unchecked(REQUEST_URI, uri.clone());
    }
    reply
}

fn describe_fault(fault: &Element<'_>, version: Version) -> String {
    let soap = version.namespace();
    let (code, reason) = match version {
        Version::V11 => (fault.child("", "faultcode"), fault.child("", "faultstring")),
        Version::V12 => (
            fault
                .child(soap, "Code")
                .and_then(|code| code.child(soap, "Value")),
            fault
                .child(soap, "Reason")
                .and_then(|reason| reason.child(soap, "Text")),
        ),
    };
    let [code, reason] =
        [code, reason].map(|element| element.map_or("", |element| element.text.trim()));
    format!("SOAP fault `{code:.100}`: {reason:.1000}")
}

#[cfg(test)]
mod tests {
    use serde::Deserialize;

    use super::*;

    const CONVERTER: &dyn MessageConverter = &SoapConverter::SOAP_11;

    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    struct Quote {
        item: String,
    }

    fn request(headers: &str, body: &str) -> Message {
        Message::from_text(Version::V12.envelope(headers, body))
    }

    #[test]
    fn reply_has_the_version_message_type_and_uri_of_the_request() {
        let mut request = request(
            "",
            "<q:Quote xmlns:q='urn:q'>\n <q:item>a &amp; b</q:item></q:Quote>",
        );
        request
            .set_property(REQUEST_URI, "jms:queue:quotes")
            .unwrap();
        let quote: Quote = CONVERTER.decode(&request).unwrap();
        let mut reply = CONVERTER.encode(&quote).unwrap();
        reply.set_property("region", "eu").unwrap();
        CONVERTER.adapt_reply(&request, &mut reply);
        let expected = Version::V12.envelope("", "<Quote><item>a &amp; b</item></Quote>");
        assert_eq!(reply.as_text().unwrap(), Some(expected.as_str()));
        assert_eq!(
            [BINDING_VERSION, CONTENT_TYPE, REQUEST_URI, "region"]
                .map(|name| text_property(&reply, name).unwrap()),
            [
                "1.0",
                "application/soap+xml; charset=utf-8",
                "jms:queue:quotes",
                "eu"
            ]
        );
    }

    #[test]
    fn fault_names_the_defect_of_the_envelope_or_else_the_failure_of_the_handler() {
        let quote = "<Quote><item/></Quote>";
        let mut future = request("", quote);
        future.set_property(BINDING_VERSION, "2.0").unwrap();
        for (request, is_readable, expected) in [
            (request("", quote), true, "`soap:Receiver`: a < b"),
            (
                request(
                    "<h soap:mustUnderstand='true' soap:role='urn:proxy'/>",
                    quote,
                ),
                true,
                "`soap:Receiver`",
            ),
            (
                request("<h soap:mustUnderstand='true'/>", quote),
                false,
                "`soap:MustUnderstand`: header `h`",
            ),
            (
                request("", &quote.repeat(2)),
                false,
                "`soap:Sender`: the body has several",
            ),
            (Message::from_text(quote), false, "`soap:VersionMismatch`"),
            (
                Message::from_text("<!DOCTYPE a><a/>"),
                false,
                "`soap:Client`: invalid XML: a DTD",
            ),
            (future, false, "`soap:Client`: `SOAPJMS_bindingVersion`"),
        ] {
            assert_eq!(
                CONVERTER.decode::<Quote>(&request).is_ok(),
                is_readable,
                "{expected}"
            );
            let fault = CONVERTER.failure_reply(&request, "a < b", false).unwrap();
            assert_eq!(
                fault.properties().get(IS_FAULT),
                Some(&Value::Boolean(true))
            );
            let error = CONVERTER.decode::<Quote>(&fault).unwrap_err().to_string();
            assert!(error.contains(expected), "{error}");
        }
    }
}
