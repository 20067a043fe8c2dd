//! The template's request/reply operations.

use std::sync::Arc;
use std::time::Duration;

use corriere_core::internal::{ClockInternals, SessionCaptureInternals};
use corriere_core::{Message, Session};
use easy_ext::ext;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::time::Instant;

use super::send::transmit;
use super::session_pool::Purpose;
use super::{Carries, JmsTemplate, Propagation, RepliesWith, SendBuilder, TemplateError};
use crate::requests::{AwaitGuard, failure_reason};

const SCHEMA_RETRY_DELAY: Duration = Duration::from_secs(1);

impl JmsTemplate {
    /// Sends a copy of `request` to the default destination and waits for the reply.
    ///
    /// A template receives the replies to all of its requests with one consumer. The replies arrive
    /// on a temporary queue, unless you set a
    /// [fixed reply queue](super::JmsTemplateBuilder::reply_destination).
    ///
    /// The template overwrites two headers of the request. `JMSReplyTo` tells the responder where
    /// to send the reply. `JMSCorrelationID` identifies the request, and the responder must copy
    /// this correlation id to its reply. With a temporary queue, the responder may use the
    /// request's message id as the correlation id instead.
    ///
    /// If you set your own correlation id on the request, the template restores your id on the
    /// reply that it returns.
    ///
    /// The request never joins the caller's transaction, because the responder could not see the
    /// request before the commit.
    ///
    /// Dropping the future leaks nothing, and a reply that arrives later is discarded. The
    /// responder may still process the request after a cancellation or an error.
    ///
    /// # Errors
    /// - [`TemplateError::ReplyTimeout`] if the
    ///   [reply timeout](super::JmsTemplateBuilder::reply_timeout) elapses.
    /// - [`TemplateError::ReplyQueueLost`] if the connection that owns the temporary reply queue is
    ///   lost.
    /// - [`TemplateError::ResponderFailed`] if a Corriere listener gives up on the request.
    ///
    /// See also [`JmsTemplate::send`].
    pub async fn send_and_receive(&self, request: &Message) -> Result<Message, TemplateError> {
        self.send_builder().send_and_receive(request).await
    }

    /// Converts `request`, sends it to the default destination, and converts the reply to `R`.
    ///
    /// # Errors
    /// See [`JmsTemplate::send_and_receive`]. Also fails if the request or the reply cannot be
    /// converted.
    pub async fn convert_send_and_receive<T: Serialize + ?Sized, R: DeserializeOwned>(
        &self,
        request: &T,
    ) -> Result<R, TemplateError> {
        self.send_builder().convert_send_and_receive(request).await
    }
}

/// The methods of [`JmsTemplate`] that only Corriere's own crates call.
#[ext(JmsTemplateRequestInternals)]
pub impl JmsTemplate {
    /// Returns the number of calls on this template and its clones that are waiting for a reply.
    fn pending_replies(&self) -> usize {
        self.replies.pending()
    }
}

