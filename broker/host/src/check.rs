//! Finds the `[broker]` keys that need another key, or a Cargo feature that this build lacks.

use corriere_config::internal::ConfigErrorInternals;
use corriere_config::{ConfigError, ConfigErrors, Location};
use corriere_core::cargo_feature;

use crate::config::EmbeddedBrokerConfig;

/// The keys of `[broker.store]` that have no meaning for a SQL store without a journal.
const JOURNAL_KEYS: [&str; 8] = [
    "max_file_length",
    "store_limit",
    "ack_sync",
    "checkpoint_size",
    "cleanup_interval",
    "scrub_interval",
    "archive_data_logs",
    "directory_archive",
];

pub(crate) fn features(table: &EmbeddedBrokerConfig, problems: &mut ConfigErrors) {
    let (network, login) = (&table.network, &table.network.login);
    let security = network.users_location().or(network.restriction_location());
    let security = security
        .or(network.certificate_login_location())
        .or(login.mapping_location());
    let updates = if table.update_cluster_clients {
        table.explicit.get("update_cluster_clients")
    } else {
        None
    };
    let discovery = table
        .discovery
        .as_ref()
        .map(|discovery| &discovery.location)
        .or(updates);
    let listen = table
        .listen
        .as_ref()
        .filter(|listen| !listen.value.is_empty());
    let database = table.store.url.as_ref();
    let driver = cargo_feature::of_database_url(database.map_or("", |url| &url.value));
    for (feature, is_enabled, location) in [
        (
            driver,
            cfg!(feature = "sql"),
            database.map(|url| &url.location),
        ),
        (
            "broker-openwire",
            cfg!(feature = "openwire"),
            listen.map(|listen| &listen.location),
        ),
        (
            "broker-bridge",
            cfg!(feature = "bridge"),
            table.bridges.values().next().map(|bridge| &bridge.location),
        ),
        ("broker-discovery", cfg!(feature = "discovery"), discovery),
        ("broker-security", cfg!(feature = "security"), security),
        (
            "broker-tls",
            cfg!(feature = "tls"),
            network.tls.as_ref().map(|tls| &tls.location),
        ),
        (
            "broker-oidc",
            cfg!(feature = "oidc"),
            login.oidc.as_ref().map(|oidc| &oidc.location),
        ),
        (
            "broker-ldap",
            cfg!(feature = "ldap"),
            login.ldap.as_ref().map(|ldap| &ldap.location),
        ),
        (
            "broker-admin",
            cfg!(feature = "admin"),
            table.admin.as_ref().map(|admin| &admin.location),
        ),
    ] {
        if !is_enabled && let Some(location) = location {
            problems.push(missing_feature(location, feature));
        }
    }
}

fn missing_feature(location: &Location, feature: &str) -> ConfigError {
    ConfigError::invalid(location.clone(), cargo_feature::required(feature))
}

pub(crate) fn store(table: &EmbeddedBrokerConfig, problems: &mut ConfigErrors) {
    let keys = &table.store.explicit;
    let mut reject = |location: Option<&Location>, requirement: &str| {
        if let Some(location) = location {
            let reason = format!("this setting requires {requirement}");
            problems.push(ConfigError::invalid(location.clone(), reason));
        }
    };
    match (table.persistent, table.has_store()) {
        (Some(true), false) => {
            reject(
                table.explicit.get("persistent"),
                "`broker.data_directory` or `broker.store.url`",
            );
        }
        (Some(false), true) => {
            reject(
                table.explicit.get("persistent"),
                "a broker without `broker.data_directory` and `broker.store.url`",
            );
        }
        _ => {}
    }

    if keys.get("url").is_none() {
        let key = if table.store.journaled {
            "journaled"
        } else {
            "lease_duration"
        };
        reject(keys.get(key), "`broker.store.url`");
    } else if !table.store.journaled {
        let requirement = "`broker.store.journaled = true`, because it configures the journal";
        for key in JOURNAL_KEYS {
            reject(keys.get(key), requirement);
        }
        reject(table.explicit.get("sync_on_write"), requirement);
    } else if table.data_directory.is_none() {
        reject(keys.get("journaled"), "`broker.data_directory`");
    }
}
