//! The [`JmsTemplate`] API.

pub(crate) mod destination;
mod error;
mod execution;
mod pipelining;
mod receive;
mod replies;
pub(crate) mod request;
pub(crate) mod scheduled;
pub(crate) mod send;
mod send_settings;
mod session_pool;
pub(crate) mod settings;
mod typed;
mod waiters;

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use corriere_core::{
    ConnectionFactory, Destination, Message, MessageId, Producer, QueueBrowser, Session,
};
use easy_ext::ext;
use serde::Serialize;
use serde::de::DeserializeOwned;

pub use self::destination::{DestinationRef, DestinationResolver, DynamicDestinationResolver};
pub use self::error::TemplateError;
pub use self::pipelining::SendCompletion;
pub use self::receive::ReceiveBuilder;
use self::replies::ReplyRouter;
pub use self::scheduled::ScheduledMessage;
pub use self::send::SendBuilder;
pub use self::send_settings::SendSettings;
use self::session_pool::{Purpose, SessionPool, Settlement};
use self::settings::Settings;
pub use self::settings::{JmsTemplateBuilder, ReceiveTimeout};
pub use self::typed::{Carries, Queue, RepliesWith, Topic};
use crate::converter::MessageConverter;

/// Sends and receives messages, managing the connection, sessions, conversion and transactions.
///
/// A template is the application's client for a broker. The name comes from Spring, and has nothing
/// to do with rendering text. Get a template from `Application::template`, or add a
/// `Bean<JmsTemplate>` argument to a listener.
///
/// A template is cheap to clone. All clones share one connection, which is opened on first use and
/// reopened if it is lost. They also share a pool of [sessions](Session) on that connection. Each
/// concurrent call uses its own session.
///
/// Methods with `convert` in their name take or return your own types, which are encoded as JSON by
/// default. The other methods work with a [`Message`]. To set options such as a priority or a
/// selector (a message filter), start a builder with [`to`](Self::to) or [`from`](Self::from).
///
/// A template has the following defaults, which you can change in the configuration's
/// `[templates.NAME]` table:
///
/// - A message is persistent, has priority 4 and never expires.
/// - A receive waits until there is a message (`receive_timeout`).
/// - A request waits 30 s for its reply (`reply_timeout`).
///
/// ```
/// use corriere::prelude::*;
///
/// #[corriere::main]
/// async fn main() -> Result<(), Error> {
///     let app = Application::without_config().start().await?;
///     let template = app.template()?;
///
///     template.convert_and_send_to("orders", "tea").await?;
///     template
///         .to("orders")
///         .property("region", "eu")
///         .convert_and_send("coffee")
///         .await?;
///
///     let european = template
///         .from("orders")
///         .selector("region = 'eu'")
///         .receive_and_convert::<String>()
///         .await?;
///     assert_eq!(european.as_deref(), Some("coffee"));
///
///     let next: Option<String> = template.receive_and_convert_from("orders").await?;
///     assert_eq!(next.as_deref(), Some("tea"));
///     Ok(())
/// }
/// ```
///
/// # Transactions
///
/// When a transacted listener uses a template, the template **joins** the listener's transaction.
/// The template's sends and receives then commit or roll back with that transaction. To opt out,
/// use [`JmsTemplate::detached`].
///
/// The template and the listener must use the same connection factory. A template with a different
/// factory does not join the transaction, and reports the mismatch in the log once.
///
/// The transaction belongs to one call of the middleware and the handler. In an `on_success` action
/// or an error handler, a template therefore behaves like a detached one.
///
/// A task that a listener spawns joins the transaction if the task runs in the handler's
/// `corriere::listener::CallContext`. A template that was injected into a transacted listener
/// logs a warning if it is used outside the transaction.
///
/// Calls that do not join a transaction are independent of each other. If the template is
/// [transacted](JmsTemplateBuilder::transacted), each of these calls runs in its own transaction.
/// A single receive needs no transaction, and is acknowledged as on any other template.
#[derive(Clone, Debug)]
pub struct JmsTemplate {
    sessions: Arc<SessionPool>,
    replies: Arc<ReplyRouter>,
    settings: Arc<Settings>,
    propagation: Propagation,
}

