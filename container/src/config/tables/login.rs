//! Schema and parser of the `[broker]` keys for login with OIDC and LDAP.

use std::path::PathBuf;
use std::time::Duration;

use config::Value;
use corriere_core::provider::Password;

use super::network::{FILE, file};
use crate::config::reader::TableReader;
use crate::config::schema::{KeySchema, Kind};
use crate::config::{Setting, value};

const CLAIM: Kind = Kind::Text("the name of a claim");
const DN: Kind = Kind::Text("a distinguished name such as \"ou=people,dc=example,dc=com\"");
const EXTERNAL_GROUPS: Kind = Kind::List("external group names such as [\"ldap:operators\"]");

const CA: KeySchema = KeySchema::new(
    "ca",
    FILE,
    "The PEM file with the CAs that may issue the server's certificate. If unset, the operating system's trust \
     store is used.",
);

pub(super) const OIDC: KeySchema = KeySchema::new(
    "oidc",
    Kind::Table(&[
        KeySchema::new(
            "issuer",
            Kind::Text("an `https://` URL"),
            "The provider's URL, exactly as in the `iss` claim of its tokens. It must be set.",
        ),
        KeySchema::new(
            "audience",
            Kind::Text("a non-empty string"),
            "The value that the `aud` claim must contain. It must be set.",
        ),
        KeySchema::new(
            "user_claim",
            CLAIM,
            "The claim with the user name. Users must not be able to choose it.",
        )
        .default("\"sub\""),
        KeySchema::new("groups_claim", CLAIM, "The claim with the groups. Dots select a nested claim.")
            .default("\"groups\""),
        CA,
    ]),
    "The OpenID Connect provider whose access tokens are accepted as passwords.",
);

pub(super) const LDAP: KeySchema = KeySchema::new(
    "ldap",
    Kind::Table(&[
        KeySchema::new(
            "url",
            Kind::Text("an `ldaps://` or `ldap://` URL"),
            "The server. It must be set. `ldap://` uses StartTLS, except on a loopback address without `ca`.",
        )
        .equivalent("`connectionURL`"),
        KeySchema::new(
            "bind_dn",
            DN,
            "The account with which the broker searches. If unset, it is anonymous.",
        )
        .equivalent("`connectionUsername`"),
        KeySchema::new("bind_password", Kind::Text("a password"), "The password of `bind_dn`.")
            .equivalent("`connectionPassword`"),
        KeySchema::new("user_base", DN, "The subtree that contains the users. It must be set.")
            .equivalent("`userBase`"),
        KeySchema::new(
            "user_filter",
            Kind::Text("an LDAP filter with `{user}`"),
            "The filter that finds a user. `{user}` stands for the name in lower case.",
        )
        .default("\"(uid={user})\"")
        .equivalent("`userSearchMatching`"),
        KeySchema::new(
            "group_base",
            DN,
            "The subtree that contains the groups. If unset, users have no groups.",
        )
        .equivalent("`roleBase`"),
        KeySchema::new(
            "refresh_interval",
            Kind::Duration { may_be_zero: false },
            "How long a login is cached, and how often the users of open connections are looked up again.",
        )
        .default("\"1m\""),
        CA,
    ]),
    "The LDAP directory that verifies the passwords of users who are not defined locally.",
)
.equivalent("`LDAPLoginModule`");

pub(super) const ADMIN_GROUPS: KeySchema = KeySchema::new(
    "admin_groups",
    EXTERNAL_GROUPS,
    "The groups from certificates, tokens or LDAP whose members belong to `admins`.",
);

pub(super) const MONITOR_GROUPS: KeySchema = KeySchema::new(
    "monitor_groups",
    EXTERNAL_GROUPS,
    "The groups from certificates, tokens or LDAP whose members belong to `monitors`.",
);

