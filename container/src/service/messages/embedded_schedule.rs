//! The scheduled messages of a broker in this process.

use std::sync::Arc;

use anyhow::Result;
use async_trait::async_trait;
use corriere_core::provider::{EmbeddedMessage, EmbeddedSchedule, Provider};
use corriere_core::{Destination, Message, Selector};

use super::browsed::is_selected_by;
use super::embedded::exact_count;
use super::summary::QueueSummary;
use crate::internal::{QueueSummaryInternals, QueuedMessageInternals};
use crate::service::model::{Operation, QueuedMessage, State};
use crate::service::source::{Backend, Listing, ListingBuilder, MAX_PAGE_BYTES, Query, Source};

/// Describes in `summary` the messages that are scheduled for `destination`. Returns `false` if the
/// broker is not embedded.
pub(super) fn add_to(
    summary: &mut QueueSummary,
    provider: &dyn Provider,
    destination: &Destination,
    selector: Option<&Selector>,
) -> bool {
    let Some(schedule) = provider.embedded_schedule(destination) else {
        return false;
    };
    let count = exact_count(schedule.count(), 0);
    let source = Schedule {
        messages: schedule,
        is_for_topic: destination.is_topic(),
        selector: selector.cloned(),
    };
    summary.set(State::Scheduled, Some(count), Some(Arc::new(source)));
    true
}

#[derive(Debug)]
struct Schedule {
    messages: Arc<dyn EmbeddedSchedule>,
    is_for_topic: bool,
    /// The listener's selector. Messages that do not match it are meant for other consumers.
    selector: Option<Selector>,
}

#[async_trait]
impl Source for Schedule {
    fn backend(&self) -> Backend {
        Backend::Broker
    }

    fn operations(&self) -> &'static [Operation] {
        // Deleting a topic's message would take it away from the other subscribers too.
        if self.is_for_topic {
            &[Operation::List, Operation::RunNow]
        } else {
            &[Operation::List, Operation::RunNow, Operation::Delete]
        }
    }

    async fn list(&self, query: &Query) -> Result<Listing> {
        let mut builder = ListingBuilder::new(query, MAX_PAGE_BYTES);
        let mut visit = |found: EmbeddedMessage| {
            if !is_selected_by(self.selector.as_ref(), &found.message) {
                return true;
            }
            let message = QueuedMessage {
                due_at: found.due_at,
                ..QueuedMessage::new(found.id, Arc::unwrap_or_clone(found.message))
            };
            builder.examine(found.position, message)
        };
        let ids = query.ids.clone().map(Vec::from_iter);
        let unreadable = self
            .messages
            .scan(ids.as_deref(), query.after, &mut visit)
            .await;
        Ok(Listing {
            is_truncated: unreadable > 0,
            ..builder.finish()
        })
    }

    async fn apply(&self, operation: Operation, ids: &[String]) -> Result<u64> {
        let filter = |message: &Message| is_selected_by(self.selector.as_ref(), message);
        if operation == Operation::RunNow {
            return Ok(self.messages.run_now(ids, &filter).await?);
        }
        Ok(self.messages.cancel(ids, &filter).await?)
    }
}
