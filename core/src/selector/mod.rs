//! Message selectors (Jakarta Messaging 3.1, section 3.8.1).
//!
//! The syntax, the limits and the differences from ActiveMQ are described in
//! `docs/reference/selectors.md`.

mod cost;
mod expr;
mod lexer;
mod like;
mod number;
mod parser;

use std::cmp::Ordering;
use std::fmt;
use std::hash::{Hash, Hasher};
use std::str::FromStr;
use std::sync::Arc;

use easy_ext::ext;

use self::cost::{Cost, MAX_SCANS};
use crate::Message;
use crate::internal::MessageInternals;
use crate::message::DELIVERY_COUNT;

/// A parsed JMS message selector, which filters messages by their headers and properties.
///
/// Cloning is cheap. Selectors are compared and hashed by their source text, so `a=1` differs from
/// `a = 1`.
///
/// ```
/// use corriere::core::{Message, Selector};
///
/// fn main() -> Result<(), Box<dyn std::error::Error>> {
///     let selector = Selector::parse("region IN ('eu', 'uk') AND total > 100")?;
///     let mut order = Message::from_text("order 17");
///     order.set_property("region", "eu")?;
///     assert!(!selector.matches(&order));
///     order.set_property("total", 249.5)?;
///     assert!(selector.matches(&order));
///
///     let error = Selector::parse("region = 'eu").unwrap_err();
///     assert_eq!(
///         error.to_string(),
///         "invalid selector at column 10: unterminated string literal"
///     );
///     Ok(())
/// }
/// ```
#[derive(Clone)]
pub struct Selector(Arc<Inner>);

struct Inner {
    source: Box<str>,
    condition: expr::Expr,
    uses_delivery_count: bool,
    cost: Cost,
}

impl Selector {
    /// Parses a selector.
    ///
    /// # Errors
    /// Fails if `source` is blank or is not a valid condition. Also fails if the selector is too
    /// long, is nested too deeply, or is too expensive to evaluate.
    pub fn parse(source: &str) -> Result<Self, SelectorError> {
        let selector = Self::parse_stored(source)?;

        let scans = selector.0.cost.scans();
        if scans > MAX_SCANS {
            let message = format!(
                "it needs {scans} scans of a string, and the limit is {MAX_SCANS}; use fewer `LIKE` patterns \
                 or comparisons of two properties"
            );
            return Err(SelectorError::new(1, message));
        }

        Ok(selector)
    }

    /// Returns whether `message` matches the selector.
    ///
    /// A message does not match if the condition evaluates to SQL `UNKNOWN`, for example because a
    /// property is missing.
    ///
    /// Does not allocate unless the selector refers to `JMSMessageID`.
    #[must_use]
    pub fn matches(&self, message: &Message) -> bool {
        self.0.condition.test(message) == Some(true)
    }

    /// Returns the selector as a closure, for example to filter an admin operation:
    /// `queue.purge(selector.filter())`.
    pub fn filter(&self) -> impl Fn(&Message) -> bool {
        |message| self.matches(message)
    }

    /// Returns the original text that the selector was parsed from.
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.0.source
    }
}

/// The methods of [`Selector`] that only Corriere's own crates call.
#[ext(SelectorInternals)]
#[doc(hidden)]
pub impl Selector
where
    Self: Sized,
{
    /// Like [`Selector::parse`], but does not limit the evaluation cost, so that a selector that is
    /// already stored is never rejected as too expensive.
    fn parse_stored(source: &str) -> Result<Self, SelectorError> {
        let condition = parser::parse(source)?;
        let uses_delivery_count = source.contains(DELIVERY_COUNT);
        let cost = Cost::of(&condition);
        Ok(Self(Arc::new(Inner {
            source: source.into(),
            condition,
            uses_delivery_count,
            cost,
        })))
    }

    /// Returns an upper bound on the cost of one evaluation, in units of roughly one nanosecond.
    ///
    /// `header_bytes` is the message's [`Message::header_size`].
    fn cost(&self, header_bytes: usize) -> u64 {
        self.0.cost.for_size(header_bytes)
    }

    /// Parses a selector, or returns `None` if `source` is empty or contains only whitespace.
    ///
    /// # Errors
    /// Fails if a non-blank `source` is not a valid selector. See [`Selector::parse`].
    fn parse_optional(source: &str) -> Result<Option<Self>, SelectorError> {
        if source.trim_ascii().is_empty() {
            Ok(None)
        } else {
            Self::parse(source).map(Some)
        }
    }

    /// Like [`Selector::parse_optional`], but the selector converts a string before comparing it
    /// with a number or a boolean. For example, `count > 5` then matches the string `"7"`.
    ///
    /// Use this for clients whose properties are always strings, such as STOMP clients.
    ///
    /// # Errors
    /// See [`Selector::parse`].
    fn parse_converting(source: &str) -> Result<Option<Self>, SelectorError> {
        if source.trim_ascii().is_empty() || source.starts_with(parser::CONVERT_STRINGS) {
            return Self::parse_optional(source);
        }
        Self::parse(&format!("{}{source}", parser::CONVERT_STRINGS)).map(Some)
    }

    /// Like [`Selector::matches`], but uses `delivery_count` as the value of `JMSXDeliveryCount`.
    ///
    /// Use this for a queued message, whose delivery count header is not set yet.
    fn matches_delivery(&self, message: &Message, delivery_count: u32) -> bool {
        if self.0.uses_delivery_count {
            self.matches(&message.clone().received(delivery_count))
        } else {
            self.matches(message)
        }
    }
}

impl FromStr for Selector {
    type Err = SelectorError;

    fn from_str(source: &str) -> Result<Self, SelectorError> {
        Self::parse(source)
    }
}

impl fmt::Display for Selector {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.as_str())
    }
}

impl fmt::Debug for Selector {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Selector").field(&self.as_str()).finish()
    }
}

impl PartialEq for Selector {
    fn eq(&self, other: &Self) -> bool {
        self.as_str() == other.as_str()
    }
}

impl Eq for Selector {}

impl PartialOrd for Selector {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for Selector {
    fn cmp(&self, other: &Self) -> Ordering {
        self.as_str().cmp(other.as_str())
    }
}

impl Hash for Selector {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.as_str().hash(state);
    }
}

/// The error returned for an invalid selector.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("invalid selector at column {column}: {message}")]
#[non_exhaustive]
pub struct SelectorError {
    /// The 1-based character position of the error. It is counted from the start of the selector,
    /// even if the selector spans several lines.
    pub column: usize,
    /// Description of the error.
    pub message: String,
}

impl SelectorError {
    fn new(column: usize, message: impl Into<String>) -> Self {
        Self {
            column,
            message: message.into(),
        }
    }
}

#[cfg(test)]
mod tests;
