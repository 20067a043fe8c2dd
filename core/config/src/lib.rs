//! Application configuration from TOML files, environment variables and code.
//!
//! A [`Document`] merges the sources into one tree in which each value records its origin, so that errors can
//! point at the source line. It reads that tree into a [`Configuration`], which has one struct per table. Those
//! structs, in the `tables` module, are the only declaration of the keys: the reader, the JSON Schema and the
//! configuration reference are derived from them.
//!
//! ```
//! use corriere_config::Document;
//!
//! let document = Document::from_text("config.toml", "[broker]\nmemory_limit = \"1GiB\"")?;
//! let broker = document.read(&[])?.broker.expect("the table is present");
//! assert_eq!((broker.name.as_str(), broker.memory_limit), ("local", 1 << 30));
//! # Ok::<(), corriere_config::ConfigError>(())
//! ```
//!
//! Errors and `Debug` output must never reveal a secret (see `diagnostics::secret`).

mod ack_mode;
mod concurrency;
mod destinations;
mod diagnostics;
mod document;
mod effective;
mod field;
mod key_path;
mod preset;
mod reader;
#[doc(hidden)]
pub mod schema;
mod source;
mod table;
mod tables;
mod unsupported;
mod value;

pub use ack_mode::{AckMode, AckModeError};
pub use concurrency::{Concurrency, ConcurrencyError};
pub use destinations::{Destinations, UnknownDestination};
pub use diagnostics::secret::{MASK, external_redaction, mask_passwords};
pub use diagnostics::{ConfigError, ConfigErrors, Location, Origin, Setting, known_names, unknown_name};
pub use document::Document;
pub use effective::EffectiveConfig;
pub use preset::Preset;
pub use schema::json_schema;
pub use source::definition::ListenerDefaults;
pub use source::environment::parse_list;
pub use table::{ExplicitKeys, Named};
pub use tables::{
    ApplicationConfig, BatchSettings, BeanConfig, BridgeConfig, BridgeDirection, CircuitBreakerSettings,
    ClientTlsConfig, Configuration, ConnectionFactoryConfig, DataSourceConfig, DeadLetterConfig,
    EmbeddedBrokerConfig, ForwardConfig, FullPolicyConfig, IdempotentSettings, LdapConfig, ListenerConfig,
    ListenerContainerConfig, ListenerOptions, LoginConfig, ManagementConfig, MessageConverterConfig,
    NetworkConfig, OidcConfig, PatternConfig, PermissionConfig, PolicyConfig, PrefetchConfig,
    RateLimitSettings, ReplicationConfig, ReplyConfig, StoreConfig, TemplateConfig, TlsConfig, UserConfig,
    UserKeys, VirtualTopicConfig,
};
pub use value::{boolean, parse_duration};

/// The name of the default template, which is created if the application defines none.
pub const DEFAULT_TEMPLATE: &str = "jms_template";

/// The name of the container that a listener uses unless it names another.
pub const DEFAULT_CONTAINER: &str = "default";
