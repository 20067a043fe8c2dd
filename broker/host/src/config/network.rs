//! The `[broker]` keys that control remote access.

use std::path::PathBuf;

use super::pattern::remove_duplicate_patterns;
use super::{LoginConfig, PatternConfig, QuotasConfig};
use corriere_config::reader::TableReader;
use corriere_config::table::Table;
use corriere_config::{Location, Named, Setting};

const GROUPS: &str = "a list of group names such as [\"billing\"]";

/// The connection limit, users, permissions and certificates of the embedded broker.
#[derive(Clone, Debug, PartialEq, Table)]
#[table(default, finish)]
#[non_exhaustive]
pub struct NetworkConfig {
    /// Maximum number of client connections on all addresses together. If unset, the limit is
    /// 50,000. The broker lowers the limit if necessary to reserve file descriptors for the message
    /// store.
    #[key(positive, equivalent = "`maximumConnections`")]
    pub max_connections: Option<usize>,
    /// Whether clients may connect without credentials. A broker without users listens only on
    /// loopback addresses unless this is `true`.
    #[key(default = false, equivalent = "`anonymousAccessAllowed`")]
    pub allow_anonymous: bool,
    /// A file with users and password hashes. The broker reloads it when it changes.
    #[key(equivalent = "`users.properties`, `groups.properties`")]
    pub users_file: Option<Setting<PathBuf>>,
    /// Users that are defined in the configuration, in addition to those in `users_file`.
    #[key(equivalent = "`simpleAuthenticationPlugin`")]
    pub users: Named<UserConfig>,
    /// Named rules that grant permissions on matching queues or topics. Only the most specific
    /// match applies.
    #[key(equivalent = "`authorizationEntry`")]
    pub permissions: Named<PermissionConfig>,
    /// The groups that may create temporary queues and topics. If unset, every client may create
    /// them.
    #[key(expects = GROUPS, equivalent = "`tempDestinationAuthorizationEntry`")]
    pub temporary_destination_groups: Option<Setting<Vec<String>>>,
    /// The groups that may use XA transactions, in addition to `admins`. Their members can list and
    /// complete each other's branches.
    #[key(expects = GROUPS)]
    pub xa_groups: Option<Setting<Vec<String>>>,
    /// Limits on what each remote user can make the broker hold. Without users, they apply to each
    /// connection.
    pub quotas: Option<Setting<QuotasConfig>>,
    /// The certificates for `ssl://` addresses. The broker reloads them when they change.
    #[key(equivalent = "`sslContext`")]
    pub tls: Option<Setting<TlsConfig>>,
    /// The settings for users who are not defined locally.
    #[key(flatten)]
    pub login: LoginConfig,
}

/// `[broker.users.NAME]`
#[derive(Clone, Debug, PartialEq, Table)]
#[non_exhaustive]
pub struct UserConfig {
    /// Where the table is defined.
    #[key(computed = TableReader::table_location)]
    pub location: Location,
    /// The password, usually given as an `${env:…}` or `${file:…}` placeholder. It must be set.
    #[key(expects = "a password")]
    pub password: Option<Setting<String>>,
    /// The user's groups. Members of `admins` have every permission.
    #[key(default = [], expects = GROUPS)]
    pub groups: Vec<String>,
}

/// `[broker.permissions.NAME]`
#[derive(Clone, Debug, PartialEq, Table)]
#[non_exhaustive]
pub struct PermissionConfig {
    /// The destinations to which the rule applies.
    #[key(flatten)]
    pub pattern: PatternConfig,
    /// The groups that may consume and browse messages.
    #[key(default = [], expects = GROUPS)]
    pub read: Vec<String>,
    /// The groups that may send messages.
    #[key(default = [], expects = GROUPS)]
    pub write: Vec<String>,
    /// The groups that may purge and move messages and delete the destination.
    #[key(default = [], expects = GROUPS)]
    pub admin: Vec<String>,
}

/// `[broker.tls]`
#[derive(Clone, Debug, PartialEq, Table)]
#[non_exhaustive]
pub struct TlsConfig {
    /// The PEM file with the broker's certificate, followed by any intermediate certificates.
    #[key(equivalent = "`keyStore`")]
    pub certificate: Option<PathBuf>,
    /// The PEM file with the unencrypted private key. If unset, the key is read from the
    /// `certificate` file.
    pub private_key: Option<PathBuf>,
    /// The PEM file with the CAs that issue client certificates. If it is set, clients must present
    /// a certificate unless the listen URL has `needClientAuth=false`.
    #[key(equivalent = "`trustStore`")]
    pub client_ca: Option<PathBuf>,
    /// Whether a client without credentials logs in with its certificate. The user is `cert:` and
    /// the common name, and the groups are `cert:` and each organizational unit. Requires
    /// `client_ca`.
    #[key(default = false, equivalent = "`jaasDualAuthenticationPlugin`")]
    pub certificate_login: bool,
}

impl NetworkConfig {
    fn finish(mut self, broker: &TableReader<'_>) -> Option<Self> {
        remove_duplicate_patterns(broker, "permissions", &mut self.permissions, |rule| {
            &rule.pattern
        });
        Some(self)
    }

    /// Returns the location of `users_file` or of the first user, if there is one.
    #[must_use]
    pub fn users_location(&self) -> Option<&Location> {
        let file = self.users_file.as_ref().map(|file| &file.location);
        file.or(self.users.values().next().map(|user| &user.location))
    }

    /// Returns the place where the configuration first restricts access, for use in error messages.
    /// Checks the permission rules, then `temporary_destination_groups`, then `xa_groups`, then the
    /// quotas of groups. Returns `None` if none of them is configured.
    #[must_use]
    pub fn restriction_location(&self) -> Option<&Location> {
        let rule = self
            .permissions
            .values()
            .next()
            .map(|rule| &rule.pattern.location);
        let groups = self
            .temporary_destination_groups
            .as_ref()
            .or(self.xa_groups.as_ref());
        let quotas = self
            .quotas
            .as_ref()
            .filter(|quotas| !quotas.value.groups.is_empty());
        rule.or(groups.map(|groups| &groups.location))
            .or(quotas.map(|quotas| &quotas.location))
    }

    /// Returns the location of `[broker.tls]` if it enables login by certificate.
    #[must_use]
    pub fn certificate_login_location(&self) -> Option<&Location> {
        self.tls
            .as_ref()
            .filter(|tls| tls.value.certificate_login)
            .map(|tls| &tls.location)
    }
}
