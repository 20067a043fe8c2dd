//! The `[broker]` keys for login with OIDC and LDAP.

use std::path::PathBuf;
use std::time::Duration;

use corriere_core::provider::Password;

use corriere_config::table::Table;
use corriere_config::{Location, Setting};

const CLAIM: &str = "the name of a claim";
const DN: &str = "a distinguished name such as \"ou=people,dc=example,dc=com\"";
const EXTERNAL_GROUPS: &str = "a list of external group names such as [\"ldap:operators\"]";

/// The settings for users who are not defined locally.
#[derive(Clone, Debug, PartialEq, Table)]
#[non_exhaustive]
pub struct LoginConfig {
    /// The OIDC provider whose access tokens are accepted as passwords.
    pub oidc: Option<Setting<OidcConfig>>,
    /// The LDAP directory that verifies the passwords of users who are not defined locally.
    #[key(equivalent = "`LDAPLoginModule`")]
    pub ldap: Option<Setting<LdapConfig>>,
    /// The groups from certificates, tokens or LDAP whose members belong to `admins`.
    #[key(expects = EXTERNAL_GROUPS)]
    pub admin_groups: Option<Setting<Vec<String>>>,
    /// The groups from certificates, tokens or LDAP whose members belong to `monitors`.
    #[key(expects = EXTERNAL_GROUPS)]
    pub monitor_groups: Option<Setting<Vec<String>>>,
}

/// `[broker.oidc]`
#[derive(Clone, Debug, PartialEq, Table)]
#[non_exhaustive]
pub struct OidcConfig {
    /// The provider's URL, exactly as in the `iss` claim of its tokens. It must be set.
    #[key(non_empty, expects = "an `https://` URL")]
    pub issuer: Option<String>,
    /// The value that the `aud` claim must contain. It must be set.
    #[key(non_empty)]
    pub audience: Option<String>,
    /// The claim with the user name. Users must not be able to choose it.
    #[key(default = "sub", non_empty, expects = CLAIM)]
    pub user_claim: String,
    /// The claim with the groups. Dots select a nested claim.
    #[key(default = "groups", non_empty, expects = CLAIM)]
    pub groups_claim: String,
    /// The PEM file with the CAs that may issue the server's certificate. If unset, the operating
    /// system's trust store is used.
    pub ca: Option<PathBuf>,
}

/// `[broker.ldap]`
#[derive(Clone, Debug, PartialEq, Table)]
#[non_exhaustive]
pub struct LdapConfig {
    /// The server. It must be set. `ldap://` uses STARTTLS, except on a loopback address without
    /// `ca`.
    #[key(
        non_empty,
        expects = "an `ldaps://` or `ldap://` URL",
        equivalent = "`connectionURL`"
    )]
    pub url: Option<String>,
    /// The account with which the broker searches. If unset, it is anonymous.
    #[key(non_empty, expects = DN, equivalent = "`connectionUsername`")]
    pub bind_dn: Option<String>,
    /// The password of `bind_dn`.
    #[key(non_empty, expects = "a password", equivalent = "`connectionPassword`")]
    pub bind_password: Option<Password>,
    /// The subtree that contains the users. It must be set.
    #[key(non_empty, expects = DN, equivalent = "`userBase`")]
    pub user_base: Option<String>,
    /// The filter that finds a user. `{user}` stands for the name in lower case.
    #[key(
        default = "(uid={user})",
        non_empty,
        expects = "an LDAP filter with `{user}`"
    )]
    #[key(equivalent = "`userSearchMatching`")]
    pub user_filter: String,
    /// The subtree that contains the groups. If unset, users have no groups.
    #[key(non_empty, expects = DN, equivalent = "`roleBase`")]
    pub group_base: Option<String>,
    /// How long a login is cached, and how often the users of open connections are looked up again.
    #[key(default = "1m", positive)]
    pub refresh_interval: Duration,
    /// The PEM file with the CAs that may issue the server's certificate. If unset, the operating
    /// system's trust store is used.
    pub ca: Option<PathBuf>,
}

impl LoginConfig {
    /// Returns the location of `[broker.oidc]` or `[broker.ldap]`, if one is configured.
    #[must_use]
    pub fn provider_location(&self) -> Option<&Location> {
        self.oidc
            .as_ref()
            .map(|oidc| &oidc.location)
            .or(self.ldap.as_ref().map(|ldap| &ldap.location))
    }

    /// Returns the location of `admin_groups` or `monitor_groups`, if one is configured.
    #[must_use]
    pub fn mapping_location(&self) -> Option<&Location> {
        self.admin_groups
            .as_ref()
            .or(self.monitor_groups.as_ref())
            .map(|groups| &groups.location)
    }
}

#[cfg(test)]
mod tests {
    use corriere_config::internal::{ConfigErrorInternals, DocumentInternals};
    use corriere_config::{ConfigError, Document};

    use crate::config::EmbeddedBrokerConfig;

    #[test]
    fn error_about_a_table_masks_the_password_variable_that_created_it() {
        let document = Document::new()
            .with_environment([("CORRIERE__BROKER__LDAP__BIND_PASSWORD", "hunter2")]);
        let broker = EmbeddedBrokerConfig::of(&document.read(&[]).unwrap()).unwrap();
        let location = broker.network.login.ldap.unwrap().location;
        let error = ConfigError::invalid(location, "`url` is missing".to_owned()).to_string();
        assert!(error.contains("BIND_PASSWORD=***"), "{error}");
    }
}
