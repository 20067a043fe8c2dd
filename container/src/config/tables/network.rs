//! Schema and parser of the `[broker]` keys that control remote access.

use std::path::PathBuf;

use config::Value;
use corriere_core::DestinationPattern;
use corriere_core::quota::Quotas;

use super::login::LoginConfig;
use super::queue_or_topic::pattern;
use crate::config::reader::TableReader;
use crate::config::schema::{KeySchema, Kind};
use crate::config::{ConfigError, Setting, value};

pub(super) const FILE: Kind = Kind::Text("a file path");
const GROUPS: Kind = Kind::List("group names such as [\"billing\"]");

pub(super) const MAX_CONNECTIONS: KeySchema = KeySchema::new(
    "max_connections",
    Kind::Integer { min: 1, max: u32::MAX as i64 },
    "Maximum number of client connections on all addresses together. If unset, the limit is 50,000. The \
     broker lowers the limit if necessary to reserve file descriptors for the message store.",
)
.equivalent("`maximumConnections`");

pub(super) const ALLOW_ANONYMOUS: KeySchema = KeySchema::new(
    "allow_anonymous",
    Kind::Boolean,
    "Whether clients may connect without credentials. A broker without users listens only on loopback \
     addresses unless this is `true`.",
)
.default("false")
.equivalent("`anonymousAccessAllowed`");

pub(super) const USERS_FILE: KeySchema = KeySchema::new(
    "users_file",
    FILE,
    "A file with users and password hashes. The broker reloads it when it changes.",
)
.equivalent("`users.properties`, `groups.properties`");

pub(super) const USERS: KeySchema = KeySchema::new(
    "users",
    Kind::Tables(&[
        KeySchema::new(
            "password",
            Kind::Text("a password"),
            "The password, usually given as an `${env:…}` or `${file:…}` placeholder. It must be set.",
        ),
        KeySchema::new("groups", GROUPS, "The user's groups. Members of `admins` have every permission."),
    ]),
    "Users that are defined in the configuration, in addition to those in `users_file`.",
)
.equivalent("`simpleAuthenticationPlugin`");

pub(super) const PERMISSIONS: KeySchema = KeySchema::new(
    "permissions",
    Kind::Tables(&[
        KeySchema::new(
            "queue",
            Kind::Text("a queue name, optionally with `*` or `>` wildcard segments"),
            "The queues to which the rule applies.",
        ),
        KeySchema::new(
            "topic",
            Kind::Text("a topic name, optionally with `*` or `>` wildcard segments"),
            "The topics to which the rule applies. Set exactly one of `queue` and `topic`.",
        ),
        KeySchema::new("read", GROUPS, "The groups that may consume and browse messages."),
        KeySchema::new("write", GROUPS, "The groups that may send messages."),
        KeySchema::new(
            "admin",
            GROUPS,
            "The groups that may purge and move messages and delete the destination.",
        ),
    ]),
    "Named rules that grant permissions on matching queues or topics. Only the most specific match applies.",
)
.equivalent("`authorizationEntry`");

pub(super) const TEMPORARY_DESTINATION_GROUPS: KeySchema = KeySchema::new(
    "temporary_destination_groups",
    GROUPS,
    "The groups that may create temporary queues and topics. If unset, every client may create them.",
)
.equivalent("`tempDestinationAuthorizationEntry`");

pub(super) const XA_GROUPS: KeySchema = KeySchema::new(
    "xa_groups",
    GROUPS,
    "The groups that may use XA transactions, in addition to `admins`. Their members can list and complete each \
     other's branches.",
);

pub(super) const PRIVATE_KEY: KeySchema = KeySchema::new(
    "private_key",
    FILE,
    "The PEM file with the unencrypted private key. If unset, the key is read from the `certificate` file.",
);

