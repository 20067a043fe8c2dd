//! Splits an encoded message into its sections (AMQP 1.0, section 3.2).

use corriere_core::DestinationKind;

use crate::address::KINDS;
use crate::codec::{Descriptor, Encoded, Items, Value, write_with_content};
use crate::error::{Condition, Result};

pub(super) const DESTINATION_ANNOTATION: &str = "x-opt-jms-dest";
pub(super) const REPLY_TO_ANNOTATION: &str = "x-opt-jms-reply-to";
pub(super) const TYPE_ANNOTATION: &str = "x-opt-jms-msg-type";

/// Maximum number of elements in a list or map that is converted to JMS values. A converted element
/// uses up to 40 times the memory of its encoding.
pub(super) const MAX_ELEMENTS: usize = 131_072;

pub(super) const HEADER: Descriptor = Descriptor(0x70, "amqp:header:list");
const DELIVERY_ANNOTATIONS: Descriptor = Descriptor(0x71, "amqp:delivery-annotations:map");
pub(super) const ANNOTATIONS: Descriptor = Descriptor(0x72, "amqp:message-annotations:map");
pub(super) const PROPERTIES: Descriptor = Descriptor(0x73, "amqp:properties:list");
pub(super) const APPLICATION_PROPERTIES: Descriptor =
    Descriptor(0x74, "amqp:application-properties:map");
pub(super) const DATA: Descriptor = Descriptor(0x75, "amqp:data:binary");
pub(super) const SEQUENCE: Descriptor = Descriptor(0x76, "amqp:amqp-sequence:list");
pub(super) const VALUE: Descriptor = Descriptor(0x77, "amqp:amqp-value:*");
const FOOTER: Descriptor = Descriptor(0x78, "amqp:footer:map");

/// The validated sections of a message. A missing section is empty.
pub(crate) struct Sections<'a> {
    pub(super) header: Items<'a>,
    pub(super) annotations: Items<'a>,
    pub(super) properties: Items<'a>,
    pub(super) application_properties: Items<'a>,
    pub(super) body: BodySections<'a>,
    /// The message annotations section, as encoded bytes.
    pub(super) encoded_annotations: &'a [u8],
    /// The raw bytes of the body sections.
    pub(super) encoded_body: &'a [u8],
    /// The encoded bytes of the AMQP bare message (properties, application properties and body) and
    /// the footer.
    immutable: &'a [u8],
    footer_bytes: usize,
}

#[derive(Clone, Copy)]
pub(super) enum BodySections<'a> {
    None,
    Data(Encoded<'a>),
    Sequence(Encoded<'a>),
    Value(Encoded<'a>),
    /// The body consists of several `data` sections or several `amqp-sequence` sections. The
    /// descriptor identifies which kind.
    Multiple(Descriptor),
}

impl<'a> Sections<'a> {
    pub(crate) fn parse(bytes: &'a [u8]) -> Result<Self> {
        let mut cursor = Cursor::new(bytes)?;
        let header = cursor.list(HEADER)?;
        cursor.map(DELIVERY_ANNOTATIONS)?;
        let from_annotations = cursor.rest;
        let annotations = cursor.map(ANNOTATIONS)?;
        let (encoded_annotations, immutable) = (cursor.consumed_of(from_annotations), cursor.rest);
        let properties = cursor.list(PROPERTIES)?;
        let application_properties = cursor.map(APPLICATION_PROPERTIES)?;

        // The JavaScript client rhea writes the footer before the body.
        cursor.map(FOOTER)?;
        let from_body = cursor.rest;
        let body = cursor.body()?;
        let (encoded_body, footer_bytes) = (cursor.consumed_of(from_body), cursor.rest.len());
        cursor.map(FOOTER)?;
        if !cursor.rest.is_empty() {
            return Err(Condition::DECODE_ERROR
                .error("message has an unknown, repeated or misplaced section"));
        }

        Ok(Self {
            header,
            annotations,
            properties,
            application_properties,
            body,
            encoded_annotations,
            encoded_body,
            immutable,
            footer_bytes,
        })
    }

    /// Returns the body if it is an `amqp-value` section.
    pub(crate) fn body_value(&self) -> Option<Encoded<'a>> {
        if let BodySections::Value(value) = self.body {
            Some(value)
        } else {
            None
        }
    }

    /// Returns `true` if `bytes` holds the body sections of a message and nothing else.
    pub(super) fn is_body(bytes: &[u8]) -> bool {
        Sections::parse(bytes)
            .is_ok_and(|sections| !bytes.is_empty() && sections.encoded_body == bytes)
    }

    /// Returns whether the `user-id` field is unset or equal to `user`. Some clients send an empty
    /// value instead of omitting the field.
    pub(super) fn user_id_matches(&self, user: &str) -> bool {
        match self.properties.clone().nth(1).map(Encoded::value) {
            None | Some(Value::Null) => true,
            Some(Value::Binary(name)) => name.is_empty() || name == user.as_bytes(),
            Some(_) => false,
        }
    }

    pub(super) fn annotation(&self, name: &str) -> Option<Value<'a>> {
        let mut entries = self.annotations.clone().entries();
        entries
            .find(|(key, _)| key.value().text() == Some(name))
            .map(|(_, value)| value.value())
    }

    /// Reads the message annotation `name` as a destination kind. Returns `None` if the annotation
    /// is missing or invalid.
    pub(super) fn destination_kind(&self, name: &str) -> Option<DestinationKind> {
        KINDS
            .get(self.annotation(name)?.integer::<usize>()?)
            .map(|(kind, _)| *kind)
    }

    /// Returns the body if it is a single string or binary value. The content of such a value
    /// becomes the JMS message body without conversion.
    pub(super) fn verbatim_body(&self) -> Option<Encoded<'a>> {
        let (BodySections::Data(body) | BodySections::Value(body)) = self.body else {
            return None;
        };
        body.content().is_some().then_some(body)
    }

    /// Copies the annotations, the bare message and the footer. If the body is a single string or
    /// binary value, the copy omits its content, which the JMS body already holds.
    pub(super) fn copy_without_content(&self) -> Box<[u8]> {
        let omitted = self
            .verbatim_body()
            .and_then(Encoded::content)
            .unwrap_or_default()
            .len();
        let mut copy =
            Vec::with_capacity(self.encoded_annotations.len() + self.immutable.len() - omitted);
        copy.extend_from_slice(self.encoded_annotations);
        self.write_immutable(&mut copy, &[]);
        copy.into_boxed_slice()
    }

    /// Like [`Self::write_immutable`], but appends only the body and what follows it.
    pub(super) fn write_from_body(&self, buffer: &mut Vec<u8>, content: &[u8]) {
        let from_body = self.encoded_body.len() + self.footer_bytes;
        self.write_from(self.immutable.len() - from_body, buffer, content);
    }

    /// Appends the bare message and the footer to `buffer`. If the body is a single string or
    /// binary value, writes `content` in place of its content.
    pub(super) fn write_immutable(&self, buffer: &mut Vec<u8>, content: &[u8]) {
        self.write_from(0, buffer, content);
    }

    fn write_from(&self, offset: usize, buffer: &mut Vec<u8>, content: &[u8]) {
        let bytes = &self.immutable[offset..];
        let Some(body) = self.verbatim_body() else {
            return buffer.extend_from_slice(bytes);
        };
        let (bare, footer) = bytes.split_at(bytes.len() - self.footer_bytes);
        buffer.extend_from_slice(&bare[..bare.len() - body.as_bytes().len()]);
        write_with_content(buffer, body, content);
        buffer.extend_from_slice(footer);
    }
}

