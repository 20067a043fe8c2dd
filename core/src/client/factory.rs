//! Connection factories.

use std::borrow::Cow;
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use easy_ext::ext;
use parking_lot::Mutex;
use tokio::runtime::Handle;

use super::delay_store::DelayStore;
use super::exception_listener::ExceptionListener;
use super::url::FactoryUrl;
use crate::destination::Destination;
use crate::error::JmsError;
use crate::failover::{FailoverProvider, split_scheme};
use crate::id::ConnectionId;
use crate::internal::{CapabilitiesInternals, CursorInternals};
use crate::message::Message;
use crate::provider::{
    Capabilities, Capability, ConnectOptions, Cursor, Password, PasswordSource, Profile, Provider,
    ProviderError, SubscriptionKind, provider_for,
};
use crate::redelivery::RedeliveryOverrides;
use crate::schedule::Schedule;
use crate::time::Clock;

/// Creates connections to the broker at a URL. Cloning is cheap, and clones are treated as the same
/// factory.
///
/// An application creates a factory for each `[connection_factories.NAME]` table in its
/// configuration. Listeners and templates open their own connections, so you only need to use a
/// factory directly if you work with sessions and consumers. A new connection delivers no messages
/// until it is started.
///
/// ```no_run
/// use corriere::core::{Connection, ConnectionFactory, JmsError};
///
/// async fn connect() -> Result<Connection, JmsError> {
///     let factory = ConnectionFactory::from_url(
///         "tcp://localhost:61616?jms.redeliveryPolicy.maximumRedeliveries=6",
///     )?;
///     let connection = factory.create_connection().await?;
///     connection.start()?;
///     Ok(connection)
/// }
/// ```
#[derive(Clone, Debug)]
pub struct ConnectionFactory {
    /// The parsed URL, shared by all clones. `is_same` compares this pointer to recognize clones of
    /// one factory.
    url: Arc<FactoryUrl>,
    pub(super) clock: Option<Clock>,
    /// The runtime that drives the connections. By default, each connection uses the runtime of the
    /// task that opens it.
    runtime: Option<Handle>,
    /// The client id for new connections. Defaults to the URL's `jms.clientID` option.
    client_id: Option<Arc<str>>,
    exception_listener: ExceptionListener,
    /// The stores for delayed messages, shared by all clones. The references are weak, because a
    /// store itself uses this factory to publish.
    delay_stores: Arc<Mutex<Vec<Weak<dyn DelayStore>>>>,
    /// The provider's profile. It is cached because looking up a provider parses the URL.
    profile: Arc<OnceLock<Profile>>,
    /// The capabilities of the latest connection.
    ///
    /// A `tcp:` URL can lead to different kinds of broker, so the capabilities are known only after
    /// connecting.
    capabilities: Arc<Mutex<Option<Capabilities>>>,
    /// The connections to the broker that this factory and its clones have opened.
    connections: Arc<Mutex<Vec<Weak<dyn TrackedConnection>>>>,
}

/// The interface through which a factory checks the connections that it has opened.
pub(super) trait TrackedConnection: Send + Sync {
    /// Returns whether the connection is open, and its broker answers.
    fn is_working(&self) -> bool;
}

/// Ack batching settings for `jms.optimizeAcknowledge`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct OptimizeAcknowledge {
    /// Maximum time between flushes of the ack batch. This limit is checked only when an ack is
    /// added to the batch, not on a timer.
    pub(super) timeout: Option<Duration>,
    /// Period of the timer that flushes the batch even when no messages arrive.
    pub(super) interval: Option<Duration>,
}

const DEFAULT_QUEUE_PREFETCH: u32 = 100;
const DEFAULT_TOPIC_PREFETCH: u32 = 1_000;
const DEFAULT_DURABLE_PREFETCH: u32 = 100;
const DEFAULT_BROWSER_PREFETCH: u32 = 500;
/// Default for `jms.producerWindowSize`.
const DEFAULT_PRODUCER_WINDOW_BYTES: usize = 256 * 1024;
/// Default for `jms.optimizeAcknowledgeTimeOut`.
const DEFAULT_ACK_BATCH_TIMEOUT: Duration = Duration::from_millis(300);
/// Default for `jms.warnAboutUnstartedConnectionTimeout`.
const DEFAULT_UNSTARTED_WARNING_DELAY: Duration = Duration::from_millis(500);

