//! Verifies passwords against an LDAP directory: searches for the user and their groups, then binds
//! as the user.

use std::collections::{BTreeSet, HashMap};
use std::fmt::Display;
use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use corriere_core::provider::{Password, TlsFiles};
use ldap3::{LdapConnAsync, LdapConnSettings, LdapError, Scope, SearchEntry, ldap_escape};
use parking_lot::Mutex;
use rustls::ClientConfig;
use tokio::sync::Semaphore;
use tokio::time::{Instant, sleep, timeout};

use super::{
    AuthenticationError, ExternalUser, LDAP_PREFIX, LoginSettingError, Validity, is_loopback,
};
use crate::security::password::Hash;
use crate::security::throttle::Throttle;
use crate::source;

const USER_PLACEHOLDER: &str = "{user}";
const MAX_CONNECTIONS: usize = 8;
/// The time limit of a login or a recheck, including the wait for a connection.
const TIMEOUT: Duration = Duration::from_secs(8);
/// The results of a bind that say nothing about the password: `operationsError`, `busy`,
/// `unavailable` and `other`. Servers report a locked or disabled account with various codes.
const SERVER_FAILURES: [u32; 4] = [1, 51, 52, 80];
const UNAVAILABLE: AuthenticationError =
    AuthenticationError::Unavailable("the broker cannot query the LDAP directory; see its log");

/// The settings of [`Ldap`].
#[derive(Clone, Debug)]
pub struct LdapOptions {
    /// `ldaps://HOST[:PORT]`, or `ldap://HOST[:PORT]` with `StartTLS`. TLS is omitted only for an
    /// `ldap://` URL with a loopback address and without `ca`.
    pub url: String,
    /// The distinguished name and the password with which the broker searches. `None` searches
    /// anonymously.
    pub bind: Option<(String, Password)>,
    /// The subtree that contains the users.
    pub user_base: String,
    /// The filter that finds a user, in which `{user}` stands for the name in lower case.
    pub user_filter: String,
    /// The subtree that contains the groups. With `None`, users have no groups.
    pub group_base: Option<String>,
    /// How long results are cached, and how often the users of open connections are looked up
    /// again.
    pub refresh_interval: Duration,
    /// The PEM file with the CAs of the server's certificate. `None` selects the system's trust
    /// store.
    pub ca: Option<PathBuf>,
}

/// An LDAP directory in which the broker looks up users.
#[derive(Debug)]
pub struct Ldap(Arc<Directory>);

#[derive(Debug)]
struct Directory {
    options: LdapOptions,
    tls: Option<Arc<ClientConfig>>,
    connections: Semaphore,
    /// Lets each IP address use one connection at a time, so that one machine cannot starve other
    /// clients.
    sources: Throttle<IpAddr>,
    /// Lets rechecks use one connection at a time. Holds the time at which the last one failed.
    rechecks: tokio::sync::Mutex<Option<Instant>>,
    /// The recent logins, by user name.
    logins: Mutex<HashMap<String, Cached<(Hash, Entry)>>>,
    /// The recent search results, by user name. Only users who have logged in are added.
    entries: Mutex<HashMap<String, Cached<Option<Entry>>>>,
    /// The latest search result for each user, however old. The size of the directory limits their
    /// number.
    last_known: Mutex<HashMap<String, Option<Entry>>>,
    /// Whether a result in `last_known` has changed since the owners of schedules were last
    /// rechecked.
    has_changed: AtomicBool,
    /// The users who own schedules. They are looked up even while they are not connected.
    schedule_owners: Mutex<BTreeSet<String>>,
}

#[derive(Debug)]
struct Cached<T> {
    value: T,
    read_at: Instant,
}

/// What the directory says about a user.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Entry {
    dn: String,
    /// The common names of the groups, sorted.
    groups: Vec<String>,
}

