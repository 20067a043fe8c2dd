//! Application configuration from TOML files, environment variables and code.
//!
//! Load a [`Document`] and pass it to an application, or read it into a [`Configuration`].

pub use corriere_config::{
    AckMode, AckModeError, ApplicationConfig, BatchSettings, BeanConfig, CircuitBreakerSettings,
    ClientTlsConfig, Concurrency, ConcurrencyError, ConfigError, ConfigValue, Configuration,
    ConnectionFactoryConfig, DataSourceConfig, Destinations, Document, EffectiveConfig,
    ExplicitKeys, IdempotentSettings, ListenerConfig, ListenerContainerConfig, ListenerOptions,
    Location, ManagementConfig, MessageConverterConfig, Named, Origin, PrefetchConfig, Preset,
    RateLimitSettings, ReplyConfig, Setting, TemplateConfig, UnknownDestination, UserKeys,
    json_schema, parse_duration,
};
pub(crate) use corriere_config::{
    ConfigErrors, DEFAULT_CONTAINER, DEFAULT_TEMPLATE, ListenerDefaults, MASK, boolean,
    external_redaction, known_names, mask_passwords, misplaced_table, parse_list, setting_text,
    unknown_name,
};
