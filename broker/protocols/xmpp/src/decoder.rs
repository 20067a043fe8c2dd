//! Finds the stanzas in a stream of bytes.
//!
//! An XML parser cannot resume in the middle of its input, so parsing again after each read would
//! take quadratic time. The decoder visits each byte once to find the end of a stanza, which is
//! then parsed once.

use std::fmt::Display;

use bytes::{Buf, BytesMut};
use corriere_core::xml::{self, Element};

use crate::error::{Error, Result};
use crate::namespaces::{CLIENT, STREAMS};

/// The levels that are read from a document, down to the text in `stream/iq/bind/resource`.
const LEVELS: usize = 5;
/// The maximum size of a tag, which also limits the ids and addresses that the broker retains and
/// repeats.
const MAX_TAG_BYTES: usize = 4 * 1024;
const CDATA_START: &[u8] = b"<![CDATA[";

#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Frame {
    /// The stream's start tag. It is always the first frame.
    Open(Markup),
    /// A child of the stream element.
    Stanza(Markup),
    /// The stream's end tag.
    Close,
}

/// One unparsed element, inside a root that declares the namespaces of a client's stream.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Markup(String);

impl Markup {
    fn new(bytes: &[u8]) -> Result<Self> {
        let element = str::from_utf8(bytes).map_err(malformed)?;
        Ok(Self(format!(
            "<s xmlns='{CLIENT}' xmlns:stream='{STREAMS}'>{element}</s>"
        )))
    }

    pub(crate) fn parse(&self) -> Result<Element<'_>> {
        let mut root = xml::parse(&self.0, LEVELS).map_err(malformed)?;
        root.children
            .pop()
            .ok_or_else(|| malformed("expected an element"))
    }
}

#[derive(Clone, Copy, Debug)]
enum State {
    Text,
    Tag,
    /// In an attribute value that this quote ends.
    Quoted(u8),
    CData,
}

/// The decoder of one stream. A stream restart needs a new decoder.
#[derive(Debug)]
pub(crate) struct Decoder {
    pub(crate) max_stanza_bytes: usize,
    is_open: bool,
    state: State,
    /// The number of open elements, apart from the stream.
    depth: usize,
    /// The number of bytes at the start of the buffer that have been visited.
    scanned: usize,
    /// The offset of the latest tag in the buffer.
    tag_start: usize,
}

impl Decoder {
    pub(crate) fn new(max_stanza_bytes: usize) -> Self {
        Self {
            max_stanza_bytes,
            is_open: false,
            state: State::Text,
            depth: 0,
            scanned: 0,
            tag_start: 0,
        }
    }

    /// Removes the next frame from `buffer`, if it is complete. Between calls, the caller may only
    /// append to `buffer`.
    pub(crate) fn next_frame(&mut self, buffer: &mut BytesMut) -> Result<Option<Frame>> {
        while self.scan(buffer)? {
            let bytes = buffer.split_to(self.scanned);
            (self.scanned, self.tag_start) = (0, 0);
            if bytes.starts_with(b"</") && self.is_open {
                return Ok(Some(Frame::Close));
            } else if self.is_open {
                return Ok(Some(Frame::Stanza(Markup::new(&bytes)?)));
            } else if !bytes.starts_with(b"<?") {
                self.is_open = true;
                let empty_element = [&bytes[..bytes.len() - 1], &b"/>"[..]].concat();
                return Ok(Some(Frame::Open(Markup::new(&empty_element)?)));
            }
        }
        Ok(None)
    }

