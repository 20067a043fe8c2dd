//! The place in a document that a value is written to, and the XML for each kind of value there.
//!
//! Nothing here is generic. `write.rs` adds the part that is compiled for each payload type.

use std::borrow::Cow;
use std::fmt::{Display, Write};

use super::error::Error;
use super::hint::{Hint, Scalar, TEXT, VALUE, XSI_NAMESPACE, escape_name, is_space, write_float};
use super::output::{Output, is_qualified_name};

/// The name of the items of a list that has no field of its own.
const ITEM: &str = "item";

#[derive(Clone, Copy)]
pub(super) enum Place<'a> {
    /// The payload, which names its element. The function names a struct with a flattened field.
    Root(Option<fn() -> &'static str>),
    /// Any number of elements with this name.
    Field(&'a str),
    /// Exactly one element with this name.
    Element(&'a str),
    /// The attribute with this name, which starts with `@`.
    Attribute(&'a str),
    /// A `$text` field.
    Text,
    /// The content of a `$text` variant in a `$value`.
    TextVariant,
    /// A `$value` field, whose value names its element.
    Value,
    /// An item of a `$value` list.
    ValueItem,
    /// A word of a list in an attribute or a text. It goes to [`Output::word`].
    Word,
    /// A map's key. It goes to [`Output::word`].
    Key,
}

/// Where the name of a field comes from.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Keys {
    Struct,
    /// A struct with a flattened field, whose keys can be names of fields or data.
    Flattened,
    Map,
    /// The struct as which `serde_json` presents a number with its feature `arbitrary_precision`.
    JsonNumber,
}

pub(super) struct Slot<'a> {
    pub(super) output: &'a mut Output,
    pub(super) place: Place<'a>,
    /// How many `Some`s are directly around the value.
    pub(super) somes: u8,
}

/// A list, a struct or a map that is being written.
pub(super) struct Compound<'a> {
    pub(super) output: &'a mut Output,
    /// The place of the list as a whole, and the place of each item.
    place: Place<'a>,
    item: Place<'a>,
    pub(super) keys: Keys,
    /// The next key of a map, or the words of a list.
    pub(super) buffer: String,
    is_quoted: bool,
    is_empty: bool,
    /// The depth to return to at the end.
    depth: usize,
}

impl<'a> Slot<'a> {
    pub(super) fn new(output: &'a mut Output, place: Place<'a>) -> Self {
        Self {
            output,
            place,
            somes: 0,
        }
    }

    #[cold]
    pub(super) fn refuse(&self, what: &str) -> Error {
        let (place, advice) = match self.place {
            Place::Root(_) => ("the root element", "send a struct or an enum"),
            Place::Field(_) | Place::Element(_) => ("an element", "use another type"),
            Place::Attribute(_) => ("an attribute", "make the field an element"),
            Place::Text | Place::TextVariant => ("`$text`", "make the field an element"),
            Place::Value | Place::ValueItem => ("`$value`", "wrap it in an enum's variant"),
            Place::Word => ("a list of words", "make the field an element"),
            Place::Key => ("a map's key", "use strings or numbers as keys"),
        };
        Error::new(format_args!("XML cannot hold {what} in {place}; {advice}"))
    }

    pub(super) fn string(self, text: &str) -> Result<(), Error> {
        self.text(text, Scalar::parse(text).is_some())
    }

    pub(super) fn number(self, value: &dyn Display) -> Result<(), Error> {
        self.formatted(&|word| _ = write!(word, "{value}"))
    }

    pub(super) fn float(self, value: &dyn Display) -> Result<(), Error> {
        self.formatted(&|word| write_float(value, word))
    }

