//! The template's send path, and the builder that sets the headers, properties and delivery options
//! of a message.
//!
//! A send converts the value to a message, applies the builder's settings and runs the send
//! middleware. It then borrows a session, which passes the message to the broker's provider.

use std::borrow::Cow;
use std::fmt;
use std::marker::PhantomData;
use std::sync::Arc;
use std::time::Duration;

use corriere_core::client::{prepare_message_key, set_send_headers};
use corriere_core::id::ConnectionId;
use corriere_core::internal::SessionInternals;
use corriere_core::{
    Body, Clock, Destination, JmsError, Message, MessageId, SendOptions, Session, identity,
};
use easy_ext::ext;
use serde::Serialize;
use tracing::Span;

use super::JmsTemplate;
use super::destination::DestinationRef;
use super::error::TemplateError;
use super::send_settings::SendSettings;
use super::session_pool::Purpose;
use super::typed::Carries;
use crate::converter::{ConversionError, MessageConverter};
use crate::telemetry::SendObservation;

type PostProcessor<'a> = Box<dyn FnMut(Message) -> Result<Message, TemplateError> + Send + 'a>;

/// A message that has passed the send middleware.
pub(super) struct Prepared {
    /// The message to send. It is kept on the heap, because each nested future would otherwise
    /// store a copy of it.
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
///     let app = Application::without_config().start().await?;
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
/// The type parameter `D` is the destination's type. A typed destination such as `Queue<T>`
/// [restricts the payload type](Carries) at compile time.
#[must_use = "nothing is sent until one of the `send` methods is awaited"]
pub struct SendBuilder<'a, D = DestinationRef> {
    pub(super) template: &'a JmsTemplate,
    target: Option<DestinationRef>,
    pub(super) settings: SendSettings<'a>,
    post_processor: Option<PostProcessor<'a>>,
    destination_type: PhantomData<fn() -> D>,
}

impl<'a, D> SendBuilder<'a, D> {
    pub(super) fn new(template: &'a JmsTemplate, target: Option<DestinationRef>) -> Self {
        Self {
            template,
            target,
            settings: SendSettings {
                options: template.settings.send_options.clone(),
                ..SendSettings::default()
            },
            post_processor: None,
            destination_type: PhantomData,
        }
    }

    crate::send_option_methods!('a);

    /// Overrides this builder's send options with the fields that are set in `options`.
    pub fn options(mut self, options: &SendOptions) -> Self {
        if options.priority.is_some() {
            self.settings.priority = None;
        }
        self.settings.options = options.or(&self.settings.options);
        self
    }

    /// Sets how long the send may block while the broker is at its memory limit.
    ///
    /// If all of the template's sessions are in use, the time spent waiting for a free session also
    /// counts towards this timeout.
    pub fn timeout(mut self, timeout: Duration) -> Self {
        self.settings.options.timeout = Some(timeout);
        self
    }

    /// Sets a callback that can modify or replace the message just before it is sent.
    ///
    /// The callback receives the converted message, with the builder's properties already applied.
    /// Send middleware runs after the callback.
    pub fn post_process(
        mut self,
        process: impl FnMut(Message) -> Result<Message, TemplateError> + Send + 'a,
    ) -> Self {
        self.post_processor = Some(Box::new(process));
        self
    }

    /// Sends a copy of `message` and returns the assigned message id.
    ///
    /// The copy of a received message is a new message. It loses the original's `duplicate_id`,
    /// `replace_key` and schedule, and the builder's settings apply to it.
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

    /// Prepares `message` and sends it on a borrowed session.
    ///
    /// `BorrowedSession::settle` ends the loan of the session. If the template runs the send in a
    /// transaction of its own, `settle` also commits that transaction.
    pub(super) async fn send_owned(
        &mut self,
        message: Arc<Message>,
    ) -> Result<MessageId, TemplateError> {
        let (destination, mut options) = self.resolve()?;
        let message = self.prepare(&destination, message)?;

        let purpose = Purpose::Send(&destination, &mut options);
        let borrowed = self
            .template
            .sessions
            .borrow_session(purpose, self.template.propagation)
            .await?;
        let outcome = transmit(borrowed.session(), &destination, message, &options).await;

        borrowed.settle(outcome.map_err(Into::into)).await
    }

    /// Returns the destination and the validated send options.
    pub(super) fn resolve(&self) -> Result<(Destination, SendOptions), TemplateError> {
        let destination = self
            .template
            .settings
            .destination(self.target.as_ref(), "send to")?;
        Ok((
            self.settings.route(Cow::Owned(destination))?.into_owned(),
            self.settings.send_options()?,
        ))
    }

    /// Applies the builder's properties, headers and post-processor to the message, and then runs
    /// the send middleware.
    pub(super) fn prepare(
        &mut self,
        destination: &Destination,
        mut shared: Arc<Message>,
    ) -> Result<Prepared, TemplateError> {
        let message = Arc::make_mut(&mut shared);
        // The send chain would do this too, but only after the builder's settings.
        identity::make_new_if_forwarded(message, destination);
        self.settings.apply_to(
            message,
            self.template.connection_factory(),
            &*self.template.settings.resolver,
        )?;

        if let Some(process) = &mut self.post_processor {
            *message = process(std::mem::replace(message, Message::new(Body::Empty)))?;
        }

        let span = self
            .template
            .settings
            .send_chain
            .run(destination, message)?;
        Ok(Prepared {
            message: shared,
            span,
        })
    }
}

/// The methods of [`SendBuilder`] that only Corriere's own crates call.
#[ext(SendBuilderInternals)]
pub impl<'a, D> SendBuilder<'a, D> {
    /// Returns the template that will send the message.
    fn template(&self) -> &'a JmsTemplate {
        self.template
    }

