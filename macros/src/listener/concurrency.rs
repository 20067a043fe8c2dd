//! Parses the `concurrency` argument.

use darling::{Error, FromMeta, Result};

/// A copy of the container crate's `Concurrency`, because the macro crate cannot depend on the
/// container crate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Concurrency {
    pub(super) lower: usize,
    pub(super) upper: usize,
}

impl FromMeta for Concurrency {
    fn from_string(text: &str) -> Result<Self> {
        let number = |part: &str| -> Option<usize> {
            // Check for digits explicitly, because `parse` would accept a leading `+`.
            part.bytes()
                .all(|byte| byte.is_ascii_digit())
                .then(|| part.parse().ok())
                .flatten()
        };
        let bounds = match text.split_once('-') {
            Some((lower, upper)) => number(lower).zip(number(upper)),
            None => number(text).map(|upper| (1, upper)),
        };
        let reject = |reason: &str| Err(Error::custom(format!("concurrency `{text}` {reason}")));
        match bounds {
            None => {
                reject("is invalid; expected a range such as \"2-8\" or a maximum such as \"8\"")
            }
            Some((0, _) | (_, 0)) => reject("is invalid; bounds must be at least 1"),
            Some((lower, upper)) if lower > upper => reject(&format!(
                "has a minimum above its maximum; did you mean \"{upper}-{lower}\"?"
            )),
            Some((lower, upper)) => Ok(Self { lower, upper }),
        }
    }
}
