//! Parses a whole document into a flat list of nodes, before any of it is deserialised.

use std::ops::Range;

use quick_xml::errors::IllFormedError;
use quick_xml::escape::resolve_xml_entity;
use quick_xml::events::{BytesStart, Event};
use quick_xml::{Reader, XmlVersion};

use super::error::Error;
use super::hint::{Hint, TEXT, XSI_NAMESPACE, is_space};
use crate::converter::lossless::MAX_DEPTH;

/// A SOAP envelope adds two levels to its payload.
const MAX_LEVELS: usize = MAX_DEPTH as usize + 2;
/// Bounds the search for the attribute that a hint names, and for the prefix of `xsi:nil`.
const MAX_SEARCH: usize = 256;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    Element,
    Attribute,
    Text,
    /// A field for which the document has only [`Hint::None`] or [`Hint::Empty`].
    Omitted,
}

/// The node's attributes and then its children follow it in [`Document::nodes`].
pub(super) struct Node {
    pub(super) kind: Kind,
    /// Whether the text or the attribute is a string, whatever it looks like.
    pub(super) is_quoted: bool,
    /// One bit for each [`Hint`]. `xsi:nil` counts as [`Hint::None`].
    hints: u16,
    /// The bounds of the name and of the text after it, in [`Document::strings`].
    strings: [u32; 3],
    /// The index after the node's last descendant.
    end: u32,
    /// The node's bytes in the source. Only an element knows where it ends.
    span: Range<u32>,
}

impl Node {
    pub(super) fn has(&self, hint: Hint) -> bool {
        self.hints & (1 << hint as u8) != 0
    }

    pub(super) fn has_hints(&self) -> bool {
        self.hints != 0
    }

    /// Returns whether the writer has marked the node as a `$value`, or as an item of one.
    pub(super) fn is_value(&self) -> bool {
        self.has(Hint::Value) || self.has(Hint::Variant) || self.has(Hint::UnitVariant)
    }

    pub(super) fn end(&self) -> usize {
        self.end as usize
    }
}

/// A parsed document. The node 0 is the parent of its root element.
pub(in crate::converter) struct Document<'a> {
    source: &'a str,
    pub(super) nodes: Vec<Node>,
    /// All names and unescaped texts. An attribute's name starts with `@`.
    strings: String,
    /// Whether any node [is marked as a `$value`](Node::is_value).
    pub(super) has_values: bool,
}

impl<'a> Document<'a> {
    /// Accepts several roots, bare text and control characters, because stored messages have them.
    pub(in crate::converter) fn parse(source: &'a str) -> Result<Self, Error> {
        if u32::try_from(source.len()).is_err() {
            return Err(Error::new("the document exceeds the limit of 4 GiB"));
        }
        // The reader would skip a byte order mark without counting it in its positions.
        let source = source.trim_start_matches('\u{feff}');
        let mut parser = Parser {
            document: Self {
                source,
                nodes: Vec::with_capacity(source.len() / 16),
                strings: String::with_capacity(source.len()),
                has_values: false,
            },
            open: Vec::new(),
            offset: 0,
            version: XmlVersion::Implicit1_0,
            xsi_prefixes: Vec::new(),
            next_hints: 0,
            is_in_text: false,
        };
        match parser.run() {
            Ok(()) => Ok(parser.document),
            Err(error) => Err(Error::new(format_args!("invalid XML: {error}"))
                .at(parser.offset)
                .with_position(source)),
        }
    }

