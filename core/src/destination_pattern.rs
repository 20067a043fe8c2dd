//! Wildcard patterns for destination names.

use std::fmt;

use thiserror::Error;

use crate::destination::{Destination, DestinationError, DestinationKind, covers};
use crate::internal::DestinationRoutingInternals;

/// A queue or topic name with ActiveMQ-style wildcards.
///
/// `*` matches exactly one dot-separated segment. A trailing `>` matches zero or more segments, so
/// `orders.>` also matches `orders`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DestinationPattern(Destination);

impl DestinationPattern {
    /// Parses a pattern that matches queues.
    ///
    /// # Errors
    /// Fails if the pattern is malformed.
    pub fn queue(pattern: &str) -> Result<Self, PatternError> {
        Self::new(DestinationKind::Queue, pattern)
    }

    /// Parses a pattern that matches topics.
    ///
    /// # Errors
    /// Fails if the pattern is malformed.
    pub fn topic(pattern: &str) -> Result<Self, PatternError> {
        Self::new(DestinationKind::Topic, pattern)
    }

    fn new(kind: DestinationKind, pattern: &str) -> Result<Self, PatternError> {
        // A scheme would become part of the first segment, and the pattern would never match.
        if let Some((_, name)) = DestinationKind::split(pattern) {
            return Err(PatternError::Kind {
                pattern: pattern.to_owned(),
                name: name.to_owned(),
            });
        }
        if pattern.contains(',') {
            return Err(PatternError::Composite {
                pattern: pattern.to_owned(),
            });
        }
        if pattern.contains('?') {
            return Err(PatternError::Options {
                pattern: pattern.to_owned(),
            });
        }
        if pattern.rsplit('.').skip(1).any(|segment| segment == ">") {
            return Err(PatternError::RestNotLast {
                pattern: pattern.to_owned(),
            });
        }
        if let Some(segment) = pattern
            .split('.')
            .find(|it| it.len() > 1 && it.contains(['*', '>']))
        {
            return Err(PatternError::PartialWildcard {
                pattern: pattern.to_owned(),
                segment: segment.to_owned(),
            });
        }

        Destination::parse(pattern, kind)
            .map(Self)
            .map_err(PatternError::Name)
    }

    /// Returns the pattern as a destination, which is a wildcard unless the pattern is a plain
    /// name.
    #[must_use]
    pub fn as_destination(&self) -> &Destination {
        &self.0
    }

    /// Returns `true` if the pattern matches `destination`.
    ///
    /// A wildcard or composite destination matches only if every queue or topic that it refers to
    /// matches. Temporary destinations never match.
    #[must_use]
    pub fn matches(&self, destination: &Destination) -> bool {
        if destination.is_composite() {
            return destination.members().all(|member| self.matches(&member));
        }
        destination.kind() == self.0.kind() && covers(self.0.name(), destination.name())
    }

    /// Returns `true` if the pattern matches at least one queue or topic that `destination` refers
    /// to.
    #[must_use]
    pub fn overlaps(&self, destination: &Destination) -> bool {
        self.0.overlaps(destination)
    }

    /// Returns `true` if this pattern is more specific than `other`.
    ///
    /// Segments are compared from left to right. From most to least specific, the order is:
    /// literal, end of pattern, `*`, `>`.
    #[must_use]
    pub fn is_more_specific_than(&self, other: &Self) -> bool {
        let rank = |segment: Option<&str>| match segment {
            Some(">") => 3,
            Some("*") => 2,
            None => 1,
            Some(_) => 0,
        };
        let ranks = |pattern: &Self| -> Vec<u8> {
            pattern
                .0
                .name()
                .split('.')
                .map(Some)
                .chain([None])
                .map(rank)
                .collect()
        };
        ranks(self) < ranks(other)
    }
}

