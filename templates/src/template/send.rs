//! A builder that sets headers, properties and delivery options for a single message.

use std::fmt;
use std::marker::PhantomData;
use std::sync::Arc;
use std::time::Duration;

use corriere_core::client::set_send_headers;
use corriere_core::id::ConnectionId;
use corriere_core::message::{DUPLICATE_ID, GROUP_ID, GROUP_SEQUENCE, REPLACE_KEY, group_of_key};
use corriere_core::{
    Body, Clock, DeliveryMode, Destination, JmsError, Message, MessageId, Priority, Schedule, SendOptions,
    Session, Value,
};
use serde::Serialize;
use tracing::Span;

use super::JmsTemplate;
use super::destination::DestinationRef;
use super::error::TemplateError;
use super::session_pool::Purpose;
use super::typed::Carries;
use crate::converter::{ConversionError, MessageConverter};
use crate::telemetry::SendObservation;

type PostProcessor<'a> = Box<dyn FnMut(Message) -> Result<Message, TemplateError> + Send + 'a>;

/// A message that has passed the send middleware.
pub(super) struct Prepared {
    /// On the heap, because each nested future would otherwise store a copy of it.
    pub(super) message: Arc<Message>,
    span: Span,
}

/// A builder for one send, created by [`JmsTemplate::to`] or [`JmsTemplate::send_builder`].
///
/// ```
/// use std::time::Duration;
///
/// use corriere::prelude::*;
///
/// #[corriere::main]
/// async fn main() -> Result<(), Error> {
///     let app = Application::builder().start().await?;
///     let template = app.template()?;
///
///     template
///         .to("orders")
///         .priority(7)
///         .time_to_live(Duration::from_secs(5))
///         .property("region", "north")
///         .convert_and_send("an order")
///         .await?;
///     Ok(())
/// }
/// ```
///
/// Invalid settings, such as a priority of 10, cause an error when the message is sent.
///
/// The type parameter `D` is the destination's type. A typed destination such as `Queue<T>` [restricts the
/// payload type](Carries) at compile time.
#[must_use = "nothing is sent until one of the `send` methods is awaited"]
pub struct SendBuilder<'a, D = DestinationRef> {
    pub(super) template: &'a JmsTemplate,
    target: Option<DestinationRef>,
    options: SendOptions,
    priority: Option<u8>,
    properties: Vec<(&'a str, Value)>,
    schedule: Option<Box<Schedule>>,
    routing_key: Option<Box<str>>,
    correlation_id: Option<Arc<str>>,
    message_type: Option<Arc<str>>,
    pub(super) reply_to: Option<DestinationRef>,
    post_processor: Option<PostProcessor<'a>>,
    destination_type: PhantomData<fn() -> D>,
}

impl<'a, D> SendBuilder<'a, D> {
    pub(super) fn new(template: &'a JmsTemplate, target: Option<DestinationRef>) -> Self {
        Self {
            template,
            target,
            options: template.settings.send_options.clone(),
            priority: None,
            properties: Vec::new(),
            schedule: None,
            routing_key: None,
            correlation_id: None,
            message_type: None,
            reply_to: None,
            post_processor: None,
            destination_type: PhantomData,
        }
    }

    /// Overrides this builder's send options with the fields that are set in `options`.
    pub fn options(mut self, options: &SendOptions) -> Self {
        if options.priority.is_some() {
            self.priority = None;
        }
        self.options = options.or(&self.options);
        self
    }

    /// Sets whether the message survives a broker restart.
    pub fn delivery_mode(mut self, mode: DeliveryMode) -> Self {
        self.options.delivery_mode = Some(mode);
        self
    }

    /// Sets the priority, from 0 (lowest) to 9 (highest).
    pub fn priority(mut self, level: u8) -> Self {
        self.priority = Some(level);
        self
    }

    /// Sets the time until the message expires. Zero means no expiry.
    pub fn time_to_live(mut self, time_to_live: Duration) -> Self {
        self.options.time_to_live = Some(time_to_live);
        self
    }

    /// Sets how long the send may block while the broker is at its memory limit.
    pub fn timeout(mut self, timeout: Duration) -> Self {
        self.options.timeout = Some(timeout);
        self
    }

    /// Sets a property of the message. On Corriere and ActiveMQ, the name must be a JMS identifier. On the other brokers,
    /// it can be any header's name, such as `X-Request-ID`, and the value can be bytes.
    pub fn property(mut self, name: &'a str, value: impl Into<Value>) -> Self {
        self.properties.push((name, value.into()));
        self
    }

