//! Finds out for which topic a subscription's queue was declared.
//!
//! A declaration with the right topic succeeds, and RabbitMQ's refusal of another topic quotes the
//! right one. That refusal may be cut off, so only a successful declaration counts as proof.
//!
//! RabbitMQ 4 cuts a refusal by characters, and closes the connection if too many bytes remain. A
//! declaration whose refusal may not be ASCII therefore gets a connection of its own.

use std::sync::Arc;

use corriere_core::Destination;
use corriere_core::provider::ProviderError;
use lapin::types::ShortString;

use crate::connector::Connector;
use crate::error::{REPLY_SUCCESS, convert, rejected};
use crate::topic_copy::{TopicCopy, quoted_value};
use crate::topology::Topology;

enum Answer {
    Accepted,
    Refused(String),
    Lost,
}

pub(crate) struct TopicProbe<'a> {
    pub(crate) connector: &'a Connector,
    pub(crate) topology: &'a mut Topology,
    pub(crate) queue: &'a ShortString,
    pub(crate) is_durable: bool,
}

impl TopicProbe<'_> {
    /// Returns the queue's topic, or `None` if that is not `own` and cannot be read. Creates a
    /// missing queue for the topic `own`.
    pub(crate) async fn read(
        mut self,
        own: &Destination,
    ) -> Result<Option<Destination>, ProviderError> {
        // The copy comes first, because a refusal that quotes its topic could be too long.
        if let Some(name) = self.read_copy().await?
            && self.exists().await?
            && self.has_topic(&name).await?
        {
            return Ok(Destination::topic(&name).ok());
        }

        let mut answer = self.declare(own.name()).await?;
        let may_be_own = match &answer {
            Answer::Accepted => return Ok(Some(own.clone())),
            Answer::Refused(_) => false,
            Answer::Lost => true,
        };
        // A refusal has 255 bytes, some of which repeat the rejected value.
        if !matches!(&answer, Answer::Refused(text) if text.ends_with('\''))
            && self.exists().await?
        {
            answer = self.declare("").await?;
        }
        if let Answer::Refused(text) = &answer
            && let Some(name) = quoted_value(text)
            && self.has_topic(name).await?
        {
            return Ok(Destination::topic(name).ok());
        }

        // For `None`, the caller can replace the queue.
        if may_be_own {
            return Err(rejected(format!(
                "the connection closes instead of reporting the topic of the queue `{}`; if you \
                 have changed the topic, subscribe once with the former topic, or drain and delete \
                 that queue",
                self.queue
            )));
        }
        Ok(None)
    }

    async fn exists(&mut self) -> Result<bool, ProviderError> {
        let consumers = self.topology.consumer_count(self.queue).await;
        let consumers = consumers.map_err(|error| self.connector.report(&error))?;
        Ok(consumers.is_some())
    }

    async fn has_topic(&mut self, topic: &str) -> Result<bool, ProviderError> {
        Ok(matches!(self.declare(topic).await?, Answer::Accepted))
    }

    async fn read_copy(&mut self) -> Result<Option<String>, ProviderError> {
        if !self.is_durable {
            return Ok(None);
        }
        let endpoint = &self.connector.endpoint;
        let mut separate = self.separate(endpoint.queue_prefix.is_ascii()).await?;
        let mut copy = TopicCopy {
            endpoint,
            topology: separate.as_mut().unwrap_or(self.topology),
            queue: self.queue,
        };
        let name = copy.read().await;
        Ok(finish(self.connector, separate, name).await?.flatten())
    }

    async fn declare(&mut self, topic: &str) -> Result<Answer, ProviderError> {
        // The refusal of the empty topic has the most room for the queue's unknown topic.
        let is_ascii = self.queue.as_str().is_ascii() && topic.is_ascii() && !topic.is_empty();
        let mut separate = self.separate(is_ascii).await?;
        let topology = separate.as_mut().unwrap_or(self.topology);
        let prefix = &self.connector.endpoint.queue_prefix;
        let refusal = topology.declare_subscription(self.queue, topic, self.is_durable, prefix);
        let refusal = refusal.await;
        Ok(match finish(self.connector, separate, refusal).await? {
            Some(None) => Answer::Accepted,
            Some(Some(text)) => Answer::Refused(text),
            None => Answer::Lost,
        })
    }

    /// Opens a connection for one request, unless its names and the virtual host are ASCII.
    async fn separate(&mut self, is_ascii: bool) -> Result<Option<Topology>, ProviderError> {
        let endpoint = &self.connector.endpoint;
        if is_ascii && endpoint.virtual_host().is_ascii() {
            return Ok(None);
        }
        let connection = endpoint
            .open(self.connector.context.options(), "probe")
            .await?;
        Ok(Some(Topology::new(Arc::new(connection))))
    }
}

/// Closes a request's `separate` connection. Returns `None` if the request has lost it.
async fn finish<T>(
    connector: &Connector,
    separate: Option<Topology>,
    result: lapin::Result<T>,
) -> Result<Option<T>, ProviderError> {
    if let Some(topology) = separate {
        _ = topology.connection.close(REPLY_SUCCESS, "OK".into()).await;
        if matches!(&result, Err(error) if matches!(convert(error), ProviderError::ConnectionLost))
        {
            return Ok(None);
        }
    }
    result.map(Some).map_err(|error| connector.report(&error))
}
