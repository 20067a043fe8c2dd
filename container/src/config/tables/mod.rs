//! The schema and parser of each configuration table.

mod application;
mod beans;
mod bridges;
mod broker;
mod connection_factories;
mod data_sources;
mod destinations;
mod listener_containers;
mod listener_options;
mod listeners;
mod login;
mod management;
mod message_converters;
mod network;
mod policies;
mod preset;
mod queue_or_topic;
mod quotas;
mod redelivery;
mod store;
mod templates;

pub use application::ApplicationConfig;
pub use beans::{BeanConfig, BeanSettings};
pub use bridges::BridgeConfig;
pub use broker::{DeadLetterConfig, EmbeddedBrokerConfig};
pub use connection_factories::ConnectionFactoryConfig;
pub use data_sources::DataSourceConfig;
pub use listener_containers::ListenerContainerConfig;
pub(crate) use listener_containers::transacted_conflict;
pub use listeners::ListenerConfig;
pub use login::{LdapConfig, LoginConfig, OidcConfig};
pub use management::ManagementConfig;
pub use message_converters::MessageConverterConfig;
pub use network::{NetworkConfig, PermissionConfig, TlsConfig, UserConfig};
pub use policies::{FullPolicyConfig, PolicyConfig};
pub use preset::Preset;
pub use store::StoreConfig;
pub use templates::TemplateConfig;

use super::destinations::Destinations;
use super::reader::{ConfigReader, IgnoredKey};

/// A validated, typed configuration.
#[derive(Debug, Default)]
#[non_exhaustive]
pub struct Configuration {
    /// The embedded broker's settings from `[broker]`. Without this table, an embedded broker is started only
    /// when no connection factory is defined.
    pub broker: Option<EmbeddedBrokerConfig>,
    /// The connection factories defined in `[connection_factories.NAME]` tables.
    pub connection_factories: Named<ConnectionFactoryConfig>,
    /// The databases defined in `[data_sources.NAME]` tables.
    pub data_sources: Named<DataSourceConfig>,
    /// The logical destination names defined in `[destinations]`.
    pub destinations: Destinations,
    /// The message converters defined in `[message_converters.NAME]` tables.
    pub message_converters: Named<MessageConverterConfig>,
    /// The templates defined in `[templates.NAME]` tables.
    pub templates: Named<TemplateConfig>,
    /// The shared listener settings from the `[listener_containers.NAME]` tables.
    pub listener_containers: Named<ListenerContainerConfig>,
    /// The per-listener overrides from the `[listeners.ID]` tables.
    pub listeners: Named<ListenerConfig>,
    /// The beans defined in `[beans.NAME]` tables.
    pub beans: Named<BeanConfig>,
    /// The application-wide settings from `[application]`.
    pub application: ApplicationConfig,
    /// The health check and metrics settings from `[management]`.
    pub management: ManagementConfig,
    /// Keys that were accepted but have no effect.
    pub ignored_keys: Vec<IgnoredKey>,
}

impl Configuration {
    pub(super) fn read(reader: &ConfigReader<'_>) -> Self {
        Self {
            broker: EmbeddedBrokerConfig::read(reader),
            connection_factories: ConnectionFactoryConfig::read(reader),
            data_sources: DataSourceConfig::read(reader),
            destinations: destinations::read(reader),
            message_converters: MessageConverterConfig::read(reader),
            templates: TemplateConfig::read(reader),
            listener_containers: ListenerContainerConfig::read(reader),
            listeners: ListenerConfig::read(reader),
            beans: BeanConfig::read(reader),
            application: ApplicationConfig::read(reader),
            management: ManagementConfig::read(reader),
            ignored_keys: reader.take_ignored_keys(),
        }
    }
}

/// An ordered collection of tables with user-defined names.
#[derive(Clone, Debug)]
pub struct Named<T>(Vec<(String, T)>);

impl<T> Default for Named<T> {
    fn default() -> Self {
        Self(Vec::new())
    }
}

impl<T> Named<T> {
    /// Returns the table with the given name.
    #[must_use]
    pub fn get(&self, name: &str) -> Option<&T> {
        self.iter().find(|(key, _)| *key == name).map(|(_, table)| table)
    }

    /// Iterates over the names and tables.
    pub fn iter(&self) -> impl Iterator<Item = (&str, &T)> {
        self.0.iter().map(|(name, table)| (name.as_str(), table))
    }

    /// Iterates over the names.
    pub fn names(&self) -> impl Iterator<Item = &str> {
        self.0.iter().map(|(name, _)| name.as_str())
    }
}

impl<T> FromIterator<(String, T)> for Named<T> {
    fn from_iter<I: IntoIterator<Item = (String, T)>>(tables: I) -> Self {
        Self(tables.into_iter().collect())
    }
}