impl<D> SendBuilder<'_, D> {
    /// Sends a copy of `request` and waits for the reply.
    ///
    /// # Errors
    /// See [`JmsTemplate::send_and_receive`]. Also fails if [`reply_to`](Self::reply_to) was
    /// called.
    pub async fn send_and_receive(self, request: &Message) -> Result<Message, TemplateError> {
        self.request(Arc::new(request.clone())).await
    }

    /// Converts `request`, sends it, and converts the reply to `R`.
    ///
    /// ```
    /// use corriere::prelude::*;
    ///
    /// #[corriere::main]
    /// async fn main() -> Result<(), Error> {
    ///     let app = Application::without_config().start().await?;
    ///     let template = app.template()?;
    ///
    ///     let responder =
    ///         ListenerDef::new("length", async |text: String| text.len()).queue("lengths");
    ///     app.listener_registry().register(responder).await?;
    ///
    ///     let length: usize = template
    ///         .to("lengths")
    ///         .convert_send_and_receive("tea")
    ///         .await?;
    ///     assert_eq!(length, 3);
    ///     Ok(())
    /// }
    /// ```
    ///
    /// # Errors
    /// See [`SendBuilder::send_and_receive`]. Also fails if the request or the reply cannot be
    /// converted.
    pub async fn convert_send_and_receive<T: Serialize + ?Sized, R: DeserializeOwned>(
        self,
        request: &T,
    ) -> Result<R, TemplateError>
    where
        D: Carries<T> + RepliesWith<R>,
    {
        let template = self.template;
        let converter = self.template.message_converter();
        let request = Arc::new(converter.encode(request)?);
        let reply = self.request(request).await?;

        // The responder has already done its work. If the reply's schema is unavailable, retry the
        // lookup instead of discarding the reply immediately.
        let start = Instant::now();
        while let Err(error) = template.fetch_schema(&reply).await {
            if start.elapsed() >= template.settings.reply_timeout {
                return Err(error.into());
            }
            tokio::time::sleep(SCHEMA_RETRY_DELAY).await;
        }

        Ok(converter.decode(&reply)?)
    }

    async fn request(mut self, request: Arc<Message>) -> Result<Message, TemplateError> {
        if self.settings.reply_to.is_some() {
            return Err(TemplateError::ReplyToOnRequest);
        }

        let (destination, options) = self.resolve()?;
        // A rejected request must fail the call instead of leaving it to wait for the reply
        // timeout.
        let mut options = options.with_synchronous(true);
        let mut request = self.prepare(&destination, request)?;

        let JmsTemplate {
            sessions,
            settings,
            replies,
            ..
        } = self.template;
        let timeout = settings.reply_timeout;
        let timed_out = |was_accepted| TemplateError::ReplyTimeout {
            destination: destination.clone(),
            timeout,
            was_accepted,
            has_open_inbox: Session::current().is_some_and(|session| session.is_capturing()),
        };

        // Wait for the listener's earlier messages before the reply timeout starts. Otherwise, the
        // send would wait for them while the timeout is running. A blocked send of an earlier
        // message could then use up the whole timeout.
        Session::wait_for_earlier_messages().await?;

        // The reply timeout uses the connection's clock, which is not available until the
        // connection is open. The time to connect is therefore measured with `Instant`.
        let start = Instant::now();
        let closed = replies.closed();
        let mut consumer = replies.consumer();
        let (queue, clock) = tokio::time::timeout(timeout, consumer.started())
            .await
            .map_err(|_| timed_out(false))??;
        let deadline = clock
            .steady()
            .saturating_add(timeout.saturating_sub(start.elapsed()));

        let (registration, reply) = replies.register();
        let headers = Arc::make_mut(&mut request.message).headers_mut();
        headers.reply_to = Some(queue);
        let caller_id = headers
            .correlation_id
            .replace(registration.correlation_id());
        let _awaited = AwaitGuard::register(&destination, &request.message);

        let mut was_accepted = false;
        let exchange = async {
            let borrowed = sessions
                .borrow_session(
                    Purpose::Send(&destination, &mut options),
                    Propagation::detached(),
                )
                .await?;
            let outcome = transmit(borrowed.session(), &destination, request, &options).await;
            let message_id = borrowed.settle(outcome.map_err(Into::into)).await?;
            was_accepted = true;
            registration.set_message_id(&message_id);

            tokio::select! {
                biased;
                Ok(reply) = reply => Ok(reply),
                source = replies.lost(consumer) => Err(TemplateError::ReplyQueueLost(source)),
            }
        };

        let mut reply = tokio::select! {
            biased;
            reply = exchange => reply?,
            error = closed => return Err(TemplateError::Client(error)),
            () = clock.sleep_until_steady(deadline) => return Err(timed_out(was_accepted)),
        };

        if let Some(reason) = failure_reason(&reply) {
            return Err(TemplateError::ResponderFailed {
                destination,
                reason: reason.to_owned(),
            });
        }
        if caller_id.is_some() {
            reply.headers_mut().correlation_id = caller_id;
        }
        Ok(reply)
    }
}