    /// Sets the message group (`JMSXGroupID`). A queue delivers each group to one consumer at a time, in order.
    pub fn group(self, id: impl AsRef<str>) -> Self {
        self.property(GROUP_ID, id.as_ref())
    }

    /// Sets the key of a Kafka record, which can be any bytes. It is the message's [group](Self::group) on every broker.
    pub fn key(self, key: impl AsRef<[u8]>) -> Self {
        self.group(group_of_key(key.as_ref()))
    }

    /// Marks the message as the last of its [group](Self::group). Once the message is acknowledged, the
    /// broker unassigns the group from its consumer.
    pub fn close_group(self) -> Self {
        self.property(GROUP_SEQUENCE, -1)
    }

    /// Makes the broker deliver the message after `delay`. This is short for [`Schedule::after`].
    pub fn delay(self, delay: Duration) -> Self {
        self.schedule(Schedule::after(delay))
    }

    /// Makes the broker deliver the message according to `schedule`, which overrides the template's delivery
    /// delay. An invalid schedule fails the send. To stop the deliveries, see
    /// [`JmsTemplate::cancel_scheduled`].
    pub fn schedule(mut self, schedule: Schedule) -> Self {
        self.schedule = Some(Box::new(schedule));
        self.options.delivery_delay = Some(Duration::ZERO);
        self.options.synchronous = Some(true);
        self
    }

    /// Sets an id of 1 to 512 bytes that makes the send safe to repeat. If the destination has recently received
    /// the same id, the send succeeds but the broker drops the message. Brokers other than Corriere, PostgreSQL and
    /// NATS treat the id as an ordinary property.
    pub fn duplicate_id(self, id: impl AsRef<str>) -> Self {
        self.property(DUPLICATE_ID, id.as_ref())
    }

    /// Makes the message replace the one with the same `key` that still waits in the queue, whether either is delayed or
    /// not. A message that a consumer already has is not replaced. With a [delay](Self::delay), this debounces a job.
    ///
    /// The send fails unless the key has 1 to 512 bytes, the destination is an ordinary queue, and the broker is Corriere
    /// or PostgreSQL.
    pub fn replace_key(self, key: impl AsRef<str>) -> Self {
        self.property(REPLACE_KEY, key.as_ref())
    }

    /// Replaces the routing key of a RabbitMQ exchange, which is a topic named `EXCHANGE/KEY` or `EXCHANGE/`. The send
    /// fails for any other destination, or unless the key would be valid in a topic's name.
    pub fn routing_key(mut self, key: impl AsRef<str>) -> Self {
        self.routing_key = Some(key.as_ref().into());
        self
    }

    /// Sets the correlation id.
    pub fn correlation_id(mut self, id: impl AsRef<str>) -> Self {
        self.correlation_id = Some(id.as_ref().into());
        self
    }

    /// Sets the `JMSType` header.
    pub fn message_type(mut self, message_type: impl AsRef<str>) -> Self {
        self.message_type = Some(message_type.as_ref().into());
        self
    }

    /// Sets the destination for replies (`JMSReplyTo`).
    pub fn reply_to(mut self, destination: impl Into<DestinationRef>) -> Self {
        self.reply_to = Some(destination.into());
        self
    }

    /// Sets a callback that can modify or replace the message just before it is sent. It runs after
    /// conversion and after the builder's properties are applied, and before any send middleware.
    pub fn post_process(
        mut self,
        process: impl FnMut(Message) -> Result<Message, TemplateError> + Send + 'a,
    ) -> Self {
        self.post_processor = Some(Box::new(process));
        self
    }

    /// Sends a copy of `message` and returns the assigned message id.
    ///
    /// # Errors
    /// See [`JmsTemplate::send`]. Also fails if the destination cannot be resolved.
    pub async fn send(mut self, message: &Message) -> Result<MessageId, TemplateError> {
        self.send_owned(Arc::new(message.clone())).await
    }

    /// Converts `value` with the template's converter and sends it.
    ///
    /// # Errors
    /// See [`JmsTemplate::convert_and_send`].
    pub async fn convert_and_send<T: Serialize + ?Sized>(
        mut self,
        value: &T,
    ) -> Result<MessageId, TemplateError>
    where
        D: Carries<T>,
    {
        let message = Arc::new(self.template.settings.converter.encode(value)?);
        self.send_owned(message).await
    }

