//! The error of the XML reader and writer.

use std::cell::Cell;
use std::fmt::{self, Display};

use serde::{de, ser};

thread_local! {
    /// An untagged enum drops the errors of its variants, so only their creation shows them.
    static HAS_PREFIXED_DUPLICATE: Cell<bool> = const { Cell::new(false) };
}

/// It is boxed, because every call for every field returns a `Result`.
#[derive(Debug)]
pub(in crate::converter) struct Error(Box<Details>);

#[derive(Debug)]
struct Details {
    reason: String,
    offset: Option<usize>,
    missing_field: Option<&'static str>,
}

impl Error {
    #[cold]
    pub(super) fn new(reason: impl Display) -> Self {
        Self(Box::new(Details {
            reason: reason.to_string(),
            offset: None,
            missing_field: None,
        }))
    }

    /// Runs `read`, and also returns whether a struct has met a field with a prefix twice.
    pub(super) fn watch_prefixed_duplicates<T>(read: impl FnOnce() -> T) -> (T, bool) {
        HAS_PREFIXED_DUPLICATE.set(false);
        (read(), HAS_PREFIXED_DUPLICATE.get())
    }

    /// Places the error at a byte offset in the document, unless it already has one.
    pub(super) fn at(mut self, offset: usize) -> Self {
        self.0.offset.get_or_insert(offset);
        self
    }

    /// Adds the line and the column. That scans `source`, so it is done only for the final error.
    pub(super) fn with_position(mut self, source: &str) -> Self {
        if let Some(before) = self.0.offset.and_then(|offset| source.get(..offset)) {
            let line = before.matches('\n').count() + 1;
            let column = before.chars().rev().take_while(|it| *it != '\n').count() + 1;
            self.0.reason += &format!(" at line {line} column {column}");
        }
        self
    }

    /// Returns the field that serde has missed. Only the innermost struct gets it.
    pub(super) fn take_missing_field(&mut self) -> Option<&'static str> {
        self.0.missing_field.take()
    }
}

impl Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0.reason)
    }
}

impl std::error::Error for Error {}

impl ser::Error for Error {
    fn custom<T: Display>(reason: T) -> Self {
        Self::new(reason)
    }
}

impl de::Error for Error {
    fn custom<T: Display>(reason: T) -> Self {
        Self::new(reason)
    }

    fn duplicate_field(field: &'static str) -> Self {
        if field.contains(':') {
            HAS_PREFIXED_DUPLICATE.set(true);
        }
        Self::new(format_args!("duplicate field `{field}`"))
    }

    fn missing_field(field: &'static str) -> Self {
        let mut error = Self::new(format_args!("missing field `{field}`"));
        error.0.missing_field = Some(field);
        error
    }
}
