//! The messages that any client of a broker can see: those that it can browse, and the scheduled ones.

use std::time::Duration;

use anyhow::{Result, ensure};
use async_trait::async_trait;
use corriere_core::{
    AcknowledgeMode, ConnectionFactory, ConsumerOptions, Destination, DiscardReason, Selector, Session,
};
use corriere_templates::JmsTemplate;
use tokio::task::coop::consume_budget;

use super::model::{MessagePage, Operation, QueuedMessage};
use super::source::{MAX_EXAMINED_MESSAGES, Query, Source};

/// How long to wait for a message that is to be deleted.
const DELIVERY_WAIT: Duration = Duration::from_secs(3);
/// The most scheduled messages that are read for one request.
const MAX_SCHEDULED_MESSAGES: u64 = 100_000;

#[derive(Debug)]
pub(super) struct Browsed {
    pub(super) factory: ConnectionFactory,
    pub(super) queue: Destination,
}

impl Browsed {
    async fn open(&self) -> Result<Session> {
        let connection = self.factory.create_connection().await?;
        connection.start()?;
        Ok(connection.create_session(AcknowledgeMode::Individual).await?)
    }

    /// Passes each message with its position to `visit`, until that returns `false`.
    async fn browse(&self, mut visit: impl FnMut(u64, QueuedMessage) -> bool + Send) -> Result<()> {
        let session = self.open().await?;
        let mut browser = session.create_browser(&self.queue).await?;
        for position in 1_u64.. {
            let Some(message) = browser.next().await? else { break };
            let id = message.headers().jms_message_id().unwrap_or_default();
            if !visit(position, QueuedMessage::new(id, message)) {
                break;
            }
            // Buffered messages arrive without a suspension.
            consume_budget().await;
        }
        Ok(session.connection().close().await?)
    }
}

#[async_trait]
impl Source for Browsed {
    fn operations(&self) -> &'static [Operation] {
        &[Operation::List, Operation::Delete]
    }

    async fn list(&self, query: Query<'_>) -> Result<MessagePage> {
        let mut page = MessagePage::default();
        self.browse(|position, message| query.examine(&mut page, position, message)).await?;
        Ok(page)
    }

    async fn get(&self, id: &str) -> Result<Option<QueuedMessage>> {
        let mut found = None;
        let visit = |_: u64, message: QueuedMessage| {
            found = (message.id == id).then_some(message);
            found.is_none()
        };
        self.browse(visit).await?;
        Ok(found)
    }

    async fn delete(&self, id: &str) -> Result<bool> {
        let session = self.open().await?;
        let selector: Selector = format!("JMSMessageID = '{}'", id.replace('\'', "''")).parse()?;
        let options = ConsumerOptions::default().with_selector(selector);
        let consumer = session.create_consumer_with(&self.queue, &options).await?;
        // The wait uses real time, because a test's manual clock stands still.
        let delivery = tokio::time::timeout(DELIVERY_WAIT, consumer.receive()).await.unwrap_or(Ok(None))?;
        if let Some(delivery) = &delivery {
            delivery.acknowledge().await?;
            DiscardReason::Purged.record(&self.queue, 1);
        }
        session.connection().close().await?;
        Ok(delivery.is_some())
    }
}

/// The delayed messages in the broker's scheduler, or in the outbox.
#[derive(Debug)]
pub(super) struct Scheduled {
    pub(super) factory: ConnectionFactory,
    pub(super) destination: Destination,
}

impl Scheduled {
    async fn first(&self, count: u64) -> Result<Vec<QueuedMessage>> {
        let template = JmsTemplate::builder(self.factory.clone()).build()?;
        let mut messages = Vec::new();
        let count = u32::try_from(count).unwrap_or(u32::MAX);
        for scheduled in template.scheduled_up_to((&self.destination).into(), count).await? {
            let due_at = scheduled.next_delivery;
            messages.push(QueuedMessage { due_at, ..QueuedMessage::new(scheduled.id, scheduled.message) });
        }
        template.close().await?;
        Ok(messages)
    }
}

#[async_trait]
impl Source for Scheduled {
    fn operations(&self) -> &'static [Operation] {
        &[Operation::List, Operation::Delete]
    }

    async fn list(&self, query: Query<'_>) -> Result<MessagePage> {
        ensure!(
            query.after < MAX_SCHEDULED_MESSAGES,
            "only the first {MAX_SCHEDULED_MESSAGES} scheduled messages can be listed"
        );
        let messages = self.first(query.after.saturating_add(MAX_EXAMINED_MESSAGES)).await?;
        let mut page = MessagePage::default();
        for (position, message) in (1..).zip(messages) {
            if !query.examine(&mut page, position, message) {
                break;
            }
        }
        Ok(page)
    }

    async fn get(&self, id: &str) -> Result<Option<QueuedMessage>> {
        Ok(self.first(MAX_SCHEDULED_MESSAGES).await?.into_iter().find(|message| message.id == id))
    }

    async fn delete(&self, id: &str) -> Result<bool> {
        let template = JmsTemplate::builder(self.factory.clone()).build()?;
        let was_found = template.cancel_scheduled(&self.destination, id).await?;
        template.close().await?;
        Ok(was_found)
    }
}