    /// Starts a [`Keys::JsonNumber`], whose only field goes to [`Output::word`].
    pub(super) fn json_number(self) -> Compound<'a> {
        let depth = self.output.depth();
        self.compound(Place::Key, Keys::JsonNumber, depth)
    }

    /// Writes a JSON number with all of its `digits`.
    fn exact_number(self, digits: &str) -> Result<(), Error> {
        let is_restored = match Scalar::parse(digits) {
            Some(Scalar::Float(value)) => {
                serde_json::Number::from_f64(value) == digits.parse().ok()
            }
            scalar => scalar.is_some(),
        };
        match self.place {
            _ if is_restored => {}
            Place::Root(_) | Place::Key => {}
            Place::Word => return Err(self.refuse("this JSON number")),
            Place::Field(name) | Place::Element(name) => {
                self.output.open(name)?;
                Slot::new(self.output, Place::Text).exact_number(digits)?;
                self.output.close();
                return Ok(());
            }
            Place::Attribute(name) => self.output.hint(Hint::Number, name),
            Place::Text | Place::TextVariant | Place::Value | Place::ValueItem => {
                Slot::new(self.output, self.place).text(digits, false)?;
                self.output.hint(Hint::Number, TEXT);
                return Ok(());
            }
        }
        self.text(digits, false)
    }

    fn formatted(self, format: &dyn Fn(&mut String)) -> Result<(), Error> {
        let mut word = std::mem::take(&mut self.output.word);
        word.clear();
        format(&mut word);
        let result = Slot::new(self.output, self.place).text(&word, false);
        self.output.word = word;
        result
    }

    fn text(self, text: &str, is_quoted: bool) -> Result<(), Error> {
        match self.place {
            Place::Root(_) => Err(self.refuse("a string or a number")),
            Place::Field(name) | Place::Element(name) => {
                self.output.open(name)?;
                let is_empty_root = text.is_empty() && self.output.depth() == 1;
                self.output.content(text, is_quoted || is_empty_root)?;
                self.output.close();
                Ok(())
            }
            Place::Attribute(name) => self.output.attribute(&name[1..], text, is_quoted),
            Place::Text | Place::TextVariant | Place::Value | Place::ValueItem => {
                // A reader skips whitespace between elements, unless it is quoted.
                let is_blank = text.chars().all(is_space);
                self.output.content(text, is_quoted || is_blank)?;
                match self.place {
                    Place::Text => {}
                    Place::TextVariant => self.output.hint(Hint::Variant, TEXT),
                    _ => self.output.hint(Hint::Value, TEXT),
                }
                Ok(())
            }
            Place::Word if text.is_empty() || text.contains(is_space) => {
                Err(self.refuse("an empty string or whitespace"))
            }
            Place::Word | Place::Key => {
                text.clone_into(&mut self.output.word);
                self.output.is_word_quoted = is_quoted;
                Ok(())
            }
        }
    }

    pub(super) fn none(self) -> Result<(), Error> {
        match (self.place, self.somes) {
            (Place::Root(_), 0) => {}
            (Place::Field(name) | Place::Attribute(name), 0) => self.output.hint(Hint::None, name),
            (Place::Text, 0) => self.output.hint(Hint::None, TEXT),
            (Place::TextVariant, 0) => {
                self.output.hint(Hint::Variant, "");
                self.output.hint(Hint::None, TEXT);
            }
            (Place::Value, 0) => self.output.hint(Hint::None, VALUE),
            (Place::Field(name) | Place::Element(name), 0 | 1) => {
                self.output.open(name)?;
                self.output.attribute("xmlns:xsi", XSI_NAMESPACE, false)?;
                self.output.attribute("xsi:nil", "true", false)?;
                return self.close_null();
            }
            (_, 0) => return Err(self.refuse("a null value")),
            _ => return Err(self.refuse("`Some` of a null value")),
        }
        Ok(())
    }

    pub(super) fn unit(self) -> Result<(), Error> {
        match self.place {
            Place::Field(name) | Place::Element(name) => {
                self.output.open(name)?;
                self.output.hint(Hint::Unit, "");
                self.close_null()
            }
            Place::Root(_) => Err(self.refuse("`()`")),
            _ => self.none(),
        }
    }

    fn close_null(self) -> Result<(), Error> {
        if self.somes > 0 {
            self.output.hint(Hint::Some, "");
        }
        self.output.close();
        Ok(())
    }

    pub(super) fn unit_struct(self, name: &'a str) -> Result<(), Error> {
        match self.place {
            Place::Root(_) => self.empty_element(name),
            _ => self.unit(),
        }
    }

    pub(super) fn unit_variant(self, variant: &'a str) -> Result<(), Error> {
        match self.place {
            Place::Value | Place::ValueItem => {
                self.output.hint(Hint::UnitVariant, "");
                match variant {
                    TEXT => self.output.content("", true),
                    _ => self.empty_element(variant),
                }
            }
            _ if variant == TEXT => self.text("", false),
            Place::Root(_) => self.empty_element(variant),
            _ => self.string(variant),
        }
    }

    fn empty_element(self, name: &str) -> Result<(), Error> {
        self.output.open(checked(name)?)?;
        self.output.close();
        Ok(())
    }

    /// Names the root element after a type. Any other place keeps its name.
    pub(super) fn named(mut self, name: &'a str) -> Result<Self, Error> {
        if let Place::Root(_) = self.place {
            self.place = Place::Element(checked(name)?);
        }
        Ok(self)
    }

    /// Returns the place of a variant's content. That can open an element, so the caller closes
    /// the elements down to the earlier depth afterwards.
    pub(super) fn variant(&mut self, variant: &'a str) -> Result<Place<'a>, Error> {
        match self.place {
            Place::Value | Place::ValueItem if variant == TEXT => Ok(Place::TextVariant),
            _ if variant == TEXT => Err(self.refuse("a `$text` variant")),
            Place::Root(_) => Ok(Place::Element(checked(variant)?)),
            Place::Value => {
                self.output.hint(Hint::Variant, "");
                Ok(Place::Field(checked(variant)?))
            }
            Place::ValueItem => {
                self.output.hint(Hint::Variant, "");
                Ok(Place::Element(checked(variant)?))
            }
            Place::Field(name) | Place::Element(name) => {
                self.output.open(name)?;
                Ok(Place::Field(checked(variant)?))
            }
            _ => Err(self.refuse("a variant with content")),
        }
    }

    pub(super) fn list(self, len: Option<usize>) -> Result<Compound<'a>, Error> {
        let depth = self.output.depth();
        let item = match self.place {
            Place::Field(name) => {
                if matches!(len, None | Some(1)) {
                    self.output.hint(Hint::List, "");
                }
                Place::Element(name)
            }
            Place::Element(name) => {
                self.output.open(name)?;
                self.output.hint(Hint::Items, "");
                Place::Element(ITEM)
            }
            Place::Attribute(_) | Place::Text | Place::TextVariant => Place::Word,
            Place::Value => Place::ValueItem,
            _ => return Err(self.refuse("a list")),
        };
        Ok(self.compound(item, Keys::Struct, depth))
    }

    /// Starts a struct with this `name`, or a map.
    pub(super) fn fields(self, name: Option<&'a str>, keys: Keys) -> Result<Compound<'a>, Error> {
        let name = match (self.place, name) {
            (Place::Field(name) | Place::Element(name), _) => name,
            (Place::Root(_), Some(name)) => checked(name)?,
            (Place::Value | Place::ValueItem, Some(name)) => {
                self.output.hint(Hint::Value, "");
                checked(name)?
            }
            (Place::Root(Some(name)), None) if keys == Keys::Flattened => checked(name())?,
            _ => return Err(self.refuse("a struct or a map")),
        };
        let depth = self.output.depth();
        self.output.open(name)?;
        let item = self.place;
        Ok(self.compound(item, keys, depth))
    }

    /// Starts a tuple variant, which has a `len`, or a struct variant.
    pub(super) fn compound_variant(
        mut self,
        variant: &'a str,
        len: Option<usize>,
    ) -> Result<Compound<'a>, Error> {
        let depth = self.output.depth();
        self.place = self.variant(variant)?;
        let compound = match len {
            Some(_) => self.list(len)?,
            None => self.fields(None, Keys::Struct)?,
        };
        Ok(Compound { depth, ..compound })
    }

    fn compound(self, item: Place<'a>, keys: Keys, depth: usize) -> Compound<'a> {
        Compound {
            output: self.output,
            place: self.place,
            item,
            keys,
            buffer: String::new(),
            is_quoted: false,
            is_empty: true,
            depth,
        }
    }
}

