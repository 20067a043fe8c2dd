//! The state shared by all of a broker's network listeners.

use std::io;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use corriere_core::quota::{Ledger, Quotas};
#[cfg(feature = "security")]
use corriere_core::{Destination, provider::SHARED_CLIENT_ID};
use tokio::net::{TcpListener, TcpSocket, lookup_host};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};

use crate::bind_error::BindError;
use crate::descriptors;
use crate::driver::{Budgets, Limits};
use crate::registry::Registry;
#[cfg(feature = "security")]
use crate::security::{
    ANONYMOUS, AuthenticationError, ClientCertificate, Login, Permission, Principal, Rule,
    Security, UsersError,
};
use crate::slots::{Slot, Slots};
use crate::strangers::Strangers;
#[cfg(feature = "tls")]
use crate::tls::ServerTls;

/// The size of the TCP listen backlog, matching ActiveMQ's default. The value is large because an
/// overflow forces clients to retransmit their SYN, which delays the connection by a second or
/// more.
const BACKLOG: u32 = 5_000;

/// Maximum number of over-limit connections that may be kept open at once to receive a rejection
/// error. The number is capped because each of these connections uses a reserved file descriptor.
/// Any further connection is closed silently.
const MAX_CONCURRENT_REJECTIONS: usize = 16;

/// The settings of a [`Network`].
#[derive(Debug)]
pub struct NetworkOptions {
    /// Maximum total number of connections across all acceptors. The effective limit is lower if
    /// the process has too few file descriptors. Default: 50,000.
    pub max_connections: usize,
    /// The limits of each connection.
    pub limits: Limits,
    /// Maximum total size of one user's sends that are still blocked by flow control after their
    /// client has disconnected. Sends beyond this limit are discarded and logged. Default: 16 MiB.
    pub max_orphaned_send_bytes: usize,
    /// Time after which a client that has not authenticated is disconnected. It applies only if
    /// users are configured. Default: 60 s.
    pub authentication_timeout: Duration,
    /// Whether clients may connect without credentials, even on non-loopback listen addresses.
    /// Default: `false`.
    pub allow_anonymous: bool,
    /// The limits for each user or, if there are no users, for each connection.
    pub quotas: Quotas,
    /// The users and their permissions. If `None`, any credentials are accepted.
    #[cfg(feature = "security")]
    pub security: Option<Security>,
    /// The certificates for TLS listeners.
    #[cfg(feature = "tls")]
    pub tls: Option<ServerTls>,
}

impl Default for NetworkOptions {
    fn default() -> Self {
        Self {
            max_connections: 50_000,
            limits: Limits::default(),
            max_orphaned_send_bytes: 16 * 1024 * 1024,
            authentication_timeout: Duration::from_secs(60),
            allow_anonymous: false,
            quotas: Quotas::default(),
            #[cfg(feature = "security")]
            security: None,
            #[cfg(feature = "tls")]
            tls: None,
        }
    }
}

/// The limits, users and certificates that all network listeners of a broker share. Clones share
/// the same state.
#[derive(Clone, Debug)]
pub struct Network(Arc<State>);

#[derive(Debug)]
struct State {
    options: NetworkOptions,
    max_connections: usize,
    connections: Arc<Slots>,
    rejections: Arc<Semaphore>,
    outgoing: Arc<Semaphore>,
    strangers: Arc<Strangers>,
    budgets: Budgets,
    registry: Arc<Registry>,
    ledger: Ledger,
    refused_connections: AtomicU64,
    late_acknowledgements: AtomicU64,
    #[cfg(feature = "security")]
    failed_logins: AtomicU64,
    cluster_urls: OnceLock<watch::Sender<Vec<String>>>,
}

/// The right to keep one outgoing connection open. See `Network::reserve_outgoing`.
#[derive(Debug)]
pub struct OutgoingPermit {
    outgoing: OwnedSemaphorePermit,
    _connection: Slot,
}

