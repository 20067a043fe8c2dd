//! Message producers, which send to a queue or topic.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use super::Session;
use crate::client::confirm_close;
use crate::client::producer_window::ProducerWindow;
use crate::destination::Destination;
use crate::error::JmsError;
use crate::id::{MessageId, ProducerId};
use crate::identity;
use crate::internal::{MessageInternals, PropertiesInternals};
use crate::message::{DELIVERY_COUNT, DELIVERY_TIME, DeliveryMode, Message, Priority};
use crate::provider::{Command, ProviderError};
use crate::schedule::long;
use crate::setters::setters;
use crate::time::Timestamp;

/// Sends messages (JMS `MessageProducer`). Dropping a producer closes it without affecting earlier
/// sends.
///
/// ```
/// use corriere::core::{Destination, JmsError, Message, MessageId, Session};
///
/// async fn greet(session: &Session, queue: &Destination) -> Result<MessageId, JmsError> {
///     let producer = session.create_producer(Some(queue)).await?;
///     producer.send(&Message::from_text("hello")).await
/// }
/// ```
#[derive(Debug)]
pub struct Producer {
    session: Session,
    identity: Arc<ProducerIdentity>,
    destination: Option<Destination>,
    options: SendOptions,
    closed: AtomicBool,
}

/// Quality-of-service options for a send. A field that is `None` falls back to the producer's
/// options.
///
/// ```
/// use std::time::Duration;
///
/// use corriere::core::{DeliveryMode, SendOptions};
///
/// fn main() {
///     let options = SendOptions::default()
///         .with_delivery_mode(DeliveryMode::NonPersistent)
///         .with_time_to_live(Duration::from_secs(60));
///     assert_eq!(options.priority, None);
/// }
/// ```
#[derive(Clone, Debug, Default, PartialEq)]
#[non_exhaustive]
pub struct SendOptions {
    /// Whether the message survives a broker restart. Default: persistent.
    pub delivery_mode: Option<DeliveryMode>,
    /// Message priority. Default: 4.
    pub priority: Option<Priority>,
    /// Time until the message expires. Default: zero, which means no expiry.
    pub time_to_live: Option<Duration>,
    /// Minimum time between the send and the delivery (JMS delivery delay). The time to live
    /// includes the delay. Default: zero.
    pub delivery_delay: Option<Duration>,
    /// Maximum time that the send may block while the broker is at its memory limit. Default: the
    /// connection URL's `jms.sendTimeout` option.
    pub timeout: Option<Duration>,
    /// Whether a non-persistent send outside a transaction waits until the broker has accepted the
    /// message.
    ///
    /// Default: the connection URL's `jms.alwaysSyncSend` option.
    pub synchronous: Option<bool>,
}

impl SendOptions {
    setters! {
        with_delivery_mode(delivery_mode: impl Into<Option<DeliveryMode>>);
        with_priority(priority: impl Into<Option<Priority>>);
        with_time_to_live(time_to_live: impl Into<Option<Duration>>);
        with_delivery_delay(delivery_delay: impl Into<Option<Duration>>);
        with_timeout(timeout: impl Into<Option<Duration>>);
        with_synchronous(synchronous: impl Into<Option<bool>>);
    }

    /// Returns these options with unset fields taken from `defaults`.
    #[must_use]
    pub fn or(&self, defaults: &Self) -> Self {
        Self {
            delivery_mode: self.delivery_mode.or(defaults.delivery_mode),
            priority: self.priority.or(defaults.priority),
            time_to_live: self.time_to_live.or(defaults.time_to_live),
            delivery_delay: self.delivery_delay.or(defaults.delivery_delay),
            timeout: self.timeout.or(defaults.timeout),
            synchronous: self.synchronous.or(defaults.synchronous),
        }
    }
}

impl Producer {
    pub(super) fn new(
        session: Session,
        identity: Arc<ProducerIdentity>,
        destination: Option<Destination>,
    ) -> Self {
        Self {
            session,
            identity,
            destination,
            options: SendOptions::default(),
            closed: AtomicBool::new(false),
        }
    }

    /// Sets the default options for this producer's sends.
    #[must_use]
    pub fn with_options(mut self, options: SendOptions) -> Self {
        self.options = options;
        self
    }

    /// Returns the producer's destination, or `None` for an anonymous producer.
    #[must_use]
    pub fn destination(&self) -> Option<&Destination> {
        self.destination.as_ref()
    }

    /// Sends a copy of `message` to the producer's destination and returns the assigned message id.
    ///
    /// A persistent send outside a transaction waits until the broker has stored the message.
    ///
    /// A non-persistent send may return before a remote broker has accepted the message. If the
    /// broker later rejects the message, the
    /// [exception listener](crate::ConnectionFactory::set_exception_listener) receives the error.
    /// However, a non-persistent send waits for the broker in these cases:
    ///
    /// - The caller is a message handler.
    /// - The send has a timeout.
    /// - The destination is temporary.
    /// - The send would exceed `jms.producerWindowSize`.
    /// - `jms.alwaysSyncSend` is set.
    ///
    /// If the future is dropped after its first poll, the message may or may not be sent.
    ///
    /// A failed or cancelled send marks the current transaction as rollback-only, which means that
    /// it can no longer commit. However, a send to a deleted temporary destination fails without
    /// affecting the transaction.
    ///
    /// # Errors
    /// Fails if the producer is closed or has no destination, or if the broker rejects the message.
    /// Also fails if the send times out while blocked by producer flow control.
    pub async fn send(&self, message: &Message) -> Result<MessageId, JmsError> {
        self.send_with(None, message, &SendOptions::default()).await
    }