pub(super) const TLS: KeySchema = KeySchema::new(
    "tls",
    Kind::Table(&[
        KeySchema::new(
            "certificate",
            FILE,
            "The PEM file with the broker's certificate, followed by any intermediate certificates.",
        )
        .equivalent("`keyStore`"),
        PRIVATE_KEY,
        KeySchema::new(
            "client_ca",
            FILE,
            "The PEM file with the CAs that issue client certificates. If it is set, clients must present a \
             certificate unless the listen URL has `needClientAuth=false`.",
        )
        .equivalent("`trustStore`"),
        KeySchema::new(
            "certificate_login",
            Kind::Boolean,
            "Whether a client without credentials logs in with its certificate. The user is `cert:` and the \
             common name, and the groups are `cert:` and each organizational unit. Requires `client_ca`.",
        )
        .default("false")
        .equivalent("`jaasDualAuthenticationPlugin`"),
    ]),
    "The certificates for `ssl://` addresses. The broker reloads them when they change.",
)
.equivalent("`sslContext`");

/// The connection limit, users, permissions and certificates of the embedded broker.
#[derive(Clone, Debug, Default, PartialEq)]
#[non_exhaustive]
pub struct NetworkConfig {
    /// Maximum number of client connections.
    pub max_connections: Option<u32>,
    /// Whether clients may connect without credentials.
    pub allow_anonymous: bool,
    /// The path of a file that defines users. The broker reloads the file when it changes.
    pub users_file: Option<Setting<PathBuf>>,
    /// The `[broker.users.NAME]` tables.
    pub users: Vec<Setting<UserConfig>>,
    /// The `[broker.permissions.NAME]` tables.
    pub permissions: Vec<PermissionConfig>,
    /// The groups that may create temporary destinations.
    pub temporary_destination_groups: Option<Setting<Vec<String>>>,
    /// The groups that may use XA transactions.
    pub xa_groups: Option<Setting<Vec<String>>>,
    /// The `[broker.quotas]` table.
    pub quotas: Option<Setting<Quotas>>,
    /// The `[broker.tls]` table.
    pub tls: Option<Setting<TlsConfig>>,
    /// The settings for users who are not defined locally.
    pub login: LoginConfig,
}

/// `[broker.users.NAME]`: a user of the broker.
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub struct UserConfig {
    /// The user name.
    pub name: String,
    /// The password in plain text.
    pub password: Option<Setting<String>>,
    /// The groups that the user belongs to.
    pub groups: Vec<String>,
}

/// `[broker.permissions.NAME]`: an authorization rule that grants user groups access to the destinations
/// matching a pattern.
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub struct PermissionConfig {
    /// The name of the rule.
    pub name: String,
    /// The destinations to which the rule applies.
    pub pattern: Setting<DestinationPattern>,
    /// The groups that may consume and browse messages.
    pub read: Vec<String>,
    /// The groups that may send messages.
    pub write: Vec<String>,
    /// The groups that may administer the destinations.
    pub admin: Vec<String>,
}

/// `[broker.tls]`: the paths of the broker's TLS certificates and private key, in PEM format.
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub struct TlsConfig {
    /// The broker's certificate chain.
    pub certificate: Option<PathBuf>,
    /// The broker's private key.
    pub private_key: Option<PathBuf>,
    /// The path of the CA certificates that are used to verify client certificates.
    pub client_ca: Option<PathBuf>,
    /// Whether a client certificate selects a user.
    pub certificate_login: bool,
}

impl NetworkConfig {
    pub(super) fn read(broker: &TableReader<'_>) -> Self {
        let users = broker.tables("users").into_iter().map(|(name, table)| Setting {
            value: UserConfig {
                name: name.to_owned(),
                password: table.setting("password", value::string),
                groups: groups(&table, "groups"),
            },
            location: table.table_location(),
        });
        Self {
            max_connections: broker
                .value("max_connections", |value| value::count(value).filter(|count| *count > 0)),
            allow_anonymous: broker.value("allow_anonymous", value::boolean).unwrap_or(false),
            users_file: broker.setting("users_file", file),
            users: users.collect(),
            permissions: permissions(broker),
            temporary_destination_groups: broker.setting("temporary_destination_groups", value::strings),
            xa_groups: broker.setting("xa_groups", value::strings),
            quotas: broker.table("quotas").map(|table| Setting {
                value: super::quotas::read(&table),
                location: table.table_location(),
            }),
            tls: broker.table("tls").map(|table| Setting {
                value: TlsConfig {
                    certificate: table.value("certificate", file),
                    private_key: table.value("private_key", file),
                    client_ca: table.value("client_ca", file),
                    certificate_login: table.value("certificate_login", value::boolean).unwrap_or(false),
                },
                location: table.table_location(),
            }),
            login: LoginConfig::read(broker),
        }
    }

