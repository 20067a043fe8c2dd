//! A reader for XML from untrusted peers.
//!
//! [`parse`] checks a whole document, but builds a tree of only its outer levels. The memory that
//! it needs therefore does not depend on the shape of the payload inside them.

use std::sync::Arc;

use quick_xml::escape::resolve_xml_entity;
use quick_xml::events::{BytesStart, Event};
use quick_xml::{Reader, XmlVersion};
use thiserror::Error;

/// The maximum size of a document.
pub const MAX_BYTES: usize = 16 * 1024 * 1024;
const MAX_DEPTH: usize = 64;
const MAX_ATTRIBUTES: usize = 128;
/// The maximum number of elements and attributes in the tree.
const MAX_NODES: usize = 4_096;
/// The maximum number and total size of the namespace declarations that apply to one element.
const MAX_NAMESPACES: usize = 64;
const MAX_NAMESPACE_BYTES: usize = 8 * 1024;
const XML_NAMESPACE: &str = "http://www.w3.org/XML/1998/namespace";
const XMLNS_NAMESPACE: &str = "http://www.w3.org/2000/xmlns/";

/// The reason why a document was rejected.
#[derive(Clone, Debug, Error, PartialEq, Eq)]
#[error("invalid XML: {0}")]
pub struct XmlError(String);

fn invalid(reason: impl std::fmt::Display) -> XmlError {
    // Truncate the reason, because it can quote the untrusted document.
    XmlError(reason.to_string().chars().take(200).collect())
}

/// Pairs of a prefix and a namespace. The default namespace has the empty prefix.
type Scope = Arc<[(Arc<str>, Arc<str>)]>;

/// An element of a parsed document.
#[derive(Debug)]
pub struct Element<'a> {
    /// The namespace, which is empty if the element has none.
    pub namespace: Arc<str>,
    /// The name, without its prefix.
    pub name: &'a str,
    /// The child elements. Empty on the last level that [`parse`] keeps.
    pub children: Vec<Element<'a>>,
    /// The unescaped text directly inside the element. Empty on the last level that [`parse`]
    /// keeps.
    pub text: String,
    /// The namespace, name and unescaped value of each attribute.
    attributes: Vec<(Arc<str>, String, String)>,
    /// The element as it appears in the document.
    source: &'a str,
    /// The offset in `source` at which the name ends.
    name_end: usize,
    /// The namespace declarations that apply to the element. The declarations from the index
    /// `inherited` onwards are the element's own.
    scope: Scope,
    inherited: usize,
}

impl<'a> Element<'a> {
    /// Returns whether the element has this namespace and name.
    #[must_use]
    pub fn is(&self, namespace: &str, name: &str) -> bool {
        &*self.namespace == namespace && self.name == name
    }

    /// Returns the first child with this namespace and name.
    #[must_use]
    pub fn child(&self, namespace: &str, name: &str) -> Option<&Self> {
        self.children.iter().find(|child| child.is(namespace, name))
    }

    /// Returns the value of an attribute. An attribute without a prefix has the empty namespace.
    #[must_use]
    pub fn attribute(&self, namespace: &str, name: &str) -> Option<&str> {
        let (_, _, value) = self
            .attributes
            .iter()
            .find(|it| &*it.0 == namespace && it.1 == name)?;
        Some(value)
    }

    /// Returns the element as a document of its own, which declares the namespaces that it
    /// inherited.
    #[must_use]
    pub fn to_document(&self) -> String {
        let (start, rest) = self.source.split_at(self.name_end);
        let mut document = start.to_owned();
        for (prefix, namespace) in &self.scope[..self.inherited] {
            let separator = if prefix.is_empty() { "" } else { ":" };
            document += &format!(" xmlns{separator}{prefix}=\"{}\"", escape(namespace));
        }
        document + rest
    }

