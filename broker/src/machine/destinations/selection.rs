//! The selectors that decide which messages a selector-aware consumer queue gets from its virtual
//! topic.

use std::sync::Arc;

use corriere_core::internal::SelectorInternals;
use corriere_core::{Message, Selector};

/// The most selectors that a queue remembers. A queue that exceeds either limit gets every message.
const MAX_SELECTORS: usize = 16;
const MAX_SELECTOR_BYTES: usize = 4096;
/// Separates the selectors in the store. Within a selector it can occur only in a string literal.
/// The parts then fail to parse, and the queue gets every message.
const SEPARATOR: &str = "\u{1e}";
const STORED_ALL: &str = "TRUE";

/// The messages that the past and present consumers of a queue have asked for. It only grows, so
/// that a consumer misses nothing while it is away.
#[derive(Debug)]
pub(super) enum Selection {
    Matching(Vec<Selector>),
    All,
}

impl Selection {
    pub(super) fn from_stored(text: &str) -> Self {
        match text
            .split(SEPARATOR)
            .map(Selector::parse_stored)
            .collect::<Result<Vec<_>, _>>()
        {
            Ok(selectors) if text != STORED_ALL => Self::Matching(selectors),
            _ => Self::All,
        }
    }

    pub(super) fn to_stored(&self) -> Arc<str> {
        let Self::Matching(selectors) = self else {
            return STORED_ALL.into();
        };
        selectors
            .iter()
            .map(Selector::as_str)
            .collect::<Vec<_>>()
            .join(SEPARATOR)
            .into()
    }

    /// Adds a consumer's selector. Returns whether the selection has changed.
    pub(super) fn add(&mut self, selector: Option<&Selector>) -> bool {
        let Self::Matching(selectors) = self else {
            return false;
        };
        let Some(selector) = selector else {
            *self = Self::All;
            return true;
        };
        if selectors.contains(selector) {
            return false;
        }
        selectors.push(selector.clone());
        let bytes: usize = selectors.iter().map(|it| it.as_str().len()).sum();
        if selectors.len() > MAX_SELECTORS || bytes > MAX_SELECTOR_BYTES {
            *self = Self::All;
        }
        true
    }

    /// Returns the cost of [`Self::accepts`] for a message with `header_bytes` of headers.
    pub(super) fn cost(&self, header_bytes: usize) -> u64 {
        let Self::Matching(selectors) = self else {
            return 0;
        };
        selectors.iter().map(|it| it.cost(header_bytes)).sum()
    }

    pub(super) fn accepts(&self, message: &Message) -> bool {
        let Self::Matching(selectors) = self else {
            return true;
        };
        selectors.iter().any(|it| it.matches_delivery(message, 1))
    }
}
