//! Application configuration from TOML files, environment variables and code.
//!
//! The layers are merged into one tree in which each value records its origin, so that errors can point at
//! the source line. Errors and `Debug` output must never reveal a secret (see `diagnostics::secret`).

mod ack_mode;
mod concurrency;
mod destinations;
mod diagnostics;
mod document;
mod effective;
mod key_path;
mod listener_options;
mod reader;
mod schema;
mod source;
mod tables;
mod value;

pub use ack_mode::{AckMode, AckModeError};
pub use concurrency::{Concurrency, ConcurrencyError};
pub use destinations::{Destinations, UnknownDestination};
#[cfg(all(feature = "embedded", feature = "openwire"))]
pub(crate) use diagnostics::listen::describe_bind_error;
pub(crate) use diagnostics::secret::{MASK, external_redaction, mask_passwords};
pub use diagnostics::{ConfigError, Location, Origin, Setting};
pub(crate) use diagnostics::{ConfigErrors, known_names, unknown_name};
pub use document::Document;
pub use effective::EffectiveConfig;
pub use listener_options::{CircuitBreakerSettings, IdempotentSettings, ListenerOptions};
pub use reader::IgnoredKey;
pub use schema::json_schema;
#[cfg(test)]
pub(crate) use schema::{KeySchema, Kind, Shape, TABLES, TableSchema, samples};
pub(crate) use source::definition::ListenerDefaults;
pub(crate) use source::environment::parse_list;
pub(crate) use tables::transacted_conflict;
pub use tables::{
    ApplicationConfig, BeanConfig, BeanSettings, BridgeConfig, Configuration, ConnectionFactoryConfig,
    DataSourceConfig, DeadLetterConfig, EmbeddedBrokerConfig, FullPolicyConfig, LdapConfig, ListenerConfig,
    ListenerContainerConfig, LoginConfig, ManagementConfig, MessageConverterConfig, Named, NetworkConfig,
    OidcConfig, PermissionConfig, PolicyConfig, Preset, StoreConfig, TemplateConfig, TlsConfig, UserConfig,
};
pub(crate) use value::boolean;

/// The name of the default template, which is created if the application defines none.
pub(crate) const DEFAULT_TEMPLATE: &str = "jms_template";