    /// Reads a start tag. `source` is the rest of the document from that tag on.
    fn open(tag: &BytesStart<'_>, source: &'a str, outer: &Scope) -> Result<Self, XmlError> {
        let mut declared = Vec::<(Arc<str>, Arc<str>)>::new();
        let mut named = Vec::new();
        for (index, attribute) in tag.attributes().enumerate() {
            if index == MAX_ATTRIBUTES {
                return Err(invalid(format!(
                    "an element has more than {MAX_ATTRIBUTES} attributes"
                )));
            }

            let attribute = attribute.map_err(invalid)?;
            let key = attribute.key.into_inner();
            let value = attribute
                .normalized_value(XmlVersion::Implicit1_0)
                .map_err(invalid)?;
            // XML requires whitespace between attributes, but quick-xml does not check for it.
            let before = &tag[..key.as_ptr().addr() - tag.as_ptr().addr()];
            if !before.ends_with(is_space) || attribute.value.contains('<') || !is_text(&value) {
                return Err(invalid(format!("attribute `{key}` is malformed")));
            }

            match split_name(key)? {
                ("", "xmlns") => declared.push(("".into(), Arc::from(&*value))),
                ("xmlns", prefix) if value.is_empty() => {
                    return Err(invalid(format!("prefix `{prefix}` has an empty namespace")));
                }
                ("xmlns", prefix) => declared.push((prefix.into(), Arc::from(&*value))),
                (prefix, name) => named.push((prefix, name, value.into_owned())),
            }
        }

        let scope = extend_scope(outer, &declared)?;
        let mut attributes = Vec::<(Arc<str>, String, String)>::new();
        for (prefix, name, value) in named {
            let namespace = if prefix.is_empty() {
                Arc::default()
            } else {
                resolve(&scope, prefix)?
            };
            // quick-xml compares only the prefixes, but two different prefixes can stand for the
            // same namespace.
            if attributes
                .iter()
                .any(|(other, known, _)| known == name && *other == namespace)
            {
                return Err(invalid(format!("attribute `{name}` is repeated")));
            }
            attributes.push((namespace, name.to_owned(), value));
        }

        let name_end = 1 + tag.name().into_inner().len();
        let (prefix, name) = split_name(source.get(1..name_end).unwrap_or_default())?;
        if prefix == "xml" {
            return Err(invalid("an element has the reserved prefix `xml`"));
        }

        Ok(Self {
            namespace: resolve(&scope, prefix)?,
            name,
            children: Vec::new(),
            text: String::new(),
            attributes,
            source,
            name_end,
            inherited: scope.len() - declared.len(),
            scope,
        })
    }
}

fn extend_scope(outer: &Scope, declared: &[(Arc<str>, Arc<str>)]) -> Result<Scope, XmlError> {
    if declared.is_empty() {
        return Ok(Arc::clone(outer));
    }

    for (prefix, namespace) in declared {
        let prefix = &**prefix;
        let namespace = &**namespace;
        if prefix == "xmlns"
            || namespace == XMLNS_NAMESPACE
            || (prefix == "xml") != (namespace == XML_NAMESPACE)
        {
            return Err(invalid("a declaration has a reserved prefix or namespace"));
        }
    }

    let inherited = outer
        .iter()
        .filter(|(prefix, _)| !declared.iter().any(|(own, _)| own == prefix));
    let scope: Scope = inherited.chain(declared).cloned().collect();
    let bytes: usize = scope
        .iter()
        .map(|(prefix, namespace)| prefix.len() + namespace.len())
        .sum();
    if scope.len() > MAX_NAMESPACES || bytes > MAX_NAMESPACE_BYTES {
        return Err(invalid(format!(
            "namespaces exceed the limit of {MAX_NAMESPACES} declarations or {MAX_NAMESPACE_BYTES} bytes"
        )));
    }

    Ok(scope)
}

fn resolve(scope: &Scope, prefix: &str) -> Result<Arc<str>, XmlError> {
    match scope.iter().find(|(declared, _)| &**declared == prefix) {
        Some((_, namespace)) => Ok(Arc::clone(namespace)),
        None if prefix.is_empty() => Ok(Arc::default()),
        None if prefix == "xml" => Ok(XML_NAMESPACE.into()),
        None => Err(invalid(format!("prefix `{prefix}` is not declared"))),
    }
}

/// Splits a qualified name into its prefix, which may be empty, and its local name.
fn split_name(qualified: &str) -> Result<(&str, &str), XmlError> {
    match qualified.split_once(':') {
        Some((prefix, name)) if is_name(prefix) && is_name(name) => Ok((prefix, name)),
        None if is_name(qualified) => Ok(("", qualified)),
        _ => Err(invalid(format!("`{qualified}` is not a name"))),
    }
}

