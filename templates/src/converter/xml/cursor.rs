//! A position in a parsed document, and what the document means there.
//!
//! Nothing here is generic. `read.rs` adds the part that is compiled for each payload type.

use std::borrow::Cow;
use std::cell::Cell;

use serde::de::Error as _;

use super::attempts::{Attempts, Untyped};
use super::document::{Document, Kind, Node, local};
use super::error::Error;
use super::hint::{Hint, Scalar, TEXT, VALUE, is_space, unescape_name};

pub(super) type Names = &'static [&'static str];

/// What all cursors of one read share.
pub(super) struct Context<'a> {
    pub(super) document: &'a Document<'a>,
    pub(super) attempts: Attempts,
    /// The SOAP elements around the payload, innermost first.
    pub(super) ancestors: &'a [usize],
    /// The index after the nodes that the last value has consumed.
    pub(super) consumed: Cell<usize>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Place {
    /// The payload. Its siblings are the items of a list.
    Root,
    /// A field. Its siblings with the same name are the items of a list.
    Field,
    /// A list's item.
    Item,
    /// A `$value` field. Its siblings that are none of these fields are the items of a list.
    Value(Names),
    /// An item of a `$value` list.
    ValueItem,
    /// A key, or one word of a list in a text. The cursor's `word` holds it.
    Word,
    /// A required field that the document lacks. The cursor is at its struct.
    Missing(&'static str),
}

#[derive(Clone, Copy)]
pub(super) struct Cursor<'a> {
    pub(super) context: &'a Context<'a>,
    pub(super) parent: usize,
    pub(super) index: usize,
    pub(super) place: Place,
    pub(super) word: &'a str,
    pub(super) is_key: bool,
    /// Whether an `Option` has been read from this node.
    pub(super) is_in_some: bool,
    /// Whether this element's name has been read as a variant or as a type's name.
    pub(super) is_name_used: bool,
}

