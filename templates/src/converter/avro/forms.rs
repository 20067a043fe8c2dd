//! What the writer tells the reader about a value, beyond the Avro that other programs see.
//!
//! A `decimal` can come from a string or a number, a `double` from an integer, and a record from an
//! enum's variant. The Rust type usually says which of them it expects. But serde reads flattened
//! fields, internally tagged and untagged enums into a buffer first, without their types. Guessing
//! would not do, because serde hides a wrong guess in an untagged enum or a flattened `Option`. A
//! serializer cannot see that it writes such a type, so the writer always notes each [`Form`].
//!
//! The notes are in the property [`PROPERTY`], which is part of the wire format. An example is
//! `3i 9v`. A note is the number of a value and the letter of its form. The payload's values are
//! numbered from 1, each before the values inside it. A note also holds for the later values at the
//! same place in the schema, so a list of similar items needs notes only for its first item.

use std::fmt::Write;
use std::ptr;

use apache_avro::Schema;

pub(super) const PROPERTY: &str = "corriereAvroForms";
/// Keeps the property within a few kilobytes, because brokers limit the size of headers.
const MAX_NOTES: usize = 1000;

/// What a value was in Rust. The discriminant is the form's letter.
#[derive(Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub(super) enum Form {
    /// What the schema suggests: a string for a `decimal`, and a struct for a record.
    Plain = b'p',
    /// An integer, or an `f64` if the number has a fraction.
    Integer = b'i',
    Float = b'f',
    Double = b'd',
    /// The record's name, as a variant without data or as a string.
    Symbol = b's',
    /// A variant whose data is the record.
    Variant = b'v',
    /// A variant whose data is the record's only field.
    Wrapper = b'w',
    /// A variant whose data is a unit struct or `()`.
    UnitWrapper = b'u',
    /// A map whose only entry is the record's name and the record, such as a flattened enum.
    Entry = b'e',
}

impl Form {
    fn of_letter(letter: u8) -> Option<Self> {
        let all = [
            Self::Plain,
            Self::Integer,
            Self::Float,
            Self::Double,
            Self::Symbol,
            Self::Variant,
            Self::Wrapper,
            Self::UnitWrapper,
            Self::Entry,
        ];
        all.into_iter().find(|form| *form as u8 == letter)
    }
}

/// The number of a value, and its form.
pub(super) type Note = (usize, Form);

/// Parses the property. An invalid property counts as absent, because the body is complete.
pub(super) fn parse(property: &str) -> Vec<Note> {
    let note = |text: &str| {
        let form = Form::of_letter(text.bytes().last()?)?;
        Some((text[..text.len() - 1].parse().ok()?, form))
    };
    let notes: Option<_> = property.split(' ').take(MAX_NOTES).map(note).collect();
    notes.unwrap_or_default()
}

/// The notes up to the current value, each with its place.
///
/// A place is the address of a type in the schema. For a named type, it is the address of the
/// reference, so that each use of the type has its own form.
#[derive(Default)]
pub(super) struct Forms<'a>(Vec<(&'a Schema, Note)>);

impl<'a> Forms<'a> {
    pub(super) fn at(&self, place: &Schema) -> Form {
        let latest = self.0.iter().rfind(|(own, _)| ptr::eq(*own, place));
        latest.map_or(Form::Plain, |(_, (_, form))| *form)
    }

    pub(super) fn is_full(&self) -> bool {
        self.0.len() >= MAX_NOTES
    }

    pub(super) fn push(&mut self, place: &'a Schema, note: Note) {
        self.0.push((place, note));
    }

    /// Removes the notes of the value with the number `first`, and of all later values.
    pub(super) fn remove_from(&mut self, first: usize) {
        let kept = self.0.partition_point(|(_, (number, _))| *number < first);
        self.0.truncate(kept);
    }

    /// Returns the text of the property, or `None` if every value is plain.
    pub(super) fn to_property(&self) -> Option<String> {
        let mut property = String::new();
        for (_, (number, form)) in &self.0 {
            _ = write!(property, "{number}{} ", char::from(*form as u8));
        }
        property.pop()?;
        Some(property)
    }
}
