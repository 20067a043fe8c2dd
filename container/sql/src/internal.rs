//! The methods of exported types that only Corriere's own crates call. The facade does not export
//! these traits, so an application cannot name them, and they are exempt from semver.

#[cfg(feature = "postgres")]
pub use crate::migrations::SCHEMAS;
pub use crate::outbox::OutboxInternals;
pub use crate::outbox::operations::OutboxOperationsInternals;
