//! Parses the destination that an operator has typed.

use corriere_core::{Destination, DestinationError};

/// What operators write instead of `queue://` and `topic://`, with the intended scheme. The forms
/// that start with a slash are STOMP's.
const MISSPELT_PREFIXES: [(&str, &str); 8] = [
    ("/queue/", "queue"),
    ("queue:/", "queue"),
    ("queue//", "queue"),
    ("queue:", "queue"),
    ("/topic/", "topic"),
    ("topic:/", "topic"),
    ("topic//", "topic"),
    ("topic:", "topic"),
];

/// The error of [`parse_target`].
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum InvalidTarget {
    /// The text is not a destination.
    #[error(transparent)]
    Destination(#[from] DestinationError),
    /// The text is a valid name for a queue, but looks like a slip.
    #[error(
        "target `{typed}` has a misspelt prefix: write `{intended}`, or `queue://{typed}` for a \
         queue with exactly that name"
    )]
    MisspeltPrefix {
        /// The destination as it was written.
        typed: String,
        /// The destination with a correct prefix.
        intended: String,
    },
}

/// Parses the destination to which messages are sent or moved.
///
/// ```
/// use corriere_broker_admin::model::parse_target;
///
/// assert!(parse_target("topic://prices").is_ok());
/// assert!(parse_target("topic:/prices").is_err());
/// ```
///
/// # Errors
/// Fails if `text` is invalid or has a misspelt prefix. The broker would otherwise create a queue
/// whose name contains that prefix, and no consumer would get the messages.
pub fn parse_target(text: &str) -> Result<Destination, InvalidTarget> {
    let destination = text.parse()?;
    for member in text.split(',').map(str::trim) {
        for (prefix, scheme) in MISSPELT_PREFIXES {
            if let Some(name) = member.strip_prefix(prefix)
                && !member.contains("://")
            {
                return Err(InvalidTarget::MisspeltPrefix {
                    typed: member.to_owned(),
                    intended: format!("{scheme}://{name}"),
                });
            }
        }
    }
    Ok(destination)
}
