//! Application configuration from TOML files, environment variables and code.
//!
//! Load a [`Document`] and pass it to an application, or read it into a [`Configuration`].

pub use corriere_config::{
    AckMode, AckModeError, ApplicationConfig, BatchSettings, BeanConfig, BridgeConfig, BridgeDirection,
    CircuitBreakerSettings, ClientTlsConfig, Concurrency, ConcurrencyError, ConfigError, Configuration,
    ConnectionFactoryConfig, DataSourceConfig, DeadLetterConfig, Destinations, Document, EffectiveConfig,
    EmbeddedBrokerConfig, ExplicitKeys, ForwardConfig, FullPolicyConfig, IdempotentSettings, LdapConfig,
    ListenerConfig, ListenerContainerConfig, ListenerOptions, Location, LoginConfig, ManagementConfig,
    MessageConverterConfig, Named, NetworkConfig, OidcConfig, Origin, PatternConfig, PermissionConfig,
    PolicyConfig, PrefetchConfig, Preset, RateLimitSettings, ReplicationConfig, ReplyConfig, Setting,
    StoreConfig, TemplateConfig, TlsConfig, UnknownDestination, UserConfig, UserKeys, VirtualTopicConfig,
    json_schema, parse_duration,
};
pub(crate) use corriere_config::{
    ConfigErrors, DEFAULT_CONTAINER, DEFAULT_TEMPLATE, ListenerDefaults, MASK, boolean, external_redaction,
    known_names, mask_passwords, parse_list, unknown_name,
};