impl Ldap {
    /// Checks the settings and reads the CA file. The directory is not contacted before the first
    /// login.
    ///
    /// # Errors
    /// Fails if the URL or the filter is invalid, or if the CA file is unreadable or invalid.
    pub fn new(options: LdapOptions) -> Result<Self, LoginSettingError> {
        let invalid = |reason: &str| LoginSettingError(reason.to_owned());
        let host = host(&options.url).ok_or_else(|| {
            invalid("`url` must be `ldaps://HOST[:PORT]` or `ldap://HOST[:PORT]`")
        })?;
        if !options.user_filter.contains(USER_PLACEHOLDER)
            || ldap3::parse_filter(user_filter(&options.user_filter, "name")).is_err()
        {
            return Err(invalid(
                "`user_filter` must be an LDAP filter with `{user}`, such as `(uid={user})`",
            ));
        }

        let tls = if options.url.starts_with("ldap:") && is_loopback(host) && options.ca.is_none() {
            None
        } else {
            let files = TlsFiles {
                ca: options.ca.clone(),
                ..TlsFiles::default()
            };
            Some(Arc::new(
                corriere_tls::load(&files).map_err(|error| invalid(&error.to_string()))?,
            ))
        };
        Ok(Self(Arc::new(Directory {
            options,
            tls,
            connections: Semaphore::new(MAX_CONNECTIONS),
            sources: Throttle::new(),
            rechecks: tokio::sync::Mutex::default(),
            logins: Mutex::default(),
            entries: Mutex::default(),
            last_known: Mutex::default(),
            has_changed: AtomicBool::new(false),
            schedule_owners: Mutex::default(),
        })))
    }

    /// Verifies the password of the user `name`, which must be in lower case. The result
    /// `Unavailable` reveals nothing about the password, so the caller need not count it as a
    /// failed login.
    pub(in crate::security) async fn verify(
        &self,
        name: &str,
        password: &str,
        peer: IpAddr,
    ) -> Result<ExternalUser, AuthenticationError> {
        // Servers treat a bind without a password as anonymous, and report success.
        if password.is_empty() {
            return Err(AuthenticationError::Invalid);
        }
        let entry = match self.0.cached(&self.0.logins, name) {
            Some((hash, entry)) if hash.matches(password) => entry,
            // The password may have changed. But the comparison was a guess, even if the directory
            // is down.
            Some(_) => self
                .0
                .log_in(name, password, peer)
                .await
                .map_err(|_| AuthenticationError::Invalid)?,
            None => self.0.log_in(name, password, peer).await?,
        };
        self.user(name, &entry)
    }

    /// Returns what the directory last said about the owner of a schedule, or `None` if it has not
    /// been asked yet. The error means that the user was removed. From now on,
    /// [`Self::recheck_schedule_owners`] includes the user.
    pub(super) fn schedule_owner(
        &self,
        name: &str,
    ) -> Option<Result<ExternalUser, AuthenticationError>> {
        self.0.schedule_owners.lock().insert(name.to_owned());
        let entry = self.0.last_known.lock().get(name).cloned()?;
        Some(
            entry
                .ok_or(AuthenticationError::Invalid)
                .and_then(|entry| self.user(name, &entry)),
        )
    }

    /// Looks up the owners of schedules, each at most once per refresh interval. Returns whether
    /// any user has changed since the previous call. An outage of the directory changes nothing.
    pub(in crate::security) async fn recheck_schedule_owners(&self) -> bool {
        let owners = self.0.schedule_owners.lock().clone();
        for name in owners {
            // The failure has been logged.
            _ = Box::pin(self.0.recheck(&name)).await;
        }
        self.0.has_changed.swap(false, Ordering::Relaxed)
    }

    fn user(&self, name: &str, entry: &Entry) -> Result<ExternalUser, AuthenticationError> {
        let listing = Listing {
            directory: Arc::clone(&self.0),
            name: name.to_owned(),
            entry: entry.clone(),
        };
        let groups: Vec<_> = entry.groups.iter().map(String::as_str).collect();
        ExternalUser::new(
            LDAP_PREFIX,
            name,
            &groups,
            Validity::Listed(Arc::new(listing)),
        )
    }
}