/// The settings for users who are not defined locally.
#[derive(Clone, Debug, Default, PartialEq)]
#[non_exhaustive]
pub struct LoginConfig {
    /// The `[broker.oidc]` table.
    pub oidc: Option<Setting<OidcConfig>>,
    /// The `[broker.ldap]` table.
    pub ldap: Option<Setting<LdapConfig>>,
    /// The external groups whose members belong to `admins`.
    pub admin_groups: Option<Setting<Vec<String>>>,
    /// The external groups whose members belong to `monitors`.
    pub monitor_groups: Option<Setting<Vec<String>>>,
}

/// `[broker.oidc]`: the provider whose access tokens are accepted as passwords.
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub struct OidcConfig {
    /// The provider's URL.
    pub issuer: Option<String>,
    /// The value that the `aud` claim must contain.
    pub audience: Option<String>,
    /// The claim with the user name.
    pub user_claim: String,
    /// The claim with the groups.
    pub groups_claim: String,
    /// The PEM file with the CAs of the provider's certificate.
    pub ca: Option<PathBuf>,
}

/// `[broker.ldap]`: the directory that verifies passwords.
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub struct LdapConfig {
    /// The server's URL.
    pub url: Option<String>,
    /// The account with which the broker searches.
    pub bind_dn: Option<String>,
    /// The password of that account.
    pub bind_password: Option<Password>,
    /// The subtree that contains the users.
    pub user_base: Option<String>,
    /// The filter that finds a user.
    pub user_filter: String,
    /// The subtree that contains the groups.
    pub group_base: Option<String>,
    /// How long a login is cached, and how often connected users are looked up again.
    pub refresh_interval: Duration,
    /// The PEM file with the CAs of the server's certificate.
    pub ca: Option<PathBuf>,
}

impl LoginConfig {
    pub(super) fn read(broker: &TableReader<'_>) -> Self {
        let oidc = broker.table("oidc").map(|table| Setting {
            value: OidcConfig {
                issuer: table.value("issuer", text),
                audience: table.value("audience", text),
                user_claim: table.value("user_claim", text).unwrap_or_else(|| "sub".to_owned()),
                groups_claim: table.value("groups_claim", text).unwrap_or_else(|| "groups".to_owned()),
                ca: table.value("ca", file),
            },
            location: table.table_location(),
        });
        let interval = |value: &Value| value::duration(value).filter(|interval| !interval.is_zero());
        let ldap = broker.table("ldap").map(|table| Setting {
            value: LdapConfig {
                url: table.value("url", text),
                bind_dn: table.value("bind_dn", text),
                bind_password: table.value("bind_password", text).map(|password| Password(password.into())),
                user_base: table.value("user_base", text),
                user_filter: table.value("user_filter", text).unwrap_or_else(|| "(uid={user})".to_owned()),
                group_base: table.value("group_base", text),
                refresh_interval: table.value("refresh_interval", interval).unwrap_or(Duration::from_mins(1)),
                ca: table.value("ca", file),
            },
            location: table.table_location(),
        });
        Self {
            oidc,
            ldap,
            admin_groups: broker.setting("admin_groups", value::strings),
            monitor_groups: broker.setting("monitor_groups", value::strings),
        }
    }

    /// Returns the location of `[broker.oidc]` or `[broker.ldap]`, if one is configured.
    #[cfg(all(feature = "embedded", feature = "security"))]
    pub(crate) fn provider_location(&self) -> Option<&crate::config::Location> {
        self.oidc.as_ref().map(|oidc| &oidc.location).or(self.ldap.as_ref().map(|ldap| &ldap.location))
    }

    /// Returns the location of `admin_groups` or `monitor_groups`, if one is configured.
    #[cfg(feature = "embedded")]
    pub(crate) fn mapping_location(&self) -> Option<&crate::config::Location> {
        self.admin_groups.as_ref().or(self.monitor_groups.as_ref()).map(|groups| &groups.location)
    }
}

fn text(value: &Value) -> Option<String> {
    value::string(value).filter(|text| !text.is_empty())
}
