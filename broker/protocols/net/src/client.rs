//! Authenticates a remote client and connects it to the broker.

use std::fmt;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};

use corriere_core::Destination;
use corriere_core::provider::{
    ConnectOptions, DeliverySink, Provider, ProviderConnection, ProviderError, RemotePeer,
};
use corriere_core::quota::{Account, Resource};
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};

use crate::driver::Budget;
use crate::identity::Identity;
use crate::network::Network;
use crate::registry::Registration;
#[cfg(feature = "security")]
use crate::security::{ClientCertificate, Login, Permission, Principal, Validity};
use crate::strangers::Stranger;
use crate::user_id::UserIdConnection;

/// The maximum length of a connection id and of a client id, which the broker copies for each
/// consumer.
const MAX_ID_BYTES: usize = 2_048;

/// How long a connection whose login has lapsed keeps its permissions while it closes. Without this
/// delay, the sends and acknowledgements that are under way when a token expires would be denied.
#[cfg(feature = "security")]
const LAPSE_GRACE: std::time::Duration = std::time::Duration::from_secs(5);

/// A remote client whose TCP connection the broker has accepted.
#[derive(Debug)]
pub struct Client {
    network: Network,
    peer: RemotePeer,
    /// The protocol that an `auto://` listener has detected.
    detected_protocol: OnceLock<&'static str>,
    stopping: watch::Receiver<bool>,
    eviction: Arc<Notify>,
    is_authenticated: AtomicBool,
    stranger: Arc<Stranger>,
    takes_over: AtomicBool,
    account: Mutex<Account>,
    /// The identity that a server with its own accept loop has already verified.
    #[cfg(feature = "security")]
    verified: Option<Box<Principal>>,
    /// The user who authenticated last on this socket.
    #[cfg(feature = "security")]
    principal: Mutex<Option<Principal>>,
    /// The reason that the client's external login has lapsed.
    lapse: Arc<OnceLock<&'static str>>,
    #[cfg(feature = "security")]
    certificate: Option<ClientCertificate>,
    #[cfg(feature = "security")]
    is_fork: bool,
}

/// The read permissions of a [`Client`], which follow changes of the rules.
pub struct ReadAccess(Box<dyn Fn(&Destination) -> bool + Send + Sync>);

impl ReadAccess {
    /// Returns whether the client may read `destination`.
    #[must_use]
    pub fn allows(&self, destination: &Destination) -> bool {
        self.0(destination)
    }
}

impl fmt::Debug for ReadAccess {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ReadAccess").finish_non_exhaustive()
    }
}

impl Client {
    pub(crate) fn new(network: Network, peer: RemotePeer, stopping: watch::Receiver<bool>) -> Self {
        Self {
            account: Mutex::new(network.ledger().connection_account()),
            stranger: Stranger::new(network.strangers()),
            network,
            peer,
            detected_protocol: OnceLock::new(),
            stopping,
            eviction: Arc::default(),
            is_authenticated: AtomicBool::new(false),
            takes_over: AtomicBool::new(false),
            lapse: Arc::default(),
            #[cfg(feature = "security")]
            certificate: None,
            #[cfg(feature = "security")]
            is_fork: false,
            #[cfg(feature = "security")]
            verified: None,
            #[cfg(feature = "security")]
            principal: Mutex::new(None),
        }
    }

    /// Creates the client of a server that runs its own accept loop and has called
    /// [`Network::authenticate`]. [`Client::connect`] then ignores the credentials in its options.
    #[cfg(feature = "security")]
    #[must_use]
    pub fn authenticated(network: Network, peer: RemotePeer, principal: Principal) -> Self {
        Self {
            verified: Some(Box::new(principal)),
            ..Self::new(network, peer, watch::channel(false).1)
        }
    }

    pub(crate) fn with_stranger(self, stranger: Arc<Stranger>) -> Self {
        Self { stranger, ..self }
    }

    #[cfg(feature = "security")]
    pub(crate) fn with_certificate(self, certificate: Option<ClientCertificate>) -> Self {
        Self {
            certificate,
            ..self
        }
    }

    /// Returns whether the client has a TLS certificate with which it logs in if it gives no
    /// credentials.
    #[must_use]
    pub fn has_certificate(&self) -> bool {
        cfg_select! {
            feature = "security" => self.certificate.is_some(),
            _ => false,
        }
    }