impl Directory {
    async fn log_in(
        &self,
        name: &str,
        password: &str,
        peer: IpAddr,
    ) -> Result<Entry, AuthenticationError> {
        let query = async {
            let _turn = self.sources.lock(source(peer)).await;
            Box::pin(self.query(name, Some(password))).await
        };
        let entry = self
            .within_timeout(query)
            .await?
            .ok_or(AuthenticationError::Invalid)?;
        self.record(name, Some(&entry));
        if let Ok(hash) = Hash::for_cache(password) {
            self.store(&self.logins, name, (hash, entry.clone()));
        }
        Ok(entry)
    }

    /// Returns the user's current entry. All connections of a user share one search.
    async fn recheck(&self, name: &str) -> Result<Option<Entry>, AuthenticationError> {
        let mut failed_at = self.rechecks.lock().await;
        if let Some(entry) = self.cached(&self.entries, name) {
            return Ok(entry);
        }
        if failed_at.is_some_and(|time| time.elapsed() < TIMEOUT.min(self.options.refresh_interval))
        {
            return Err(UNAVAILABLE);
        }
        let result = self.within_timeout(Box::pin(self.query(name, None))).await;
        match &result {
            Ok(entry) => {
                self.record(name, entry.as_ref());
                // A client that this result disconnects must not return on the strength of an
                // earlier login.
                self.logins.lock().remove(name);
            }
            Err(_) => *failed_at = Some(Instant::now()),
        }
        result
    }

    fn record(&self, name: &str, entry: Option<&Entry>) {
        self.store(&self.entries, name, entry.cloned());
        let previous = self
            .last_known
            .lock()
            .insert(name.to_owned(), entry.cloned());
        if previous.is_some_and(|previous| previous.as_ref() != entry) {
            self.has_changed.store(true, Ordering::Relaxed);
        }
    }

    async fn within_timeout(
        &self,
        query: impl Future<Output = Result<Option<Entry>, LdapError>>,
    ) -> Result<Option<Entry>, AuthenticationError> {
        let failed = |error: &dyn Display| {
            tracing::error!(
                url = self.options.url,
                error = error.to_string(),
                "LDAP query failed"
            );
            UNAVAILABLE
        };
        match timeout(TIMEOUT, query).await {
            Ok(result) => result.map_err(|error| failed(&error)),
            Err(_) => Err(failed(&format!("no result within {TIMEOUT:?}"))),
        }
    }

    /// Looks up a user on a new connection. Returns `None` if the user is unknown or `password` is
    /// wrong.
    async fn query(&self, name: &str, password: Option<&str>) -> Result<Option<Entry>, LdapError> {
        let _permit = self.connections.acquire().await;
        let mut settings = LdapConnSettings::new();
        if let Some(tls) = &self.tls {
            // The library ignores `StartTLS` for an `ldaps://` URL.
            settings = settings.set_config(Arc::clone(tls)).set_starttls(true);
        }
        let (connection, mut ldap) =
            LdapConnAsync::with_settings(settings, &self.options.url).await?;
        let requests = async move {
            let result = self.search_and_bind(&mut ldap, name, password).await;
            let _ = ldap.unbind().await;
            result
        };
        // The connection ends when `ldap` is dropped. If it fails first, the pending request fails
        // too.
        tokio::join!(requests, connection.drive()).0
    }

