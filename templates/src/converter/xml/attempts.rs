//! Repeats a read when serde reveals too late what a document without hints means.
//!
//! A document from JAXB or .NET has no element for an empty list. The reader cannot offer an empty
//! list for each absent field, because that would override `#[serde(default)]`. It learns which
//! field is needed only from the error, and supplies that field in the next attempt.

use std::cell::{Cell, RefCell};

use super::error::Error;

/// Each attempt deserialises the payload again, but does not parse it again.
const MAX_ATTEMPTS: usize = 64;

/// How a type that asks for "any" value sees text.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum Untyped {
    /// Text that looks like a number or a boolean is one.
    #[default]
    Scalars,
    /// All text is a string.
    Strings,
    /// Each element is a map, with its text under `$text`.
    Maps,
}

/// How a type that does not tell its fields sees a name with a prefix.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum Prefixes {
    /// Types that were written for quick-xml expect this.
    #[default]
    Removed,
    Kept,
    /// The name keeps its prefix, and comes twice. A struct with such a field then reports a
    /// duplicate, whereas it would take an absent field for `None` without a word.
    Repeated,
}

/// What the earlier attempts have shown.
#[derive(Default)]
pub(super) struct Attempts {
    /// The fields that are required although they can be absent, each with the names of its
    /// element's parent and of its element.
    required: RefCell<Vec<([String; 2], &'static str)>>,
    /// The names, with their parent's name, whose type has no empty value. Empty means `None`.
    never_empty: RefCell<Vec<[String; 2]>>,
    untyped: Cell<Untyped>,
    has_guessed: Cell<bool>,
    prefixes: Cell<Prefixes>,
    has_met_prefix: Cell<bool>,
    /// Whether the root element has another name than its type. The document may then be another
    /// one, which must not pass for a struct of empty lists.
    pub(super) has_other_root: Cell<bool>,
}

impl Attempts {
    pub(super) fn run(
        &self,
        is_marked: bool,
        attempt: &mut dyn FnMut() -> Result<(), Error>,
    ) -> Result<(), Error> {
        // Serde hides a mismatch in an untagged enum or a flattened `Option`, so the first way can
        // decide. Without marks, it is the way of quick-xml, for which earlier releases wrote.
        let first = if is_marked {
            Untyped::Scalars
        } else {
            Untyped::Maps
        };
        self.untyped.set(first);
        // The last way gives the most useful error and path.
        let ways = [Untyped::Strings, Untyped::Maps]
            .into_iter()
            .filter(|it| *it != first);
        let mut alternatives = ways.chain([Untyped::Scalars]);
        let mut other_prefixes = Vec::new();
        if is_marked {
            self.prefixes.set(Prefixes::Repeated);
            let (result, knows_prefix) = Error::watch_prefixed_duplicates(&mut *attempt);
            match (self.has_met_prefix.get(), knows_prefix) {
                (false, _) if result.is_ok() => return Ok(()),
                (false, _) => self.prefixes.set(Prefixes::Removed),
                (true, true) => {
                    self.prefixes.set(Prefixes::Kept);
                    other_prefixes.push(Prefixes::Removed);
                }
                (true, false) => {
                    self.prefixes.set(Prefixes::Removed);
                    other_prefixes.extend([Prefixes::Removed, Prefixes::Kept]);
                }
            }
        }
        for _ in 1..MAX_ATTEMPTS {
            let known = self.known();
            let Err(error) = attempt() else {
                return Ok(());
            };
            if let Some(prefixes) = other_prefixes.pop() {
                self.prefixes.set(prefixes);
                continue;
            }
            if self.known() > known {
                continue;
            }
            match alternatives.next() {
                Some(untyped) if self.has_guessed.get() => self.untyped.set(untyped),
                _ => return Err(error),
            }
            self.never_empty.borrow_mut().clear();
        }
        attempt()
    }

    fn known(&self) -> usize {
        self.required.borrow().len() + self.never_empty.borrow().len()
    }

    pub(super) fn guess(&self) -> Untyped {
        self.has_guessed.set(true);
        self.untyped.get()
    }

    pub(super) fn keeps_prefix(&self) -> bool {
        self.has_met_prefix.set(true);
        self.prefixes.get() != Prefixes::Removed
    }

    pub(super) fn repeats_prefixed_names(&self) -> bool {
        self.prefixes.get() == Prefixes::Repeated
    }

    pub(super) fn require(&self, names: [&str; 2], field: &'static str) {
        let mut required = self.required.borrow_mut();
        let entry = (names.map(str::to_owned), field);
        if !required.contains(&entry) {
            required.push(entry);
        }
    }

    pub(super) fn required_in(&self, names: [&str; 2]) -> Vec<&'static str> {
        let required = self.required.borrow();
        let own = required.iter().filter(|(own, _)| *own == names);
        own.map(|(_, field)| *field).collect()
    }

    pub(super) fn set_never_empty(&self, names: [&str; 2]) {
        self.never_empty.borrow_mut().push(names.map(str::to_owned));
    }

    pub(super) fn is_never_empty(&self, names: [&str; 2]) -> bool {
        self.never_empty.borrow().iter().any(|it| *it == names)
    }
}