impl ConnectionFactory {
    /// Creates a factory from a URL such as
    /// `vm://local?jms.redeliveryPolicy.maximumRedeliveries=6`.
    ///
    /// This does not connect, so the broker need not be running yet.
    ///
    /// # Errors
    /// Returns [`JmsError::Url`] if the URL is malformed or has an unknown or invalid option.
    pub fn from_url(url: &str) -> Result<Self, JmsError> {
        let url = Arc::new(FactoryUrl::parse(url)?);
        Ok(Self {
            client_id: url.options.client_id.clone(),
            url,
            clock: None,
            runtime: None,
            exception_listener: ExceptionListener::default(),
            delay_stores: Arc::default(),
            profile: Arc::default(),
            capabilities: Arc::default(),
            connections: Arc::default(),
        })
    }

    /// Makes new connections use `clock` instead of the provider's clock.
    #[must_use]
    pub fn with_clock(self, clock: Clock) -> Self {
        Self {
            clock: Some(clock),
            ..self
        }
    }

    /// Sets the client id, overriding the URL's `jms.clientID`.
    ///
    /// Only one connection can use a given client id at a time. Durable subscriptions are scoped to
    /// the client id.
    #[must_use]
    pub fn with_client_id(self, client_id: &str) -> Self {
        Self {
            client_id: Some(client_id.into()),
            ..self
        }
    }

    /// Returns a factory that connects as `user`, overriding the URL's `jms.userName` and
    /// `jms.password`.
    ///
    /// [`is_same`](Self::is_same) treats the new factory as different from the original. This
    /// prevents a template from reusing the session of a listener that is connected as another
    /// user.
    ///
    /// ```
    /// use corriere::core::ConnectionFactory;
    ///
    /// fn main() -> Result<(), corriere::core::JmsError> {
    ///     let shared = ConnectionFactory::from_url("tcp://mq.example.com:61616")?;
    ///     let tenant = shared.clone().with_credentials("acme", "secret");
    ///     assert_eq!(tenant.url(), shared.url());
    ///     Ok(())
    /// }
    /// ```
    #[must_use]
    pub fn with_credentials(self, user: &str, password: &str) -> Self {
        let mut url = FactoryUrl::clone(&self.url);
        url.options.user = Some(user.into());
        url.options.password = Some(Password(password.into()));
        url.options.password_source = None;
        Self {
            url: Arc::new(url),
            connections: Arc::default(),
            ..self
        }
    }

