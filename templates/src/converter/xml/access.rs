//! Walks through the fields of a struct and the items of a list.

use std::borrow::Cow;
use std::str::SplitAsciiWhitespace;

use serde::Deserializer;
use serde::de::{DeserializeSeed, EnumAccess, MapAccess, SeqAccess, VariantAccess, Visitor};

use super::cursor::{Cursor, Names, Place};
use super::document::Kind;
use super::error::Error;
use super::hint::{Hint, VALUE};

pub(super) struct Fields<'a> {
    element: Cursor<'a>,
    /// Empty for a map.
    names: Names,
    /// Whether the type can have a `$value`.
    has_content: bool,
    /// The index from which to look for the next field.
    next: usize,
    /// The fields to add at the end, unless the element turns out to have them.
    extra: Vec<(&'static str, Cursor<'a>)>,
    /// The last field's name, if it is to come a second time.
    repeated: Option<Cow<'a, str>>,
    value: Cursor<'a>,
}

impl<'a> Fields<'a> {
    pub(super) fn new(element: Cursor<'a>, names: Names, has_content: bool) -> Self {
        let (context, document) = (element.context, element.document());
        let mut extra = Vec::new();
        // `<a/>` for an `Option` is more likely `None` than a struct of empty lists.
        if !(element.is_in_some && element.is_bare()) {
            for field in context.attempts.required_in(element.names()) {
                extra.push((field, element.child(element.index, Place::Missing(field))));
            }
        }
        // A SOAP payload inherits the namespace declarations of its envelope.
        if element.place == Place::Root {
            for name in names.iter().filter(|name| name.starts_with("@xmlns")) {
                let mut inherited = context
                    .ancestors
                    .iter()
                    .flat_map(|it| document.children(*it));
                if let Some(attribute) = inherited.find(|it| document.name(*it) == *name) {
                    extra.push((*name, element.child(attribute, Place::Field)));
                }
            }
        }
        Self {
            element,
            names,
            has_content,
            next: element.index + 1,
            extra,
            repeated: None,
            value: element,
        }
    }

    fn advance(&mut self) -> Option<Cow<'a, str>> {
        if let Some(key) = self.repeated.take() {
            self.value = self.value.word("", true);
            return Some(key);
        }
        let document = self.element.document();
        while let Some(index) = document.skip_blanks(self.next..self.element.node().end()) {
            self.next = document.after(index);
            self.value = self.element.child(index, Place::Field);
            let mut key = self.value.key(self.names);
            // A namespace declaration is no unknown field.
            if key.starts_with("@xmlns") && !self.names.is_empty() && !self.names.contains(&&*key) {
                continue;
            }
            if self.has_content && self.value.is_content(self.names) {
                self.value.place = Place::Value(self.names);
                key = VALUE.into();
            }
            if self.names.is_empty()
                && self.element.context.attempts.repeats_prefixed_names()
                && !self.value.node().has(Hint::Key)
                && key.contains(':')
                && !key.starts_with("@xml")
            {
                self.repeated = Some(key.clone());
            }
            self.extra.retain(|(name, _)| *name != key);
            return Some(key);
        }

        let (name, value) = self.extra.pop()?;
        self.value = value;
        Some(name.into())
    }
}

impl<'de> MapAccess<'de> for Fields<'_> {
    type Error = Error;

    fn next_key_seed<K: DeserializeSeed<'de>>(
        &mut self,
        seed: K,
    ) -> Result<Option<K::Value>, Error> {
        let Some(key) = self.advance() else {
            return Ok(None);
        };
        seed.deserialize(self.value.word(&key, true)).map(Some)
    }

    fn next_value_seed<V: DeserializeSeed<'de>>(&mut self, seed: V) -> Result<V::Value, Error> {
        let consumed = &self.element.context.consumed;
        consumed.set(0);
        let value = seed.deserialize(self.value);
        self.next = self.next.max(consumed.get());
        value.map_err(|error| self.value.locate(error))
    }
}

