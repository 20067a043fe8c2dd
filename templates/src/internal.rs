//! The methods of exported types that only Corriere's own crates call. The `corriere` crate does
//! not export these traits, so an application cannot name them, and they are exempt from semver.

pub use crate::template::JmsTemplateInternals;
pub use crate::template::destination::DestinationRefInternals;
pub use crate::template::request::JmsTemplateRequestInternals;
pub use crate::template::scheduled::JmsTemplateScheduledInternals;
pub use crate::template::send::SendBuilderInternals;
pub use crate::template::settings::JmsTemplateBuilderInternals;