    /// Returns a factory that calls `source` to get the password for every connection attempt.
    ///
    /// Use this method for access tokens, which expire. `source` is also called when a `failover:`
    /// connection or a listener reconnects.
    ///
    /// If `source` fails or takes more than 30 s, the attempt fails with
    /// [`ProviderError::LoginUnavailable`]. [`is_same`](Self::is_same) treats the new factory as
    /// different from the original.
    ///
    /// ```
    /// // Needs Corriere's `activemq-tls` feature.
    /// use corriere::core::ConnectionFactory;
    ///
    /// async fn fetch_token() -> std::io::Result<String> {
    ///     std::fs::read_to_string("/var/run/secrets/token")
    /// }
    ///
    /// fn main() -> Result<(), corriere::core::JmsError> {
    ///     let factory = ConnectionFactory::from_url("failover:(ssl://mq.example.com:61617)")?
    ///         .with_password_source(fetch_token);
    ///     Ok(())
    /// }
    /// ```
    #[must_use]
    pub fn with_password_source<F, E>(self, source: impl Fn() -> F + Send + Sync + 'static) -> Self
    where
        F: Future<Output = Result<String, E>> + Send + 'static,
        E: std::fmt::Display,
    {
        let mut url = FactoryUrl::clone(&self.url);
        url.options.password_source = Some(PasswordSource::new(source));
        Self {
            url: Arc::new(url),
            connections: Arc::default(),
            ..self
        }
    }

    /// Sets the callback for failures that cannot be returned to a caller.
    ///
    /// Such a failure occurs when the broker rejects an asynchronous send or a pipelined
    /// acknowledgement, because no caller waits for these operations. The failures are always
    /// logged too.
    ///
    /// The callback replaces any previous callback, and applies to all connections of this factory
    /// and its clones. It runs on a background task of the connection and must not block.
    pub fn set_exception_listener(&self, listener: impl Fn(&JmsError) + Send + Sync + 'static) {
        self.exception_listener.set(Arc::new(listener));
    }

    /// Returns a store for delayed messages, preferably an open store.
    ///
    /// If all stores have stopped, a stopped store is returned. The send then reports an outage,
    /// instead of advising the user to configure a store.
    pub(super) fn delay_store(&self) -> Option<Arc<dyn DelayStore>> {
        self.delay_stores
            .lock()
            .iter()
            .filter_map(Weak::upgrade)
            .min_by_key(|store| !store.is_open())
    }

    /// Returns `true` if this factory has an open connection to a broker that is responding.
    ///
    /// The connections of the factory's clones count too. This method does no I/O.
    #[must_use]
    pub fn is_connected(&self) -> bool {
        let connections = self.connections.lock().clone();
        connections
            .iter()
            .filter_map(Weak::upgrade)
            .any(|connection| connection.is_working())
    }

    pub(super) fn track(&self, connection: &Arc<impl TrackedConnection + 'static>) {
        let mut connections = self.connections.lock();
        connections.retain(|connection| connection.strong_count() > 0);
        connections.push(Arc::downgrade(connection) as _);
    }

    /// Returns the client id for new connections, if any.
    #[must_use]
    pub fn client_id(&self) -> Option<&str> {
        self.client_id.as_deref()
    }

    /// Returns the URL without its query options, because they may contain a password.
    #[must_use]
    pub fn url(&self) -> &str {
        &self.url.address
    }

    /// Returns the default prefetch for consumers of `destination`.
    ///
    /// The prefetch is the number of messages that the broker sends to a consumer ahead of the
    /// application. For durable subscriptions, see [`ConnectionFactory::durable_prefetch`].
    #[must_use]
    pub fn prefetch(&self, destination: &Destination) -> u32 {
        let default = if destination.is_topic() {
            DEFAULT_TOPIC_PREFETCH
        } else {
            DEFAULT_QUEUE_PREFETCH
        };
        self.configured_prefetch(destination, false)
            .unwrap_or(default)
    }

    /// Returns the prefetch size that the URL configures for the consumer type (queue, topic or
    /// durable topic), if any.
    pub(super) fn configured_prefetch(
        &self,
        destination: &Destination,
        is_durable: bool,
    ) -> Option<u32> {
        let options = &self.url.options;
        match (destination.is_topic(), is_durable) {
            (true, true) => options.durable_prefetch,
            (true, false) => options.topic_prefetch,
            (false, _) => options.queue_prefetch,
        }
    }

    pub(super) fn on_connected(&self, capabilities: Capabilities) {
        let is_first = self.capabilities.lock().replace(capabilities).is_none();
        // Warn here rather than in the URL parser. A URL is parsed several times, and parsing
        // starts before the application has set up logging.
        if is_first && !self.url.ignored.is_empty() {
            let options = self.url.ignored.join(", ");
            tracing::warn!(
                url = self.url(),
                options,
                "ignoring URL options that only tune ActiveMQ's Java client"
            );
        }
    }

    /// Returns the ack batching settings if `jms.optimizeAcknowledge` is enabled.
    pub(super) fn optimize_acknowledge(&self) -> Option<OptimizeAcknowledge> {
        let options = &self.url.options;
        options.optimize_acknowledge.then(|| OptimizeAcknowledge {
            timeout: Some(
                options
                    .optimize_timeout
                    .unwrap_or(DEFAULT_ACK_BATCH_TIMEOUT),
            )
            .filter(|time| !time.is_zero()),
            interval: options.optimize_interval.filter(|time| !time.is_zero()),
        })
    }

    pub(super) fn exception_listener(&self) -> &ExceptionListener {
        &self.exception_listener
    }

    pub(super) fn sends_acks_async(&self) -> bool {
        self.url.options.send_acks_async.unwrap_or(true)
    }

    pub(super) fn always_sync_send(&self) -> bool {
        self.url.options.always_sync_send
    }

    pub(super) fn producer_window_bytes(&self) -> usize {
        self.url
            .options
            .producer_window
            .unwrap_or(DEFAULT_PRODUCER_WINDOW_BYTES)
    }

    pub(super) fn unstarted_warning(&self) -> Duration {
        self.url
            .options
            .unstarted_warning
            .unwrap_or(DEFAULT_UNSTARTED_WARNING_DELAY)
    }
}

/// The methods of [`ConnectionFactory`] that only Corriere's own crates call.
#[ext(ConnectionFactoryInternals)]
pub impl ConnectionFactory
where
    Self: Sized,
{
    /// Makes new connections run on `runtime`, regardless of which runtime opens them.
    ///
    /// This matters because a web server's worker may have its own runtime, which shuts down before
    /// the application does.
    fn with_runtime(self, runtime: Handle) -> Self {
        Self {
            runtime: Some(runtime),
            ..self
        }
    }

    /// Returns the runtime for the tasks that live as long as a connection. Must be called in a
    /// runtime.
    fn runtime(&self) -> Handle {
        self.runtime.clone().unwrap_or_else(Handle::current)
    }

    /// Returns `jms.sendTimeout`, if it is set.
    fn send_timeout(&self) -> Option<Duration> {
        self.url.options.send_timeout
    }

    /// Returns a factory whose connections have no client id.
    ///
    /// Use it to open additional connections, because only one connection at a time can use a given
    /// client id.
    fn without_client_id(self) -> Self {
        Self {
            client_id: None,
            ..self
        }
    }

    /// Lets `store` hold the delayed messages of this factory and its clones, if their broker has
    /// no scheduler.
    fn add_delay_store(&self, store: Weak<dyn DelayStore>) {
        let mut stores = self.delay_stores.lock();
        stores.retain(|store| store.strong_count() > 0);
        stores.push(store);
    }

    /// Returns `true` if `other` is this factory or a clone of it.
    fn is_same(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.url, &other.url)
    }

