//! The template's receive operations. Each call pulls a single message from the broker.

use std::convert::Infallible;
use std::fmt;
use std::future::poll_fn;
use std::marker::PhantomData;
use std::pin::pin;
use std::task::Poll;
use std::time::Duration;

use corriere_core::internal::{ConsumerInternals, SelectorInternals, SessionCallInternals};
use corriere_core::provider::{Cause, CauseKind};
use corriere_core::{
    Consumer, ConsumerOptions, Delivery, JmsError, Message, QueueBrowser, Release, Selector,
};
use serde::de::DeserializeOwned;

use super::destination::DestinationRef;
use super::error::TemplateError;
use super::execution::Unfinished;
use super::session_pool::{BorrowedSession, Purpose, Settlement};
use super::{Carries, JmsTemplate, ReceiveTimeout};
use crate::converter::ConversionError;

/// A builder for one receive or browse, created by [`JmsTemplate::from`] or
/// [`JmsTemplate::receive_builder`].
///
/// ```
/// use corriere::prelude::*;
///
/// #[corriere::main]
/// async fn main() -> Result<(), Error> {
///     let app = Application::without_config().start().await?;
///     let template = app.template()?;
///
///     template
///         .to("orders")
///         .priority(2)
///         .convert_and_send(&1)
///         .await?;
///     template
///         .to("orders")
///         .priority(8)
///         .convert_and_send(&2)
///         .await?;
///
///     let id: Option<u64> = template
///         .from("orders")
///         .selector("JMSPriority > 4")
///         .receive_and_convert()
///         .await?;
///     assert_eq!(id, Some(2));
///     Ok(())
/// }
/// ```
///
/// The type parameter `D` is the destination's type. A typed destination such as `Queue<T>`
/// [restricts the payload type](Carries) at compile time.
#[must_use = "nothing is received until `receive`, `receive_and_convert` or `browse` is awaited"]
pub struct ReceiveBuilder<'a, D = DestinationRef> {
    template: &'a JmsTemplate,
    target: Option<DestinationRef>,
    selector: &'a str,
    destination_type: PhantomData<fn() -> D>,
}

impl<'a, D> ReceiveBuilder<'a, D> {
    pub(super) fn new(template: &'a JmsTemplate, target: Option<DestinationRef>) -> Self {
        Self {
            template,
            target,
            selector: "",
            destination_type: PhantomData,
        }
    }

    /// Receives only the messages that match a [selector](Selector), such as `region = 'eu'`.
    ///
    /// Messages that do not match stay in the queue. The broker scans the whole backlog before it
    /// reports that no message matches. A receive with a selector can therefore take longer than
    /// the receive timeout.
    pub fn selector(mut self, selector: &'a str) -> Self {
        self.selector = selector;
        self
    }

    /// Receives a message. Returns `None` if the receive timeout elapses.
    ///
    /// # Errors
    /// See [`JmsTemplate::receive`]. Also fails if the destination cannot be resolved or the
    /// selector is invalid.
    pub async fn receive(self) -> Result<Option<Message>, TemplateError> {
        self.template
            .receive_message(self.target, self.selector)
            .await
    }

    /// Receives a message and converts it to `T`.
    ///
    /// # Errors
    /// See [`ReceiveBuilder::receive`] and [`JmsTemplate::receive_and_convert`].
    pub async fn receive_and_convert<T: DeserializeOwned>(self) -> Result<Option<T>, TemplateError>
    where
        D: Carries<T>,
    {
        self.template
            .receive_value(self.target, self.selector)
            .await
    }

    /// Returns a browser that reads the messages without consuming them.
    ///
    /// # Errors
    /// See [`JmsTemplate::browse`]. Also fails if the selector is invalid.
    pub async fn browse(self) -> Result<QueueBrowser, TemplateError> {
        let queue = self
            .template
            .settings
            .destination(self.target.as_ref(), "browse")?;
        let session = self.template.sessions.dedicated_session().await?;
        Ok(session
            .create_browser_with_selector(&queue, self.selector)
            .await?)
    }
}

impl<D> fmt::Debug for ReceiveBuilder<'_, D> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ReceiveBuilder")
            .field("target", &self.target)
            .field("selector", &self.selector)
            .finish_non_exhaustive()
    }
}