    /// Visits the new bytes. Returns whether the visited bytes are a complete frame or an XML
    /// declaration.
    fn scan(&mut self, buffer: &mut BytesMut) -> Result<bool> {
        if self.scanned == 0 {
            // Clients send whitespace to keep the connection alive.
            let whitespace = buffer.len() - buffer.trim_ascii_start().len();
            buffer.advance(whitespace);
        }

        let input: &[u8] = buffer;
        while let Some(&byte) = input.get(self.scanned) {
            self.scanned += 1;
            if self.scanned > self.max_stanza_bytes {
                let limit = self.max_stanza_bytes;
                return Err(violation(format!(
                    "the stanza exceeds {limit} bytes (wireFormat.maxFrameSize)"
                )));
            }
            let tag = &input[self.tag_start..self.scanned];
            match (self.state, byte) {
                (State::Text, b'<') => {
                    (self.state, self.tag_start) = (State::Tag, self.scanned - 1);
                }
                (State::Text, _) if self.depth == 0 => {
                    return Err(malformed("text outside a stanza"));
                }
                (State::CData, b'>') if tag.ends_with(b"]]>") => self.state = State::Text,
                (State::Text | State::CData, _) => {}
                _ if tag.len() > MAX_TAG_BYTES => {
                    return Err(violation(format!("a tag exceeds {MAX_TAG_BYTES} bytes")));
                }
                (State::Quoted(quote), _) if byte == quote => self.state = State::Tag,
                (State::Tag, _) if tag.starts_with(b"<!") => {
                    if self.depth == 0 || !CDATA_START.starts_with(tag) {
                        return Err(Error::new(
                            "restricted-xml",
                            "DTDs and comments are not allowed",
                        ));
                    }
                    if tag == CDATA_START {
                        self.state = State::CData;
                    }
                }
                (State::Tag, b'\'' | b'"') => self.state = State::Quoted(byte),
                (State::Tag, b'>') => {
                    self.end_tag(tag)?;
                    if self.depth == 0 {
                        return Ok(true);
                    }
                }
                (State::Tag | State::Quoted(_), _) => {}
            }
        }
        Ok(false)
    }

    fn end_tag(&mut self, tag: &[u8]) -> Result {
        self.state = State::Text;
        if tag.starts_with(b"<?") {
            if self.is_open || !tag.starts_with(b"<?xml ") {
                return Err(Error::new(
                    "restricted-xml",
                    "processing instructions are not allowed",
                ));
            }
        } else if tag.starts_with(b"</") {
            self.depth = self.depth.saturating_sub(1);
        } else if self.is_open && !tag.ends_with(b"/>") {
            self.depth += 1;
        }
        Ok(())
    }
}

fn malformed(reason: impl Display) -> Error {
    Error::new("not-well-formed", reason.to_string())
}

fn violation(text: String) -> Error {
    Error::new("policy-violation", text)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fuzzing::decode;

    #[test]
    fn markup_in_attributes_and_cdata_does_not_end_a_stanza() {
        let input = "<?xml version='1.0'?><s> <message id=\"'/>\"><body>&lt;&#233;<![CDATA[</body>]]]></body>\
                     </message>\n</s>";
        for read_bytes in [1, usize::MAX] {
            let frames = decode(input.as_bytes(), read_bytes);
            let [
                Ok(Frame::Open(_)),
                Ok(Frame::Stanza(message)),
                Ok(Frame::Close),
            ] = &frames[..]
            else {
                panic!("{frames:?}");
            };
            let message = message.parse().unwrap();
            assert_eq!(message.attribute("", "id"), Some("'/>"));
            assert_eq!(
                message.child(CLIENT, "body").unwrap().text,
                "<\u{e9}</body>]"
            );
        }
    }

    #[test]
    fn restricted_oversized_and_malformed_xml_is_rejected() {
        for (input, condition) in [
            (
                "<!DOCTYPE s [<!ENTITY a 'b'>]><s>".to_owned(),
                "restricted-xml",
            ),
            ("<s><a><!DOCTYPE a>".to_owned(), "restricted-xml"),
            ("<s><a><!-- comment -->".to_owned(), "restricted-xml"),
            ("<s><?xml version='1.0'?>".to_owned(), "restricted-xml"),
            ("<s><a>&custom;</a>".to_owned(), "not-well-formed"),
            (
                format!("<s>{}{}", "<a>".repeat(100), "</a>".repeat(100)),
                "not-well-formed",
            ),
            (
                format!("<s><a>{}</a>", "<b/>".repeat(10_000)),
                "not-well-formed",
            ),
            (
                format!("<s><a b='{}", "x".repeat(MAX_TAG_BYTES)),
                "policy-violation",
            ),
            (format!("<s><a>{}", "x".repeat(1 << 20)), "policy-violation"),
            ("<s><a></b>".to_owned(), "not-well-formed"),
            ("<s><a>&#1;</a>".to_owned(), "not-well-formed"),
            ("<s>text".to_owned(), "not-well-formed"),
        ] {
            // A decoder that scanned its buffer again after each read would take hours for the
            // largest input.
            let error = match decode(input.as_bytes(), 1).pop().unwrap() {
                Ok(Frame::Stanza(markup)) => markup.parse().unwrap_err(),
                other => other.unwrap_err(),
            };
            assert_eq!(error.condition, Some(condition), "{input:.40}: {error}");
        }
    }
}
