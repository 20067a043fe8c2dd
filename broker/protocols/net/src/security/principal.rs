//! Principals and their permissions.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use corriere_core::Destination;
use corriere_core::internal::DestinationRoutingInternals;
use corriere_core::provider::{MAILBOX_TOPIC_PREFIX, ProviderError};
use thiserror::Error;
use tokio::sync::watch;

use super::rules::{Rule, Rules};

/// The user name assigned to clients without credentials. It is also the name of the only group to
/// which they belong.
pub(crate) const ANONYMOUS: &str = "anonymous";
/// The group whose members have every permission.
pub(super) const ADMINS: &str = "admins";
/// The group whose members may see the statistics of every destination. They get messages only
/// through a rule, even on a broker without rules.
pub(super) const MONITORS: &str = "monitors";
/// The group that contains every authenticated user.
const ALL_USERS: &str = "*";
const REVOKED: &str = "the user was modified or removed";

/// A permission to perform certain operations on a destination. Permissions are independent: for
/// example, `Admin` does not imply `Read`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Permission {
    /// Allows consuming and browsing messages.
    Read,
    /// Allows sending messages.
    Write,
    /// Allows purging or moving messages, and deleting the destination.
    Admin,
}

impl fmt::Display for Permission {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Read => "read",
            Self::Write => "write",
            Self::Admin => "admin",
        })
    }
}

/// The error returned when a principal lacks a permission.
#[derive(Clone, Debug, Error)]
#[error("user `{user}` {reason}")]
pub struct AccessDenied {
    user: String,
    reason: String,
}

impl From<AccessDenied> for ProviderError {
    fn from(error: AccessDenied) -> Self {
        Self::Security {
            reason: error.to_string(),
        }
    }
}

/// The identity and permissions of a client. It is displayed as the user name, or as `anonymous`.
#[derive(Clone, Debug)]
pub struct Principal {
    user: Option<Arc<str>>,
    groups: Arc<[String]>,
    /// The principal also belongs to every group whose name starts with this prefix.
    group_prefix: Option<&'static str>,
    rules: Arc<Rules>,
    is_revoked: Arc<AtomicBool>,
}

impl Principal {
    pub(super) fn new(user: Option<&str>, groups: &[String], rules: &Arc<Rules>) -> Self {
        Self {
            user: user.map(Into::into),
            groups: groups.into(),
            group_prefix: None,
            rules: Arc::clone(rules),
            is_revoked: Arc::default(),
        }
    }

    /// Adds the principal to every group whose name starts with `prefix`.
    pub(super) fn in_all_groups(self, prefix: &'static str) -> Self {
        Self {
            group_prefix: Some(prefix),
            ..self
        }
    }

    /// Returns an anonymous principal with all permissions. It is used for every client when no
    /// users are configured.
    pub(crate) fn unrestricted() -> Self {
        Self::new(None, &[ADMINS.to_owned()], &Arc::default())
    }

    /// Returns the verified user name, or `None` for an anonymous client.
    #[must_use]
    pub fn user(&self) -> Option<&Arc<str>> {
        self.user.as_ref()
    }

    /// Returns whether the principal has every permission, including for actions on the whole
    /// broker.
    #[must_use]
    pub fn is_admin(&self) -> bool {
        !self.is_revoked() && self.groups.iter().any(|group| group == ADMINS)
    }

    /// Returns whether the user may view all statistics in the admin API, which requires membership
    /// in `monitors` or `admins`. Membership in `monitors` does not grant access to messages.
    #[must_use]
    pub fn is_monitor(&self) -> bool {
        self.is_admin() || (!self.is_revoked() && self.is_in_monitors())
    }

    fn is_in_monitors(&self) -> bool {
        self.groups.iter().any(|group| group == MONITORS)
    }

    /// Returns whether the principal has `permission` on `destination`. Sending to a temporary
    /// destination needs no rule, so that services can reply to requests.
    ///
    /// A wildcard or composite destination requires the permission on every destination that it can
    /// include. The consumer queue of a virtual topic also requires read permission on the topic.
    #[must_use]
    pub fn may(&self, permission: Permission, destination: &Destination) -> bool {
        self.check(permission, destination).is_ok()
    }

    /// Checks that the principal has `permission` on `destination`.
    ///
    /// # Errors
    /// Fails if the principal lacks the permission. The error identifies the rule that denied
    /// access.
    pub fn check(
        &self,
        permission: Permission,
        destination: &Destination,
    ) -> Result<(), AccessDenied> {
        if self.is_admin() {
            return Ok(());
        }
        // A mailbox holds the messages of other topics, to which other rules apply.
        if destination.name().starts_with(MAILBOX_TOPIC_PREFIX) {
            return Err(self.denial(format_args!(
                "must be in the group `{ADMINS}` to use {destination}"
            )));
        }

        destination.members().try_for_each(|member| {
            self.check_rules(permission, &member)?;
            // Any use of a consumer queue creates the queue, which subscribes it to the topic.
            let configured = self
                .rules
                .virtual_topics
                .iter()
                .filter_map(|it| it.topic_of(&member));
            for topic in member.virtual_topic().into_iter().chain(configured) {
                self.check_rules(Permission::Read, &topic)?;
            }
            Ok(())
        })
    }

