//! External login: client certificates, OIDC access tokens and LDAP.
//!
//! Each method yields an [`ExternalUser`]. Its name and its groups start with the method's prefix,
//! as in `ldap:ada`. Local user names cannot contain a colon, so an external user never shares the
//! subscriptions or duplicate ids of a local user, or of a user of another method. Likewise, an
//! external group that happens to be called `admins` is only `ldap:admins`.

mod certificate;
#[cfg(feature = "oidc")]
mod keys;
#[cfg(feature = "ldap")]
mod ldap;
#[cfg(feature = "oidc")]
mod oidc;
#[cfg(feature = "oidc")]
mod signature;

use std::fmt::Write;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use thiserror::Error;

pub use self::certificate::ClientCertificate;
#[cfg(feature = "ldap")]
pub use self::ldap::{Ldap, LdapOptions};
#[cfg(feature = "oidc")]
pub(super) use self::oidc::is_token;
#[cfg(feature = "oidc")]
pub use self::oidc::{Oidc, OidcOptions};
use super::AuthenticationError;
use super::principal::{ADMINS, MONITORS, Principal};
use super::rules::Rules;

const CERTIFICATE_PREFIX: &str = "cert:";
const OIDC_PREFIX: &str = "oidc:";
const LDAP_PREFIX: &str = "ldap:";

/// Maximum length of an external user name, after escaping. The name becomes part of client ids.
const MAX_NAME_BYTES: usize = 512;
/// How often a wait for an expiry looks at the system clock, which can jump.
const CLOCK_CHECK_INTERVAL: Duration = Duration::from_secs(60);

/// The login methods that a broker accepts in addition to its local users. By default, it accepts
/// none.
#[derive(Debug, Default)]
pub struct ExternalLogin {
    /// Whether a client that gives no credentials logs in with its TLS certificate.
    pub certificates: bool,
    /// The provider whose access tokens are accepted as passwords.
    #[cfg(feature = "oidc")]
    pub oidc: Option<Oidc>,
    /// The directory that verifies the passwords of all users who are not local.
    #[cfg(feature = "ldap")]
    pub ldap: Option<Ldap>,
    /// The external groups, such as `ldap:operators`, whose members belong to `admins`.
    pub admin_groups: Vec<String>,
    /// The external groups whose members belong to `monitors`.
    pub monitor_groups: Vec<String>,
}

/// An invalid setting of a login method.
#[derive(Debug, Error)]
#[error("{0}")]
pub struct LoginSettingError(String);

