//! The operations of a connection, as the provider kit calls them.

use std::collections::HashMap;
use std::sync::Arc;

use async_trait::async_trait;
use corriere_core::provider::{ProviderError, SubscriptionKind};
use corriere_core::{Destination, Message};
use corriere_provider_kit::{Batch, Confirm, Failed, Link, Subscription, invalid_destination};
use parking_lot::Mutex;

use crate::connection::Connection;
use crate::consumers::Consumer;
use crate::count;
use crate::message::{Original, Record};
use crate::publisher::Publisher;
use crate::receiver::{Inbox, NatsReceiver, PullReceiver, Tag};

pub(crate) struct NatsLink {
    connection: Arc<Connection>,
    publisher: Arc<Publisher>,
    /// The inboxes of the temporary queues. They keep their messages while they have no consumer.
    temporary_queues: Mutex<HashMap<Destination, Arc<Inbox>>>,
}

impl NatsLink {
    pub(crate) fn new(connection: Arc<Connection>) -> Self {
        Self {
            publisher: Publisher::new(Arc::clone(&connection)),
            connection,
            temporary_queues: Mutex::default(),
        }
    }
}

#[async_trait]
impl Link for NatsLink {
    type Record = Record;
    type Receiver = NatsReceiver;

    fn encode(
        &self,
        destination: &Destination,
        message: &Message,
    ) -> Result<Record, ProviderError> {
        Record::encode(&self.connection, destination, message)
    }

    fn encode_dead_letter(
        &self,
        destination: &Destination,
        letter: &Message,
        failed: Failed<'_, Tag>,
    ) -> Result<Record, ProviderError> {
        let stored = Original {
            message: Arc::clone(failed.message),
            wildcard: failed
                .subscribed
                .is_wildcard()
                .then(|| failed.subscribed.clone()),
            encoded_headers: None,
        };
        let mut record = match failed
            .tag
            .map_or(Some(&stored), |tag| tag.original.as_ref())
        {
            Some(original) => Record::dead_letter(&self.connection, destination, letter, original)?,
            None => self.encode(destination, letter)?,
        };
        record.is_dead_letter = true;
        Ok(record)
    }

    async fn publish(&self, batch: Batch<Record>) -> Result<Confirm, ProviderError> {
        Arc::clone(&self.publisher).publish(batch).await
    }

    async fn subscribe(&self, subscription: &Subscription) -> Result<NatsReceiver, ProviderError> {
        let destination = &subscription.destination;
        if !destination.is_temporary() {
            let receiver = PullReceiver::open(&self.connection, subscription).await?;
            return Ok(NatsReceiver::Pull(Box::new(receiver)));
        }
        if destination.is_topic() {
            return Ok(NatsReceiver::of_inbox(
                Inbox::open(&self.connection, destination).await?,
                subscription,
            ));
        }
        match self.temporary_queues.lock().get(destination) {
            Some(inbox) => Ok(NatsReceiver::of_inbox(Arc::clone(inbox), subscription)),
            None => Err(invalid_destination(
                destination,
                "the temporary queue does not exist",
            )),
        }
    }

    async fn count(&self, queue: &Destination, _group: Option<&str>) -> Result<u64, ProviderError> {
        count::of(&self.connection, queue)
            .await
            .map_err(|failure| self.connection.error(queue, failure))
    }

    async fn list_topics(
        &self,
        kind: &SubscriptionKind,
        client_id: Option<&str>,
        topic: &Destination,
    ) -> Result<Option<Vec<Destination>>, ProviderError> {
        Consumer::list_topics(&self.connection, kind, client_id, topic)
            .await
            .map(Some)
            .map_err(|failure| self.connection.error(topic, failure))
    }

    async fn unsubscribe(&self, kind: &SubscriptionKind) -> Result<(), ProviderError> {
        let deleted = Consumer::unsubscribe(&self.connection, kind).await;
        deleted.map_err(|failure| {
            self.connection
                .error("cannot delete the subscription", failure)
        })
    }

    async fn create_temporary(&self, proposed: Destination) -> Result<Destination, ProviderError> {
        let name = self
            .connection
            .endpoint
            .subjects
            .temporary_name(proposed.name());
        let destination = Destination::temporary(proposed.kind(), &name)
            .map_err(|error| invalid_destination(&proposed, &error.to_string()))?;
        if !destination.is_topic() {
            let inbox = Inbox::open(&self.connection, &destination).await?;
            self.temporary_queues
                .lock()
                .insert(destination.clone(), inbox);
        }
        Ok(destination)
    }

    async fn delete_temporary(&self, destination: &Destination) -> Result<(), ProviderError> {
        let Some(inbox) = self.temporary_queues.lock().remove(destination) else {
            return Ok(());
        };
        inbox.delete().await
    }

    async fn close(&self) {
        self.temporary_queues.lock().clear();
        // When its client is dropped, `async-nats` discards what it has not written.
        _ = self.connection.flush().await;
    }
}