impl Compound<'_> {
    pub(super) fn item(&mut self) -> Slot<'_> {
        Slot::new(self.output, self.item)
    }

    pub(super) fn end_item(&mut self) {
        if let Place::Word = self.item {
            let separator = if self.is_empty { "" } else { " " };
            self.buffer.extend([separator, &self.output.word]);
            self.is_quoted |= self.output.is_word_quoted;
        }
        self.is_empty = false;
    }

    pub(super) fn end_list(self) -> Result<(), Error> {
        match self.place {
            Place::Field(name) if self.is_empty => self.output.hint(Hint::Empty, name),
            Place::Value if self.is_empty => self.output.hint(Hint::Empty, VALUE),
            Place::Value => self.output.hint(Hint::Values, ""),
            Place::Attribute(name) => {
                self.output.hint(Hint::List, name);
                Slot::new(self.output, self.place).text(&self.buffer, self.is_quoted)?;
            }
            Place::Text | Place::TextVariant => {
                self.output.hint(Hint::List, "");
                Slot::new(self.output, self.place).text(&self.buffer, self.is_quoted)?;
            }
            _ => {}
        }
        self.output.close_to(self.depth);
        Ok(())
    }

    pub(super) fn end_fields(self) -> Result<(), Error> {
        if self.keys == Keys::JsonNumber {
            let digits = std::mem::take(&mut self.output.word);
            return Slot::new(self.output, self.place).exact_number(&digits);
        }
        self.output.close_struct();
        self.output.close_to(self.depth);
        Ok(())
    }
}

