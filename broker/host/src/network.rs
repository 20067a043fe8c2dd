//! Builds the broker's connection limits, users and certificates from the configuration.

#[cfg(feature = "security")]
use corriere_broker_net::security::{ExternalLogin, Rule, Security, SecurityOptions, User, Users};
#[cfg(feature = "ldap")]
use corriere_broker_net::security::{Ldap, LdapOptions};
#[cfg(feature = "oidc")]
use corriere_broker_net::security::{Oidc, OidcOptions};
#[cfg(feature = "tls")]
use corriere_broker_net::tls::ServerTls;
use corriere_broker_net::{Network, NetworkOptions};
use corriere_config::ConfigError;
#[cfg(any(feature = "security", feature = "tls"))]
use corriere_config::internal::ConfigErrorInternals;

use crate::config::EmbeddedBrokerConfig;
#[cfg(any(feature = "security", feature = "tls"))]
use crate::config::NetworkConfig;

/// Builds the connection limits, users and certificates that the acceptors share. This function
/// blocks, because it reads files and hashes passwords.
pub(crate) fn build(broker: &EmbeddedBrokerConfig) -> Result<Network, ConfigError> {
    let config = &broker.network;
    let default = NetworkOptions::default();
    Ok(Network::new(NetworkOptions {
        max_connections: config.max_connections.unwrap_or(default.max_connections),
        allow_anonymous: config.allow_anonymous,
        quotas: config
            .quotas
            .as_ref()
            .map_or_default(|quotas| quotas.value.quotas()),
        #[cfg(feature = "security")]
        security: security(broker)?,
        #[cfg(feature = "tls")]
        tls: tls(config)?,
        ..default
    }))
}

#[cfg(any(feature = "security", feature = "tls"))]
fn invalid(location: &corriere_config::Location, reason: impl std::fmt::Display) -> ConfigError {
    ConfigError::invalid(location.clone(), reason.to_string())
}

#[cfg(feature = "security")]
fn security(broker: &EmbeddedBrokerConfig) -> Result<Option<Security>, ConfigError> {
    let config = &broker.network;
    let file = config.users_file.as_ref();
    let external = external_login(config)?;
    let local = config.users_location();
    let Some(location) = local
        .or(config.certificate_login_location())
        .or(config.login.provider_location())
    else {
        let reason =
            "permissions require users; set `broker.users_file` or add `[broker.users.NAME]`";
        return config
            .restriction_location()
            .map_or(Ok(None), |location| Err(invalid(location, reason)));
    };

    let mut users = Users::default();
    for (name, table) in config.users.iter() {
        let password = table
            .password
            .as_ref()
            .ok_or_else(|| invalid(&table.location, "`password` is missing"))?;
        User::new(&password.value, table.groups.clone())
            .and_then(|user| users.insert(name, user))
            .map_err(|error| invalid(&table.location, error))?;
    }

    let options = SecurityOptions {
        users,
        users_file: file.map(|file| file.value.clone()),
        rules: rules(config),
        virtual_topics: broker
            .virtual_topics
            .values()
            .map(crate::settings::virtual_topics)
            .collect(),
        temporary_destination_groups: config
            .temporary_destination_groups
            .clone()
            .map(|groups| groups.value),
        xa_groups: config
            .xa_groups
            .clone()
            .map_or_default(|groups| groups.value),
        external,
    };
    Security::new(options)
        .map(Some)
        .map_err(|error| invalid(location, error))
}

#[cfg(feature = "security")]
pub(crate) fn rules(config: &NetworkConfig) -> Vec<Rule> {
    let rules = config.permissions.iter().map(|(name, rule)| Rule {
        name: name.to_owned(),
        pattern: rule.pattern.value.clone(),
        read: rule.read.clone(),
        write: rule.write.clone(),
        admin: rule.admin.clone(),
    });
    rules.collect()
}

#[cfg(feature = "security")]
fn external_login(config: &NetworkConfig) -> Result<ExternalLogin, ConfigError> {
    let login = &config.login;
    if let Some(tls) = &config.tls
        && tls.value.certificate_login
        && tls.value.client_ca.is_none()
    {
        return Err(invalid(
            &tls.location,
            "`certificate_login` requires `client_ca`",
        ));
    }

    let [admin_groups, monitor_groups] =
        [&login.admin_groups, &login.monitor_groups].map(|groups| {
            groups
                .as_ref()
                .map_or_default(|groups| groups.value.clone())
        });
    let external = ExternalLogin {
        certificates: config.certificate_login_location().is_some(),
        #[cfg(feature = "oidc")]
        oidc: login.oidc.as_ref().map(oidc).transpose()?,
        #[cfg(feature = "ldap")]
        ldap: login.ldap.as_ref().map(ldap).transpose()?,
        admin_groups,
        monitor_groups,
    };
    for groups in login.admin_groups.iter().chain(&login.monitor_groups) {
        for group in &groups.value {
            external
                .check_group(group)
                .map_err(|error| invalid(&groups.location, error))?;
        }
    }
    Ok(external)
}

#[cfg(feature = "oidc")]
fn oidc(table: &corriere_config::Setting<crate::config::OidcConfig>) -> Result<Oidc, ConfigError> {
    let missing = |key| invalid(&table.location, format_args!("`{key}` is missing"));
    let config = table.value.clone();
    let options = OidcOptions {
        issuer: config.issuer.ok_or_else(|| missing("issuer"))?,
        audience: config.audience.ok_or_else(|| missing("audience"))?,
        user_claim: config.user_claim,
        groups_claim: config.groups_claim,
        ca: config.ca,
    };
    Oidc::new(options).map_err(|error| invalid(&table.location, error))
}

#[cfg(feature = "ldap")]
fn ldap(table: &corriere_config::Setting<crate::config::LdapConfig>) -> Result<Ldap, ConfigError> {
    let missing = |key| invalid(&table.location, format_args!("`{key}` is missing"));
    let config = table.value.clone();
    let options = LdapOptions {
        url: config.url.ok_or_else(|| missing("url"))?,
        bind: match (config.bind_dn, config.bind_password) {
            (Some(dn), Some(password)) => Some((dn, password)),
            (Some(_), None) => return Err(missing("bind_password")),
            (None, Some(_)) => return Err(missing("bind_dn")),
            (None, None) => None,
        },
        user_base: config.user_base.ok_or_else(|| missing("user_base"))?,
        user_filter: config.user_filter,
        group_base: config.group_base,
        refresh_interval: config.refresh_interval,
        ca: config.ca,
    };
    Ldap::new(options).map_err(|error| invalid(&table.location, error))
}

#[cfg(feature = "tls")]
fn tls(config: &NetworkConfig) -> Result<Option<ServerTls>, ConfigError> {
    let Some(corriere_config::Setting {
        value: files,
        location,
    }) = config.tls.clone()
    else {
        return Ok(None);
    };
    let certificate = files
        .certificate
        .ok_or_else(|| invalid(&location, "`certificate` is missing"))?;
    let private_key = files.private_key.unwrap_or_else(|| certificate.clone());
    ServerTls::load(certificate, private_key, files.client_ca)
        .map(Some)
        .map_err(|error| invalid(&location, error))
}
