//! Verifies passwords against the current set of users.

use std::collections::HashMap;
use std::hash::{BuildHasher, RandomState};
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::sync::{Arc, OnceLock};
use std::time::Instant;

#[cfg(feature = "ldap")]
use corriere_core::internal::ClockInternals;
use corriere_core::provider::ProviderConnection;
use corriere_core::virtual_topics::VirtualTopics;
use corriere_core::{Destination, encoding};
use parking_lot::Mutex;
use tokio::sync::Notify;

use super::authorized::AuthorizedConnection;
use super::error::AuthenticationError;
use super::hashing::HashQueue;
use super::login::{ClientCertificate, ExternalLogin, ExternalUser, Login};
use super::ownership::Ownership;
use super::password::{Hash, MAX_PASSWORD_BYTES};
use super::principal::{ANONYMOUS, Permission, Principal};
use super::rules::{Rule, Rules};
use super::throttle::Throttle;
use super::users::{User, Users, UsersError, file_error, is_valid_name};
use crate::source;

const BUSY: AuthenticationError =
    AuthenticationError::Unavailable("too many logins are waiting; retry later");
/// How long a password that the directory has rejected is assumed to stay wrong, at most.
#[cfg(feature = "ldap")]
const DIRECTORY_VERDICT_SECONDS: u64 = 30;

/// The settings of [`Security`].
#[derive(Debug, Default)]
pub struct SecurityOptions {
    /// Statically configured users, which cannot change while the broker runs.
    pub users: Users,
    /// Path of a file that defines additional users. The file can be reloaded while the broker
    /// runs.
    pub users_file: Option<PathBuf>,
    /// The permission rules. If the list is empty, every client may read from and write to every
    /// destination. If it is not empty, destinations that match no rule are accessible only to the
    /// `admins` group.
    pub rules: Vec<Rule>,
    /// The broker's virtual topics with configured names. Their consumer queues need read
    /// permission on the topic.
    pub virtual_topics: Vec<VirtualTopics>,
    /// The groups that may create temporary destinations. Default: every client.
    pub temporary_destination_groups: Option<Vec<String>>,
    /// The groups that may use XA transactions, in addition to `admins`. Default: none.
    pub xa_groups: Vec<String>,
    /// The login methods for users who are not in `users` or `users_file`.
    pub external: ExternalLogin,
}

/// A broker's users and permission rules. Pass it to [`Network::new`](crate::Network::new).
#[derive(Debug)]
pub struct Security {
    fixed_users: Users,
    users_file: Option<PathBuf>,
    rules: Arc<Rules>,
    temporary_destination_groups: Option<Vec<String>>,
    xa_groups: Vec<String>,
    external: ExternalLogin,
    accounts: Mutex<HashMap<String, Arc<Account>>>,
    ownership: Arc<Mutex<Ownership>>,
    /// Throttles failed logins per IP address and user name. The address is part of the key so that
    /// an attacker on another machine cannot lock the user out.
    attempts: Throttle<(IpAddr, String)>,
    /// The secret key of the fingerprints by which `attempts` recognizes a wrong password.
    fingerprints: RandomState,
    /// Limits the log lines about the rejections that `attempts` does not limit.
    logged_rejections: Throttle<IpAddr>,
    hashing: HashQueue,
}

#[derive(Debug)]
struct Account {
    user: User,
    principal: Principal,
    /// A low-cost hash of the password, cached after the first successful login to speed up later
    /// logins. The full hash is so slow that the broker could authenticate only a few dozen clients
    /// per second during a reconnect storm.
    cached_hash: OnceLock<Hash>,
}

impl Security {
    /// Creates the security state from `options` and loads the users file, if one is configured.
    ///
    /// # Errors
    /// Fails if the users file is unreadable or invalid, or if it defines a user that is already in
    /// `options.users`.
    pub fn new(options: SecurityOptions) -> Result<Self, UsersError> {
        let file_users = options.users_file.as_deref().map(Users::load).transpose()?;
        let security = Self {
            fixed_users: options.users,
            users_file: options.users_file,
            rules: Rules::new(options.rules, options.virtual_topics),
            temporary_destination_groups: options.temporary_destination_groups,
            xa_groups: options.xa_groups,
            external: options.external,
            accounts: Mutex::default(),
            ownership: Arc::default(),
            attempts: Throttle::new(),
            fingerprints: RandomState::new(),
            logged_rejections: Throttle::new(),
            hashing: HashQueue::for_this_machine(),
        };
        let users = security.with_fixed_users(file_users.unwrap_or_default())?;
        let accounts = users
            .iter()
            .map(|(name, user)| (name.to_owned(), security.account(name, user, None)));
        security.accounts.lock().extend(accounts);
        Ok(security)
    }