    /// Returns the broker URLs listed in a `failover:` URL. For any other URL, the only element is
    /// [`url`](ConnectionFactory::url).
    fn broker_urls(&self) -> &[String] {
        self.url
            .failover
            .as_ref()
            .map_or(std::slice::from_ref(&self.url.address), |url| &url.brokers)
    }

    /// Returns a separate factory for each known broker.
    ///
    /// The known brokers are the [`broker_urls`](Self::broker_urls) and any further brokers that
    /// those brokers have announced. The returned factories inherit this factory's options, but do
    /// not retry or fail over.
    fn broker_factories(&self) -> Vec<Self> {
        let Some(failover) = &self.url.failover else {
            return vec![self.clone()];
        };
        let brokers = failover.usable_brokers(&self.connect_options());
        brokers
            .iter()
            .map(|broker| self.for_broker(broker))
            .collect()
    }

    /// Returns a factory with the same options for the single broker at `address`.
    fn for_broker(&self, address: &str) -> Self {
        let (scheme, target) = split_scheme(address);

        let url = FactoryUrl {
            provider_options: None,
            address: address.to_owned(),
            scheme: scheme.to_owned(),
            target: target.to_owned(),
            failover: None,
            ignored: self.url.ignored.clone(),
            options: self.url.options.clone(),
        };

        Self {
            url: Arc::new(url),
            connections: Arc::default(),
            ..self.clone()
        }
    }

    /// Returns a factory that behaves as if its URL had `jms.sendAcksAsync=false`.
    fn waiting_for_acks(self) -> Self {
        let mut url = FactoryUrl::clone(&self.url);
        url.options.send_acks_async = Some(false);
        Self {
            url: Arc::new(url),
            ..self
        }
    }

    /// Returns a factory that fails over only to the brokers in its URL.
    ///
    /// Brokers can announce further brokers to their clients. The returned factory uses these
    /// announcements only if the URL has `updateURIsSupported=true`.
    fn ignoring_broker_lists(self) -> Self {
        let Some(failover) = &self.url.failover else {
            return self;
        };
        let failover = Some(failover.ignoring_lists_by_default());
        let url = Arc::new(FactoryUrl {
            failover,
            ..FactoryUrl::clone(&self.url)
        });
        Self { url, ..self }
    }

    /// Returns the default prefetch for consumers of durable subscriptions.
    fn durable_prefetch(&self) -> u32 {
        self.url
            .options
            .durable_prefetch
            .unwrap_or(DEFAULT_DURABLE_PREFETCH)
    }

    /// Returns the default prefetch for queue browsers, which is always at least 1.
    fn browser_prefetch(&self) -> u32 {
        self.url
            .options
            .browser_prefetch
            .filter(|prefetch| *prefetch > 0)
            .unwrap_or(DEFAULT_BROWSER_PREFETCH)
    }

    /// Returns the provider for the factory's URL, for code that uses the
    /// [provider SPI](crate::provider).
    ///
    /// # Errors
    /// See [`provider_for`].
    fn provider(&self) -> Result<Arc<dyn Provider>, ProviderError> {
        if let Some(url) = &self.url.failover {
            return Ok(Arc::new(FailoverProvider(url.clone())));
        }
        let (scheme, address) = self.provider_address();
        provider_for(scheme, &address)
    }