    /// Builds a message with `create` and sends it. Like Spring's `MessageCreator`, `create` receives the
    /// session that will send the message.
    ///
    /// # Errors
    /// See [`JmsTemplate::send`]. Also returns any error from `create`.
    pub async fn send_with<F, R>(mut self, create: F) -> Result<MessageId, TemplateError>
    where
        F: FnOnce(Session) -> R,
        R: Future<Output = Result<Message, TemplateError>>,
    {
        let (destination, options) = self.resolve()?;
        let mut lease = self.template.sessions.lease(Purpose::Callback, self.template.propagation).await?;
        let outcome = async {
            let message = create(lease.lend()).await?;
            let message = self.prepare(&destination, Arc::new(message))?;
            Ok(transmit(lease.session(), &destination, message, &options).await?)
        }
        .await;
        lease.settle(outcome).await
    }

    /// Returns the template that will send the message.
    #[doc(hidden)]
    #[must_use]
    pub fn template(&self) -> &'a JmsTemplate {
        self.template
    }

    /// Builds the complete message, including its id and trace context, without sending it. The caller stores
    /// the message in an outbox.
    #[doc(hidden)]
    pub fn stage(
        mut self,
        create: impl FnOnce(&(dyn MessageConverter + 'static)) -> Result<Message, ConversionError>,
    ) -> Result<(MessageId, Message), TemplateError> {
        let (destination, options) = self.resolve()?;
        let message = create(&*self.template.settings.converter)?;
        let Prepared { message, span } = self.prepare(&destination, Arc::new(message))?;
        let mut message = Arc::unwrap_or_clone(message);
        let id = MessageId::new(ConnectionId::unique().as_str().into(), 1);
        set_send_headers(&mut message, &destination, &id, &options, Clock::system().now());
        SendObservation::start(span, &destination, &message).finish(&Ok(id.clone()));
        Ok((id, message))
    }

    pub(super) async fn send_owned(&mut self, message: Arc<Message>) -> Result<MessageId, TemplateError> {
        let (destination, options) = self.resolve()?;
        let message = self.prepare(&destination, message)?;
        let lease = self.template.sessions.lease(Purpose::Send, self.template.propagation).await?;
        let outcome = transmit(lease.session(), &destination, message, &options).await;
        lease.settle(outcome.map_err(Into::into)).await
    }

    /// Returns the destination and the validated send options.
    pub(super) fn resolve(&self) -> Result<(Destination, SendOptions), TemplateError> {
        let mut destination = self.template.settings.destination(self.target.as_ref(), "send to")?;
        if let Some(key) = &self.routing_key {
            destination = destination.with_routing_key(key).map_err(JmsError::from)?;
        }
        let mut options = self.options.clone();
        if let Some(level) = self.priority {
            options.priority = Some(Priority::new(level)?);
        }
        Ok((destination, options))
    }

    /// Applies the builder's properties, headers and post-processor to `message`, and then the send middleware.
    pub(super) fn prepare(
        &mut self,
        destination: &Destination,
        mut shared: Arc<Message>,
    ) -> Result<Prepared, TemplateError> {
        let message = Arc::make_mut(&mut shared);
        for (name, value) in &self.properties {
            if let Err(error) = message.set_property(name, value.clone()) {
                if self.template.connection_factory().restricts_property_names() {
                    return Err(error.into());
                }
                message.set_header(name, value.clone())?;
            }
        }
        if let Some(schedule) = &self.schedule {
            schedule.apply_to(message);
        }
        if let Some(id) = &self.correlation_id {
            message.headers_mut().correlation_id = Some(Arc::clone(id));
        }
        if let Some(message_type) = &self.message_type {
            message.headers_mut().message_type = Some(Arc::clone(message_type));
        }
        if let Some(target) = &self.reply_to {
            message.headers_mut().reply_to = Some(self.template.settings.resolve(target)?);
        }
        if let Some(process) = &mut self.post_processor {
            *message = process(std::mem::replace(message, Message::new(Body::Empty)))?;
        }
        let span = self.template.settings.send_chain.run(destination, message)?;
        Ok(Prepared { message: shared, span })
    }
}

impl<D> fmt::Debug for SendBuilder<'_, D> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SendBuilder")
            .field("target", &self.target)
            .field("options", &self.options)
            .field("priority", &self.priority)
            .field("properties", &self.properties)
            .field("correlation_id", &self.correlation_id)
            .field("reply_to", &self.reply_to)
            .finish_non_exhaustive()
    }
}

/// Sends a fully prepared message through the session. All template sends go through this function.
///
/// This function must submit the message on its first poll, because batch sends and asynchronous sends rely
/// on that to preserve message order.
pub(super) async fn transmit(
    session: &Session,
    destination: &Destination,
    prepared: Prepared,
    options: &SendOptions,
) -> Result<MessageId, JmsError> {
    let Prepared { message, span } = prepared;
    let observation = SendObservation::start(span, destination, &message);
    let result = session.send_owned(destination, message, options).await;
    observation.finish(&result);
    result
}