    fn with_fixed_users(&self, mut users: Users) -> Result<Users, UsersError> {
        for (name, user) in self.fixed_users.iter() {
            if let (Some(path), Some(_)) = (&self.users_file, users.get(name)) {
                return Err(file_error(
                    path,
                    format_args!("user `{name}` is also defined in the configuration"),
                ));
            }
            users.insert(name, user.clone())?;
        }
        Ok(users)
    }

    fn account(&self, name: &str, user: &User, principal: Option<Principal>) -> Arc<Account> {
        let principal =
            principal.unwrap_or_else(|| Principal::new(Some(name), &user.groups, &self.rules));
        Arc::new(Account {
            user: user.clone(),
            principal,
            cached_hash: OnceLock::new(),
        })
    }

    /// Reloads the users file. Revokes the logins of the users who were removed or have changed
    /// groups. Returns whether any user has changed.
    pub(crate) fn reload(&self) -> Result<bool, UsersError> {
        let Some(path) = &self.users_file else {
            return Ok(false);
        };
        let text = encoding::read_file(path).map_err(|error| file_error(path, error))?;
        // Editors truncate a file before they write it. That must not disconnect every client.
        if text.is_empty() {
            return Err(file_error(path, "the file is empty"));
        }

        let users = self.with_fixed_users(Users::parse(path, &text)?)?;
        let mut accounts = self.accounts.lock();
        let mut revoked = Vec::new();
        for (name, account) in accounts.extract_if(|name, account| {
            users
                .get(name)
                .is_none_or(|user| user.groups != account.user.groups)
        }) {
            tracing::info!(target: "corriere::audit", user = name, "user was removed, or their groups changed");
            revoked.push(account);
        }

        let mut has_changed = !revoked.is_empty();
        for (name, user) in users.iter() {
            let previous = accounts.get(name);
            if previous.is_none_or(|account| account.user != *user) {
                tracing::info!(target: "corriere::audit", user = name, "user was loaded from the users file");
                let account = self.account(
                    name,
                    user,
                    previous.map(|account| account.principal.clone()),
                );
                accounts.insert(name.to_owned(), account);
                has_changed = true;
            }
        }

        drop(accounts);
        for account in revoked {
            account.principal.revoke();
        }
        Ok(has_changed)
    }

    pub(crate) fn set_rules(&self, rules: Vec<Rule>) -> bool {
        let count = rules.len();
        let has_changed = self.rules.replace(rules);
        if has_changed {
            tracing::info!(target: "corriere::audit", rules = count, "permission rules were reloaded");
        }
        has_changed
    }

    /// Returns whether a user with this name can log in. Any name of an enabled external method
    /// might.
    pub(crate) fn knows(&self, user: &str) -> bool {
        self.external.supplies(user) || self.accounts.lock().contains_key(user)
    }

    /// Returns whether a user who need not be logged in may send to `destination`.
    pub(crate) fn may_send(&self, user: &str, destination: &Destination) -> bool {
        let account = self.accounts.lock().get(user).cloned();
        match account {
            Some(account) => account.principal.may(Permission::Write, destination),
            None => {
                let principal = self.external.schedule_owner(user, &self.rules);
                principal.is_some_and(|principal| principal.may(Permission::Write, destination))
            }
        }
    }

    #[cfg(feature = "ldap")]
    pub(crate) async fn recheck_schedule_owners(&self) -> bool {
        let Some(ldap) = &self.external.ldap else {
            return false;
        };
        ldap.recheck_schedule_owners().await
    }

    pub(crate) fn anonymous(&self) -> Principal {
        Principal::new(None, &[ANONYMOUS.to_owned()], &self.rules)
    }

    #[cfg(feature = "tls")]
    pub(crate) fn accepts_certificates(&self) -> bool {
        self.external.certificates
    }