/// Whether a template joins the caller's transaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Propagation {
    /// The template joins the caller's transaction, if one is active.
    Join,
    /// Joins the caller's transaction. Logs a warning if the caller has no transaction.
    JoinOrWarn,
    /// The template joins only the transaction of its own `execute`. The number identifies the
    /// template and its clones.
    Detached(u64),
}

impl Propagation {
    fn detached() -> Self {
        static NEXT: AtomicU64 = AtomicU64::new(0);
        Self::Detached(NEXT.fetch_add(1, Ordering::Relaxed))
    }

    fn is_detached(self) -> bool {
        matches!(self, Self::Detached(_))
    }
}

impl JmsTemplate {
    /// Returns a builder for a template that connects through `factory`.
    pub fn builder(factory: ConnectionFactory) -> JmsTemplateBuilder {
        JmsTemplateBuilder::new(factory)
    }

    fn new(
        sessions: Arc<SessionPool>,
        settings: Settings,
        reply_queue: Option<Destination>,
    ) -> Self {
        let replies = Arc::new(ReplyRouter::new(Arc::clone(&sessions), reply_queue));
        Self {
            sessions,
            replies,
            settings: Arc::new(settings),
            propagation: Propagation::Join,
        }
    }

    /// Returns a clone that never joins the caller's transaction, so its sends survive a rollback.
    ///
    /// The clone's own [`execute`](Self::execute) still covers the calls that its callback makes on
    /// that same clone.
    #[must_use]
    pub fn detached(&self) -> Self {
        Self {
            propagation: Propagation::detached(),
            ..self.clone()
        }
    }

    /// Returns a clone with a different receive timeout.
    #[must_use]
    pub fn with_receive_timeout(&self, timeout: impl Into<ReceiveTimeout>) -> Self {
        self.with_settings(|settings| settings.receive_timeout = timeout.into())
    }

    /// Returns a clone with a different [reply timeout](JmsTemplateBuilder::reply_timeout).
    #[must_use]
    pub fn with_reply_timeout(&self, timeout: Duration) -> Self {
        self.with_settings(|settings| settings.reply_timeout = timeout)
    }

    /// Returns a clone with a different message converter.
    #[must_use]
    pub fn with_message_converter(&self, converter: Arc<dyn MessageConverter>) -> Self {
        self.with_settings(|settings| settings.converter = converter)
    }

    fn with_settings(&self, change: impl FnOnce(&mut Settings)) -> Self {
        let mut settings = (*self.settings).clone();
        change(&mut settings);
        Self {
            settings: Arc::new(settings),
            ..self.clone()
        }
    }

    /// Returns the connection factory.
    #[must_use]
    pub fn connection_factory(&self) -> &ConnectionFactory {
        self.sessions.factory()
    }

    /// Returns the destination used by calls that do not specify one.
    #[must_use]
    pub fn default_destination(&self) -> Option<&Destination> {
        self.settings.default_destination.as_ref()
    }

    /// Returns the receive timeout.
    #[must_use]
    pub fn receive_timeout(&self) -> ReceiveTimeout {
        self.settings.receive_timeout
    }

    /// Returns the message converter.
    #[must_use]
    pub fn message_converter(&self) -> &Arc<dyn MessageConverter> {
        &self.settings.converter
    }

