//! Template settings and their builder.

use std::sync::Arc;
use std::time::Duration;

use corriere_core::{ConnectionFactory, Destination, SendOptions};
use easy_ext::ext;

use super::JmsTemplate;
use super::destination::{DestinationRef, DestinationResolver, DynamicDestinationResolver};
use super::error::TemplateError;
use super::session_pool::SessionPool;
use crate::converter::{JsonConverter, MessageConverter};
use crate::internal::DestinationRefInternals;
use crate::send_middleware::SendChain;

/// How long a template waits for a message.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ReceiveTimeout {
    /// Waits indefinitely. This is the default.
    #[default]
    Indefinite,
    /// Returns a message only if one is already available.
    NoWait,
    /// Waits up to the given duration. With a zero duration, the receive does not wait.
    After(Duration),
}

impl From<Duration> for ReceiveTimeout {
    fn from(timeout: Duration) -> Self {
        Self::After(timeout)
    }
}

/// Settings shared by all clones of a template.
#[derive(Clone, Debug)]
pub(super) struct Settings {
    pub(super) default_destination: Option<Destination>,
    pub(super) receive_timeout: ReceiveTimeout,
    pub(super) reply_timeout: Duration,
    pub(super) no_local: bool,
    pub(super) converter: Arc<dyn MessageConverter>,
    pub(super) resolver: Arc<dyn DestinationResolver>,
    pub(super) send_options: SendOptions,
    pub(super) send_chain: SendChain,
}

impl Settings {
    pub(super) fn resolve(&self, target: &DestinationRef) -> Result<Destination, TemplateError> {
        target.resolve(&*self.resolver)
    }

    /// Resolves `target` to a destination. Falls back to the default destination if `target` is
    /// `None`.
    pub(super) fn destination(
        &self,
        target: Option<&DestinationRef>,
        operation: &'static str,
    ) -> Result<Destination, TemplateError> {
        match (target, &self.default_destination) {
            (Some(target), _) => self.resolve(target),
            (None, Some(default)) => Ok(default.clone()),
            (None, None) => Err(TemplateError::NoDefaultDestination { operation }),
        }
    }
}

/// Builds a [`JmsTemplate`].
#[derive(Clone, Debug)]
#[must_use = "a builder does nothing until `build` is called"]
pub struct JmsTemplateBuilder {
    factory: ConnectionFactory,
    default_destination: Option<DestinationRef>,
    reply_destination: Option<DestinationRef>,
    transacted: bool,
    session_pool_size: usize,
    settings: Settings,
}

impl JmsTemplateBuilder {
    pub(super) fn new(factory: ConnectionFactory) -> Self {
        Self {
            factory,
            default_destination: None,
            reply_destination: None,
            transacted: false,
            session_pool_size: 128,
            settings: Settings {
                default_destination: None,
                receive_timeout: ReceiveTimeout::default(),
                reply_timeout: Duration::from_secs(30),
                no_local: false,
                converter: Arc::new(JsonConverter::new()),
                resolver: Arc::new(DynamicDestinationResolver),
                send_options: SendOptions::default(),
                send_chain: SendChain::default(),
            },
        }
    }

    /// Sets the destination for calls that do not specify one.
    pub fn default_destination(mut self, destination: impl Into<DestinationRef>) -> Self {
        self.default_destination = Some(destination.into());
        self
    }

    /// Sets how long a receive waits. Default: [`ReceiveTimeout::Indefinite`].
    pub fn receive_timeout(mut self, timeout: impl Into<ReceiveTimeout>) -> Self {
        self.settings.receive_timeout = timeout.into();
        self
    }

    /// Sets how long [`JmsTemplate::send_and_receive`] may take, including connecting and sending.
    /// Default: 30 s.
    pub fn reply_timeout(mut self, timeout: Duration) -> Self {
        self.settings.reply_timeout = timeout;
        self
    }

    /// Sets a fixed queue for the replies to [`JmsTemplate::send_and_receive`]. Default: a
    /// temporary queue.
    ///
    /// A fixed queue survives a connection failure, so pending requests keep waiting for their
    /// replies while the template reconnects. Any number of templates and application instances can
    /// share the queue.
    ///
    /// Some brokers, such as Kafka and NATS, cannot filter a queue. On these brokers, the replies
    /// go to the topic of the same name instead. Each template reads all replies from the topic,
    /// and keeps only the replies to its own requests. With a topic, pending requests fail if the
    /// connection fails.
    pub fn reply_destination(mut self, destination: impl Into<DestinationRef>) -> Self {
        self.reply_destination = Some(destination.into());
        self
    }

    /// Sets the JMS `noLocal` flag. If `true`, the template does not receive topic messages that
    /// were published on its own connection. Default: `false`.
    pub fn no_local(mut self, no_local: bool) -> Self {
        self.settings.no_local = no_local;
        self
    }

    /// Sets the message converter. Default: [`JsonConverter`].
    pub fn message_converter(mut self, converter: Arc<dyn MessageConverter>) -> Self {
        self.settings.converter = converter;
        self
    }

    /// Sets the resolver for destination names. Default: [`DynamicDestinationResolver`].
    pub fn destination_resolver(mut self, resolver: Arc<dyn DestinationResolver>) -> Self {
        self.settings.resolver = resolver;
        self
    }

    /// Sets the default delivery mode, priority, time to live and send timeout.
    pub fn send_options(mut self, options: SendOptions) -> Self {
        self.settings.send_options = options;
        self
    }

    /// Sets whether each call runs in its own local transaction. Default: `false`.
    ///
    /// The transaction commits if the call succeeds, and rolls back if the call fails. This setting
    /// does not affect calls that join a listener's transaction.
    ///
    /// Use this with [`JmsTemplate::execute`] to send several messages atomically.
    pub fn transacted(mut self, transacted: bool) -> Self {
        self.transacted = transacted;
        self
    }

    /// Sets the size of the session pool. Minimum: 1. Default: 128.
    ///
    /// The size limits both the number of concurrent sends and the number of idle sessions. When
    /// the pool is exhausted, sends wait for a free session.
    pub fn session_pool_size(mut self, session_pool_size: usize) -> Self {
        self.session_pool_size = session_pool_size.max(1);
        self
    }

    /// Builds the template, which connects on first use.
    ///
    /// # Errors
    /// Returns [`TemplateError::Destination`] if the default or reply destination cannot be
    /// resolved.
    pub fn build(self) -> Result<JmsTemplate, TemplateError> {
        let mut settings = self.settings;
        settings.default_destination = self
            .default_destination
            .map(|target| settings.resolve(&target))
            .transpose()?;
        let sessions = SessionPool::new(self.factory, self.transacted, self.session_pool_size);
        let reply_queue = self
            .reply_destination
            .map(|target| settings.resolve(&target))
            .transpose()?;
        Ok(JmsTemplate::new(sessions, settings, reply_queue))
    }
}

/// The methods of [`JmsTemplateBuilder`] that only Corriere's own crates call.
#[ext(JmsTemplateBuilderInternals)]
pub impl JmsTemplateBuilder {
    /// Sets the application's send middleware.
    fn send_chain(mut self, chain: SendChain) -> Self {
        self.settings.send_chain = chain;
        self
    }
}