    /// Returns the URL's scheme, and the address that its provider opens. The address may contain
    /// secrets.
    fn provider_address(&self) -> (&str, Cow<'_, str>) {
        let FactoryUrl {
            scheme,
            target,
            provider_options,
            ..
        } = &*self.url;
        match provider_options {
            Some(options) => (scheme, format!("{target}?{}", options.0).into()),
            None => (scheme, target.into()),
        }
    }

    /// Applies [`Provider::check_send`] to a message that an outbox is about to store.
    ///
    /// # Errors
    /// Fails if the broker would always reject the message.
    fn check_send(&self, message: &Message) -> Result<(), ProviderError> {
        // An embedded broker has no provider while it is not running. That is an outage, during
        // which an outbox must still accept messages.
        if let Ok(provider) = self.provider() {
            provider.check_send(message)?;
        }

        let Some(capabilities) = *self.capabilities.lock() else {
            return Ok(());
        };
        if let Some(missing) = capabilities.missing_for(message) {
            return Err(ProviderError::Unsupported(missing));
        }

        if !capabilities.has(Capability::Scheduling)
            && Schedule::of(message)?.is_some_and(|schedule| schedule.is_recurring())
        {
            return Err(ProviderError::Unsupported(Capability::Scheduling));
        }

        Ok(())
    }

    /// Applies [`Provider::check_cursor`].
    ///
    /// # Errors
    /// Returns the reason if the broker or the kind of subscription does not support the cursor.
    fn check_cursor(
        &self,
        destination: &Destination,
        kind: &SubscriptionKind,
        cursor: &Cursor,
    ) -> Result<(), String> {
        match self.provider() {
            Ok(provider) => provider.check_cursor(destination, cursor)?,
            // Before it has started, an embedded broker has no provider.
            Err(_) if self.is_embedded() && !cursor.is_default() => return Err(cursor.refusal()),
            Err(_) => {}
        }

        if cursor.group.is_some() && destination.is_topic() && kind.name().is_none() {
            return Err(format!(
                "`consumer_group` needs a queue or a named subscription, because each subscriber of `{destination}` \
                 gets every message; use `queue`, or set `subscription`"
            ));
        }

        Ok(())
    }

    /// Returns the constant facts about the broker.
    ///
    /// If an embedded broker has not started yet, or if the URL is invalid, this method returns the
    /// profile of Corriere's own broker.
    fn profile(&self) -> &Profile {
        if let Some(profile) = self.profile.get() {
            return profile;
        }
        let Ok(provider) = self.provider() else {
            return &Profile::CORRIERE;
        };
        self.profile.get_or_init(|| provider.profile())
    }

    /// Returns whether the latest connection had `capability`.
    ///
    /// If the factory has not connected yet, the answer comes from the provider's profile.
    fn may_have(&self, capability: Capability) -> bool {
        match *self.capabilities.lock() {
            Some(capabilities) => capabilities.has(capability),
            None => self.profile().may_have(capability),
        }
    }

    /// Returns whether the broker runs in this process.
    fn is_embedded(&self) -> bool {
        self.url.scheme == "vm"
    }

    /// Returns the factory's options for [`Provider::connect`], with a new connection id.
    fn connect_options(&self) -> ConnectOptions {
        ConnectOptions {
            connection: ConnectionId::unique(),
            client_id: self.client_id().map(Into::into),
            user: self.url.options.user.clone(),
            password: self.url.options.password.clone(),
            password_source: self.url.options.password_source.clone(),
            tls: self.url.options.tls.clone(),
            close_timeout: self.url.options.close_timeout,
            maximum_inactivity: self.url.options.maximum_inactivity,
            peer: None,
            wants_broker_list: false,
            may_resend: false,
            wants_subscription_list: false,
            creation: self.url.options.creation.clone(),
            declared: self.url.options.declared,
        }
    }

    /// Returns `true` if automatic acknowledgements are batched (`jms.optimizeAcknowledge`).
    fn optimizes_acknowledge(&self) -> bool {
        self.url.options.optimize_acknowledge
    }

    /// Returns the redelivery settings of the URL.
    fn redelivery(&self) -> Option<&RedeliveryOverrides> {
        self.url.options.redelivery.as_ref()
    }
}

/// Returns the `jms.prefetchPolicy.boundedExtension` option. Default: `true`.
///
/// In `Client` and `Individual` mode, the broker may dispatch one extra message for each message
/// that the application has received but not acknowledged. This option caps the number of extra
/// messages at half the prefetch size, rounded up.
#[must_use]
pub fn has_bounded_extension(factory: &ConnectionFactory) -> bool {
    factory.url.options.bounded_extension.unwrap_or(true)
}
