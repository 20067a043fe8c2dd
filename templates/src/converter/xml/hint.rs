//! What the writer tells the reader about a value, beyond the XML that other programs see.
//!
//! XML does not tell a number from a string, or a list of one item from that item. The Rust type
//! usually does. But serde reads flattened fields, internally tagged and untagged enums by the
//! shape of the data, and a serializer cannot see that it writes such a type. The writer therefore
//! always settles these cases, in ways that mean nothing to a schema or to another parser:
//!
//! - A string that looks like a [`Scalar`] is *quoted*: as CDATA, or in an attribute with `'`.
//! - Every other case has a [`Hint`], which is a comment such as `<!--serde:none note-->`.
//!
//! Both are part of the wire format, and so is the property [`MARKED`]. A document without them can
//! still be read.

use std::borrow::Cow;
use std::fmt::{Display, Write};

use corriere_core::Message;
use corriere_core::xml::is_name;

/// The field that holds an element's text.
pub(super) const TEXT: &str = "$text";
/// The field that holds the text and the child elements that no other field takes.
pub(super) const VALUE: &str = "$value";
pub(super) const XSI_NAMESPACE: &str = "http://www.w3.org/2001/XMLSchema-instance";

/// The property that says that the writer has marked whatever needs it. A document that has needed
/// no mark does not show that.
pub(in crate::converter) const MARKED: &str = "corriereXmlMarked";

/// Returns whether unquoted text in `document`, which is the body of `message`, is a [`Scalar`].
pub(super) fn is_marked(message: &Message, document: &str) -> bool {
    message.properties().get(MARKED).is_some() || document.contains("<!--serde:")
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Hint {
    /// Stands for the named field, which is `None`.
    None,
    /// Stands for the named field, which is an empty list.
    Empty,
    /// The next element, the next text or the named attribute is a list.
    List,
    /// The name of the next element or of the named attribute is a map's key. It keeps its prefix,
    /// and may be [escaped](escape_name).
    Key,
    /// The enclosing element is a list of its children.
    Items,
    /// The enclosing element is a struct or a map.
    Map,
    /// The enclosing element is `()`.
    Unit,
    /// The enclosing element is `Some` of a null value.
    Some,
    /// The next node is a `$value`, or an item of one. With the name `$text`, the hint follows its
    /// text instead, because some parsers look for an element's text only before the first comment.
    Value,
    /// Like [`Hint::Value`], and the node's name is an enum's variant.
    Variant,
    /// Like [`Hint::Variant`], and the variant has no content.
    UnitVariant,
    /// The `$value` of the enclosing element is a list.
    Values,
    /// The named attribute is a JSON number whose digits a [`Scalar`] would not keep. With the name
    /// `$text`, the hint follows such a text.
    Number,
}

const PREFIX: &str = "serde:";
const WORDS: [(Hint, &str); 13] = [
    (Hint::None, "none"),
    (Hint::Empty, "empty"),
    (Hint::List, "list"),
    (Hint::Key, "key"),
    (Hint::Items, "items"),
    (Hint::Map, "map"),
    (Hint::Unit, "unit"),
    (Hint::Some, "some"),
    (Hint::Value, "value"),
    (Hint::Variant, "variant"),
    (Hint::UnitVariant, "unit-variant"),
    (Hint::Values, "values"),
    (Hint::Number, "number"),
];

impl Hint {
    /// Appends the comment. `name` may be empty.
    pub(super) fn write(self, name: &str, out: &mut String) {
        out.extend(["<!--", PREFIX, WORDS[self as usize].1]);
        if !name.is_empty() {
            out.push(' ');
            // A comment cannot contain `--`, and a name cannot contain `~`.
            out.extend(name.chars().map(|it| if it == '-' { '~' } else { it }));
        }
        out.push_str("-->");
    }

    /// Returns the hint in `comment` and its name, or `None` for an ordinary comment.
    pub(super) fn parse(comment: &str) -> Option<(Self, String)> {
        let rest = comment.strip_prefix(PREFIX)?;
        let (word, name) = rest.split_once(' ').unwrap_or((rest, ""));
        let (hint, _) = WORDS.iter().find(|(_, known)| *known == word)?;
        Some((*hint, name.replace('~', "-")))
    }
}

/// What unquoted text is when no Rust type says.
pub(super) enum Scalar {
    Bool(bool),
    Unsigned(u64),
    Signed(i64),
    Float(f64),
}

impl Scalar {
    /// Accepts only the writer's own spelling, so that `007` and `1.50` remain strings.
    pub(super) fn parse(text: &str) -> Option<Self> {
        if let Ok(value) = text.parse() {
            return Some(Self::Bool(value));
        }
        let digits = text.strip_prefix('-').unwrap_or(text);
        if !digits.starts_with(|it: char| it.is_ascii_digit()) && !matches!(digits, "INF" | "NaN") {
            return None;
        }

        let mut spelling = String::new();
        let scalar = if let Ok(value) = text.parse::<u64>() {
            _ = write!(spelling, "{value}");
            Self::Unsigned(value)
        } else if let Ok(value) = text.parse::<i64>() {
            _ = write!(spelling, "{value}");
            Self::Signed(value)
        } else {
            let value: f64 = text.parse().ok()?;
            write_float(&value, &mut spelling);
            Self::Float(value)
        };
        (spelling == text).then_some(scalar)
    }
}

/// Spells a float as XML Schema does, and unlike any integer. `out` must be empty.
pub(super) fn write_float(value: &dyn Display, out: &mut String) {
    _ = write!(out, "{value}");
    if out.ends_with("inf") {
        out.make_ascii_uppercase();
    } else if !out.contains(['.', 'N']) {
        out.push_str(".0");
    }
}

/// Turns any text into a name, with the `_xHHHH_` escapes of .NET and SQL/XML.
pub(super) fn escape_name(text: &str) -> String {
    if text.is_empty() {
        return "_x_".to_owned();
    }
    let mut name = String::new();
    for (index, character) in text.char_indices() {
        let start = if index == 0 { "" } else { "a" };
        if is_name(&format!("{start}{character}")) && !text[index..].starts_with("_x") {
            name.push(character);
        } else {
            _ = write!(name, "_x{:04X}_", u32::from(character));
        }
    }
    name
}

/// Reverses [`escape_name`]. A name with a prefix is never escaped.
pub(super) fn unescape_name(name: &str) -> Cow<'_, str> {
    if name.contains(':') {
        return name.into();
    }
    let mut text = String::new();
    let mut rest = name;
    while let Some((before, escape)) = rest.split_once("_x")
        && let Some((code, after)) = escape.split_once('_')
    {
        text.push_str(before);
        text.extend(u32::from_str_radix(code, 16).ok().and_then(char::from_u32));
        rest = after;
    }
    (text + rest).into()
}

pub(super) fn is_space(character: char) -> bool {
    matches!(character, ' ' | '\t' | '\r' | '\n')
}