impl OutgoingPermit {
    /// Returns whether others may be waiting, so that an idle connection should be closed.
    #[must_use]
    pub fn is_contended(&self) -> bool {
        self.outgoing.semaphore().available_permits() == 0
    }
}

impl Default for Network {
    fn default() -> Self {
        Self::new(NetworkOptions::default())
    }
}

impl Network {
    /// Creates the shared state. This does not open any socket.
    #[must_use]
    pub fn new(options: NetworkOptions) -> Self {
        #[cfg(all(feature = "security", feature = "tls"))]
        let options = {
            let asks = options
                .security
                .as_ref()
                .is_some_and(Security::accepts_certificates);
            NetworkOptions {
                tls: options.tls.map(|tls| tls.asking_for_certificates(asks)),
                ..options
            }
        };
        let semaphore =
            |permits: usize| Arc::new(Semaphore::new(permits.min(Semaphore::MAX_PERMITS)));
        let max_connections = options
            .max_connections
            .min(descriptors::available_for_connections());
        Self(Arc::new(State {
            max_connections,
            connections: Slots::new(max_connections),
            rejections: semaphore(MAX_CONCURRENT_REJECTIONS),
            outgoing: semaphore(max_connections.div_ceil(4)),
            strangers: Arc::default(),
            budgets: Budgets::new(options.max_orphaned_send_bytes),
            registry: Arc::default(),
            cluster_urls: OnceLock::new(),
            refused_connections: AtomicU64::new(0),
            late_acknowledgements: AtomicU64::new(0),
            #[cfg(feature = "security")]
            failed_logins: AtomicU64::new(0),
            ledger: Ledger::new(options.quotas.clone()),
            options,
        }))
    }

    /// Returns the effective connection limit, which takes the file descriptor limit into account.
    #[must_use]
    pub fn max_connections(&self) -> usize {
        self.0.max_connections
    }

    /// Sets the brokers that failover clients are told about. Clients that connected before the
    /// first call are never told.
    pub fn set_cluster_urls(&self, urls: Vec<String>) {
        let sender = self
            .0
            .cluster_urls
            .get_or_init(|| watch::Sender::new(Vec::new()));
        let has_changed = *sender.borrow() != urls;
        if has_changed {
            sender.send_replace(urls);
        }
    }

    /// Returns the brokers that failover clients are told about, or `None` if they have never been
    /// set.
    #[must_use]
    pub fn cluster_urls(&self) -> Option<watch::Receiver<Vec<String>>> {
        self.0.cluster_urls.get().map(watch::Sender::subscribe)
    }

    /// Returns the users' quota accounts.
    #[must_use]
    pub fn ledger(&self) -> &Ledger {
        &self.0.ledger
    }

    /// Returns the quota account of `principal`, with the limits of its groups.
    #[cfg(feature = "security")]
    #[must_use]
    pub fn account_of(&self, principal: &Principal) -> corriere_core::quota::Account {
        self.ledger().log_in(&principal.to_string(), |group| {
            principal.is_in(&[group.to_owned()])
        })
    }

    /// Returns whether the broker verifies credentials.
    #[must_use]
    pub fn has_users(&self) -> bool {
        cfg_select! {
            feature = "security" => self.security().is_some(),
            _ => false,
        }
    }

    /// Returns whether the broker rejects clients without valid credentials.
    #[cfg(feature = "websocket")]
    pub(crate) fn requires_login(&self) -> bool {
        self.has_users() && !self.0.options.allow_anonymous
    }

    /// Returns the broker's certificates, if any are configured.
    #[cfg(feature = "tls")]
    #[must_use]
    pub fn tls(&self) -> Option<&ServerTls> {
        self.0.options.tls.as_ref()
    }

    pub(crate) fn has_certificate(&self) -> bool {
        cfg_select! {
            feature = "tls" => self.tls().is_some(),
            _ => false,
        }
    }

    /// Returns the limits of each connection.
    #[must_use]
    pub fn limits(&self) -> Limits {
        self.0.options.limits
    }