impl fmt::Display for DestinationPattern {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// An error from parsing a [`DestinationPattern`].
#[derive(Clone, Debug, Error, PartialEq, Eq)]
#[non_exhaustive]
pub enum PatternError {
    /// A segment mixes a wildcard with other characters, as in `orders*`.
    #[error(
        "invalid segment `{segment}` in pattern `{pattern}`: a wildcard must be a whole segment, as \
         in `orders.*` or `orders.>`"
    )]
    PartialWildcard {
        /// The pattern.
        pattern: String,
        /// The invalid segment.
        segment: String,
    },
    /// The `>` wildcard appears before the last segment of the pattern.
    #[error("invalid pattern `{pattern}`: `>` must be the last segment")]
    RestNotLast {
        /// The pattern.
        pattern: String,
    },
    /// The pattern starts with a scheme such as `queue://`, which is not allowed in a pattern.
    #[error("invalid pattern `{pattern}`: a scheme is not allowed; use `{name}`")]
    Kind {
        /// The invalid pattern.
        pattern: String,
        /// The pattern without its scheme.
        name: String,
    },
    /// The pattern is a comma-separated list of names, which is not allowed.
    #[error(
        "invalid pattern `{pattern}`: a comma is not allowed; use a separate pattern for each name"
    )]
    Composite {
        /// The pattern.
        pattern: String,
    },
    /// The pattern includes destination options, which are not allowed in a pattern.
    #[error("invalid pattern `{pattern}`: destination options are not allowed")]
    Options {
        /// The invalid pattern.
        pattern: String,
    },
    /// The pattern violates the rules for destination names.
    #[error(transparent)]
    Name(DestinationError),
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pattern(text: &str) -> DestinationPattern {
        DestinationPattern::queue(text).unwrap()
    }

    #[test]
    fn wildcards_match_whole_segments() {
        for (text, matching, others) in [
            (
                "orders",
                &["orders"][..],
                &["orders.eu", "order", "Orders"][..],
            ),
            (
                "orders.*",
                &["orders.eu", "orders.us"],
                &["orders", "orders.eu.de", "returns.eu"],
            ),
            ("*.eu", &["orders.eu"], &["eu", "orders.us"]),
            (
                "orders.>",
                &["orders", "orders.eu", "orders.eu.de"],
                &["ordersx", "x.orders"],
            ),
            (">", &["orders", "orders.eu.de"], &[]),
            ("a.*.>", &["a.b", "a.b.c.d"], &["a", "b.a"]),
        ] {
            let pattern = pattern(text);
            assert_eq!(pattern.to_string(), format!("queue://{text}"));
            let matches = |name: &&&str| pattern.matches(&Destination::queue(name).unwrap());
            assert_eq!(
                matching.iter().filter(matches).count(),
                matching.len(),
                "{text}"
            );
            assert_eq!(others.iter().filter(matches).count(), 0, "{text}");
        }

        assert!(!pattern(">").matches(&Destination::topic("orders").unwrap()));
        let temporary = Destination::temporary(DestinationKind::Queue, "ID:a:1").unwrap();
        assert!(
            !pattern(">").matches(&temporary),
            "temporary destinations never match"
        );
    }

    #[test]
    fn pattern_specificity_is_compared_segment_by_segment_from_the_left() {
        for order in [
            &[
                "orders.eu",
                "orders.*",
                "orders.>",
                "*.eu",
                "*.*",
                "*.>",
                ">",
            ][..],
            &["orders", "orders.>", "*", "*.>", ">"],
            &[
                "orders.eu.de",
                "orders.eu.*",
                "orders.eu.>",
                "orders.*.de",
                "orders.>",
                "*.eu.de",
            ],
        ] {
            for (position, one) in order.iter().enumerate() {
                for (other_position, other) in order.iter().enumerate() {
                    let is_before = pattern(one).is_more_specific_than(&pattern(other));
                    assert_eq!(is_before, position < other_position, "{one}, {other}");
                }
            }
        }
    }

    #[test]
    fn invalid_patterns_are_rejected() {
        for (text, expected) in [
            (
                "orders*",
                "invalid segment `orders*` in pattern `orders*`: a wildcard must be a whole segment",
            ),
            ("a.>b", "invalid segment `>b` in pattern `a.>b`"),
            ("a,b", "invalid pattern `a,b`: a comma is not allowed"),
            (">.a", "invalid pattern `>.a`: `>` must be the last segment"),
            (
                "topic://a.>",
                "invalid pattern `topic://a.>`: a scheme is not allowed; use `a.>`",
            ),
            (
                "temp-queue://a",
                "invalid pattern `temp-queue://a`: a scheme is not allowed",
            ),
            (
                "orders?consumer.prefetchSize=5",
                "invalid pattern `orders?consumer.prefetchSize=5`: destination options",
            ),
        ] {
            let error = DestinationPattern::topic(text).unwrap_err().to_string();
            assert!(error.starts_with(expected), "{error}");
        }

        assert!(matches!(
            DestinationPattern::queue(""),
            Err(PatternError::Name(_))
        ));
    }
}