    /// Sends a message with per-send `options`, which override the producer's defaults.
    ///
    /// `destination` is required if the producer was created without a destination.
    ///
    /// # Errors
    /// See [`Producer::send`]. Also fails if the producer is bound to a different destination.
    pub async fn send_with(
        &self,
        destination: Option<&Destination>,
        message: &Message,
        options: &SendOptions,
    ) -> Result<MessageId, JmsError> {
        if self.closed.load(Ordering::Acquire) {
            return Err(JmsError::closed("send", "producer"));
        }
        self.session.inner().check_usable("send")?;

        let destination = match (&self.destination, destination) {
            (Some(bound), Some(requested)) if bound != requested => {
                return Err(JmsError::IllegalState {
                    operation: "send",
                    reason: format!(
                        "the producer is bound to {bound}; create one without a destination to send to \
                         {requested}"
                    ),
                });
            }
            (_, Some(destination)) | (Some(destination), None) => destination,
            (None, None) => {
                return Err(JmsError::Provider(ProviderError::InvalidDestination {
                    destination: "an unspecified destination".to_owned(),
                    reason: "a destination must be set on the producer or passed to the send"
                        .to_owned(),
                }));
            }
        };

        self.session
            .inner()
            .send(
                self.session.calling(),
                Some(&self.identity),
                destination,
                Arc::new(message.clone()),
                &options.or(&self.options),
            )
            .await
    }

    /// Closes the producer. Does nothing if it is already closed.
    ///
    /// # Errors
    /// Fails if the broker does not confirm the close.
    pub async fn close(&self) -> Result<(), JmsError> {
        if self.closed.swap(true, Ordering::AcqRel) {
            return Ok(());
        }
        let close = Command::CloseProducer {
            producer: self.identity.id,
        };
        confirm_close(self.session.inner().connection().submit(close)).await
    }
}

impl Drop for Producer {
    fn drop(&mut self) {
        if !*self.closed.get_mut() {
            let close = Command::CloseProducer {
                producer: self.identity.id,
            };
            drop(self.session.inner().connection().submit(close));
        }
    }
}

/// A producer's id, message id generator and flow control window.
#[derive(Debug)]
pub(super) struct ProducerIdentity {
    id: ProducerId,
    name: Arc<str>,
    sent: AtomicU64,
    pub(super) window: ProducerWindow,
}

impl ProducerIdentity {
    pub(super) fn new(id: ProducerId, name: Arc<str>) -> Self {
        Self {
            id,
            name,
            sent: AtomicU64::new(0),
            window: ProducerWindow::default(),
        }
    }

    pub(super) fn id(&self) -> ProducerId {
        self.id
    }

    pub(super) fn next_message_id(&self) -> MessageId {
        let sequence = self.sent.fetch_add(1, Ordering::Relaxed) + 1;
        MessageId {
            producer: Arc::clone(&self.name),
            sequence,
        }
    }
}

/// Sets the send-time headers of `message` (Jakarta Messaging 3.1, section 3.4.11).
pub fn set_send_headers(
    message: &mut Message,
    destination: &Destination,
    id: &MessageId,
    options: &SendOptions,
    now: Timestamp,
) {
    let (preserved_id, timestamp) = if message.take_returning() {
        (
            message.headers().jms_message_id().map(Into::into),
            message.headers().timestamp,
        )
    } else {
        message.clear_original();
        (None, now)
    };
    identity::renew_if_forwarded(message, destination);

    let headers = message.headers_mut();
    headers.destination = Some(destination.clone());
    headers.message_id = Some(id.clone());
    headers.preserved_id = preserved_id;
    headers.timestamp = timestamp;
    headers.delivery_mode = options.delivery_mode.unwrap_or_default();
    headers.priority = options.priority.unwrap_or_default();
    let time_to_live = options
        .time_to_live
        .filter(|time_to_live| !time_to_live.is_zero());
    headers.expiration = time_to_live.map(|time_to_live| now.saturating_add(time_to_live));
    headers.delivery_count = 0;

    // A resent dead letter is a new message and must not inherit the old delivery count.
    if message.properties().get(DELIVERY_COUNT).is_some() {
        message.properties_mut_unchecked().remove(DELIVERY_COUNT);
    }
    if let Some(delay) = options.delivery_delay.filter(|delay| !delay.is_zero()) {
        message
            .properties_mut_unchecked()
            .set_unchecked(DELIVERY_TIME, long(now.saturating_add(delay).0));
    }
}
