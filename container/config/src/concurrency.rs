//! The minimum and maximum number of concurrent consumers for a listener.

use std::fmt;
use std::str::FromStr;

use thiserror::Error;

/// The minimum and maximum number of workers of a listener.
///
/// The listener's container adds workers while there is a backlog.
///
/// A `Concurrency` is parsed from a range such as `"2-8"`. A single number is the maximum, so `"5"`
/// means `"1-5"`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Concurrency {
    lower: usize,
    upper: usize,
}

impl Concurrency {
    /// A fixed concurrency of exactly one worker.
    pub const ONE: Self = Self { lower: 1, upper: 1 };

    /// Creates a concurrency range. `lower` is clamped to at least 1, and `upper` is clamped to at
    /// least `lower`.
    #[must_use]
    pub const fn new(lower: usize, upper: usize) -> Self {
        let lower = if lower == 0 { 1 } else { lower };
        Self {
            lower,
            upper: if upper < lower { lower } else { upper },
        }
    }

    /// Returns the minimum number of workers.
    #[must_use]
    pub const fn lower(self) -> usize {
        self.lower
    }

    /// Returns the maximum number of workers.
    #[must_use]
    pub const fn upper(self) -> usize {
        self.upper
    }
}

impl Default for Concurrency {
    fn default() -> Self {
        Self::ONE
    }
}

impl fmt::Display for Concurrency {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{}", self.lower, self.upper)
    }
}

impl FromStr for Concurrency {
    type Err = ConcurrencyError;

    fn from_str(text: &str) -> Result<Self, ConcurrencyError> {
        let number = |part: &str| {
            // Check for digits explicitly, because `parse` would accept a leading `+`.
            let digits = !part.is_empty() && part.bytes().all(|byte| byte.is_ascii_digit());
            part.parse()
                .ok()
                .filter(|_| digits)
                .ok_or_else(|| ConcurrencyError::Malformed { text: text.into() })
        };

        let (lower, upper) = match text.split_once('-') {
            Some((lower, upper)) => (number(lower)?, number(upper)?),
            None => (1, number(text)?),
        };

        if lower == 0 || upper == 0 {
            return Err(ConcurrencyError::Zero { text: text.into() });
        }
        if lower > upper {
            return Err(ConcurrencyError::Reversed {
                text: text.into(),
                lower,
                upper,
            });
        }

        Ok(Self { lower, upper })
    }
}

/// An error from parsing a [`Concurrency`].
#[derive(Clone, Debug, Error, PartialEq, Eq)]
#[non_exhaustive]
pub enum ConcurrencyError {
    /// The input is neither a number nor a range.
    #[error(
        "concurrency `{text}` is invalid; expected a range such as \"2-8\" or a maximum such as \"8\""
    )]
    #[non_exhaustive]
    Malformed {
        /// The invalid input.
        text: String,
    },
    /// The minimum or maximum number of workers is zero.
    #[error("concurrency `{text}` is invalid; bounds must be at least 1")]
    #[non_exhaustive]
    Zero {
        /// The invalid input.
        text: String,
    },
    /// The minimum exceeds the maximum.
    #[error(
        "concurrency `{text}` has a minimum above its maximum; did you mean \"{upper}-{lower}\"?"
    )]
    #[non_exhaustive]
    Reversed {
        /// The invalid input.
        text: String,
        /// The first number in the range.
        lower: usize,
        /// The second number in the range.
        upper: usize,
    },
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn single_number_is_parsed_as_the_maximum_concurrency() {
        assert_eq!("5".parse(), Ok(Concurrency::new(1, 5)));
        assert_eq!("3-5".parse(), Ok(Concurrency::new(3, 5)));
    }

    #[test]
    fn concurrency_with_invalid_bounds_fails_to_parse() {
        for text in ["", "-", "5-", "-5", "a", "1-2-3", "+2", " 2"] {
            let result = text.parse::<Concurrency>();
            assert!(
                matches!(result, Err(ConcurrencyError::Malformed { .. })),
                "{text:?}: {result:?}"
            );
        }
        for text in ["0", "0-3", "0-0"] {
            assert!(
                matches!(
                    text.parse::<Concurrency>(),
                    Err(ConcurrencyError::Zero { .. })
                ),
                "{text:?}"
            );
        }
        assert!(matches!(
            "5-3".parse::<Concurrency>(),
            Err(ConcurrencyError::Reversed { .. })
        ));
    }
}