    /// Returns the bytes that each connected user holds in its [`Budget`](crate::driver::Budget).
    /// `None` stands for all clients of a broker without users.
    #[must_use]
    pub fn buffered_bytes(&self) -> Vec<(Option<Arc<str>>, usize)> {
        self.0.budgets.usage()
    }

    pub(crate) fn budgets(&self) -> &Budgets {
        &self.0.budgets
    }

    /// Binds a TCP socket to `address` (`HOST:PORT`) for a server that runs its own accept loop.
    /// That server's connections are exempt from the broker's connection limit. This method is
    /// cancel safe.
    ///
    /// # Errors
    /// Fails if the address cannot be bound. A non-loopback address is rejected unless users are
    /// configured or anonymous access is allowed.
    pub async fn bind(&self, address: &str) -> Result<TcpListener, BindError> {
        self.bind_url(address, address, listen_on).await
    }

    /// Resolves `target` and listens on the first address that can be bound. `url` is used only in
    /// error messages.
    pub(crate) async fn bind_url<S>(
        &self,
        url: &str,
        target: &str,
        bind: fn(SocketAddr) -> io::Result<S>,
    ) -> Result<S, BindError> {
        let io_error = |error| BindError::Io {
            url: url.to_owned(),
            error,
        };
        let candidates: Vec<_> = lookup_host(target).await.map_err(io_error)?.collect();
        self.check_exposure(url, &candidates)?;
        let unresolved = io::Error::new(
            io::ErrorKind::InvalidInput,
            "host did not resolve to any address",
        );
        let mut result = Err(unresolved);
        for candidate in candidates {
            result = result.or_else(|_| bind(candidate));
        }
        result.map_err(io_error)
    }

    /// Checks that listening on `candidates` would not accidentally expose a broker without
    /// authentication to other machines. The check always passes if users are configured or
    /// anonymous access is explicitly allowed.
    ///
    /// # Errors
    /// Returns [`BindError::NotLoopback`] if the check finds a non-loopback address. `url` is used
    /// only in the error message.
    pub fn check_exposure(&self, url: &str, candidates: &[SocketAddr]) -> Result<(), BindError> {
        match candidates
            .iter()
            .find(|candidate| !candidate.ip().is_loopback())
        {
            Some(&address) if self.is_local_only() => Err(BindError::NotLoopback {
                url: url.to_owned(),
                address,
            }),
            _ => Ok(()),
        }
    }

    /// Returns whether the broker relies on being unreachable from other machines.
    pub(crate) fn is_local_only(&self) -> bool {
        !self.has_users() && !self.0.options.allow_anonymous
    }

    /// Acquires a slot for one connection. If the connection limit has been reached, returns an
    /// error message that identifies the setting to raise.
    pub(crate) async fn reserve_connection(&self) -> Result<Slot, String> {
        self.0.connections.reserve().await.ok_or_else(|| {
            let maximum = self.0.max_connections;
            let is_configured = maximum == self.0.options.max_connections;
            let setting = if is_configured {
                "broker.max_connections"
            } else {
                "open file limit, ulimit -n"
            };
            format!("connection limit of {maximum} reached ({setting})")
        })
    }

    /// Returns the number of connections that were refused because of a connection limit or a
    /// failed TLS handshake.
    #[must_use]
    pub fn refused_connections(&self) -> u64 {
        self.0.refused_connections.load(Ordering::Relaxed)
    }

    pub(crate) fn count_refusal(&self) {
        self.0.refused_connections.fetch_add(1, Ordering::Relaxed);
    }

    /// Returns the number of STOMP `ACK` and `NACK` frames that were ignored because they followed
    /// their `UNSUBSCRIBE`.
    #[must_use]
    pub fn late_acknowledgements(&self) -> u64 {
        self.0.late_acknowledgements.load(Ordering::Relaxed)
    }

    /// Adds one to [`Self::late_acknowledgements`].
    pub fn count_late_acknowledgement(&self) {
        self.0.late_acknowledgements.fetch_add(1, Ordering::Relaxed);
    }