    /// Returns the error for the client if it was evicted because its token or certificate has
    /// expired, or its directory entry has changed.
    #[must_use]
    pub fn lapse(&self) -> Option<&'static str> {
        self.lapse.get().copied()
    }

    /// Returns the client's socket address.
    #[must_use]
    pub fn address(&self) -> SocketAddr {
        self.peer.address
    }

    /// Returns whether the client's connection uses TLS.
    #[must_use]
    pub fn is_tls(&self) -> bool {
        self.peer.is_tls
    }

    /// Returns whether the client is rejected unless it has valid credentials.
    #[cfg(feature = "websocket")]
    pub(crate) fn must_log_in(&self) -> bool {
        self.network.requires_login()
    }

    /// Returns a flag that becomes `true` when the listener stops. See [`shutdown_requested`].
    #[must_use]
    pub fn stopping(&self) -> watch::Receiver<bool> {
        self.stopping.clone()
    }

    /// Returns the eviction signal. When it fires, the protocol implementation must close this
    /// connection.
    ///
    /// The signal fires when the client reconnects on another socket. It also fires when the
    /// client's user is removed or the user's group membership changes, and when its login
    /// [lapses](Self::lapse).
    #[must_use]
    pub fn eviction(&self) -> Arc<Notify> {
        Arc::clone(&self.eviction)
    }

    /// Returns the quota account of the user who authenticated last on this socket. Before that,
    /// and on a broker without users, the socket has an account of its own.
    #[must_use]
    pub fn account(&self) -> Account {
        self.account.lock().clone()
    }

    /// Switches to the account of `principal`, and returns it. All anonymous clients share one
    /// account.
    #[cfg(feature = "security")]
    fn log_in(&self, principal: &Principal) -> Account {
        let account = self.network.account_of(principal);
        *self.account.lock() = account.clone();
        *self.principal.lock() = Some(principal.clone());
        account
    }

    /// Returns what the user who authenticated last on this socket may read. Call this after
    /// [`Self::connect`].
    #[must_use]
    pub fn read_access(&self) -> ReadAccess {
        #[cfg(feature = "security")]
        if let Some(principal) = self.principal.lock().clone() {
            return ReadAccess(Box::new(move |destination| {
                principal.may(Permission::Read, destination)
            }));
        }
        ReadAccess(Box::new(|_| true))
    }

    /// Returns the memory budget of the user who authenticated last on this socket.
    #[must_use]
    pub fn budget(&self) -> Budget {
        self.network.budgets().get(&self.account())
    }

    /// Makes [`Client::connect`] evict the connection that has the same user and client id, instead
    /// of failing. That connection must have called this method too.
    pub fn enable_takeover(&self) {
        self.takes_over.store(true, Ordering::Relaxed);
    }

    /// Returns whether the client has logged in.
    #[must_use]
    pub fn is_authenticated(&self) -> bool {
        self.is_authenticated.load(Ordering::Relaxed)
    }

    pub(crate) fn set_protocol(&self, name: &'static str) {
        self.detected_protocol.get_or_init(|| name);
    }

    pub(crate) fn stranger(&self) -> &Arc<Stranger> {
        &self.stranger
    }

    fn peer(&self) -> RemotePeer {
        let protocol = self
            .detected_protocol
            .get()
            .copied()
            .unwrap_or(self.peer.protocol);
        RemotePeer {
            protocol,
            ..self.peer.clone()
        }
    }

    /// Returns a copy of this client with a separate eviction signal. Use it for a provider
    /// connection whose lifetime is independent of the socket. That connection also outlives the
    /// token that opened it, so the caller must let only requests with an equal [`Identity`] use
    /// it.
    #[must_use]
    pub fn fork(&self) -> Self {
        Self {
            #[cfg(feature = "security")]
            certificate: self.certificate.clone(),
            #[cfg(feature = "security")]
            is_fork: true,
            ..Self::new(self.network.clone(), self.peer(), self.stopping())
        }
    }

    /// Verifies the credentials in `options` without connecting, for protocols that send
    /// credentials with every request. If this call is cancelled, login throttling treats the
    /// attempt as failed.
    ///
    /// # Errors
    /// Returns [`ProviderError::Security`] if the credentials are invalid, and
    /// [`ProviderError::LoginUnavailable`] if they cannot be verified now.
    #[cfg_attr(
        not(feature = "security"),
        allow(unused_variables, clippy::unused_async, reason = "no users exist")
    )]
    pub async fn authenticate(&self, options: &ConnectOptions) -> Result<Identity, ProviderError> {
        #[cfg(feature = "security")]
        if self.network.has_users() {
            let login = self.verify(options).await?;
            self.log_in(&login.principal);
            self.is_authenticated.store(true, Ordering::Relaxed);
            return Ok(Identity::new(login));
        }
        self.stranger.log_in();
        Ok(Identity::default())
    }

    #[cfg(feature = "security")]
    async fn verify(&self, options: &ConnectOptions) -> Result<Login, ProviderError> {
        if let Some(principal) = &self.verified {
            return Ok(principal.as_ref().clone().into());
        }
        let (user, password) = (
            options.user.as_deref(),
            options.password.as_ref().map(|password| &*password.0),
        );
        let _verifying = self.stranger.begin_verification().await;
        let login = self
            .network
            .log_in(
                user,
                password,
                self.certificate.as_ref(),
                self.address().ip(),
            )
            .await?;
        self.stranger.log_in();
        Ok(login)
    }

    /// Starts a task that evicts the client when its login lapses. The task ends with
    /// `registration`.
    #[cfg(feature = "security")]
    fn evict_on_lapse(
        &self,
        validity: Validity,
        principal: Principal,
        registration: &Registration,
    ) {
        let (eviction, lapse, peer) = (self.eviction(), Arc::clone(&self.lapse), self.address());
        let mut closed = registration.closed();
        tokio::spawn(async move {
            let reason = tokio::select! {
                _ = closed.changed() => return,
                reason = validity.lapsed() => reason,
            };
            tracing::info!(target: "corriere::audit", user = %principal, %peer, reason, "login has lapsed");
            lapse.get_or_init(|| reason);
            eviction.notify_one();
            if tokio::time::timeout(LAPSE_GRACE, closed.changed())
                .await
                .is_err()
            {
                principal.revoke();
            }
        });
    }

    /// Authenticates the client and connects it to `provider`. If the client's previous connection
    /// is still open, it is closed first.
    ///
    /// Returns the provider connection and a registration guard that reserves the connection id.
    /// The connection enforces the user's permissions and sets `JMSXUserID` on sent messages. The
    /// caller must drop the connection before dropping the guard. Cancelling this call leaks no
    /// resources.
    ///
    /// # Errors
    /// Returns [`ProviderError::Security`] if the credentials are invalid or another client of the
    /// same user is using the connection id, and [`ProviderError::QuotaExceeded`] if the user has
    /// too many connections. Errors from the provider are passed through.
    pub async fn connect(
        &self,
        provider: &dyn Provider,
        options: ConnectOptions,
        sink: Arc<dyn DeliverySink>,
    ) -> Result<(Arc<dyn ProviderConnection>, Registration), ProviderError> {
        #[cfg(feature = "security")]
        if let Some(security) = self.network.security() {
            let Login {
                principal,
                validity,
                ..
            } = self.verify(&options).await?;
            let client_id = options
                .client_id
                .map(|id| crate::security::scoped_name(&principal, &id));
            let options = ConnectOptions {
                client_id,
                user: principal.user().cloned(),
                password: None,
                ..options
            };
            let (connection, registration) = self
                .open(
                    provider,
                    options,
                    principal.user().cloned(),
                    self.log_in(&principal),
                    sink,
                )
                .await?;
            if let Some(validity) = validity
                && !self.is_fork
            {
                self.evict_on_lapse(validity, principal.clone(), &registration);
            }
            return Ok((
                security.authorize(connection, principal, self.address(), self.eviction()),
                registration,
            ));
        }
        self.open(provider, options, None, self.account(), sink)
            .await
    }

    async fn open(
        &self,
        provider: &dyn Provider,
        mut options: ConnectOptions,
        user: Option<Arc<str>>,
        account: Account,
        sink: Arc<dyn DeliverySink>,
    ) -> Result<(Arc<dyn ProviderConnection>, Registration), ProviderError> {
        if options
            .connection
            .as_str()
            .len()
            .max(options.client_id.as_deref().map_or(0, str::len))
            > MAX_ID_BYTES
        {
            let reason =
                format!("the connection id or the client id is longer than {MAX_ID_BYTES} bytes");
            return Err(ProviderError::Security { reason });
        }

        // Logs, errors and the ids of messages and temporary destinations repeat this id.
        if options.connection.as_str().contains(char::is_control) {
            let reason = "the connection id contains a control character".to_owned();
            return Err(ProviderError::Security { reason });
        }

        let registry = self.network.registry();
        let mut registration = registry
            .register(user.as_ref(), &options, &self.eviction)
            .await?;
        if self.takes_over.load(Ordering::Relaxed)
            && let Some(client_id) = &options.client_id
        {
            let takeover = Box::pin(registry.take_over(user.as_ref(), client_id, &self.eviction));
            registration.client_id = Some(Box::new(takeover.await?));
        }

        // The connection that this one replaces has released its charges by now.
        let _charge = match account.user() {
            Some(_) => Some(account.charge(Resource::Connections, 1)?),
            None => None,
        };
        options.peer = Some(RemotePeer {
            verified_user: user.clone(),
            account: Some(account),
            ..self.peer()
        });
        let inner = provider.connect(options, sink).await?;
        self.is_authenticated.store(true, Ordering::Relaxed);
        self.stranger.log_in();
        Ok((
            Arc::new(UserIdConnection {
                inner,
                user,
                _charge,
            }),
            registration,
        ))
    }
}

/// Waits until the listener stops. This function is cancel safe.
pub async fn shutdown_requested(stopping: &mut watch::Receiver<bool>) {
    // A dropped sender also means shutdown.
    let _ = stopping.wait_for(|stopping| *stopping).await;
}
