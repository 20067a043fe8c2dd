//! The configuration tables. Each is one struct, whose fields declare its keys. See [`trait@Table`] for the attributes.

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
mod network;
mod peer;
mod policies;
mod queue_or_topic;
mod quotas;
mod redelivery;
mod replication;
mod routing;
mod store;
mod templates;

pub use application::ApplicationConfig;
pub use beans::{BeanConfig, MessageConverterConfig, UserKeys};
pub use bridges::{BridgeConfig, BridgeDirection};
pub use broker::EmbeddedBrokerConfig;
pub use connection_factories::{ClientTlsConfig, ConnectionFactoryConfig, PrefetchConfig};
pub use data_sources::DataSourceConfig;
pub use listener_containers::{ListenerContainerConfig, ReplyConfig};
pub use listener_options::{
    BatchSettings, CircuitBreakerSettings, IdempotentSettings, ListenerOptions, RateLimitSettings,
};
pub use listeners::ListenerConfig;
pub use login::{LdapConfig, LoginConfig, OidcConfig};
pub use management::ManagementConfig;
pub use network::{NetworkConfig, PermissionConfig, TlsConfig, UserConfig};
pub use policies::{DeadLetterConfig, FullPolicyConfig, PolicyConfig};
pub use queue_or_topic::PatternConfig;
pub use replication::ReplicationConfig;
pub use routing::{ForwardConfig, VirtualTopicConfig};
pub use store::StoreConfig;
pub use templates::TemplateConfig;

use crate::reader::TableReader;
use crate::table::Table;
use crate::{Destinations, Named};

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
    /// The settings of each listener, from its `[listeners.ID]` table, its attribute and its container.
    pub listeners: Named<ListenerConfig>,
    /// The beans defined in `[beans.NAME]` tables.
    pub beans: Named<BeanConfig>,
    /// The application-wide settings from `[application]`.
    pub application: ApplicationConfig,
    /// The health check and metrics settings from `[management]`.
    pub management: ManagementConfig,
}

impl Configuration {
    pub(crate) fn read(root: &TableReader<'_>) -> Self {
        let mut configuration = Self {
            broker: single(root, "broker"),
            connection_factories: root.named("connection_factories"),
            data_sources: root.named("data_sources"),
            destinations: destinations::read(root),
            message_converters: root.named("message_converters"),
            templates: root.named("templates"),
            listener_containers: root.named("listener_containers"),
            listeners: listeners::read(root),
            beans: root.named("beans"),
            application: single(root, "application").unwrap_or_default(),
            management: single(root, "management").unwrap_or_default(),
        };
        peer::expand(&mut configuration, root);
        configuration
    }
}

fn single<T: Table>(root: &TableReader<'_>, name: &'static str) -> Option<T> {
    T::read(&root.table(name)?)
}