    /// Waits until the broker may open a connection on behalf of a client. Such connections count
    /// towards the connection limit, and can use a quarter of it. This method is cancel safe.
    ///
    /// # Errors
    /// Fails with the setting to raise if the connection limit has been reached.
    pub async fn reserve_outgoing(&self) -> Result<OutgoingPermit, String> {
        let outgoing = Arc::clone(&self.0.outgoing)
            .acquire_owned()
            .await
            .map_err(|error| error.to_string())?;
        Ok(OutgoingPermit {
            outgoing,
            _connection: self.reserve_connection().await?,
        })
    }

    pub(crate) fn strangers(&self) -> &Arc<Strangers> {
        &self.0.strangers
    }

    pub(crate) fn reserve_rejection(&self) -> Option<OwnedSemaphorePermit> {
        Arc::clone(&self.0.rejections).try_acquire_owned().ok()
    }

    pub(crate) fn authentication_timeout(&self) -> Option<Duration> {
        self.has_users()
            .then_some(self.0.options.authentication_timeout)
    }

    pub(crate) fn registry(&self) -> &Arc<Registry> {
        &self.0.registry
    }
}

#[cfg(feature = "security")]
impl Network {
    pub(crate) fn security(&self) -> Option<&Security> {
        self.0.options.security.as_ref()
    }

    /// Verifies the credentials of a client at `address` and returns the client's principal.
    /// Successful verifications are cached, so repeated logins are cheap. If no users are
    /// configured, every client gets an anonymous principal with all permissions.
    ///
    /// If the future is dropped during verification, login throttling treats the attempt as failed.
    ///
    /// # Errors
    /// Fails if the credentials are invalid or cannot be verified now, or if this user has had too
    /// many failed logins from `address`.
    pub async fn authenticate(
        &self,
        user: Option<&str>,
        password: Option<&str>,
        address: std::net::IpAddr,
    ) -> Result<Principal, AuthenticationError> {
        Ok(self.log_in(user, password, None, address).await?.principal)
    }

    /// Returns the number of logins whose password is being hashed or is waiting for that.
    #[must_use]
    pub fn waiting_logins(&self) -> usize {
        self.security().map_or(0, Security::waiting_logins)
    }

    /// Returns the number of logins that were told to retry, because too many were waiting.
    #[must_use]
    pub fn overflowed_logins(&self) -> u64 {
        self.security().map_or(0, Security::overflowed_logins)
    }

    /// Returns the number of logins whose credentials were rejected or could not be verified. A
    /// client without credentials does not count, because HTTP clients first try without them.
    #[must_use]
    pub fn failed_logins(&self) -> u64 {
        self.0.failed_logins.load(Ordering::Relaxed)
    }