    async fn search_and_bind(
        &self,
        ldap: &mut ldap3::Ldap,
        name: &str,
        password: Option<&str>,
    ) -> Result<Option<Entry>, LdapError> {
        let options = &self.options;
        if let Some((dn, Password(password))) = &options.bind {
            ldap.simple_bind(dn, password).await?.success()?;
        }
        let users = search(
            ldap,
            &options.user_base,
            &user_filter(&options.user_filter, name),
            "uid",
        )
        .await?;
        let [user] = &users[..] else {
            if !users.is_empty() {
                tracing::warn!(
                    user = name,
                    "`broker.ldap.user_filter` matches several entries"
                );
            }
            return Ok(None);
        };

        let mut groups = Vec::new();
        if let Some(base) = &options.group_base {
            for group in search(ldap, base, &group_filter(user), "cn").await? {
                groups.extend(group.attrs.into_values().flatten());
            }
            groups.sort();
        }

        // The bind comes last, so that no later error can reveal that the password was right.
        if let Some(password) = password {
            let result = ldap.simple_bind(&user.dn, password).await?;
            if result.rc != 0 && !SERVER_FAILURES.contains(&result.rc) {
                return Ok(None);
            }
            result.success()?;
        }

        Ok(Some(Entry {
            dn: user.dn.clone(),
            groups,
        }))
    }

    fn cached<T: Clone>(&self, cache: &Mutex<HashMap<String, Cached<T>>>, name: &str) -> Option<T> {
        match cache.lock().get(name) {
            Some(cached) if cached.read_at.elapsed() < self.options.refresh_interval => {
                Some(cached.value.clone())
            }
            _ => None,
        }
    }

    fn store<T>(&self, cache: &Mutex<HashMap<String, Cached<T>>>, name: &str, value: T) {
        let mut cache = cache.lock();
        if cache.len() == cache.capacity() {
            cache.retain(|_, cached| cached.read_at.elapsed() < self.options.refresh_interval);
            // Leave enough free capacity to amortize the scan.
            let retained = cache.len();
            cache.reserve(retained);
        }
        cache.insert(
            name.to_owned(),
            Cached {
                value,
                read_at: Instant::now(),
            },
        );
    }
}

/// A user's entry at the time of a login.
#[derive(Debug)]
pub(crate) struct Listing {
    directory: Arc<Directory>,
    name: String,
    entry: Entry,
}

impl Listing {
    /// Waits until the directory reports a different entry, and returns the error for the client.
    /// An outage of the directory disconnects nobody.
    pub(super) async fn changed(&self) -> &'static str {
        loop {
            sleep(self.directory.options.refresh_interval).await;
            match Box::pin(self.directory.recheck(&self.name)).await {
                Ok(None) => return "the user was removed from the LDAP directory",
                Ok(Some(entry)) if entry != self.entry => {
                    return "the user's LDAP entry or groups have changed";
                }
                Ok(Some(_)) | Err(_) => {}
            }
        }
    }
}

async fn search(
    ldap: &mut ldap3::Ldap,
    base: &str,
    filter: &str,
    attribute: &str,
) -> Result<Vec<SearchEntry>, LdapError> {
    let (entries, _) = ldap
        .search(base, Scope::Subtree, filter, [attribute])
        .await?
        .success()?;
    Ok(entries.into_iter().map(SearchEntry::construct).collect())
}

fn user_filter(template: &str, name: &str) -> String {
    template.replace(USER_PLACEHOLDER, &ldap_escape(name))
}

/// Returns the filter for the groups of `user`, whose only attribute is `uid`. It covers
/// `groupOfNames`, `groupOfUniqueNames`, `posixGroup` and the groups of Active Directory.
fn group_filter(user: &SearchEntry) -> String {
    let dn = ldap_escape(user.dn.as_str());
    let uids = user.attrs.values().flatten();
    let posix: String = uids
        .map(|uid| format!("(memberUid={})", ldap_escape(uid.as_str())))
        .collect();
    format!("(|(member={dn})(uniqueMember={dn}){posix})")
}

/// Returns the host of an LDAP URL that consists only of a scheme, a host and an optional port.
fn host(url: &str) -> Option<&str> {
    let authority = url
        .strip_prefix("ldap://")
        .or(url.strip_prefix("ldaps://"))?
        .trim_end_matches('/');
    let host = match authority.rsplit_once(':') {
        Some((host, port)) if !authority.ends_with(']') => {
            port.parse::<u16>().ok().and(Some(host))?
        }
        _ => authority,
    };
    let is_name = host
        .bytes()
        .all(|byte| byte.is_ascii_alphanumeric() || b".-_".contains(&byte));
    let is_ipv6 = host.starts_with('[') && host.trim_matches(['[', ']']).parse::<IpAddr>().is_ok();
    (!host.is_empty() && (is_name || is_ipv6)).then_some(host)
}