    /// Checks `permission` against the most specific rule that covers `destination`. For a wildcard
    /// destination, every more specific rule that overlaps it must grant the permission too.
    fn check_rules(
        &self,
        permission: Permission,
        destination: &Destination,
    ) -> Result<(), AccessDenied> {
        let grants = |rule: &Rule| {
            self.is_in(match permission {
                Permission::Read => &rule.read,
                Permission::Write => &rule.write,
                Permission::Admin => &rule.admin,
            })
        };
        let sorted = self.rules.sorted();
        let is_granted_by_default = if destination.is_temporary() {
            permission == Permission::Write
        } else {
            sorted.is_empty() && permission != Permission::Admin && !self.is_in_monitors()
        };
        let decides = |rule: &&Rule| {
            let Some(pattern) = rule.pattern_for(self.user.as_deref()) else {
                return false;
            };
            if !pattern.overlaps(destination) {
                return false;
            }
            if grants(rule) {
                pattern.matches(destination)
            } else {
                !rule.names_user()
            }
        };
        let cause = match sorted.iter().find(decides) {
            _ if self.is_revoked() => REVOKED.to_owned(),
            Some(rule) if grants(rule) => return Ok(()),
            Some(rule) => format!("rule `{}`", rule.name),
            None if is_granted_by_default => return Ok(()),
            None if self.is_in_monitors() => format!("members of `{MONITORS}` need a rule"),
            None => "no rule matches".to_owned(),
        };
        Err(self.denial(format_args!(
            "has no {permission} permission on {destination} ({cause})"
        )))
    }

    pub(super) fn denial(&self, reason: impl fmt::Display) -> AccessDenied {
        AccessDenied {
            user: self.to_string(),
            reason: reason.to_string(),
        }
    }

    /// Returns whether the principal has the `admin` permission on any destination.
    #[must_use]
    pub fn may_administer_any(&self) -> bool {
        let rules = self.rules.sorted();
        self.is_admin() || rules.iter().any(|rule| self.is_in(&rule.admin))
    }

    /// Returns whether the principal has any permission on any destination.
    pub(super) fn has_any_permission(&self) -> bool {
        let grants = |rule: &Rule| {
            self.is_in(&rule.read) || self.is_in(&rule.write) || self.is_in(&rule.admin)
        };
        let rules = self.rules.sorted();
        self.is_admin() || (rules.is_empty() && !self.is_in_monitors()) || rules.iter().any(grants)
    }

    pub(crate) fn is_in(&self, groups: &[String]) -> bool {
        groups.iter().any(|group| {
            self.groups.contains(group)
                || (group == ALL_USERS && self.user.is_some())
                || self
                    .group_prefix
                    .is_some_and(|prefix| group.starts_with(prefix))
        })
    }

    /// Checks that the login is still valid.
    ///
    /// # Errors
    /// Fails if the user has been removed or has changed groups since the login.
    pub fn check_login(&self) -> Result<(), AccessDenied> {
        if self.is_revoked() {
            Err(self.denial(format_args!("is no longer logged in ({REVOKED})")))
        } else {
            Ok(())
        }
    }

    /// Returns a channel that is signalled whenever the principal may have lost a permission.
    #[must_use]
    pub fn changes(&self) -> watch::Receiver<()> {
        self.rules.changes()
    }

    /// Returns a number that changes whenever the principal's permissions change.
    pub(super) fn version(&self) -> u64 {
        if self.is_revoked() {
            u64::MAX
        } else {
            self.rules.version()
        }
    }

    /// Returns a number that only the clones of this principal share.
    pub(super) fn id(&self) -> usize {
        Arc::as_ptr(&self.is_revoked).addr()
    }

    pub(super) fn rules(&self) -> &Rules {
        &self.rules
    }

    /// Withdraws all permissions from this principal and its clones, and ends their connections and
    /// requests.
    ///
    /// This calls the broker, whose schedule guard looks up users. The caller must not hold the
    /// lock of the accounts.
    pub(crate) fn revoke(&self) {
        self.is_revoked.store(true, Ordering::Relaxed);
        self.rules.reauthorize(self.id()..=self.id());
    }

    pub(crate) fn is_revoked(&self) -> bool {
        self.is_revoked.load(Ordering::Relaxed)
    }
}

impl fmt::Display for Principal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.user.as_deref().unwrap_or(ANONYMOUS))
    }
}

/// Returns the name under which the broker knows a client id or a shared subscription of `user`.
/// The prefix gives each user a namespace that other users cannot reach, even while the user is
/// offline or after a restart.
#[must_use]
pub fn scoped_name(user: impl fmt::Display, name: &str) -> Arc<str> {
    format!("{user}/{name}").into()
}

#[cfg(test)]
mod tests {
    use corriere_core::DestinationPattern;

    use super::*;

    #[test]
    fn user_in_a_pattern_is_one_literal_segment_and_only_grants() {
        let rule = |pattern: &str, group: &str| Rule {
            name: pattern.to_owned(),
            pattern: DestinationPattern::topic(pattern).unwrap(),
            read: vec![group.to_owned()],
            write: Vec::new(),
            admin: Vec::new(),
        };
        let rules = vec![
            rule("site.{user}.>", "devices"),
            rule("site.hq.>", "staff"),
            rule("site.>", "staff"),
        ];
        let rules = Rules::new(rules, Vec::new());
        for (user, group, topic, expected) in [
            (Some("a"), "devices", "site.a.>", true),
            (Some("a"), "devices", "site.b.status", false),
            (Some("a"), "devices", "site.*.status", false),
            (Some("a.b"), "devices", "site.a/b.status", true),
            (Some("a.b"), "devices", "site.a.b.status", false),
            (Some("a/b"), "devices", "site.a/b.status", false),
            (Some("*"), "devices", "site.a.status", false),
            (Some("hq"), "devices", "site.hq.status", false),
            (None, "devices", "site.anonymous.status", false),
            (Some("ada"), "staff", "site.>", true),
        ] {
            let principal = Principal::new(user, &[group.to_owned()], &rules);
            let may_read = principal.may(Permission::Read, &Destination::topic(topic).unwrap());
            assert_eq!(may_read, expected, "{user:?} on {topic}");
        }
    }
}
