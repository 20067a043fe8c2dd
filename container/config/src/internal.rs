//! Extension traits with the methods that only Corriere's own crates call on exported types.
//!
//! The `corriere` crate does not export these traits, so an application cannot name them. They are
//! exempt from semver.

pub use crate::destinations::DestinationsInternals;
pub use crate::diagnostics::error::ConfigErrorInternals;
pub use crate::diagnostics::error::LocationErrorInternals;
pub use crate::diagnostics::location::LocationInternals;
pub use crate::document::DocumentInternals;
pub use crate::effective::EffectiveConfigInternals;