/// Reads the sections of an encoded AMQP message in order.
struct Cursor<'a> {
    rest: &'a [u8],
    /// The first section in the unread bytes (`rest`), or `None` at the end of the message.
    next: Option<Encoded<'a>>,
}

impl<'a> Cursor<'a> {
    fn new(rest: &'a [u8]) -> Result<Self> {
        Ok(Self {
            rest,
            next: if rest.is_empty() {
                None
            } else {
                Some(Encoded::read(&mut &*rest)?)
            },
        })
    }

    /// Given an earlier value of `rest`, returns the bytes that have been consumed in the meantime.
    fn consumed_of(&self, earlier: &'a [u8]) -> &'a [u8] {
        &earlier[..earlier.len() - self.rest.len()]
    }

    /// Consumes the next section if it has the given descriptor.
    fn section(&mut self, descriptor: Descriptor) -> Result<Option<Encoded<'a>>> {
        let Some(section) = self.next else {
            return Ok(None);
        };
        let Some(value) = section.described_as(descriptor) else {
            return Ok(None);
        };
        *self = Self::new(&self.rest[section.as_bytes().len()..])?;
        Ok(Some(value))
    }

    fn list(&mut self, descriptor: Descriptor) -> Result<Items<'a>> {
        match self.section(descriptor)?.map(Encoded::value) {
            None => Ok(Items::default()),
            Some(Value::List(items)) => Ok(items),
            Some(_) => Err(Condition::DECODE_ERROR
                .error(format_args!("section `{}` is not a list", descriptor.1))),
        }
    }

    fn map(&mut self, descriptor: Descriptor) -> Result<Items<'a>> {
        match self.section(descriptor)?.map(Encoded::value) {
            None | Some(Value::Null) => Ok(Items::default()),
            Some(Value::Map(items)) if items.len() <= MAX_ELEMENTS => Ok(items),
            Some(_) => {
                let (name, limit) = (descriptor.1, MAX_ELEMENTS / 2);
                Err(Condition::DECODE_ERROR.error(format_args!(
                    "section `{name}` must be a map of at most {limit} entries"
                )))
            }
        }
    }

    fn body(&mut self) -> Result<BodySections<'a>> {
        let (descriptor, mut body) = if let Some(data) = self.section(DATA)? {
            (DATA, BodySections::Data(data))
        } else if let Some(sequence) = self.section(SEQUENCE)? {
            (SEQUENCE, BodySections::Sequence(sequence))
        } else {
            return Ok(self
                .section(VALUE)?
                .map_or(BodySections::None, BodySections::Value));
        };
        while self.section(descriptor)?.is_some() {
            body = BodySections::Multiple(descriptor);
        }
        Ok(body)
    }
}
