//! The `[broker]` table and the tables within it. Each is one struct, whose fields declare its
//! keys.

mod bridges;
mod broker;
mod default_store;
mod login;
mod network;
mod pattern;
mod peer;
mod policies;
mod quotas;
mod replication;
mod routing;
mod store;

use corriere_config::internal::EffectiveConfigInternals;
use corriere_config::reader::TableReader;
use corriere_config::table::Table;
use corriere_config::{
    Configuration, EffectiveConfig, ExternalTable, KeyAdvice, LocalProvider, schema,
};

pub use self::bridges::{BridgeConfig, BridgeDirection};
pub use self::broker::EmbeddedBrokerConfig;
pub(crate) use self::broker::GENERATED_SUBDIRECTORY;
pub(crate) use self::default_store::{DEFAULT_DATA_DIRECTORY, with_default_store};
pub use self::login::{LdapConfig, LoginConfig, OidcConfig};
pub use self::network::{NetworkConfig, PermissionConfig, TlsConfig, UserConfig};
pub use self::pattern::PatternConfig;
pub use self::policies::{DeadLetterConfig, FullPolicyConfig, PolicyConfig};
pub use self::quotas::QuotasConfig;
pub use self::replication::ReplicationConfig;
pub use self::routing::{ForwardConfig, VirtualTopicConfig};
pub use self::store::StoreConfig;

inventory::submit! { ExternalTable { read, list } }
inventory::submit! { KeyAdvice(advice) }

impl EmbeddedBrokerConfig {
    /// Returns the `[broker]` table of `configuration`, if it has one.
    #[must_use]
    pub fn of(configuration: &Configuration) -> Option<Self> {
        configuration.table().cloned()
    }

    /// Makes this table the application's broker.
    pub(crate) fn add_to(self, configuration: &mut Configuration) {
        configuration.local_provider = Some(LocalProvider {
            name: self.name.clone(),
            preset: self.preset,
            data_directory: self
                .data_directory
                .as_ref()
                .map(|directory| directory.value.clone()),
            is_persistent: self.has_store(),
            redelivery: self.redelivery.clone(),
        });
        configuration.set_table(self);
    }
}

fn read(configuration: &mut Configuration, root: &TableReader<'_>) {
    let mut broker = root
        .table("broker")
        .and_then(|table| EmbeddedBrokerConfig::read(&table));
    peer::expand(configuration, &mut broker, root);
    if let Some(broker) = broker {
        broker.add_to(configuration);
    }
}

fn list(configuration: &Configuration, listing: &mut EffectiveConfig) {
    let Some(broker) = configuration.table::<EmbeddedBrokerConfig>() else {
        return;
    };
    // This default depends on `store_limit`, and on whether the table names a store.
    let broker = with_default_store(broker, true);
    let length = format!("\"{}\"", schema::size(broker.store.max_file_length));
    listing.set_default(
        &["broker"],
        &["store", "max_file_length"],
        &length,
        "default",
    );
}

/// Returns the advice for a setting of ActiveMQ that this broker does not need.
fn advice(path: &[&str]) -> Option<&'static str> {
    let ["broker", "store", key] = path else {
        return None;
    };
    Some(match *key {
        "directory" => "use `broker.data_directory`",
        "sync_on_write" => "use `broker.sync_on_write`",
        "use_nio" => "remove it, because the store always uses positional I/O",
        "persistent_index" => "remove it, because the index is always written at checkpoints",
        "max_checkpoint_message_add_size" => {
            "remove it, because transactions of any size are written incrementally"
        }
        "index_bin_size" | "index_key_size" | "index_page_size" => {
            "remove it, because the index has a fixed layout"
        }
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use corriere_config::Document;
    use corriere_config::internal::DocumentInternals;

    #[test]
    fn error_for_an_unsupported_key_says_what_to_use() {
        for (key, advice) in [
            ("broker.store.sync_on_write", "use `broker.sync_on_write`"),
            ("broker.store.use_nio", "remove it, because"),
        ] {
            let variable = format!("CORRIERE__{}", key.replace('.', "__").to_uppercase());
            for document in [
                Document::from_text("config.toml", &format!("{key} = true")).unwrap(),
                Document::new().with_environment([(variable, "true")]),
            ] {
                let error = document.read(&[]).unwrap_err().to_string();
                assert!(
                    error.contains(&format!("is not supported; {advice}")),
                    "{error}"
                );
            }
        }
    }
}
