//! Receives the messages of a temporary destination, which the server does not store.

use std::collections::VecDeque;
use std::future::{pending, poll_fn};
use std::sync::Arc;
use std::task::Poll;

use async_nats::connection::State;
use async_nats::{Subject, Subscriber};
use corriere_core::provider::ProviderError;
use corriere_core::{Destination, MessageId};
use corriere_provider_kit::{Health, Incoming, Window};
use futures_util::{FutureExt, StreamExt};
use parking_lot::Mutex;
use tokio::task::coop::unconstrained;

use super::Tag;
use super::monitor::CHECK_INTERVAL;
use crate::connection::Connection;
use crate::message;

/// A subscription of core NATS, whose messages wait in the buffer of `async-nats`.
pub(crate) struct Inbox {
    connection: Arc<Connection>,
    destination: Destination,
    /// The subscription, until the destination is deleted.
    subscriber: Mutex<Option<Subscriber>>,
    /// The messages that a consumer has returned, oldest first.
    released: Mutex<VecDeque<Incoming<Tag>>>,
}

impl Inbox {
    pub(crate) async fn open(
        connection: &Arc<Connection>,
        destination: &Destination,
    ) -> Result<Arc<Self>, ProviderError> {
        let subscriber = connection
            .subscribe(connection.endpoint.subjects.of(destination))
            .await?;
        let inbox = Self {
            connection: Arc::clone(connection),
            destination: destination.clone(),
            subscriber: Mutex::new(Some(subscriber)),
            released: Mutex::default(),
        };
        inbox.round_trip().await?;
        Ok(Arc::new(inbox))
    }

    /// An inbox receives as long as its connection answers pings.
    pub(super) async fn report_health(self: Arc<Self>, health: Health) {
        loop {
            if self.connection.client.connection_state() == State::Connected {
                health.confirm();
            }
            tokio::time::sleep(CHECK_INTERVAL).await;
        }
    }

    pub(super) async fn receive(&self, window: &mut Window<Tag>) -> Result<(), ProviderError> {
        if !window.has_demand() {
            return pending().await;
        }
        let message = self.next().await?;
        window.push(message);
        Ok(())
    }

    pub(super) async fn drain(&self, window: &mut Window<Tag>) -> Result<(), ProviderError> {
        self.round_trip().await?;
        while window.has_demand()
            && let Some(message) = unconstrained(self.next()).now_or_never()
        {
            window.push(message?);
        }
        Ok(())
    }

    pub(super) fn release(&self, messages: Vec<Incoming<Tag>>) {
        let mut released = self.released.lock();
        for message in messages.into_iter().rev() {
            released.push_front(message);
        }
    }

    pub(crate) async fn delete(&self) -> Result<(), ProviderError> {
        *self.subscriber.lock() = None;
        self.round_trip().await
    }

    async fn next(&self) -> Result<Incoming<Tag>, ProviderError> {
        if let Some(message) = self.released.lock().pop_front() {
            return Ok(message);
        }
        let received = poll_fn(|context| match &mut *self.subscriber.lock() {
            Some(subscriber) => subscriber.poll_next_unpin(context),
            None => Poll::Pending,
        });
        let received = received.await.ok_or(ProviderError::ConnectionLost)?;
        let headers = received.headers.unwrap_or_default();
        let mut message = message::decode(self.destination.clone(), &headers, &received.payload);
        message.headers_mut().message_id.get_or_insert_with(|| {
            MessageId::new(format!("ID:NATS:{}", self.connection.unique_id()).into(), 1)
        });
        let tag = Tag {
            ack_subject: Subject::from_static(""),
            sequence: 0,
            requeues: 0,
            original: None,
        };
        Ok(Incoming::new(tag, message))
    }

    async fn round_trip(&self) -> Result<(), ProviderError> {
        self.connection
            .round_trip()
            .await
            .map_err(|failure| self.connection.error(&self.destination, failure))
    }
}