    /// Verifies a client's credentials. The first method that applies decides: a token, a local
    /// user, the directory, the certificate. Returns `None` if the client presents no credentials.
    pub(crate) async fn log_in(
        &self,
        user: Option<&str>,
        password: &str,
        certificate: Option<&ClientCertificate>,
        peer: IpAddr,
    ) -> Result<Option<Login>, AuthenticationError> {
        // The boxes keep the state of these logins out of the task of every connection.
        #[cfg(feature = "oidc")]
        if let Some(oidc) = &self.external.oidc
            && super::login::is_token(user, password)
        {
            return self
                .admit(Box::pin(oidc.verify(password)).await, None, peer)
                .map(Some);
        }
        let Some(user) = user else {
            return certificate
                .map(|certificate| self.admit(certificate.user(), None, peer))
                .transpose();
        };

        #[cfg(feature = "ldap")]
        if let Some(ldap) = &self.external.ldap
            && !self.accounts.lock().contains_key(user)
        {
            return Box::pin(self.authenticate_in(ldap, user, password, peer))
                .await
                .map(Some);
        }
        Ok(Some(self.authenticate(user, password, peer).await?.into()))
    }

    #[cfg(feature = "ldap")]
    async fn authenticate_in(
        &self,
        ldap: &super::Ldap,
        user: &str,
        password: &str,
        peer: IpAddr,
    ) -> Result<Login, AuthenticationError> {
        // Directories ignore case, spaces and Unicode variants. Each such spelling of a name would
        // otherwise have its own subscriptions and its own allowance of guesses.
        let user = user.to_ascii_lowercase();
        if !is_valid_name(&user) || password.len() > MAX_PASSWORD_BYTES {
            return Err(AuthenticationError::Invalid);
        }

        let mut failures = self
            .attempts
            .lock((source(peer), format!("ldap:{user}")))
            .await;
        // The broker is not told when a password changes in the directory.
        let period =
            corriere_core::Clock::system().monotonic().as_secs() / DIRECTORY_VERDICT_SECONDS;
        let fingerprint = self.fingerprints.hash_one((password, period));
        failures.begin_attempt(fingerprint, Instant::now())?;
        let verified = ldap.verify(&user, password, peer).await;
        match verified {
            Ok(_) | Err(AuthenticationError::Unavailable(_)) => failures.refund(),
            Err(AuthenticationError::Invalid) => failures.remember_wrong(fingerprint),
            Err(_) => {}
        }
        self.admit(verified, Some(&user), peer)
    }

    /// Turns the verdict of an external method into a login, or logs the failure.
    fn admit(
        &self,
        verified: Result<ExternalUser, AuthenticationError>,
        user: Option<&str>,
        peer: IpAddr,
    ) -> Result<Login, AuthenticationError> {
        let verified = verified.inspect_err(|reason| {
            if user.is_some() || self.logged_rejections.charge(source(peer), Instant::now()) {
                tracing::warn!(target: "corriere::audit", user, %peer, %reason, "authentication failed");
            }
        })?;
        let groups = self.external.groups_of(&verified);
        let principal = Principal::new(Some(&verified.name), &groups, &self.rules);
        Ok(Login {
            principal,
            external_groups: groups,
            validity: Some(verified.validity),
        })
    }

    async fn authenticate(
        &self,
        user: &str,
        password: &str,
        peer: IpAddr,
    ) -> Result<Principal, AuthenticationError> {
        if !is_valid_name(user) || password.len() > MAX_PASSWORD_BYTES {
            return Err(AuthenticationError::Invalid);
        }
        let mut failures = self.attempts.lock((source(peer), user.to_owned())).await;
        let account = self.accounts.lock().get(user).cloned();

        // A password is known to be wrong only until the user gets a new one.
        let fingerprint = self
            .fingerprints
            .hash_one((password, account.as_ref().map(|it| &it.user.password_hash)));
        // The charge precedes the cache lookup. Otherwise a client could guess at the speed of the
        // cache by abandoning every attempt that does not succeed immediately.
        failures
            .begin_attempt(fingerprint, Instant::now())
            .map_err(|reason| self.refuse(user, peer, reason))?;
        let cached_hash = account
            .as_ref()
            .and_then(|account| account.cached_hash.get());
        let is_right = if cached_hash.is_some_and(|hash| hash.matches(password)) {
            true
        } else if let Some(place) = self.hashing.join(source(peer)) {
            let (account, password) = (account.clone(), password.to_owned());
            place
                .run(move || verify(account.as_deref(), &password))
                .await
                .ok_or(BUSY)?
        } else {
            // This must not depend on the cache, or the next error would reveal that the user
            // exists.
            failures.turn_away(fingerprint);
            return Err(self.refuse(user, peer, BUSY));
        };
        if is_right && let Some(account) = account {
            failures.refund();
            return Ok(account.principal.clone());
        }
        failures.remember_wrong(fingerprint);
        tracing::warn!(target: "corriere::audit", user, %peer, "authentication failed");
        Err(AuthenticationError::Invalid)
    }

