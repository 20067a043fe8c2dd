//! The template's receive operations. Each call pulls a single message from the broker.

use std::convert::Infallible;
use std::future::poll_fn;
use std::pin::pin;
use std::task::Poll;
use std::time::Duration;

use corriere_core::provider::{Cause, CauseKind};
use corriere_core::{Consumer, ConsumerOptions, Delivery, Error, Message, Release, Selector};
use serde::de::DeserializeOwned;

use super::destination::DestinationRef;
use super::error::TemplateError;
use super::session_pool::{Lease, Purpose, Settlement};
use super::{JmsTemplate, ReceiveTimeout};
use crate::converter::ConversionError;

impl JmsTemplate {
    pub(super) async fn receive_message(
        &self,
        target: Option<DestinationRef>,
        selector: &str,
    ) -> Result<Option<Message>, TemplateError> {
        let (lease, consumer) = self.consumer(target, selector).await?;
        let received = match self.settings.receive_timeout {
            ReceiveTimeout::Indefinite => consumer.receive().await,
            ReceiveTimeout::NoWait => consumer.receive_no_wait().await,
            ReceiveTimeout::After(timeout) => consumer.receive_timeout(timeout).await,
        };
        // Do not await the close: cancellation at this point would lose the acknowledged message.
        drop(consumer);
        let message = received.map(|delivery| delivery.map(Delivery::into_message));
        lease.settle(message.map_err(Into::into)).await
    }

    pub(super) async fn receive_value<T: DeserializeOwned>(
        &self,
        target: Option<DestinationRef>,
        selector: &str,
    ) -> Result<Option<T>, TemplateError> {
        let (lease, consumer) = self.consumer(target, selector).await?;
        let received = match self.settings.receive_timeout {
            ReceiveTimeout::Indefinite => consumer.receive_unacked().await,
            ReceiveTimeout::NoWait => consumer.receive_unacked_timeout(Duration::ZERO).await,
            ReceiveTimeout::After(timeout) => consumer.receive_unacked_timeout(timeout).await,
        };
        let delivery = match received {
            Ok(Some(delivery)) => delivery,
            Ok(None) => {
                drop(consumer);
                return lease.settle(Ok(None)).await;
            }
            Err(error) => return lease.settle(Err(error.into())).await,
        };
        let outcome = match self.settings.converter.decode(delivery.message()) {
            Ok(value) => acknowledge(&delivery).await.map(|()| Some(value)).map_err(Into::into),
            Err(error) => Err(release_unconverted(&lease, &delivery, error).await),
        };
        drop(consumer);
        lease.settle(outcome).await
    }

    async fn consumer(
        &self,
        target: Option<DestinationRef>,
        selector: &str,
    ) -> Result<(Lease, Consumer), TemplateError> {
        let selector = Selector::parse_optional(selector).map_err(Error::from)?;
        let options = ConsumerOptions {
            prefetch: Some(0),
            selector,
            no_local: self.settings.no_local,
            ..ConsumerOptions::default()
        };
        let destination = self.settings.destination(target.as_ref(), "receive from")?;
        let lease = self.sessions.lease(Purpose::Receive, self.propagation).await?;
        match lease.session().create_consumer_with(&destination, &options).await {
            Ok(consumer) => Ok((lease, consumer)),
            Err(error) => match lease.settle::<Infallible>(Err(error.into())).await {
                Err(error) => Err(error),
            },
        }
    }
}

/// Submits the ack without waiting for the broker's response. Waiting would not be cancel safe: a caller
/// cancelled during the wait would never see a message that was already acknowledged.
async fn acknowledge(delivery: &Delivery) -> Result<(), Error> {
    let mut acknowledgement = pin!(delivery.acknowledge());
    match poll_fn(|context| Poll::Ready(acknowledgement.as_mut().poll(context))).await {
        Poll::Ready(outcome) => outcome,
        Poll::Pending => Ok(()),
    }
}

/// Requeues a message whose conversion failed, and returns the conversion error. If the template has joined a
/// transaction, the message is not requeued, because the handler decides whether to roll back.
async fn release_unconverted(lease: &Lease, delivery: &Delivery, error: ConversionError) -> TemplateError {
    let kind = match lease.settlement() {
        // The handler decides whether its transaction commits or rolls back.
        Settlement::Joined => return error.into(),
        Settlement::Transacted => CauseKind::Failure,
        Settlement::Auto => CauseKind::Conversion,
    };
    let cause = Cause { kind, text: error.to_string().into(), listener: None };
    // If the release fails, the message is requeued when the session closes.
    let _ = delivery.release(Release::Redeliver { delay: None, cause }).await;
    error.into()
}