    /// Returns the destination to which the message would go.
    fn destination(&self) -> Result<Destination, TemplateError> {
        Ok(self.resolve()?.0)
    }

    /// Builds the complete message, including its id and trace context, without sending it. The
    /// caller stores the message in an outbox.
    fn stage(
        self,
        create: impl FnOnce(&(dyn MessageConverter + 'static)) -> Result<Message, ConversionError>,
    ) -> Result<(MessageId, Message), TemplateError> {
        let (id, message, observation) = self.stage_tentatively(create)?;
        observation.finish(&Ok(id.clone()));
        Ok((id, message))
    }

    /// Like `stage`, but the message counts as sent only if the caller finishes the observation.
    fn stage_tentatively(
        mut self,
        create: impl FnOnce(&(dyn MessageConverter + 'static)) -> Result<Message, ConversionError>,
    ) -> Result<(MessageId, Message, SendObservation), TemplateError> {
        let (destination, options) = self.resolve()?;
        let message = create(&*self.template.settings.converter)?;
        let Prepared { mut message, span } = self.prepare(&destination, Arc::new(message))?;
        prepare_message_key(&mut message, &destination)?;

        let mut message = Arc::unwrap_or_clone(message);
        let id = MessageId::new(ConnectionId::unique().as_str().into(), 1);
        set_send_headers(
            &mut message,
            &destination,
            &id,
            &options,
            Clock::system().now(),
        );

        let observation = SendObservation::start(span, &destination, &message);
        Ok((id, message, observation))
    }
}

impl<D> fmt::Debug for SendBuilder<'_, D> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SendBuilder")
            .field("target", &self.target)
            .field("settings", &self.settings)
            .finish_non_exhaustive()
    }
}

/// Sends a fully prepared message through the session. All template sends go through this function.
///
/// This function must submit the message on its first poll, because batch sends and asynchronous
/// sends rely on that to preserve message order.
pub(super) async fn transmit(
    session: &Session,
    destination: &Destination,
    prepared: Prepared,
    options: &SendOptions,
) -> Result<MessageId, JmsError> {
    let Prepared { message, span } = prepared;
    let mut observation = SendObservation::start(span, destination, &message);
    observation.note_session(session);
    let result = session.send_owned(destination, message, options).await;
    observation.finish(&result);
    result
}