impl ExternalLogin {
    /// Returns the prefixes of the enabled methods.
    fn prefixes(&self) -> Vec<&'static str> {
        let mut prefixes = Vec::new();
        if self.certificates {
            prefixes.push(CERTIFICATE_PREFIX);
        }
        #[cfg(feature = "oidc")]
        if self.oidc.is_some() {
            prefixes.push(OIDC_PREFIX);
        }
        #[cfg(feature = "ldap")]
        if self.ldap.is_some() {
            prefixes.push(LDAP_PREFIX);
        }
        prefixes
    }

    /// Returns whether the name of a user or a group belongs to an enabled method.
    pub(super) fn supplies(&self, name: &str) -> bool {
        self.prefixes()
            .iter()
            .any(|prefix| name.starts_with(prefix))
    }

    /// Returns the principal under which the schedules of `user` run, or `None` if the user is
    /// known to be gone.
    pub(super) fn schedule_owner(&self, user: &str, rules: &Arc<Rules>) -> Option<Principal> {
        #[cfg(feature = "ldap")]
        if let Some(ldap) = &self.ldap
            && let Some(name) = user.strip_prefix(LDAP_PREFIX)
            && let Some(known) = ldap.schedule_owner(name)
        {
            return Some(Principal::new(
                Some(user),
                &self.groups_of(&known.ok()?),
                rules,
            ));
        }
        // A token or a certificate says nothing about the user's other tokens or certificates.
        self.most_privileged(user, rules)
    }

    /// Returns the principal that `user` would have as a member of every group of its method, or
    /// `None` if that method is not enabled.
    fn most_privileged(&self, user: &str, rules: &Arc<Rules>) -> Option<Principal> {
        let prefix = self
            .prefixes()
            .into_iter()
            .find(|prefix| user.starts_with(*prefix))?;
        let mut groups = Vec::new();
        for (built_in, members) in [
            (ADMINS, &self.admin_groups),
            (MONITORS, &self.monitor_groups),
        ] {
            if members.iter().any(|group| group.starts_with(prefix)) {
                groups.push(built_in.to_owned());
            }
        }
        Some(Principal::new(Some(user), &groups, rules).in_all_groups(prefix))
    }

    /// Checks that an enabled method can supply `group`.
    ///
    /// # Errors
    /// Fails if the group does not start with the prefix of an enabled method.
    pub fn check_group(&self, group: &str) -> Result<(), LoginSettingError> {
        if self.supplies(group) {
            return Ok(());
        }
        Err(LoginSettingError(format!(
            "group `{group}` must start with the prefix of a configured login method: `{CERTIFICATE_PREFIX}`, \
             `{OIDC_PREFIX}` or `{LDAP_PREFIX}`"
        )))
    }

    /// Returns the groups of `user`, including the built-in groups to which they are mapped.
    pub(super) fn groups_of(&self, user: &ExternalUser) -> Vec<String> {
        let mut groups = user.groups.clone();
        for (built_in, members) in [
            (ADMINS, &self.admin_groups),
            (MONITORS, &self.monitor_groups),
        ] {
            if members.iter().any(|group| user.groups.contains(group)) {
                groups.push(built_in.to_owned());
            }
        }
        groups
    }
}

/// A user whom a certificate, a token or a directory vouches for.
#[derive(Clone, Debug)]
pub(super) struct ExternalUser {
    pub(super) name: String,
    /// The groups, sorted.
    groups: Vec<String>,
    pub(super) validity: Validity,
}

impl ExternalUser {
    #[cfg_attr(
        not(feature = "tls"),
        allow(dead_code, reason = "every method needs TLS")
    )]
    fn new(
        prefix: &str,
        name: &str,
        groups: &[&str],
        validity: Validity,
    ) -> Result<Self, AuthenticationError> {
        let escaped = escape(name);
        if !(1..=MAX_NAME_BYTES).contains(&escaped.len()) {
            return Err(AuthenticationError::Rejected(
                "the user name is empty or longer than 512 bytes",
            ));
        }
        let mut groups: Vec<_> = groups
            .iter()
            .map(|group| format!("{prefix}{group}"))
            .collect();
        groups.sort();
        Ok(Self {
            name: format!("{prefix}{escaped}"),
            groups,
            validity,
        })
    }
}

/// Percent-encodes the bytes that are unsafe in a log or a header, and the `/` that separates the
/// user from a client id. Different names stay different.
fn escape(name: &str) -> String {
    let mut escaped = String::new();
    for byte in name.bytes() {
        if byte.is_ascii_alphanumeric() || b"._-@:|+=".contains(&byte) {
            escaped.push(byte.into());
        } else {
            let _ = write!(escaped, "%{byte:02X}");
        }
    }
    escaped
}

/// The result of a successful login.
#[derive(Debug)]
pub(crate) struct Login {
    pub(crate) principal: Principal,
    /// The groups of an external user, which can differ from one login to the next. Empty for a
    /// local user.
    pub(crate) external_groups: Vec<String>,
    /// `None` for a local user, whose login is ended by a reload of the users file.
    pub(crate) validity: Option<Validity>,
}

impl From<Principal> for Login {
    fn from(principal: Principal) -> Self {
        Self {
            principal,
            external_groups: Vec::new(),
            validity: None,
        }
    }
}