/// Returns the name to write for `key`, after the hint that the reader needs to restore the key.
pub(super) fn field_name<'k>(output: &mut Output, key: &'k str, keys: Keys) -> Cow<'k, str> {
    if key == TEXT || (key == VALUE && keys != Keys::Map) {
        return key.into();
    }
    let name = key.strip_prefix('@').unwrap_or(key);
    if is_qualified_name(name) {
        if keys == Keys::Struct {
            return key.into();
        }
        // The reader of a map has no names from which it could restore a prefix.
        match name.split_once(':') {
            Some(("xml" | "xmlns", _)) if name != key => return key.into(),
            None => return key.into(),
            // A later field of a struct can still declare the prefix.
            Some((prefix, _)) if keys == Keys::Flattened || output.is_declared(prefix) => {
                output.hint(Hint::Key, if name == key { "" } else { key });
                return key.into();
            }
            Some(_) => {}
        }
    }
    output.hint(Hint::Key, "");
    escape_name(key).into()
}

/// Returns the place of the field with this `name`, which comes from [`field_name`].
pub(super) fn field_place(name: &str) -> Place<'_> {
    match name {
        TEXT => Place::Text,
        VALUE => Place::Value,
        _ if name.starts_with('@') => Place::Attribute(name),
        _ => Place::Field(name),
    }
}

fn checked(name: &str) -> Result<&str, Error> {
    if is_qualified_name(name) {
        return Ok(name);
    }
    Err(Error::new(format_args!(
        "`{name}` is not an XML name; change it with `#[serde(rename)]`"
    )))
}