    /// Returns the place where the configuration first restricts access, for use in error messages. Checks
    /// the permission rules, then `temporary_destination_groups`, then `xa_groups`, then the quotas of groups.
    /// Returns `None` if none of them is configured.
    #[cfg(feature = "embedded")]
    pub(crate) fn restriction_location(&self) -> Option<&crate::config::Location> {
        let rule = self.permissions.first().map(|rule| &rule.pattern.location);
        let groups = self.temporary_destination_groups.as_ref().or(self.xa_groups.as_ref());
        let quotas = self.quotas.as_ref().filter(|quotas| !quotas.value.groups.is_empty());
        rule.or(groups.map(|groups| &groups.location)).or(quotas.map(|quotas| &quotas.location))
    }

    /// Returns the location of `[broker.tls]` if it enables login by certificate.
    #[cfg(feature = "embedded")]
    pub(crate) fn certificate_login_location(&self) -> Option<&crate::config::Location> {
        self.tls.as_ref().filter(|tls| tls.value.certificate_login).map(|tls| &tls.location)
    }

    /// Adds an error to `problems` for each configured key that requires a disabled Cargo feature.
    #[cfg(feature = "embedded")]
    pub(crate) fn check_features(&self, problems: &mut crate::config::ConfigErrors) {
        let users_file = self.users_file.as_ref().map(|file| &file.location);
        let security =
            users_file.or(self.users.first().map(|user| &user.location)).or(self.restriction_location());
        let security = security.or(self.certificate_login_location()).or(self.login.mapping_location());
        for (feature, is_enabled, location) in [
            ("security", cfg!(feature = "security"), security),
            ("tls", cfg!(feature = "tls"), self.tls.as_ref().map(|tls| &tls.location)),
            ("oidc", cfg!(feature = "oidc"), self.login.oidc.as_ref().map(|oidc| &oidc.location)),
            ("ldap", cfg!(feature = "ldap"), self.login.ldap.as_ref().map(|ldap| &ldap.location)),
        ] {
            if !is_enabled && let Some(location) = location {
                let reason = format!("requires the `{feature}` feature, which is not enabled in this build");
                problems.push(ConfigError::Security { location: location.clone(), reason });
            }
        }
    }
}

fn permissions(broker: &TableReader<'_>) -> Vec<PermissionConfig> {
    let mut rules: Vec<PermissionConfig> = Vec::new();
    for (name, table) in broker.tables("permissions") {
        let [read, write, admin] = ["read", "write", "admin"].map(|key| groups(&table, key));
        let Some(pattern) = pattern(&table) else { continue };
        if let Some(other) = rules.iter().find(|rule| rule.pattern.value == pattern.value) {
            let reason =
                format!("pattern `{}` is already used by `broker.permissions.{}`", pattern.value, other.name);
            table.report(ConfigError::Pattern { location: pattern.location, reason });
        } else {
            rules.push(PermissionConfig { name: name.to_owned(), pattern, read, write, admin });
        }
    }
    rules
}

fn groups(table: &TableReader<'_>, key: &'static str) -> Vec<String> {
    table.value(key, value::strings).unwrap_or_default()
}

pub(super) fn file(value: &Value) -> Option<PathBuf> {
    value::string(value).filter(|path| !path.is_empty()).map(PathBuf::from)
}