    pub(in crate::converter) fn source(&self) -> &'a str {
        self.source
    }

    pub(in crate::converter) fn span(&self, element: usize) -> Range<usize> {
        let span = &self.nodes[element].span;
        span.start as usize..span.end as usize
    }

    pub(super) fn name(&self, node: usize) -> &str {
        let [start, end, _] = self.nodes[node].strings;
        &self.strings[start as usize..end as usize]
    }

    pub(in crate::converter) fn local_name(&self, element: usize) -> &str {
        local(self.name(element))
    }

    /// Returns the text of a text node or of an attribute.
    pub(super) fn text(&self, node: usize) -> &str {
        let [_, start, end] = self.nodes[node].strings;
        &self.strings[start as usize..end as usize]
    }

    /// Returns the attributes and the children of `parent`.
    pub(super) fn children(&self, parent: usize) -> impl Iterator<Item = usize> {
        let end = self.nodes[parent].end();
        let mut next = parent + 1;
        std::iter::from_fn(move || {
            let child = next;
            next = self.nodes[..end].get(child)?.end();
            Some(child)
        })
    }

    pub(in crate::converter) fn elements(&self, parent: usize) -> impl Iterator<Item = usize> {
        self.children(parent)
            .filter(|child| self.nodes[*child].kind == Kind::Element)
    }

    /// Returns the first of the siblings in `range` that is not just whitespace.
    pub(super) fn skip_blanks(&self, mut range: Range<usize>) -> Option<usize> {
        range.find(|index| {
            let node = &self.nodes[*index];
            node.kind != Kind::Text || node.is_quoted || !self.text(*index).chars().all(is_space)
        })
    }

    /// Returns the first child of `parent` that is not just whitespace.
    pub(in crate::converter) fn first_content(&self, parent: usize) -> Option<usize> {
        let mut children = self.children(parent);
        let first = children.find(|it| self.nodes[*it].kind != Kind::Attribute)?;
        self.skip_blanks(first..self.after(parent))
    }

    /// Fails if `parent` has anything but whitespace from its child `next` on.
    pub(in crate::converter) fn expect_end(&self, parent: usize, next: usize) -> Result<(), Error> {
        let Some(extra) = self.skip_blanks(next..self.after(parent)) else {
            return Ok(());
        };
        let error = Error::new("invalid XML: there is content after the root element");
        Err(self.locate(error, extra).with_position(self.source))
    }

    pub(in crate::converter) fn after(&self, node: usize) -> usize {
        self.nodes[node].end()
    }

    pub(super) fn locate(&self, error: Error, node: usize) -> Error {
        error.at(self.span(node).start)
    }
}

/// Returns `name` without its prefix.
pub(super) fn local(name: &str) -> &str {
    match name.bytes().position(|it| it == b':') {
        Some(colon) => &name[colon + 1..],
        None => name,
    }
}

/// Its errors are its own, because those of quick-xml quote the document.
struct Parser<'a> {
    document: Document<'a>,
    /// The elements that have not ended yet.
    open: Vec<usize>,
    /// The start of the current event in the source.
    offset: usize,
    version: XmlVersion,
    xsi_prefixes: Vec<String>,
    /// The hints for the next node.
    next_hints: u16,
    /// Whether further text continues the last node.
    is_in_text: bool,
}

