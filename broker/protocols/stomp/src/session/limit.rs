//! Limits how many subscriptions, transactions and temporary destinations a connection can have,
//! and the length of their names.

use crate::error::{Error, Result};

/// The per-connection limit on subscriptions, transactions and temporary destinations. Each kind is
/// counted separately.
const MAX_RESOURCES: usize = 10_000;
const MAX_NAME_BYTES: usize = 2_048;

/// Checks that a connection may create another resource, such as a subscription, and that its
/// `name` is not too long. `count` is the number of resources of this `kind` that the connection
/// already has.
pub(super) fn check(kind: &str, count: usize, name: &str) -> Result {
    if count >= MAX_RESOURCES {
        return Err(Error::new(format!(
            "the connection has reached the limit of {MAX_RESOURCES} {kind}s"
        )));
    }
    if name.len() > MAX_NAME_BYTES {
        return Err(Error::new(format!(
            "the name of a {kind} exceeds {MAX_NAME_BYTES} bytes"
        )));
    }
    Ok(())
}