/// What a value is, for a type that does not say what it expects.
pub(super) enum Shape<'a> {
    Unit,
    Some,
    Scalar(Scalar),
    /// The digits of a JSON number.
    Number(&'a str),
    String(&'a str),
    List,
    Map,
    /// An enum's variant with its content, which serde expects as a map with one entry.
    Variant(&'a str, Cursor<'a>),
}

impl<'a> Cursor<'a> {
    pub(super) fn new(context: &'a Context<'a>, parent: usize, index: usize, place: Place) -> Self {
        Self {
            context,
            parent,
            index,
            place,
            word: "",
            is_key: false,
            is_in_some: false,
            is_name_used: false,
        }
    }

    pub(super) fn document(&self) -> &'a Document<'a> {
        self.context.document
    }

    pub(super) fn node(&self) -> &'a Node {
        &self.document().nodes[self.index]
    }

    pub(super) fn child(&self, index: usize, place: Place) -> Self {
        Self::new(self.context, self.index, index, place)
    }

    pub(super) fn word(&self, word: &'a str, is_key: bool) -> Self {
        Self {
            word,
            is_key,
            ..Self::new(self.context, self.parent, self.index, Place::Word)
        }
    }

    pub(super) fn locate(&self, error: Error) -> Error {
        self.document().locate(error, self.index)
    }

    /// Returns whether the value is an element, or a comment that stands for one.
    pub(super) fn is_element(&self) -> bool {
        !matches!(self.place, Place::Word | Place::Missing(_))
            && matches!(self.node().kind, Kind::Element | Kind::Omitted)
    }

    fn first_child(&self, kind: Kind) -> Option<usize> {
        let document = self.document();
        let mut children = document.children(self.index);
        children.find(|child| document.nodes[*child].kind == kind)
    }

    pub(super) fn text(&self) -> Result<&'a str, Error> {
        let document = self.document();
        match self.place {
            Place::Word => return Ok(self.word),
            Place::Missing(TEXT) => return Ok(""),
            Place::Missing(field) => return Err(Error::missing_field(field)),
            _ if self.node().kind != Kind::Element => return Ok(document.text(self.index)),
            _ => {}
        }

        let mut text = "";
        for child in document.children(self.index) {
            match document.nodes[child].kind {
                Kind::Text if text.is_empty() => text = document.text(child),
                Kind::Text | Kind::Element => {
                    let error = Error::new("expected only text, but found an element");
                    return Err(document.locate(error, child));
                }
                Kind::Attribute | Kind::Omitted => {}
            }
        }
        Ok(text)
    }

    /// Returns the name of the field or the variant that this node holds.
    pub(super) fn key(&self, known: Names) -> Cow<'a, str> {
        let node = self.node();
        let name = self.document().name(self.index);
        if node.kind == Kind::Text {
            return TEXT.into();
        }
        if node.has(Hint::Key) {
            return unescape_name(name);
        }
        let local = local(name);
        if local.len() == name.len() || known.contains(&name) {
            return name.into();
        }
        match name.split_once(':') {
            Some(("@xmlns" | "@xml", _)) => name.into(),
            _ if known.is_empty() && self.context.attempts.keeps_prefix() => name.into(),
            _ if name.starts_with('@') => format!("@{local}").into(),
            _ => local.into(),
        }
    }

    /// Returns whether this node belongs to the `$value` of a struct with these `fields`. If the
    /// fields are unknown, only the writer's hint can tell.
    pub(super) fn is_content(&self, fields: Names) -> bool {
        if self.node().is_value() {
            return true;
        }
        if fields.is_empty() {
            return false;
        }
        let key = self.key(fields);
        key == VALUE || !(key.starts_with('@') || fields.contains(&&*key))
    }

    /// Returns the item after the node `last`, in the list that starts at this cursor.
    pub(super) fn item_after(&self, last: usize) -> Option<usize> {
        let document = self.document();
        let index = document.skip_blanks(document.after(last)..document.after(self.parent))?;
        let next = Self { index, ..*self };
        let is_item = match self.place {
            Place::Root => true,
            Place::Value(_) if next.node().kind == Kind::Omitted => next.node().is_value(),
            Place::Value(fields) => next.is_content(fields),
            Place::Field => {
                next.node().kind == Kind::Element
                    && document.name(index) == document.name(self.index)
                    // A field's list ends at a `$value` of the same name.
                    && (self.node().is_value() || !next.node().is_value())
            }
            _ => false,
        };
        is_item.then_some(index)
    }

    fn is_repeated(&self) -> bool {
        self.place == Place::Field
            && (self.node().has(Hint::List) || self.item_after(self.index).is_some())
    }

    pub(super) fn is_none(&self) -> bool {
        let node = self.node();
        let is_null = match self.place {
            Place::Missing(_) => return true,
            Place::Word | Place::ValueItem => return false,
            Place::Value(_) if node.is_value() => return false,
            // Any other name is a variant, whose content is `None`.
            Place::Value(_) if node.kind == Kind::Omitted => {
                node.has(Hint::None) && self.names()[1] == VALUE
            }
            _ if node.has(Hint::Some) && !self.is_in_some => false,
            _ => node.has(Hint::None),
        };
        (is_null && !self.is_repeated())
            || (self.is_bare() && self.context.attempts.is_never_empty(self.names()))
    }

    /// Returns whether the node is `<a/>` or `a=""`. Earlier releases wrote `None` like that.
    pub(super) fn is_bare(&self) -> bool {
        let node = self.node();
        matches!(self.place, Place::Field | Place::Item)
            && node.end() == self.index + 1
            && node.kind != Kind::Text
            && !node.has_hints()
            && self.document().text(self.index).is_empty()
            && !self.is_repeated()
    }

    pub(super) fn names(&self) -> [&'a str; 2] {
        [self.parent, self.index].map(|node| self.document().name(node))
    }

    /// Takes note that the content of an `Option` could not be read.
    pub(super) fn some_failed(&self, error: Error) -> Error {
        if self.is_bare() {
            self.context.attempts.set_never_empty(self.names());
        }
        error
    }

    /// Takes note that this element could not be read as a struct.
    pub(super) fn struct_failed(&self, mut error: Error) -> Error {
        let attempts = &self.context.attempts;
        if let Some(field) = error.take_missing_field()
            && !(self.place == Place::Root && attempts.has_other_root.get())
        {
            attempts.require(self.names(), field);
        }
        self.locate(error)
    }

    /// Fails if this is the payload of a SOAP envelope, and the element is not named `expected`.
    pub(super) fn check_operation(&self, expected: &str) -> Result<(), Error> {
        let found = self.document().local_name(self.index);
        if self.place == Place::Root && !self.is_name_used {
            // JAXB writes the name of a class with a small first letter.
            let is_other = !found.eq_ignore_ascii_case(local(expected));
            self.context.attempts.has_other_root.set(is_other);
        }
        if !self.is_operation() || found == local(expected) {
            return Ok(());
        }
        Err(self.locate(Error::new(format_args!(
            "the element is `{found:.100}`, but the type is `{expected}`; if they are the same \
             operation, give the type that name, as with `#[serde(rename)]`"
        ))))
    }

    pub(super) fn is_operation(&self) -> bool {
        self.context.ancestors.first() == Some(&self.parent)
            && self.place != Place::Word
            && !self.is_name_used
    }

    pub(super) fn shape(&self) -> Result<Shape<'a>, Error> {
        if self.is_key || matches!(self.place, Place::Missing(_)) {
            return self.text().map(Shape::String);
        }
        let (document, node) = (self.document(), self.node());
        let untyped = self.context.attempts.guess();
        let mut text_node = node;

        if let Some(shape) = self.value_shape() {
            return Ok(shape);
        }
        if self.place != Place::Word {
            if node.has(Hint::Empty) || (untyped != Untyped::Maps && self.is_repeated()) {
                return Ok(Shape::List);
            }
            if node.has(Hint::Some) && !self.is_in_some {
                return Ok(Shape::Some);
            }
            if node.has(Hint::None) || node.has(Hint::Unit) {
                return Ok(Shape::Unit);
            }
            if node.has(Hint::Items) || (node.kind == Kind::Text && node.has(Hint::List)) {
                return Ok(Shape::List);
            }
        }
        if self.is_element() {
            if untyped == Untyped::Maps || self.has_fields() {
                return Ok(Shape::Map);
            }
            match self.first_child(Kind::Text) {
                Some(text) => text_node = &document.nodes[text],
                None if self.place == Place::Root => return Ok(Shape::Map),
                None => {}
            }
        }

        let text = self.text()?;
        if text_node.has(Hint::Number) && text.parse::<serde_json::Number>().is_ok() {
            return Ok(Shape::Number(text));
        }
        match Scalar::parse(text) {
            Some(scalar) if untyped == Untyped::Scalars && !text_node.is_quoted => {
                Ok(Shape::Scalar(scalar))
            }
            _ => Ok(Shape::String(text)),
        }
    }

    /// Returns the shape of a `$value` that the writer has marked as a list or as a variant.
    fn value_shape(&self) -> Option<Shape<'a>> {
        let (document, node) = (self.document(), self.node());
        match self.place {
            Place::Value(_) if document.nodes[self.parent].has(Hint::Values) => {
                return Some(Shape::List);
            }
            Place::Value(_) | Place::ValueItem => {}
            _ => return None,
        }
        let name = match node.kind {
            Kind::Text => TEXT,
            _ => document.name(self.index),
        };
        if node.has(Hint::UnitVariant) {
            return Some(Shape::String(name));
        }
        node.has(Hint::Variant)
            .then(|| Shape::Variant(name, self.own_content()))
    }

    /// Attributes such as `xmlns` and `xsi:type` do not make an element a struct.
    fn has_fields(&self) -> bool {
        let document = self.document();
        self.node().has(Hint::Map)
            || document.children(self.index).any(|child| {
                let (node, name) = (&document.nodes[child], document.name(child));
                match node.kind {
                    Kind::Attribute => name != "@xmlns" && !name.contains(':'),
                    Kind::Text => false,
                    Kind::Element | Kind::Omitted => true,
                }
            })
    }

    /// Returns the name of an enum's variant, and the cursor for the variant's content.
    pub(super) fn variant(&self, variants: Names) -> Result<(Cow<'a, str>, Self), Error> {
        let is_named_by_node = matches!(self.place, Place::Value(_) | Place::ValueItem)
            || (self.place == Place::Root && !self.is_name_used);
        let own = || (self.key(variants), self.own_content());
        if is_named_by_node {
            return Ok(own());
        }

        // The element's own name counts only if its content names no variant.
        let inside = self.variant_inside(variants);
        let is_known = |name: &str| variants.contains(&name);
        if !inside.as_ref().is_ok_and(|(name, _)| is_known(name))
            && self.is_element()
            && (self.place == Place::Root || (self.place == Place::Item && !self.is_name_used))
            && is_known(&self.key(variants))
        {
            return Ok(own());
        }
        inside
    }

    /// Returns the cursor for the content of the variant that this node is named after.
    fn own_content(&self) -> Self {
        let place = match self.place {
            Place::Value(_) => Place::Field,
            Place::ValueItem => Place::Item,
            // A recursive enum must not take the root's name again and again.
            Place::Root if self.is_name_used => Place::Field,
            place => place,
        };
        Self {
            place,
            is_name_used: true,
            is_in_some: self.is_in_some && place == Place::Root,
            ..*self
        }
    }

    /// Finds the variant in `<field>Variant</field>` or `<field><Variant>…</Variant></field>`.
    fn variant_inside(&self, variants: Names) -> Result<(Cow<'a, str>, Self), Error> {
        let document = self.document();
        let mut children = document.children(self.index);
        if self.is_element()
            && let Some(index) = children
                .find(|it| matches!(document.nodes[*it].kind, Kind::Element | Kind::Omitted))
        {
            let name = document.name(index);
            if children
                .any(|it| document.nodes[it].kind == Kind::Element && document.name(it) != name)
            {
                return Err(self.locate(Error::new("expected one variant, but found several")));
            }
            let content = self.child(index, Place::Field);
            return Ok((content.key(variants), content));
        }

        let text = self.text()?;
        let name = match text.trim_matches(is_space) {
            _ if variants.contains(&text) => text,
            "" => TEXT,
            trimmed => trimmed,
        };
        // A variant with content has none here, which only an `Option` or `()` can take.
        Ok((
            name.into(),
            self.child(self.index, Place::Missing("content")),
        ))
    }
}
