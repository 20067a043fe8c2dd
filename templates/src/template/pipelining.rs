//! Batch sends and asynchronous sends. Both are pipelined: the template submits each message
//! without waiting for the broker to confirm the previous message.

use std::future::poll_fn;
use std::pin::Pin;
use std::task::{Context, Poll};

use corriere_core::internal::JmsErrorInternals;
use corriere_core::message::{DUPLICATE_ID, REPLACE_KEY};
use corriere_core::{JmsError, Message, MessageId, Session};
use serde::Serialize;
use tokio::sync::oneshot;

use super::send::transmit;
use super::session_pool::{MAX_UNCONFIRMED_SENDS, Purpose};
use super::{Carries, SendBuilder, TemplateError, execution};

/// A future for the result of an [asynchronous send](SendBuilder::send_async), like a JMS
/// `CompletionListener`.
///
/// Dropping this future does not cancel the send. If the send fails and the future is never
/// awaited, the error is logged.
#[derive(Debug)]
#[must_use = "await the completion to learn whether the broker accepted the message"]
pub struct SendCompletion(oneshot::Receiver<Result<MessageId, JmsError>>);

impl<D> SendBuilder<'_, D> {
    /// Sends copies of `messages` in order and returns their ids. The builder's settings apply to
    /// each message.
    ///
    /// Up to 1,000 messages are in flight at a time, so they share network round trips and fsyncs.
    ///
    /// The batch is atomic if the template is [transacted](super::JmsTemplateBuilder::transacted)
    /// or joins a transaction. Without a transaction, dropping the future can leave the batch
    /// partly sent.
    ///
    /// # Errors
    /// Returns [`TemplateError::Batch`] if a send fails outside a transaction. Returns
    /// [`TemplateError::OneIdForBatch`] if the builder has a `duplicate_id` or a `replace_key` for
    /// several messages. See also [`JmsTemplate::send`](super::JmsTemplate::send).
    pub async fn send_batch(self, messages: &[Message]) -> Result<Vec<MessageId>, TemplateError> {
        self.batch(messages.to_vec()).await
    }

    /// Converts `values` and sends them like [`SendBuilder::send_batch`].
    ///
    /// ```
    /// use corriere::prelude::*;
    ///
    /// #[corriere::main]
    /// async fn main() -> Result<(), Error> {
    ///     let app = Application::without_config().start().await?;
    ///     let template = app.template()?;
    ///
    ///     let ids = template
    ///         .to("orders")
    ///         .convert_and_send_batch(&[1, 2, 3])
    ///         .await?;
    ///     assert_eq!(ids.len(), 3);
    ///     Ok(())
    /// }
    /// ```
    ///
    /// # Errors
    /// See [`SendBuilder::send_batch`]. If any value cannot be converted, no message is sent.
    pub async fn convert_and_send_batch<T: Serialize>(
        self,
        values: &[T],
    ) -> Result<Vec<MessageId>, TemplateError>
    where
        D: Carries<T>,
    {
        let converter = self.template.message_converter();
        let messages = values
            .iter()
            .map(|value| converter.encode(value))
            .collect::<Result<_, _>>()?;
        self.batch(messages).await
    }

    /// Submits a copy of `message` without waiting for the broker's confirmation.
    ///
    /// Await the returned `SendCompletion` to get the same result and guarantees as from
    /// [`SendBuilder::send`]. Successive asynchronous sends to one destination reach the broker in
    /// order.
    ///
    /// This method waits in two cases:
    ///
    /// - If the template already has 1,000 unconfirmed asynchronous sends, it waits until one of
    ///   them completes.
    /// - Inside a listener or a transacted `execute`, it works like [`SendBuilder::send`].
    ///   Otherwise, the acknowledgement or the commit could come before the send has succeeded.
    ///
    /// If the call is cancelled, the message may or may not be sent.
    ///
    /// # Errors
    /// See [`JmsTemplate::send`](super::JmsTemplate::send). The `SendCompletion` reports any error
    /// that occurs after this call has returned.
    pub async fn send_async(self, message: &Message) -> Result<SendCompletion, TemplateError> {
        self.submit(message.clone()).await
    }

    /// Converts `value` and submits it like [`SendBuilder::send_async`].
    ///
    /// ```
    /// use corriere::prelude::*;
    ///
    /// #[corriere::main]
    /// async fn main() -> Result<(), Error> {
    ///     let app = Application::without_config().start().await?;
    ///     let template = app.template()?;
    ///
    ///     let completion = template.to("orders").convert_and_send_async(&7).await?;
    ///     println!("the broker stored {}", completion.await?);
    ///     Ok(())
    /// }
    /// ```
    ///
    /// # Errors
    /// See [`SendBuilder::send_async`]. Also fails if the value cannot be converted.
    pub async fn convert_and_send_async<T: Serialize + ?Sized>(
        self,
        value: &T,
    ) -> Result<SendCompletion, TemplateError>
    where
        D: Carries<T>,
    {
        let message = self.template.message_converter().encode(value)?;
        self.submit(message).await
    }

    async fn batch(mut self, messages: Vec<Message>) -> Result<Vec<MessageId>, TemplateError> {
        for (property, setting) in [(DUPLICATE_ID, "duplicate_id"), (REPLACE_KEY, "replace_key")] {
            let is_set = self
                .settings
                .properties
                .iter()
                .any(|(name, _)| name == property);
            if is_set && messages.len() > 1 {
                return Err(TemplateError::OneIdForBatch { setting });
            }
        }

        let (destination, options) = self.resolve()?;
        let mut options = options.with_synchronous(true);
        let messages: Vec<_> = messages
            .into_iter()
            .map(|message| self.prepare(&destination, message.into()))
            .collect::<Result<_, _>>()?;

        let purpose = Purpose::Send(&destination, &mut options);
        let borrowed = self
            .template
            .sessions
            .borrow_session(purpose, self.template.propagation)
            .await?;
        // To keep the batch in order, each send must submit its message on its first poll. Inside a
        // listener, a send may have to wait for the listener's earlier messages, so do that waiting
        // here, before the first send.
        if !messages.is_empty() {
            borrowed.session().take_turn().await?;
        }
        let is_atomic = borrowed.session().is_transacted();

        let mut confirmed = vec![None; messages.len()];
        let mut messages = messages.into_iter();
        let mut outcome = Ok(());
        for ids in confirmed.chunks_mut(MAX_UNCONFIRMED_SENDS) {
            let mut sends = Vec::with_capacity(ids.len());
            for message in messages.by_ref().take(ids.len()) {
                sends.push(
                    start(transmit(
                        borrowed.session(),
                        &destination,
                        message,
                        &options,
                    ))
                    .await,
                );
            }

            for (slot, send) in ids.iter_mut().zip(sends) {
                let result = send.finish().await;
                outcome = outcome.and(result.map(|id| *slot = Some(id)));
            }
            if outcome.is_err() {
                break;
            }
        }

        match borrowed.settle(outcome.map_err(Into::into)).await {
            Ok(()) => Ok(confirmed.into_iter().flatten().collect()),
            Err(TemplateError::Client(source)) if !is_atomic => Err(TemplateError::Batch {
                confirmed,
                source: Box::new(source),
            }),
            Err(error) => Err(error),
        }
    }

    async fn submit(mut self, message: Message) -> Result<SendCompletion, TemplateError> {
        let (sender, receiver) = oneshot::channel();
        if Session::current().is_some() || execution::is_running() {
            drop(sender.send(Ok(self.send_owned(message.into()).await?)));
            return Ok(SendCompletion(receiver));
        }

        let (destination, options) = self.resolve()?;
        let options = options.with_synchronous(true);
        let message = self.prepare(&destination, message.into())?;
        let (session, permit) = self
            .template
            .sessions
            .async_session(self.template.propagation)
            .await?;

        let send = start(async move {
            let result = transmit(&session, &destination, message, &options).await;
            drop(permit);
            if let Err(Err(error)) = sender.send(result) {
                log_failure(&error);
            }
        });
        if let StartedFuture::Pending(send) = send.await {
            tokio::spawn(send);
        }

        Ok(SendCompletion(receiver))
    }
}

