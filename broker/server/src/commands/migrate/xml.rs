//! An XML tree that remembers which of its parts have been read, so that the rest can be reported.

use std::cell::Cell;

use anyhow::{Context, Result, bail, ensure};
use quick_xml::escape::resolve_xml_entity;
use quick_xml::events::{BytesStart, Event};
use quick_xml::{Reader, XmlVersion};

const MAX_DEPTH: usize = 64;

#[derive(Debug, Default)]
pub(super) struct Element {
    /// The name without its namespace prefix.
    pub(super) name: String,
    pub(super) line: usize,
    pub(super) attributes: Vec<Attribute>,
    pub(super) children: Vec<Element>,
    pub(super) text: String,
    pub(super) is_read: Cell<bool>,
}

#[derive(Debug)]
pub(super) struct Attribute {
    pub(super) name: String,
    pub(super) line: usize,
    /// The value with its placeholders.
    pub(super) value: String,
    pub(super) is_read: Cell<bool>,
}

impl Element {
    /// Returns the name, or the simple class name of a Spring bean.
    pub(super) fn kind(&self) -> &str {
        match self.peek("class") {
            Some(class) if self.name == "bean" => class.rsplit('.').next().unwrap_or(class),
            _ => &self.name,
        }
    }

    /// Returns the value of an attribute without marking it as read.
    pub(super) fn peek(&self, name: &str) -> Option<&str> {
        self.attributes
            .iter()
            .find(|it| it.name == name)
            .map(|it| it.value.as_str())
    }

    /// Returns an attribute and marks it as read.
    pub(super) fn attribute(&self, name: &str) -> Option<&Attribute> {
        let attribute = self.attributes.iter().find(|it| it.name == name)?;
        attribute.is_read.set(true);
        Some(attribute)
    }

    /// Returns the first element at a path such as `plugins/authorizationPlugin`, and marks the
    /// path as read.
    pub(super) fn first(&self, path: &str) -> Option<&Self> {
        let mut element = self;
        for name in path.split('/') {
            element = element.children.iter().find(|it| it.name == name)?;
            element.is_read.set(true);
        }
        Some(element)
    }

    /// Returns all elements at a path, and marks them as read. A step such as `queue|topic` has
    /// alternatives.
    pub(super) fn all(&self, path: &str) -> Vec<&Self> {
        let mut elements = vec![self];
        for names in path.split('/') {
            let children = elements.into_iter().flat_map(|it| &it.children);
            elements = children
                .filter(|it| names.split('|').any(|name| name == it.name))
                .collect();
            for element in &elements {
                element.is_read.set(true);
            }
        }
        elements
    }

    /// Marks the element and everything in it as read.
    pub(super) fn skip(&self) {
        self.is_read.set(true);
        for attribute in &self.attributes {
            attribute.is_read.set(true);
        }
        for child in &self.children {
            child.skip();
        }
    }

    /// Adds a child. Spring's `<property name="a" value="b"/>` means the same as `a="b"`, and
    /// becomes that.
    fn push(&mut self, child: Self) {
        if child.name == "property"
            && let Some(name) = child.peek("name")
            && let Some(value) = child.property_value()
        {
            let (name, line) = (name.to_owned(), child.line);
            self.attributes.push(Attribute {
                name,
                line,
                value,
                is_read: Cell::new(false),
            });
        } else {
            self.children.push(child);
        }
    }

    fn property_value(&self) -> Option<String> {
        if let Some(value) = self.peek("value") {
            return Some(value.to_owned());
        }
        if let Some(id) = self.peek("ref") {
            return Some(format!("#{id}"));
        }
        let values = match self.children.as_slice() {
            [list] if list.name == "list" => list.children.as_slice(),
            values => values,
        };
        if values.iter().any(|it| it.name != "value") {
            return None;
        }
        Some(
            values
                .iter()
                .map(|it| it.text.trim())
                .collect::<Vec<_>>()
                .join(","),
        )
    }
}

/// Parses a document and returns a nameless element that contains its root.
pub(super) fn parse(text: &str) -> Result<Element> {
    let newlines: Vec<usize> = text.match_indices('\n').map(|(offset, _)| offset).collect();
    let line_at = |offset: usize| newlines.partition_point(|newline| *newline < offset) + 1;
    let mut reader = Reader::from_str(text);
    reader.config_mut().expand_empty_elements = true;
    let mut parents = Vec::new();
    let mut current = Element::default();
    loop {
        let offset = usize::try_from(reader.buffer_position())?;
        let line = line_at(offset);
        let malformed = || format!("line {line}: the XML is malformed");
        // The parser's errors can quote a part of a password.
        match reader.read_event().ok().with_context(malformed)? {
            Event::Start(tag) => {
                ensure!(
                    parents.len() < MAX_DEPTH,
                    "line {line}: more than {MAX_DEPTH} levels of elements"
                );
                let element = open(&tag, line).with_context(malformed)?;
                parents.push(std::mem::replace(&mut current, element));
            }
            Event::End(_) => {
                let parent = parents.pop().with_context(malformed)?;
                let child = std::mem::replace(&mut current, parent);
                current.push(child);
            }
            Event::Text(content) => current.text.push_str(&content.xml10_content()),
            Event::CData(content) => current.text.push_str(&content.xml10_content()),
            Event::GeneralRef(reference) => match reference.resolve_char_ref() {
                Ok(Some(character)) => current.text.push(character),
                _ => current
                    .text
                    .push_str(resolve_xml_entity(&reference).with_context(malformed)?),
            },
            Event::DocType(_) => {
                bail!("line {line}: remove the DOCTYPE, because entities are never loaded")
            }
            Event::Eof => {
                ensure!(
                    parents.is_empty(),
                    "line {}: <{}> is not closed",
                    current.line,
                    current.name
                );
                return Ok(current);
            }
            _ => {}
        }
    }
}

/// Returns the element that `tag` starts, or `None` if an attribute is malformed.
fn open(tag: &BytesStart<'_>, mut line: usize) -> Option<Element> {
    let mut element = Element {
        name: tag.local_name().into_inner().to_owned(),
        line,
        ..Element::default()
    };
    let mut rest = tag.attributes_raw();
    for attribute in tag.attributes() {
        let attribute = attribute.ok()?;
        let name = attribute.key.into_inner();
        let (before, after) = rest.split_once(name)?;
        line += before.matches('\n').count();
        if !name.starts_with("xmlns") && !name.starts_with("xsi:") {
            let value = attribute
                .normalized_value(XmlVersion::Explicit1_0)
                .ok()?
                .into_owned();
            let name = attribute.key.local_name().into_inner().to_owned();
            element.attributes.push(Attribute {
                name,
                line,
                value,
                is_read: Cell::new(false),
            });
        }
        let (before, after) = after.split_at(after.find(['"', '\''])?);
        let (value, after) = after[1..].split_once(&after[..1])?;
        line += before.matches('\n').count() + value.matches('\n').count();
        rest = after;
    }
    Some(element)
}