    /// Logs a refusal that has cost the client nothing, at a limited rate.
    fn refuse(&self, user: &str, peer: IpAddr, reason: AuthenticationError) -> AuthenticationError {
        if self.logged_rejections.charge(source(peer), Instant::now()) {
            tracing::warn!(target: "corriere::audit", user, %peer, %reason, "authentication failed");
        }
        reason
    }

    pub(crate) fn waiting_logins(&self) -> usize {
        self.hashing.waiting()
    }

    pub(crate) fn overflowed_logins(&self) -> u64 {
        self.hashing.refusals()
    }

    /// Wraps a connection so that it accepts only the commands that `principal` is permitted to
    /// submit.
    pub(crate) fn authorize(
        &self,
        inner: Arc<dyn ProviderConnection>,
        principal: Principal,
        peer: SocketAddr,
        eviction: Arc<Notify>,
    ) -> Arc<dyn ProviderConnection> {
        let may_create_temporary = principal.is_admin()
            || self
                .temporary_destination_groups
                .as_ref()
                .is_none_or(|groups| principal.is_in(groups));
        let may_use_xa = principal.is_admin() || principal.is_in(&self.xa_groups);
        AuthorizedConnection::new(
            inner,
            principal,
            peer,
            may_create_temporary,
            may_use_xa,
            Arc::clone(&self.ownership),
            eviction,
        )
    }
}

/// Checks a password against the full hash, and caches it if it is right. Blocks for some tens of
/// milliseconds.
fn verify(account: Option<&Account>, password: &str) -> bool {
    let Some(account) = account else {
        // An unknown user must take as long as a wrong password.
        drop(std::hint::black_box(Hash::new(password)));
        return false;
    };
    let is_right = account.user.password_hash.matches(password);
    if is_right && let Ok(hash) = Hash::for_cache(password) {
        account.cached_hash.get_or_init(|| hash);
    }
    is_right
}

#[cfg(test)]
mod tests {
    use super::*;

    const PEER: IpAddr = IpAddr::V4(std::net::Ipv4Addr::LOCALHOST);

    fn security() -> Security {
        Security {
            hashing: HashQueue::new(1, 1),
            ..Security::new(SecurityOptions::default()).unwrap()
        }
    }

    fn set_password(security: &Security, password: &str) {
        let user = User {
            password_hash: Hash::for_cache(password).unwrap(),
            groups: Vec::new(),
        };
        security
            .accounts
            .lock()
            .insert("device".to_owned(), security.account("device", &user, None));
    }

    async fn log_in(security: &Security, password: &str) -> Result<(), AuthenticationError> {
        security
            .authenticate("device", password, PEER)
            .await
            .map(drop)
    }

    #[tokio::test]
    async fn repeated_wrong_password_locks_nobody_out_and_can_become_right() {
        let security = security();
        set_password(&security, "current");
        for _ in 0..30 {
            assert_eq!(
                log_in(&security, "other").await,
                Err(AuthenticationError::Invalid)
            );
            assert_eq!(log_in(&security, "current").await, Ok(()));
        }
        set_password(&security, "other");
        assert_eq!(log_in(&security, "other").await, Ok(()));
    }

    #[tokio::test]
    async fn full_queue_does_not_reveal_who_has_logged_in() {
        let security = security();
        set_password(&security, "right");
        assert_eq!(log_in(&security, "right").await, Ok(()));
        let _place = security.hashing.join(PEER);
        for user in ["device", "nobody"] {
            for guess in ["a", "a", "b", "a"] {
                assert_eq!(
                    security.authenticate(user, guess, PEER).await.map(drop),
                    Err(BUSY),
                    "{user}"
                );
            }
        }
    }

    #[tokio::test]
    async fn full_queue_charges_guesses_but_not_retries() {
        let security = security();
        set_password(&security, "right");
        let place = security.hashing.join(PEER);
        for _ in 0..30 {
            assert_eq!(log_in(&security, "right").await, Err(BUSY));
            assert_eq!(log_in(&security, "old").await, Err(BUSY));
        }
        drop(place);
        assert_eq!(log_in(&security, "right").await, Ok(()));

        let _place = security.hashing.join(PEER);
        assert_eq!(
            log_in(&security, "right").await,
            Ok(()),
            "a cached password needs no place"
        );
        let mut results = Vec::new();
        for guess in 0..100 {
            results.push(log_in(&security, &guess.to_string()).await);
        }
        assert!(results.contains(&Err(AuthenticationError::Throttled)));
    }
}