impl Parser<'_> {
    fn run(&mut self) -> Result<(), String> {
        let mut reader = Reader::from_str(self.document.source);
        reader.config_mut().expand_empty_elements = true;
        self.push(Kind::Element, "", "");

        loop {
            self.offset = reader.buffer_position() as usize;
            match reader.read_event().map_err(|error| describe(&error))? {
                Event::Start(tag) => self.start(&tag)?,
                Event::End(_) => self.end(reader.buffer_position()),
                Event::Text(text) => self.text(&text.xml_content(self.version), false),
                Event::CData(text) => self.text(&text.xml_content(self.version), true),
                Event::GeneralRef(name) => match name.resolve_char_ref() {
                    Ok(Some(character)) => self.text(character.encode_utf8(&mut [0; 4]), false),
                    _ => {
                        let text = resolve_xml_entity(&name)
                            .ok_or("unknown entity or character reference")?;
                        self.text(text, false);
                    }
                },
                Event::Comment(comment) => self.comment(&comment),
                Event::Decl(declaration) => {
                    self.version = declaration.xml_version().map_err(|it| describe(&it))?;
                }
                Event::PI(_) | Event::DocType(_) | Event::Empty(_) => {}
                Event::Eof => break,
            }
        }

        if let Some(element) = self.open.last() {
            self.offset = self.document.span(*element).start;
            return Err("an element has no end tag".to_owned());
        }
        self.document.nodes[0].end = self.document.nodes.len() as u32;
        Ok(())
    }

    fn push(&mut self, kind: Kind, name: &str, text: &str) -> &mut Node {
        let Document { nodes, strings, .. } = &mut self.document;
        let start = strings.len() as u32;
        if kind == Kind::Attribute {
            strings.push('@');
        }
        strings.push_str(name);
        let name_end = strings.len() as u32;
        strings.push_str(text);

        let index = nodes.len();
        nodes.push(Node {
            kind,
            is_quoted: false,
            hints: std::mem::take(&mut self.next_hints),
            strings: [start, name_end, strings.len() as u32],
            end: index as u32 + 1,
            span: self.offset as u32..self.offset as u32,
        });
        self.is_in_text = kind == Kind::Text;
        &mut nodes[index]
    }

    fn start(&mut self, tag: &BytesStart<'_>) -> Result<(), String> {
        if self.open.len() == MAX_LEVELS {
            return Err(format!("elements are nested more than {MAX_LEVELS} deep"));
        }
        let element = self.document.nodes.len();
        self.open.push(element);
        self.push(Kind::Element, tag.name().into_inner(), "");

        for attribute in tag.attributes() {
            let attribute = attribute.map_err(|_| "an attribute is malformed or repeated")?;
            let name = attribute.key.into_inner();
            let value = attribute
                .normalized_value(self.version)
                .map_err(|_| "an attribute has an unknown entity or character reference")?;
            if let Some(prefix) = name.strip_prefix("xmlns:")
                && value == XSI_NAMESPACE
                && self.xsi_prefixes.len() < MAX_SEARCH
                && !self.xsi_prefixes.iter().any(|known| known == prefix)
            {
                self.xsi_prefixes.push(prefix.to_owned());
            }
            let before = &tag[..attribute.value.as_ptr().addr() - tag.as_ptr().addr()];
            self.push(Kind::Attribute, name, &value).is_quoted = before.ends_with('\'');
        }

        // The prefix can be declared after its use in the same tag.
        if (element + 1..self.document.nodes.len()).any(|attribute| self.is_nil(attribute)) {
            self.document.nodes[element].hints |= 1 << Hint::None as u8;
        }
        Ok(())
    }

    fn is_nil(&self, attribute: usize) -> bool {
        let Some(prefix) = self.document.name(attribute)[1..].strip_suffix(":nil") else {
            return false;
        };
        matches!(self.document.text(attribute).trim(), "true" | "1")
            && self.xsi_prefixes.iter().any(|known| known == prefix)
    }

    fn end(&mut self, offset: u64) {
        let nodes = &mut self.document.nodes;
        // quick-xml has checked that the tag has a start tag.
        let element = self.open.pop().unwrap_or_default();
        nodes[element].end = nodes.len() as u32;
        nodes[element].span.end = offset as u32;
        self.is_in_text = false;
        self.next_hints = 0;
    }

    fn text(&mut self, text: &str, is_quoted: bool) {
        let Document { nodes, strings, .. } = &mut self.document;
        match nodes.last_mut() {
            Some(node) if self.is_in_text => {
                strings.push_str(text);
                node.strings[2] = strings.len() as u32;
                node.is_quoted |= is_quoted;
            }
            _ => {
                // Indentation must not take the hints of the element that follows it.
                let is_indentation = !is_quoted && self.next_hints != 0 && text.trim().is_empty();
                if !is_indentation {
                    self.push(Kind::Text, "", text).is_quoted = is_quoted;
                }
            }
        }
    }

    fn comment(&mut self, comment: &str) {
        let (Some((hint, name)), Some(&parent)) = (Hint::parse(comment), self.open.last()) else {
            return;
        };
        let bit = 1 << hint as u8;
        let document = &mut self.document;
        match hint {
            Hint::None | Hint::Empty => self.push(Kind::Omitted, &name, "").hints |= bit,
            Hint::Number if name == TEXT && self.is_in_text => {
                if let Some(text) = document.nodes.last_mut() {
                    text.hints |= bit;
                }
            }
            Hint::List | Hint::Key if name.is_empty() => self.next_hints |= bit,
            Hint::List | Hint::Key | Hint::Number => {
                let mut candidates = (parent + 1..document.nodes.len()).take(MAX_SEARCH);
                if let Some(attribute) = candidates.find(|it| document.name(*it) == name) {
                    document.nodes[attribute].hints |= bit;
                }
            }
            Hint::Value | Hint::Variant | Hint::UnitVariant => {
                document.has_values = true;
                match document.nodes.last_mut() {
                    Some(text) if name == TEXT && self.is_in_text => text.hints |= bit,
                    _ => self.next_hints |= bit,
                }
            }
            Hint::Items | Hint::Map | Hint::Unit | Hint::Some | Hint::Values => {
                document.nodes[parent].hints |= bit;
            }
        }
    }
}

fn describe(error: &quick_xml::Error) -> String {
    let reason = match error {
        quick_xml::Error::Syntax(error) => return error.to_string(),
        quick_xml::Error::IllFormed(error) => match error {
            IllFormedError::MismatchedEndTag { .. } => "an end tag does not match its start tag",
            IllFormedError::UnmatchedEndTag(_) => "an end tag has no start tag",
            IllFormedError::UnclosedReference => "an `&` is not written as `&amp;`",
            IllFormedError::MissingDeclVersion(_) | IllFormedError::UnknownVersion => {
                "the declaration does not start with version 1.0 or 1.1"
            }
            _ => "the markup is malformed",
        },
        _ => "the markup is malformed",
    };
    reason.to_owned()
}
