//! Load a configuration from somewhere other than `config.toml`, and report its errors.
//!
//! ```
//! use corriere::config::Document;
//! use corriere::prelude::*;
//!
//! #[corriere::main]
//! async fn main() -> Result<(), Error> {
//!     let document = Document::from_text("built-in", "broker.persistent = false")?;
//!     let builder = Application::from_document(document);
//!     # let builder = builder.listeners([]);
//!     builder.start().await?.stop().await;
//!     Ok(())
//! }
//! ```

pub use corriere_container::config::{
    ConfigError, ConfigValue, Destinations, Document, EffectiveConfig, Location, Origin,
    UnknownDestination,
};