#[cfg(test)]
mod tests {
    use corriere_core::{Destination, DestinationPattern};

    use super::*;
    use crate::security::rules::Rules;
    use crate::security::{ExternalLogin, Permission, Rule};

    #[tokio::test]
    async fn owner_of_a_schedule_may_send_only_while_the_directory_grants_it() {
        let ldap = Ldap::new(LdapOptions {
            url: "ldap://127.0.0.1:1".to_owned(),
            bind: None,
            user_base: String::new(),
            user_filter: "(uid={user})".to_owned(),
            group_base: None,
            refresh_interval: Duration::from_secs(3_600),
            ca: None,
        });
        let login = ExternalLogin {
            ldap: Some(ldap.unwrap()),
            ..ExternalLogin::default()
        };
        let rules = Rules::new(
            vec![Rule {
                name: "q".to_owned(),
                pattern: DestinationPattern::queue("q").unwrap(),
                read: Vec::new(),
                write: vec!["ldap:shop".to_owned()],
                admin: Vec::new(),
            }],
            Vec::new(),
        );
        let may_send = || {
            let principal = login.schedule_owner("ldap:eve", &rules);
            principal.is_some_and(|it| it.may(Permission::Write, &Destination::queue("q").unwrap()))
        };
        assert!(may_send(), "nothing is known yet");

        let ldap = login.ldap.as_ref().unwrap();
        for (index, group) in [Some("shop"), Some("guests"), None, Some("shop")]
            .into_iter()
            .enumerate()
        {
            let entry = group.map(|it| Entry {
                dn: "uid=eve".to_owned(),
                groups: vec![it.to_owned()],
            });
            ldap.0.record("eve", entry.as_ref());
            assert_eq!(ldap.recheck_schedule_owners().await, index > 0);
            assert_eq!(may_send(), group == Some("shop"));
        }
    }

    #[test]
    fn values_are_escaped_in_filters() {
        assert_eq!(
            user_filter("(uid={user})", "*)(uid=*"),
            r"(uid=\2a\29\28uid=\2a)"
        );
        let attrs = [("uid".to_owned(), vec!["a*".to_owned()])].into();
        let user = SearchEntry {
            dn: r"cn=A\, (B)".to_owned(),
            attrs,
            bin_attrs: HashMap::new(),
        };
        let dn = r"cn=A\5c, \28B\29";
        assert_eq!(
            group_filter(&user),
            format!(r"(|(member={dn})(uniqueMember={dn})(memberUid=a\2a))")
        );
    }

    #[test]
    fn only_a_loopback_url_can_do_without_tls() {
        let uses_tls = |url: &str| {
            let ldap = Ldap::new(LdapOptions {
                url: url.to_owned(),
                bind: None,
                user_base: String::new(),
                user_filter: "(uid={user})".to_owned(),
                group_base: None,
                refresh_interval: Duration::from_secs(1),
                ca: None,
            });
            ldap.ok().map(|ldap| ldap.0.tls.is_some())
        };
        for url in ["ldap://127.0.0.1:389", "ldap://localhost/", "ldap://[::1]"] {
            assert_eq!(uses_tls(url), Some(false), "{url}");
        }

        for url in ["ldaps://127.0.0.1", "ldap://localhost.example.com:389"] {
            assert_eq!(uses_tls(url), Some(true), "{url}");
        }
        for url in [
            "ldap://",
            "ldap:host",
            "ldap://localhost:1@example.com",
            "ldap://host/dc=example",
        ] {
            assert_eq!(uses_tls(url), None, "{url}");
        }
    }
}