/// Returns whether `text` is a valid name without a prefix.
#[must_use]
pub fn is_name(text: &str) -> bool {
    let is_part = |c: char| {
        is_name_start(c)
            || matches!(c, '0'..='9' | '-' | '.' | '\u{b7}' | '\u{300}'..='\u{36f}' | '\u{203f}'..='\u{2040}')
    };
    text.starts_with(is_name_start) && text.chars().all(is_part)
}

/// Implements the production `NameStartChar` of XML 1.0, without the colon.
fn is_name_start(character: char) -> bool {
    character.is_ascii_alphabetic()
        || matches!(
            u32::from(character),
            0x5f | 0xc0..=0xd6
                | 0xd8..=0xf6
                | 0xf8..=0x2ff
                | 0x370..=0x37d
                | 0x37f..=0x1fff
                | 0x200c..=0x200d
                | 0x2070..=0x218f
                | 0x2c00..=0x2fef
                | 0x3001..=0xd7ff
                | 0xf900..=0xfdcf
                | 0xfdf0..=0xfffd
                | 0x1_0000..=0xe_ffff
        )
}

fn is_space(character: char) -> bool {
    matches!(character, ' ' | '\t' | '\r' | '\n')
}

fn is_character(character: char) -> bool {
    is_space(character) || (character > ' ' && !matches!(character, '\u{fffe}' | '\u{ffff}'))
}

/// Returns whether XML can represent every character of `text`.
#[must_use]
pub fn is_text(text: &str) -> bool {
    text.chars().all(is_character)
}

/// Escapes the content of an element or the value of an attribute. Characters that XML cannot
/// represent become U+FFFD.
#[must_use]
pub fn escape(text: &str) -> String {
    let mut escaped = String::with_capacity(text.len());
    for character in text.chars() {
        match character {
            '<' => escaped += "&lt;",
            '>' => escaped += "&gt;",
            '&' => escaped += "&amp;",
            '"' => escaped += "&quot;",
            '\'' => escaped += "&#39;",
            // A parser would turn a literal carriage return into a line feed.
            '\r' => escaped += "&#13;",
            _ if is_character(character) => escaped.push(character),
            _ => escaped.push(char::REPLACEMENT_CHARACTER),
        }
    }
    escaped
}

