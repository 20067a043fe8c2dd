//! Sources of configuration values: files, environment variables and placeholders.

pub(super) mod definition;
pub(super) mod environment;
pub(super) mod file;
pub(super) mod placeholder;