    /// Returns a builder for sending a message to `destination`. [`SendBuilder`] has an example.
    pub fn to<D: Into<DestinationRef>>(&self, destination: D) -> SendBuilder<'_, D> {
        SendBuilder::new(self, Some(destination.into()))
    }

    /// Returns a builder for receiving from `destination` or browsing it. [`ReceiveBuilder`] has an
    /// example.
    pub fn from<D: Into<DestinationRef>>(&self, destination: D) -> ReceiveBuilder<'_, D> {
        ReceiveBuilder::new(self, Some(destination.into()))
    }

    /// Sends a copy of `message` to the default destination and returns the assigned message id.
    ///
    /// If the message is persistent and is sent outside a transaction, the call waits until the
    /// broker has stored the message.
    ///
    /// If the future is dropped, the message may or may not be sent. If the template has joined a
    /// transaction, dropping the future therefore marks the transaction as rollback-only, so that
    /// it can no longer commit.
    ///
    /// ```
    /// use corriere::prelude::*;
    ///
    /// #[corriere::main]
    /// async fn main() -> Result<(), Error> {
    ///     let builder = Application::without_config()
    ///         .set("templates.jms_template.default_destination", "orders");
    ///     let app = builder.start().await?;
    ///     let template = app.template()?;
    ///
    ///     let id = template.send(&Message::from_text("tea")).await?;
    ///     println!("the broker stored {id}");
    ///     Ok(())
    /// }
    /// ```
    ///
    /// # Errors
    /// Fails if there is no default destination, or if the broker is unreachable or rejects the
    /// message.
    pub async fn send(&self, message: &Message) -> Result<MessageId, TemplateError> {
        self.send_builder().send(message).await
    }

    /// Converts `value` to a message and sends it to the default destination.
    ///
    /// ```
    /// // Needs the crate `serde` with `derive`.
    /// use corriere::prelude::*;
    ///
    /// #[derive(Serialize)]
    /// struct Order {
    ///     id: u64,
    /// }
    ///
    /// #[corriere::main]
    /// async fn main() -> Result<(), Error> {
    ///     let builder = Application::without_config()
    ///         .set("templates.jms_template.default_destination", "orders");
    ///     let app = builder.start().await?;
    ///     let template = app.template()?;
    ///
    ///     template.convert_and_send(&Order { id: 7 }).await?;
    ///     Ok(())
    /// }
    /// ```
    ///
    /// # Errors
    /// See [`JmsTemplate::send`]. Also fails if the value cannot be converted.
    pub async fn convert_and_send<T: Serialize + ?Sized>(
        &self,
        value: &T,
    ) -> Result<MessageId, TemplateError> {
        self.send_builder().convert_and_send(value).await
    }

    /// Converts `value` to a message and sends it to `destination`.
    ///
    /// ```
    /// use corriere::prelude::*;
    ///
    /// #[corriere::main]
    /// async fn main() -> Result<(), Error> {
    ///     let app = Application::without_config().start().await?;
    ///     let template = app.template()?;
    ///
    ///     template.convert_and_send_to("orders", &7).await?;
    ///     template
    ///         .convert_and_send_to("topic://prices", &[1.5, 2.0])
    ///         .await?;
    ///     Ok(())
    /// }
    /// ```
    ///
    /// # Errors
    /// See [`JmsTemplate::convert_and_send`]. Also fails if the destination cannot be resolved.
    pub async fn convert_and_send_to<T: Serialize + ?Sized>(
        &self,
        destination: impl Carries<T>,
        value: &T,
    ) -> Result<MessageId, TemplateError> {
        self.to(destination).convert_and_send(value).await
    }

    /// Closes the template's connection.
    ///
    /// The call first waits until the broker has accepted all pending asynchronous sends. Dropping
    /// the future does not discard the pending sends.
    ///
    /// Clones share the connection, so any calls that are in progress on a clone fail. The template
    /// remains usable: the next call opens a new connection. An application closes its templates
    /// automatically when it stops.
    ///
    /// # Errors
    /// Fails if the broker rejects the close request.
    ///
    /// This method does not return the errors of pending sends. A failed send reports its error
    /// through its `SendCompletion`. A send without a `SendCompletion` reports its error to the
    /// [exception listener](corriere_core::ConnectionFactory::set_exception_listener).
    pub async fn close(&self) -> Result<(), TemplateError> {
        self.replies.close();
        Ok(self.sessions.close().await?)
    }

    /// Receives a message from the default destination. Returns `None` if the receive timeout
    /// elapses.
    ///
    /// This call acknowledges the message, so that the broker does not deliver it again. If the
    /// template has joined a transaction, the message is instead acknowledged when the transaction
    /// commits.
    ///
    /// The template never prefetches messages. On a topic, it sees only the messages that are
    /// published during the call.
    ///
    /// This method is cancel safe.
    ///
    /// ```
    /// use corriere::prelude::*;
    ///
    /// #[corriere::main]
    /// async fn main() -> Result<(), Error> {
    ///     let builder = Application::without_config()
    ///         .set("templates.jms_template.default_destination", "orders");
    ///     let app = builder.start().await?;
    ///     let template = app.template()?;
    ///
    ///     let message = template
    ///         .with_receive_timeout(ReceiveTimeout::NoWait)
    ///         .receive()
    ///         .await?;
    ///     assert!(message.is_none());
    ///     Ok(())
    /// }
    /// ```
    ///
    /// # Errors
    /// Fails if there is no default destination, or if the broker is unreachable or rejects the
    /// request.
    pub async fn receive(&self) -> Result<Option<Message>, TemplateError> {
        self.receive_builder().receive().await
    }

    /// Receives a message like [`JmsTemplate::receive`] and converts it to `T`.
    ///
    /// The message is acknowledged only if the conversion succeeds. Otherwise the message returns
    /// to its queue. Once it exceeds the redelivery limit, it moves to the dead-letter queue.
    /// Unless the template is transacted, the first conversion failure does not increment the
    /// message's delivery count. If the template has joined a transaction, that transaction can no
    /// longer commit. To skip such messages instead, use [`JmsTemplate::receive`].
    ///
    /// ```
    /// use corriere::prelude::*;
    ///
    /// #[corriere::main]
    /// async fn main() -> Result<(), Error> {
    ///     let builder = Application::without_config()
    ///         .set("templates.jms_template.default_destination", "orders");
    ///     let app = builder.start().await?;
    ///     let template = app.template()?;
    ///
    ///     template.convert_and_send(&7).await?;
    ///     let id: Option<u64> = template.receive_and_convert().await?;
    ///     assert_eq!(id, Some(7));
    ///     Ok(())
    /// }
    /// ```
    ///
    /// # Errors
    /// See [`JmsTemplate::receive`]. Also fails if the message cannot be converted.
    pub async fn receive_and_convert<T: DeserializeOwned>(
        &self,
    ) -> Result<Option<T>, TemplateError> {
        self.receive_builder().receive_and_convert().await
    }

    /// Receives a message from `destination` and converts it to `T`.
    ///
    /// ```
    /// use corriere::prelude::*;
    ///
    /// #[corriere::main]
    /// async fn main() -> Result<(), Error> {
    ///     let app = Application::without_config().start().await?;
    ///     let template = app.template()?;
    ///
    ///     template.convert_and_send_to("orders", &7).await?;
    ///     let id: Option<u64> = template.receive_and_convert_from("orders").await?;
    ///     assert_eq!(id, Some(7));
    ///     Ok(())
    /// }
    /// ```
    ///
    /// # Errors
    /// See [`JmsTemplate::receive_and_convert`]. Also fails if the destination cannot be resolved.
    pub async fn receive_and_convert_from<T: DeserializeOwned>(
        &self,
        destination: impl Carries<T>,
    ) -> Result<Option<T>, TemplateError> {
        self.from(destination).receive_and_convert().await
    }

    /// Returns a browser that reads the messages in `queue` without consuming them.
    ///
    /// The browser has its own session, which closes when the browser is dropped. This method is
    /// cancel safe.
    ///
    /// ```
    /// use corriere::prelude::*;
    ///
    /// #[corriere::main]
    /// async fn main() -> Result<(), Error> {
    ///     let app = Application::without_config().start().await?;
    ///     let template = app.template()?;
    ///
    ///     template.convert_and_send_to("orders", &7).await?;
    ///
    ///     let mut browser = template.browse("orders").await?;
    ///     while let Some(message) = browser.next().await? {
    ///         println!("{:?}", message.body());
    ///     }
    ///     Ok(())
    /// }
    /// ```
    ///
    /// # Errors
    /// Fails if `queue` cannot be resolved or is a topic, or if the broker is unreachable.
    pub async fn browse(
        &self,
        queue: impl Into<DestinationRef>,
    ) -> Result<QueueBrowser, TemplateError> {
        self.from(queue).browse().await
    }

    /// Calls `work` with a session and a producer for `destination`, like Spring's
    /// `ProducerCallback`.
    ///
    /// The producer uses the template's send options. Transactions work as in
    /// [`JmsTemplate::execute`].
    ///
    /// # Errors
    /// See [`JmsTemplate::execute`]. Also fails if the destination cannot be resolved.
    pub async fn execute_with_producer<F, R, T>(
        &self,
        destination: impl Into<DestinationRef>,
        work: F,
    ) -> Result<T, TemplateError>
    where
        F: FnOnce(Session, Producer) -> R,
        R: Future<Output = Result<T, TemplateError>>,
    {
        let destination = self.settings.resolve(&destination.into())?;

        self.execute(|session| async move {
            let producer = session.create_producer(Some(&destination)).await?;
            work(
                session,
                producer.with_options(self.settings.send_options.clone()),
            )
            .await
        })
        .await
    }

    /// Calls `work` with a session, like Spring's `SessionCallback`.
    ///
    /// If the template joins the caller's transaction, `work` gets the caller's session. Otherwise
    /// `work` gets a dedicated session, which is closed after the call.
    ///
    /// A [transacted](JmsTemplateBuilder::transacted) template commits the dedicated session if
    /// `work` returns `Ok`. It rolls back if `work` fails or the future is dropped. The template
    /// calls inside `work` join that transaction if they use the same connection factory. There are
    /// two exceptions. A [detached](Self::detached) template joins only its own `execute`. Inside a
    /// handler with a transaction, the other templates join the handler's transaction instead. If
    /// calls of `execute` are nested, a template joins the innermost call that it can join.
    ///
    /// If a transacted template has joined a transaction and `work` fails or is dropped, that whole
    /// transaction can no longer commit.
    ///
    /// ```
    /// use corriere::core::{Destination, SendOptions};
    /// use corriere::prelude::*;
    ///
    /// #[corriere::main]
    /// async fn main() -> Result<(), Error> {
    ///     let app = Application::without_config().start().await?;
    ///     let template = app.template()?;
    ///
    ///     let orders = Destination::queue("orders")?;
    ///     template
    ///         .execute(|session| async move {
    ///             session
    ///                 .send(&orders, &Message::from_text("tea"), &SendOptions::default())
    ///                 .await?;
    ///             Ok(())
    ///         })
    ///         .await?;
    ///     Ok(())
    /// }
    /// ```
    ///
    /// # Errors
    /// Returns any error from `work`, or [`TemplateError::Client`] if opening the session or
    /// committing fails.
    pub async fn execute<F, R, T>(&self, work: F) -> Result<T, TemplateError>
    where
        F: FnOnce(Session) -> R,
        R: Future<Output = Result<T, TemplateError>>,
    {
        let mut borrowed = self
            .sessions
            .borrow_session(Purpose::Callback, self.propagation)
            .await?;
        let session = borrowed.lend();
        if borrowed.settlement() == Settlement::Transacted {
            // The commit must not overtake the outputs of a listener's earlier messages.
            Session::wait_for_earlier_messages().await?;
        }

        let outcome = if self.sessions.is_transacted() {
            execution::run(session, self.propagation, work).await
        } else {
            work(session).await
        };
        borrowed.settle(outcome).await
    }

    /// Returns a builder for sending a message to the default destination.
    pub fn send_builder(&self) -> SendBuilder<'_> {
        SendBuilder::new(self, None)
    }

    /// Returns a builder for receiving from the default destination or browsing it.
    pub fn receive_builder(&self) -> ReceiveBuilder<'_> {
        ReceiveBuilder::new(self, None)
    }
}

/// The methods of [`JmsTemplate`] that only Corriere's own crates call.
#[ext(JmsTemplateInternals)]
pub impl JmsTemplate {
    /// Returns a clone for injection into a transacted listener. The clone logs a warning the first
    /// time it is used outside a transaction, for example in a task spawned without the handler's
    /// `CallContext`.
    fn for_transaction(&self) -> Self {
        match self.propagation {
            Propagation::Detached(_) => self.clone(),
            Propagation::Join | Propagation::JoinOrWarn => Self {
                propagation: Propagation::JoinOrWarn,
                ..self.clone()
            },
        }
    }

    /// Returns the send middleware.
    fn send_chain(&self) -> &crate::send_middleware::SendChain {
        &self.settings.send_chain
    }
}
