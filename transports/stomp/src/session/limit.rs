//! Limits the state that a client can accumulate.

use crate::error::{Error, Result};

/// The maximum number of subscriptions, of transactions and of temporary destinations per connection.
const MAX_RESOURCES: usize = 10_000;
const MAX_NAME_BYTES: usize = 2_048;

/// Checks that a connection may add the resource `name`, given that it has `count` of this `kind`.
pub(super) fn check(kind: &str, count: usize, name: &str) -> Result {
    if count >= MAX_RESOURCES {
        return Err(Error::new(format!("the connection has reached the limit of {MAX_RESOURCES} {kind}s")));
    }
    if name.len() > MAX_NAME_BYTES {
        return Err(Error::new(format!("the name of a {kind} exceeds {MAX_NAME_BYTES} bytes")));
    }
    Ok(())
}
