//! Finds the `[broker]` keys that need another key, or a Cargo feature that this build lacks.

use crate::config::{ConfigError, ConfigErrors, EmbeddedBrokerConfig, Location};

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

pub(super) fn features(table: &EmbeddedBrokerConfig, problems: &mut ConfigErrors) {
    let (network, login) = (&table.network, &table.network.login);
    let security = network.users_location().or(network.restriction_location());
    let security = security.or(network.certificate_login_location()).or(login.mapping_location());
    let updates =
        if table.update_cluster_clients { table.explicit.get("update_cluster_clients") } else { None };
    let discovery = table.discovery.as_ref().map(|discovery| &discovery.location).or(updates);
    for (feature, is_enabled, location) in [
        ("discovery", cfg!(feature = "discovery"), discovery),
        ("security", cfg!(feature = "security"), security),
        ("tls", cfg!(feature = "tls"), network.tls.as_ref().map(|tls| &tls.location)),
        ("oidc", cfg!(feature = "oidc"), login.oidc.as_ref().map(|oidc| &oidc.location)),
        ("ldap", cfg!(feature = "ldap"), login.ldap.as_ref().map(|ldap| &ldap.location)),
        ("admin", cfg!(feature = "admin"), table.admin.as_ref().map(|admin| &admin.location)),
    ] {
        if !is_enabled && let Some(location) = location {
            problems.push(missing_feature(location, feature));
        }
    }
}

pub(super) fn missing_feature(location: &Location, feature: &str) -> ConfigError {
    let reason = format!("requires the `{feature}` feature, which is not enabled in this build");
    ConfigError::Invalid { location: location.clone(), reason }
}

pub(super) fn store(table: &EmbeddedBrokerConfig, problems: &mut ConfigErrors) {
    let keys = &table.store.explicit;
    let mut reject = |location: Option<&Location>, requirement: &str| {
        if let Some(location) = location {
            let reason = format!("this setting requires {requirement}");
            problems.push(ConfigError::Invalid { location: location.clone(), reason });
        }
    };
    if keys.get("url").is_none() {
        let key = if table.store.journaled { "journaled" } else { "lease_duration" };
        reject(keys.get(key), "`broker.store.url`");
    } else if !cfg!(feature = "sql") {
        reject(keys.get("url"), "the Cargo feature `postgres`, `mysql` or `sqlite`");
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