    /// Returns the certificate that the client of `stream` has presented, if clients may log in
    /// with one.
    #[must_use]
    #[cfg_attr(
        not(feature = "tls"),
        expect(unused_variables, reason = "only TLS has certificates")
    )]
    pub fn client_certificate(&self, stream: &crate::Stream) -> Option<ClientCertificate> {
        #[cfg(feature = "tls")]
        if self.security().is_some_and(Security::accepts_certificates) {
            return stream.peer_certificate().map(ClientCertificate::new);
        }
        None
    }

    /// Returns the principal of a client that has presented `certificate` and no other credentials.
    ///
    /// # Errors
    /// Fails if the certificate has expired or names no user.
    pub async fn authenticate_certificate(
        &self,
        certificate: &ClientCertificate,
        address: std::net::IpAddr,
    ) -> Result<Principal, AuthenticationError> {
        Ok(self
            .log_in(None, None, Some(certificate), address)
            .await?
            .principal)
    }

    pub(crate) async fn log_in(
        &self,
        user: Option<&str>,
        password: Option<&str>,
        certificate: Option<&ClientCertificate>,
        address: std::net::IpAddr,
    ) -> Result<Login, AuthenticationError> {
        let Some(security) = self.security() else {
            return Ok(Principal::unrestricted().into());
        };
        let result = security
            .log_in(user, password.unwrap_or_default(), certificate, address)
            .await;
        if result.is_err() {
            self.0.failed_logins.fetch_add(1, Ordering::Relaxed);
        }
        match result? {
            Some(login) => Ok(login),
            None if self.0.options.allow_anonymous => Ok(security.anonymous().into()),
            None => Err(AuthenticationError::Invalid),
        }
    }

    /// Reloads the users file, and returns whether any user has changed. Ends the connections and
    /// requests of any user who was removed or whose group membership changed. This method blocks
    /// on file I/O.
    ///
    /// # Errors
    /// Fails if the file is unreadable or invalid. The previous users then remain in effect.
    pub fn reload_users(&self) -> Result<bool, UsersError> {
        self.security().map_or(Ok(false), Security::reload)
    }

    /// Replaces the permission rules, and returns whether they have changed. Ends the consumers and
    /// waiting requests that the new rules do not permit. Connections stay open. A broker without
    /// users has no rules to replace.
    #[must_use = "the broker must resume its schedules after a change"]
    pub fn set_rules(&self, rules: Vec<Rule>) -> bool {
        self.security()
            .is_some_and(|security| security.set_rules(rules))
    }

    /// Returns whether `user`, who need not be connected, may send to `destination`. `None` stands
    /// for an anonymous client.
    #[must_use]
    pub fn may_send(&self, user: Option<&str>, destination: &Destination) -> bool {
        match (self.security(), user) {
            (None, _) => true,
            (Some(security), Some(user)) => security.may_send(user, destination),
            (Some(security), None) => {
                self.0.options.allow_anonymous
                    && security.anonymous().may(Permission::Write, destination)
            }
        }
    }

    /// Looks up the LDAP users about whom [`Self::may_send`] has been asked, unless their entries
    /// are recent. Returns whether a user has changed, in which case the broker must resume its
    /// schedules.
    #[cfg(feature = "ldap")]
    pub async fn recheck_schedule_owners(&self) -> bool {
        let Some(security) = self.security() else {
            return false;
        };
        security.recheck_schedule_owners().await
    }

    /// Returns the user who can resume a durable subscription, or `None` if only an in-process
    /// client can. That is the case if the subscription was created before the broker had users, or
    /// if its user has been removed.
    #[must_use]
    pub fn subscription_owner<'a>(&self, client_id: &'a str, name: &'a str) -> Option<&'a str> {
        let security = self.security()?;
        let (user, _) = if client_id == SHARED_CLIENT_ID {
            name
        } else {
            client_id
        }
        .split_once('/')?;
        let exists = if user == ANONYMOUS {
            self.0.options.allow_anonymous
        } else {
            security.knows(user)
        };
        exists.then_some(user)
    }
}

pub(crate) fn listen_on(address: SocketAddr) -> io::Result<TcpListener> {
    let socket = if address.is_ipv4() {
        TcpSocket::new_v4()
    } else {
        TcpSocket::new_v6()
    }?;
    // Allow rebinding during `TIME_WAIT`. On non-Unix platforms, this option would let two
    // listeners share a port.
    #[cfg(unix)]
    socket.set_reuseaddr(true)?;
    socket.bind(address)?;
    socket.listen(BACKLOG)
}

#[cfg(test)]
mod tests {
    use std::pin::pin;
    use std::task::{Context, Waker};

    use super::*;

    #[tokio::test]
    async fn outgoing_connections_wait_for_each_other_and_leave_most_of_the_limit_to_clients() {
        let network = Network::new(NetworkOptions {
            max_connections: 4,
            ..NetworkOptions::default()
        });
        let first = network.reserve_outgoing().await.unwrap();
        let mut second = pin!(network.reserve_outgoing());
        assert!(
            second
                .as_mut()
                .poll(&mut Context::from_waker(Waker::noop()))
                .is_pending()
        );
        let mut clients = Vec::new();
        for _ in 0..4 {
            clients.extend(network.reserve_connection().await);
        }
        assert_eq!(clients.len(), 3);
        drop(first);
        second.await.unwrap();
    }
}
