//! Answers an operator's requests for the retries that wait in the memory of this instance.

use corriere_core::codec::message::{decode_message, encode_message};
use corriere_core::provider::{Cause, RetryChange, WaitingRetry};
use corriere_core::{DiscardReason, Timestamp};
use serde::{Deserialize, Serialize};

use crate::internal::{ListenerContainerInternals, QueuedMessageInternals};
use crate::listener_container::ListenerContainer;
use crate::service::model::{Operation, QueuedMessage};
use crate::service::source::{Listing, ListingBuilder, Query};

/// The size at which a page ends. The limit is small, because a page is passed to another instance
/// through a row of the data source.
const MAX_PAGE_BYTES: usize = 1 << 20;
const CAUSE: &str = "an operator has given up on the message while it waited for a retry";

/// A [`Listing`] in a form that one instance can pass to another.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(in crate::service) struct EncodedListing {
    ids: Vec<String>,
    messages: Vec<EncodedRetry>,
    examined: u64,
    next: Option<u64>,
}

#[derive(Debug, Serialize, Deserialize)]
struct EncodedRetry {
    id: String,
    attempts: Option<u32>,
    last_error: Option<String>,
    due_at: Option<Timestamp>,
    message: Vec<u8>,
}

impl EncodedListing {
    /// Decodes the listing, and marks its messages as waiting in the instance with the name
    /// `instance`.
    pub(in crate::service) fn decode(self, instance: &str) -> Listing {
        let decode = |retry: EncodedRetry| {
            Some(QueuedMessage {
                attempts: retry.attempts,
                last_error: retry.last_error,
                due_at: retry.due_at,
                instance: Some(instance.to_owned()),
                ..QueuedMessage::new(retry.id, decode_message(&retry.message.into())?)
            })
        };
        let messages = self.messages.into_iter().filter_map(decode).collect();
        Listing {
            ids: self.ids,
            messages,
            examined: self.examined,
            next: self.next,
            is_truncated: false,
        }
    }
}

pub(super) async fn list(container: &ListenerContainer, query: &Query) -> EncodedListing {
    let now = container.settings().clock.now();
    let retries = container.waiting_retries(query.ids.clone(), None).await;
    let mut messages = Vec::from_iter(
        retries
            .into_iter()
            .filter_map(|retry| describe(&retry, now)),
    );
    messages.sort_by(|one, other| (one.enqueued_at, &one.id).cmp(&(other.enqueued_at, &other.id)));

    let mut builder = ListingBuilder::new(query, MAX_PAGE_BYTES);
    for (position, message) in (1..).zip(messages) {
        if !builder.examine(position, message) {
            break;
        }
    }

    let Listing {
        ids,
        messages,
        examined,
        next,
        ..
    } = builder.finish();
    EncodedListing {
        ids,
        messages: messages.into_iter().filter_map(encode).collect(),
        examined,
        next,
    }
}

/// Applies `operation` to the retries with `ids`, and returns their number.
pub(super) async fn apply(
    container: &ListenerContainer,
    operation: Operation,
    ids: Vec<String>,
) -> u64 {
    let change = match operation {
        Operation::RunNow => RetryChange::RunNow,
        Operation::Delete => RetryChange::Delete,
        Operation::DeadLetter => RetryChange::DeadLetter(Cause::failure(CAUSE)),
        Operation::List | Operation::Retry => return 0,
    };

    let count = container
        .waiting_retries(Some(ids.into_iter().collect()), Some(change))
        .await
        .len() as u64;
    if operation == Operation::Delete && count > 0 {
        DiscardReason::Purged.record(&container.settings().destination, count);
    }
    count
}

fn describe(retry: &WaitingRetry, now: Timestamp) -> Option<QueuedMessage> {
    Some(QueuedMessage {
        attempts: Some(retry.failures),
        last_error: retry.last_error.as_deref().map(str::to_owned),
        due_at: Some(now.saturating_add(retry.delay)),
        ..QueuedMessage::new(
            retry.message.headers().jms_message_id()?,
            (*retry.message).clone(),
        )
    })
}

fn encode(queued: QueuedMessage) -> Option<EncodedRetry> {
    let QueuedMessage {
        id,
        attempts,
        last_error,
        due_at,
        ..
    } = queued;
    let mut message = Vec::new();
    encode_message(&mut message, &queued.message)?;
    Some(EncodedRetry {
        id,
        attempts,
        last_error,
        due_at,
        message,
    })
}