pub(super) enum Items<'a> {
    /// The list's first node and the nodes that continue it. `next` is the next item.
    Siblings {
        first: Cursor<'a>,
        next: Option<usize>,
    },
    /// The words of a text, as in XML Schema's `list`.
    Words(Cursor<'a>, SplitAsciiWhitespace<'a>),
}

impl<'a> Items<'a> {
    pub(super) fn new(list: Cursor<'a>) -> Result<Self, Error> {
        let node = list.node();
        let siblings = |first: Cursor<'a>, has_items: bool| Self::Siblings {
            first,
            next: has_items.then_some(first.index),
        };
        match list.place {
            Place::Word => return Err(Error::new("a word of a list cannot be a list")),
            Place::Missing(_) => return Ok(siblings(list, false)),
            _ if node.kind == Kind::Omitted => {
                // For `$value`, any other name is a variant, and thus an item.
                let is_variant = matches!(list.place, Place::Value(_)) && list.key(&[]) != VALUE;
                return Ok(siblings(list, is_variant));
            }
            Place::Value(_) => return Ok(siblings(list, true)),
            Place::Field if list.is_element() => return Ok(siblings(list, true)),
            Place::Root if !node.has(Hint::Items) => return Ok(siblings(list, true)),
            _ => {}
        }
        match list.document().elements(list.index).next() {
            Some(first) => Ok(siblings(list.child(first, Place::Field), true)),
            None => Ok(Self::Words(list, list.text()?.split_ascii_whitespace())),
        }
    }

    fn advance(&mut self) -> Option<Cursor<'a>> {
        match self {
            Self::Words(list, words) => Some(list.word(words.next()?, false)),
            Self::Siblings { first, next } => {
                let index = (*next)?;
                *next = first.item_after(index);
                let place = match first.place {
                    Place::Field => Place::Item,
                    _ => Place::ValueItem,
                };
                let mut item = Cursor::new(first.context, first.parent, index, place);
                item.is_name_used = first.is_name_used;
                Some(item)
            }
        }
    }

    /// Fails if the list has further items, which a tuple or an array would drop.
    pub(super) fn end(mut self) -> Result<(), Error> {
        match self.advance() {
            Some(item) => Err(item.locate(Error::new("the list has too many items"))),
            None => Ok(()),
        }
    }
}

impl<'de> SeqAccess<'de> for Items<'_> {
    type Error = Error;

    fn next_element_seed<T: DeserializeSeed<'de>>(
        &mut self,
        seed: T,
    ) -> Result<Option<T::Value>, Error> {
        let Some(item) = self.advance() else {
            return Ok(None);
        };
        let value = seed.deserialize(item);
        item.context.consumed.set(item.node().end());
        value.map(Some).map_err(|error| item.locate(error))
    }
}

/// The name of an enum's variant, and its content.
pub(super) struct Variant<'a>(pub(super) Cow<'a, str>, pub(super) Cursor<'a>);

impl<'de, 'a> EnumAccess<'de> for Variant<'a> {
    type Error = Error;
    type Variant = Cursor<'a>;

    fn variant_seed<V: DeserializeSeed<'de>>(
        self,
        seed: V,
    ) -> Result<(V::Value, Cursor<'a>), Error> {
        Ok((seed.deserialize(self.1.word(&self.0, true))?, self.1))
    }
}

impl<'de> VariantAccess<'de> for Cursor<'_> {
    type Error = Error;

    fn unit_variant(self) -> Result<(), Error> {
        Ok(())
    }

    fn newtype_variant_seed<T: DeserializeSeed<'de>>(self, seed: T) -> Result<T::Value, Error> {
        seed.deserialize(self)
    }

    fn tuple_variant<V: Visitor<'de>>(self, _: usize, visitor: V) -> Result<V::Value, Error> {
        self.deserialize_seq(visitor)
    }

    fn struct_variant<V: Visitor<'de>>(self, fields: Names, visitor: V) -> Result<V::Value, Error> {
        self.deserialize_struct("", fields, visitor)
    }
}
