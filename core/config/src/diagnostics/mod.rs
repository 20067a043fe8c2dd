//! Configuration errors, their source locations and the redaction of secrets.

mod error;
mod excerpt;
mod location;
pub(super) mod origin;
mod positions;
pub(super) mod secret;

pub use error::{ConfigError, ConfigErrors, known_names, unknown_name};
pub(super) use excerpt::{Source, SourceSpan, printable};
pub(super) use location::NamedSource;
pub use location::{Location, Origin, Setting};
pub(super) use positions::Positions;
