//! Receives from a JetStream consumer, or from the inbox of a temporary destination.

mod crashes;
mod inbox;
mod metadata;
mod monitor;
mod pull;
mod returns;
mod unreadable;

use std::sync::Arc;
use std::time::Duration;

use async_nats::Subject;
use async_trait::async_trait;
use corriere_core::provider::ProviderError;
use corriere_provider_kit::{Incoming, Receiver, Subscription, Window};
use tokio::task::JoinSet;

pub(crate) use self::inbox::Inbox;
pub(crate) use self::pull::PullReceiver;
use crate::message::Original;

/// What is needed to settle a message of a stream. For a message of an inbox, the fields are empty.
pub(crate) struct Tag {
    ack_subject: Subject,
    /// The position in the stream.
    sequence: u64,
    /// The number of earlier deliveries.
    requeues: u32,
    pub(crate) original: Option<Original>,
}

pub(crate) enum NatsReceiver {
    Pull(Box<PullReceiver>),
    Inbox {
        inbox: Arc<Inbox>,
        /// The task that reports the health, until it is dropped.
        _monitor: JoinSet<()>,
    },
}

impl NatsReceiver {
    pub(crate) fn of_inbox(inbox: Arc<Inbox>, subscription: &Subscription) -> Self {
        let mut monitor = JoinSet::new();
        monitor.spawn(Arc::clone(&inbox).report_health(subscription.health.clone()));
        Self::Inbox {
            inbox,
            _monitor: monitor,
        }
    }
}

#[async_trait]
impl Receiver for NatsReceiver {
    type Tag = Tag;

    const CONFIRMS_HEALTH: bool = true;

    async fn receive(&mut self, window: &mut Window<Tag>) -> Result<(), ProviderError> {
        match self {
            Self::Pull(receiver) => receiver.receive(window).await,
            Self::Inbox { inbox, .. } => inbox.receive(window).await,
        }
    }

    async fn drain(&mut self, window: &mut Window<Tag>) -> Result<(), ProviderError> {
        match self {
            Self::Pull(receiver) => receiver.drain(window).await,
            Self::Inbox { inbox, .. } => inbox.drain(window).await,
        }
    }

    async fn acknowledge(
        &mut self,
        tags: Vec<Tag>,
        _: &mut Window<Tag>,
    ) -> Result<(), ProviderError> {
        match self {
            Self::Pull(receiver) => receiver.acknowledge(tags).await,
            Self::Inbox { .. } => Ok(()),
        }
    }

    async fn acknowledge_durably(
        &mut self,
        tag: Tag,
        _: &mut Window<Tag>,
    ) -> Result<bool, ProviderError> {
        match self {
            Self::Pull(receiver) => receiver.acknowledge_durably(tag).await,
            Self::Inbox { .. } => Ok(true),
        }
    }

    async fn release(
        &mut self,
        messages: Vec<Incoming<Tag>>,
        _: &mut Window<Tag>,
    ) -> Result<(), ProviderError> {
        match self {
            Self::Pull(receiver) => receiver.release(messages).await?,
            Self::Inbox { inbox, .. } => inbox.release(messages),
        }
        Ok(())
    }

    async fn adjust(&mut self, window: &mut Window<Tag>) -> Result<(), ProviderError> {
        match self {
            Self::Pull(receiver) => receiver.adjust(window).await,
            Self::Inbox { .. } => Ok(()),
        }
    }

    fn has_surplus(&self, window: &Window<Tag>) -> bool {
        // Otherwise the pull could take a message that is sent after the last consumer has closed.
        !window.has_consumers() && matches!(self, Self::Pull(receiver) if receiver.is_competing())
    }

    async fn retry_later(&mut self, tag: &Tag, delay: Duration) -> Result<bool, ProviderError> {
        let Self::Pull(receiver) = self else {
            return Ok(false);
        };
        receiver.retry_later(tag, delay).await?;
        Ok(true)
    }

    fn extend_interval(&self) -> Option<Duration> {
        match self {
            Self::Pull(receiver) => Some(receiver.extend_interval()),
            Self::Inbox { .. } => None,
        }
    }

    async fn extend(&mut self, tags: Vec<&Tag>) -> Result<(), ProviderError> {
        match self {
            Self::Pull(receiver) => receiver.extend(tags).await,
            Self::Inbox { .. } => Ok(()),
        }
    }

    async fn close(&mut self, unsettled: Vec<Incoming<Tag>>) -> Result<(), ProviderError> {
        match self {
            Self::Pull(receiver) => receiver.close(unsettled).await?,
            Self::Inbox { inbox, .. } => inbox.release(unsettled),
        }
        Ok(())
    }
}