impl Future for SendCompletion {
    type Output = Result<MessageId, TemplateError>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        let abandoned = |_| {
            JmsError::illegal_state(
                "send_async",
                "the runtime shut down before the broker confirmed the send".to_owned(),
            )
        };
        Pin::new(&mut self.0)
            .poll(context)
            .map(|result| Ok(result.map_err(abandoned)??))
    }
}

impl Drop for SendCompletion {
    fn drop(&mut self) {
        self.0.close();
        if let Ok(Err(error)) = self.0.try_recv() {
            log_failure(&error);
        }
    }
}

fn log_failure(error: &JmsError) {
    tracing::warn!(%error, "an asynchronous send failed, and its completion was not awaited");
}

enum StartedFuture<F: Future> {
    Ready(F::Output),
    Pending(Pin<Box<F>>),
}

/// Starts the `send` future by polling it once. The first poll submits the message, so messages are
/// sent in the order of the calls to this function.
async fn start<F: Future>(send: F) -> StartedFuture<F> {
    let mut send = Box::pin(send);
    match poll_fn(|context| Poll::Ready(send.as_mut().poll(context))).await {
        Poll::Ready(output) => StartedFuture::Ready(output),
        Poll::Pending => StartedFuture::Pending(send),
    }
}

impl<F: Future> StartedFuture<F> {
    async fn finish(self) -> F::Output {
        match self {
            Self::Ready(output) => output,
            Self::Pending(future) => future.await,
        }
    }
}