/// Checks that `document` is well-formed, and returns its first `levels` levels of elements. The
/// root is always returned.
///
/// # Errors
/// Fails if the document is malformed, has a DTD or a processing instruction, or exceeds a limit on
/// size or depth.
pub fn parse(document: &str, levels: usize) -> Result<Element<'_>, XmlError> {
    if document.len() > MAX_BYTES {
        return Err(invalid(format!(
            "the document exceeds the limit of {MAX_BYTES} bytes"
        )));
    }
    if !is_text(document) {
        return Err(invalid("the document contains a control character"));
    }

    // The reader would skip a byte order mark without counting it in its positions.
    let document = document.trim_start_matches('\u{feff}');
    let mut reader = Reader::from_str(document);
    reader.config_mut().expand_empty_elements = true;
    reader.config_mut().check_comments = true;

    let mut open = Vec::<Element<'_>>::new();
    let mut root = None;
    let mut nodes = 0;
    let no_namespaces = Scope::default();

    loop {
        let start = reader.buffer_position() as usize;
        let text = match reader.read_event().map_err(invalid)? {
            Event::Start(_) if root.is_some() => {
                return Err(invalid("the document has several roots"));
            }
            Event::Start(_) if open.len() == MAX_DEPTH => {
                return Err(invalid(format!(
                    "elements are nested more than {MAX_DEPTH} levels deep"
                )));
            }
            Event::Start(tag) => {
                let outer = open.last().map_or(&no_namespaces, |parent| &parent.scope);
                let element = Element::open(&tag, &document[start..], outer)?;
                if open.len() < levels {
                    nodes += 1 + element.attributes.len();
                }
                if nodes > MAX_NODES {
                    return Err(invalid(format!(
                        "the outer levels have more than {MAX_NODES} nodes"
                    )));
                }
                open.push(element);
                continue;
            }
            Event::End(_) => {
                let mut element = open
                    .pop()
                    .ok_or_else(|| invalid("an end tag has no start tag"))?;
                let remaining = document.len() - reader.buffer_position() as usize;
                element.source = &element.source[..element.source.len() - remaining];
                let is_kept = open.len() < levels;
                match open.last_mut() {
                    Some(parent) if is_kept => parent.children.push(element),
                    Some(_) => {}
                    None => root = Some(element),
                }
                continue;
            }
            Event::Text(text) if text.contains("]]>") => {
                return Err(invalid("text contains `]]>`"));
            }
            Event::Text(text) => text.xml10_content(),
            Event::CData(text) => text.xml10_content(),
            Event::GeneralRef(name) => match name.resolve_char_ref().map_err(invalid)? {
                Some(character) if is_character(character) => character.to_string().into(),
                _ => resolve_xml_entity(&name)
                    .ok_or_else(|| invalid(format!("`&{};` is not allowed", &*name)))?
                    .into(),
            },
            Event::Decl(_) if start == 0 => continue,
            Event::Comment(_) | Event::Empty(_) => continue,
            Event::Decl(_) | Event::PI(_) => {
                return Err(invalid("processing instructions are not allowed"));
            }
            Event::DocType(_) => return Err(invalid("a DTD is not allowed")),
            Event::Eof => return root.ok_or_else(|| invalid("the document is incomplete")),
        };

        let is_kept = open.len() < levels;
        match open.last_mut() {
            Some(element) if is_kept => element.text += &text,
            None if !text.chars().all(is_space) => {
                return Err(invalid("text is outside the root element"));
            }
            _ => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn extracted_element_keeps_its_content_and_its_inherited_namespaces() {
        let document = "\u{feff}<?xml version='1.0'?>\n<a xmlns='urn:a' xmlns:p='urn:p' p:k='&lt;'>x&amp;&#252;\
                        <![CDATA[<]]><p:b xmlns='urn:b'>é<c/></p:b> <d/></a>\n";
        let root = parse(document, 2).unwrap();
        assert!(root.is("urn:a", "a"));
        assert_eq!(
            (root.text.as_str(), root.attribute("urn:p", "k")),
            ("x&ü< ", Some("<"))
        );
        let b = root.child("urn:p", "b").unwrap();
        let d = root.child("urn:a", "d").unwrap();
        assert!(b.children.is_empty());
        assert_eq!(
            b.to_document(),
            "<p:b xmlns:p=\"urn:p\" xmlns='urn:b'>é<c/></p:b>"
        );
        assert_eq!(d.to_document(), "<d xmlns=\"urn:a\" xmlns:p=\"urn:p\"/>");
    }

    #[test]
    fn hostile_and_malformed_documents_are_rejected() {
        let repeat = |count, item: fn(usize) -> String| (0..count).map(item).collect::<String>();
        for (document, reason) in [
            ("<!DOCTYPE a [<!ENTITY e 'x'>]><a>&e;</a>".to_owned(), "DTD"),
            ("<a>".repeat(MAX_DEPTH + 1), "nested"),
            (" ".repeat(MAX_BYTES + 1), "bytes"),
            (format!("<a>{}</a>", "<b/>".repeat(MAX_NODES)), "nodes"),
            (
                format!(
                    "<a{}/>",
                    repeat(MAX_ATTRIBUTES + 1, |n| format!(" a{n}=''"))
                ),
                "attributes",
            ),
            (
                format!(
                    "<a{}/>",
                    repeat(MAX_NAMESPACES + 1, |n| format!(" xmlns:a{n}='u'"))
                ),
                "namespaces",
            ),
        ] {
            let error = parse(&document, 2).unwrap_err().to_string();
            assert!(error.contains(reason), "{error}");
        }

        let malformed = "|<a>|<a></b>|<a/><a/>|x<a/>|<p:a/>|<1/>|<a>&e;</a>|<a>&#1;</a>|<a>\u{1}</a>|<a b='<'/>|\
                         <a b='1'c='2'/>|<a b='1' b='2'/>|<a><?p?></a>|<a>]]></a>|<\u{24b6}/>|<xml:a/>|\
                         <a xmlns:xml='u'/>|<a xmlns:xmlns='u'/>|<a xmlns='http://www.w3.org/XML/1998/namespace'/>|\
                         <a xmlns:p='u' xmlns:q='u' p:b='' q:b=''/>";
        for document in malformed.split('|') {
            assert!(parse(document, 1).is_err(), "{document}");
        }
    }
}
