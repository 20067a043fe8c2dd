//! The conformance suite that every message store passes: the journal, the SQL stores and the
//! replicated store.

#![allow(
    clippy::unwrap_used,
    reason = "a panic in a test helper fails the test"
)]

mod conformance;
#[allow(dead_code, reason = "shared with the `store` binary")]
mod durability {
    pub(crate) mod subscriber;
    pub(crate) mod support;
}