impl JmsTemplate {
    async fn receive_message(
        &self,
        target: Option<DestinationRef>,
        selector: &str,
    ) -> Result<Option<Message>, TemplateError> {
        let (borrowed, consumer) = self.consumer(target, selector).await?;
        let received = match self.settings.receive_timeout {
            ReceiveTimeout::Indefinite => consumer.receive().await,
            ReceiveTimeout::NoWait => consumer.receive_no_wait().await,
            ReceiveTimeout::After(timeout) => consumer.receive_timeout(timeout).await,
        };

        // Do not await the close: cancellation at this point would lose the acknowledged message.
        drop(consumer);
        let message = received.map(|delivery| delivery.map(Delivery::into_message));
        borrowed.settle(message.map_err(Into::into)).await
    }

    async fn receive_value<T: DeserializeOwned>(
        &self,
        target: Option<DestinationRef>,
        selector: &str,
    ) -> Result<Option<T>, TemplateError> {
        let (borrowed, consumer) = self.consumer(target, selector).await?;
        let received = match self.settings.receive_timeout {
            ReceiveTimeout::Indefinite => consumer.receive_unacked().await,
            ReceiveTimeout::NoWait => consumer.receive_unacked_timeout(Duration::ZERO).await,
            ReceiveTimeout::After(timeout) => consumer.receive_unacked_timeout(timeout).await,
        };
        let delivery = match received {
            Ok(Some(delivery)) => delivery,
            Ok(None) => {
                drop(consumer);
                return borrowed.settle(Ok(None)).await;
            }
            Err(error) => return borrowed.settle(Err(error.into())).await,
        };

        let reason = "`receive_and_convert` was dropped before it had converted its message";
        let unfinished = Unfinished::begin(borrowed.session(), reason);
        let fetched = self.fetch_schema(delivery.message()).await;
        unfinished.finish();

        let outcome =
            match fetched.and_then(|()| self.settings.converter.decode(delivery.message())) {
                Ok(value) => acknowledge(&delivery)
                    .await
                    .map(|()| Some(value))
                    .map_err(Into::into),
                Err(error) => Err(self.release_unconverted(&borrowed, &delivery, error).await),
            };

        drop(consumer);
        borrowed.settle(outcome).await
    }

    /// Requeues a message whose conversion failed, and returns the conversion error. If the
    /// template has joined a transaction, the rollback of that transaction requeues the message.
    async fn release_unconverted(
        &self,
        borrowed: &BorrowedSession<'_>,
        delivery: &Delivery,
        error: ConversionError,
    ) -> TemplateError {
        if borrowed.settlement() == Settlement::Joined {
            // A commit would acknowledge a message that nobody has seen.
            borrowed.session().set_rollback_only(&format!(
                "`receive_and_convert` failed: {error}; use `receive` to skip such messages"
            ));
            return error.into();
        }

        let kind = match error {
            ConversionError::Unavailable { .. } => CauseKind::Resource,
            _ if self.sessions.is_transacted() => CauseKind::Failure,
            _ => CauseKind::Conversion,
        };
        let cause = Cause::failure(error.to_string()).with_kind(kind);
        // If the release fails, the message is requeued when the session closes.
        let _ = delivery
            .release(Release::Redeliver { delay: None, cause })
            .await;
        error.into()
    }

    pub(super) async fn fetch_schema(&self, message: &Message) -> Result<(), ConversionError> {
        match self.settings.converter.schemas() {
            Some(schemas) => schemas.fetch(message).await,
            None => Ok(()),
        }
    }

    async fn consumer(
        &self,
        target: Option<DestinationRef>,
        selector: &str,
    ) -> Result<(BorrowedSession<'_>, Consumer), TemplateError> {
        let selector = Selector::parse_optional(selector).map_err(JmsError::from)?;
        let mut options = ConsumerOptions::default()
            .with_prefetch(0)
            .with_selector(selector)
            .with_no_local(self.settings.no_local);
        options.receives_at_once = true;
        let destination = self.settings.destination(target.as_ref(), "receive from")?;

        let borrowed = self
            .sessions
            .borrow_session(Purpose::Receive, self.propagation)
            .await?;
        match borrowed
            .session()
            .create_consumer_with(&destination, &options)
            .await
        {
            Ok(consumer) => Ok((borrowed, consumer)),
            Err(error) => match borrowed.settle::<Infallible>(Err(error.into())).await {
                Err(error) => Err(error),
            },
        }
    }
}

/// Submits the ack without waiting for the broker's response. Waiting would not be cancel safe: a
/// caller cancelled during the wait would never see a message that was already acknowledged.
async fn acknowledge(delivery: &Delivery) -> Result<(), JmsError> {
    let mut acknowledgement = pin!(delivery.acknowledge());
    match poll_fn(|context| Poll::Ready(acknowledgement.as_mut().poll(context))).await {
        Poll::Ready(outcome) => outcome,
        Poll::Pending => Ok(()),
    }
}
