//! Configuration errors, their source locations and the redaction of secrets.

pub(crate) mod error;
mod excerpt;
pub(crate) mod location;
pub(super) mod origin;
mod positions;
pub(super) mod secret;

pub use error::{ConfigError, ConfigErrors, known_names, unknown_name};
pub(super) use excerpt::{SourceSpan, SourceText, printable};
pub(super) use location::NamedSource;
pub use location::{Location, Origin, Setting};
pub(super) use positions::Positions;
