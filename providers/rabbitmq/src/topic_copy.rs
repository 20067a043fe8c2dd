//! Keeps a readable copy of a topic that RabbitMQ cannot report.
//!
//! RabbitMQ reveals a queue's topic only when it refuses to redeclare the queue, and it cuts that
//! refusal after 255 bytes. If the names are too long for the refusal, the topic is therefore also
//! stored in short parts. Each part is the topic of an empty queue with a short name.

use lapin::types::ShortString;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_decode_str, utf8_percent_encode};

use crate::endpoint::Endpoint;
use crate::error::{ACCESS_REFUSED, reply};
use crate::names::digest_name;
use crate::topology::Topology;

/// The bytes that a refusal certainly has for the names of the queue, virtual host and topic.
const NAME_BYTES: usize = 120;
/// The length of a part. It leaves about 70 bytes of a refusal for the name of the virtual host.
const PART_BYTES: usize = 32;
/// More parts than the longest topic has.
const MAX_PARTS: usize = 32;
const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'.').remove(b'-').remove(b'_');
/// The end of the last part. This character is escaped in the topic.
const END: char = '!';

/// Returns the value that a refusal quotes as the current one. The value may be cut off.
pub(crate) fn quoted_value(refusal: &str) -> Option<&str> {
    let (_, quoted) = refusal.rsplit_once(" but current is ")?;
    quoted.split('\'').nth(1)
}

/// The copy of the topic of `queue`.
pub(crate) struct TopicCopy<'a> {
    pub(crate) endpoint: &'a Endpoint,
    pub(crate) topology: &'a mut Topology,
    pub(crate) queue: &'a ShortString,
}

impl TopicCopy<'_> {
    /// Stores `topic`, unless RabbitMQ can report it. Replaces the copy that a deleted queue of the
    /// same name has left.
    pub(crate) async fn write(&mut self, topic: &str) -> lapin::Result<()> {
        let names = [self.queue.as_str(), self.endpoint.virtual_host(), topic].concat();
        if names.len() <= NAME_BYTES && names.is_ascii() && !topic.contains('\'') {
            return Ok(());
        }

        let text = format!("{}{END}", utf8_percent_encode(topic, ESCAPED));
        for (index, start) in (0..text.len()).step_by(PART_BYTES).enumerate() {
            let part = &text[start..text.len().min(start + PART_BYTES)];
            let queue = self.part_queue(index);
            if self.declare(&queue, part).await?.is_some() {
                self.topology.delete(&queue).await?;
                self.declare(&queue, part).await?;
            }
        }
        Ok(())
    }

    /// Returns `None` if the copy is missing or incomplete. The copy can be outdated, so the caller
    /// must compare it with the queue.
    pub(crate) async fn read(&mut self) -> lapin::Result<Option<String>> {
        let mut text = String::new();
        for queue in self.part_queues().await? {
            let refusal = self.declare(&queue, "").await?;
            text += refusal
                .as_deref()
                .and_then(quoted_value)
                .unwrap_or_default();
            if let Some(escaped) = text.strip_suffix(END) {
                let topic = percent_decode_str(escaped).decode_utf8_lossy();
                return Ok(Some(topic.into_owned()));
            }
        }
        Ok(None)
    }

    pub(crate) async fn delete(&mut self) -> lapin::Result<()> {
        // A part behind a missing one would never be found again.
        for queue in self.part_queues().await?.iter().rev() {
            self.topology.delete(queue).await?;
        }
        Ok(())
    }

    /// Returns the existing queues of the parts.
    async fn part_queues(&mut self) -> lapin::Result<Vec<ShortString>> {
        let mut queues = Vec::new();
        for index in 0..MAX_PARTS {
            let queue = self.part_queue(index);
            match self.topology.consumer_count(&queue).await {
                Ok(Some(_)) => queues.push(queue),
                Ok(None) => break,
                // A user who may not look at a part cannot have declared it either.
                Err(error) if matches!(reply(&error), Some((ACCESS_REFUSED, _))) => break,
                Err(error) => return Err(error),
            }
        }
        Ok(queues)
    }

    fn part_queue(&self, index: usize) -> ShortString {
        let name = digest_name(&self.endpoint.queue_prefix, self.queue);
        ShortString::truncated(format!("{name}.{}", index + 1))
    }

    /// Returns RabbitMQ's refusal if `queue` exists with another part.
    async fn declare(&mut self, queue: &ShortString, part: &str) -> lapin::Result<Option<String>> {
        let prefix = &self.endpoint.queue_prefix;
        self.topology
            .declare_subscription(queue, part, true, prefix)
            .await
    }
}