/// How long an external login lasts.
#[derive(Clone, Debug)]
#[cfg_attr(
    not(feature = "tls"),
    allow(dead_code, reason = "every method needs TLS")
)]
pub(crate) enum Validity {
    /// Until a token or a certificate expires. `reason` is the error that the client then gets.
    Until {
        time: SystemTime,
        reason: &'static str,
    },
    /// While the user's directory entry and groups stay the same.
    #[cfg(feature = "ldap")]
    Listed(Arc<ldap::Listing>),
}

impl Validity {
    /// Waits until the login is no longer valid, and returns the reason. This method is cancel
    /// safe.
    pub(crate) async fn lapsed(&self) -> &'static str {
        match self {
            Self::Until { time, reason } => {
                while let Ok(remaining) = time.duration_since(SystemTime::now()) {
                    tokio::time::sleep(remaining.min(CLOCK_CHECK_INTERVAL)).await;
                }
                reason
            }
            // The box keeps the state of a directory query out of the task of every other
            // connection.
            #[cfg(feature = "ldap")]
            Self::Listed(listing) => Box::pin(listing.changed()).await,
        }
    }
}

/// Returns whether the host of a URL is this machine, which may be reached without TLS.
#[cfg(any(feature = "oidc", feature = "ldap"))]
fn is_loopback(host: &str) -> bool {
    let address = host
        .trim_start_matches('[')
        .trim_end_matches(']')
        .parse::<std::net::IpAddr>();
    host == "localhost" || address.is_ok_and(|address| address.is_loopback())
}

#[cfg(test)]
mod tests {
    use corriere_core::{Destination, DestinationPattern};

    use super::*;
    use crate::security::{Permission, Rule};

    fn user(name: &str, groups: &[&str]) -> Result<ExternalUser, AuthenticationError> {
        ExternalUser::new(
            OIDC_PREFIX,
            name,
            groups,
            Validity::Until {
                time: SystemTime::now(),
                reason: "",
            },
        )
    }

    #[test]
    fn external_names_are_prefixed_and_escaped_without_collisions() {
        for (name, expected) in [
            ("anonymous", "oidc:anonymous"),
            ("auth0|17", "oidc:auth0|17"),
            ("ada/app", "oidc:ada%2Fapp"),
            ("ada%2Fapp", "oidc:ada%252Fapp"),
            ("é\n\0", "oidc:%C3%A9%0A%00"),
        ] {
            assert_eq!(user(name, &[]).unwrap().name, expected);
        }
        user("", &[]).unwrap_err();
        user(&"/".repeat(200), &[]).unwrap_err();
    }

    #[test]
    fn absent_user_may_send_only_if_a_group_of_its_method_may() {
        let may_send = |user: &str, writer: &str, admin_groups: Vec<String>| {
            let rules = Rules::new(
                vec![Rule {
                    name: "q".to_owned(),
                    pattern: DestinationPattern::queue("q").unwrap(),
                    read: vec!["cert:readers".to_owned()],
                    write: vec![writer.to_owned()],
                    admin: Vec::new(),
                }],
                Vec::new(),
            );
            let login = ExternalLogin {
                certificates: true,
                admin_groups,
                ..ExternalLogin::default()
            };
            let principal = login.most_privileged(user, &rules);
            principal.is_some_and(|it| it.may(Permission::Write, &Destination::queue("q").unwrap()))
        };
        assert!(may_send("cert:ada", "cert:shop", Vec::new()));
        assert!(may_send("cert:ada", "*", Vec::new()));
        assert!(may_send("cert:ada", "shop", vec!["cert:root".to_owned()]));
        assert!(!may_send("cert:ada", "ldap:shop", Vec::new()));
        assert!(!may_send("ldap:ada", "*", Vec::new()));
    }

    #[test]
    fn external_group_becomes_a_built_in_group_only_if_it_is_mapped() {
        let login = ExternalLogin {
            monitor_groups: vec!["oidc:ops".to_owned()],
            ..ExternalLogin::default()
        };
        let groups = login.groups_of(&user("ada", &["ops", "admins", "*"]).unwrap());
        assert_eq!(groups, ["oidc:*", "oidc:admins", "oidc:ops", "monitors"]);
    }
}
