//! The retries that wait in the memory of an instance, because neither their broker nor a data
//! source keeps them.

use std::sync::Arc;

use anyhow::Result;
use async_trait::async_trait;
use corriere_core::internal::ConnectionFactoryInternals;
use corriere_core::provider::Capability;

use super::summary::QueueSummary;
use crate::internal::ListenerContainerInternals;
use crate::listener_container::ListenerContainer;
use crate::service::instances::{Command, EncodedListing, Instance, Member};
use crate::service::model::{Operation, State};
use crate::service::source::{Backend, Listing, Query, Source};

/// The retries of one listener in one instance.
#[derive(Debug)]
struct InMemory {
    member: Arc<Member>,
    instance_id: String,
    instance_name: String,
    /// The listener's id in that instance.
    listener: String,
}

/// Adds a source to `queue` for each instance that has in-memory retries of `container`.
///
/// This instance gets a source even without such retries, unless the broker may keep all retries
/// itself. An action must then be refused, instead of succeeding with nothing to do.
pub(super) fn add_to(
    queue: &mut QueueSummary,
    container: &ListenerContainer,
    instances: &[Instance],
    member: &Arc<Member>,
) {
    let factory = &container.settings().factory;
    let waits_in_memory = !factory.may_have(Capability::BrokerRedelivery);
    for instance in instances {
        if let Some(listener) = instance.listener(container)
            && (listener.waiting_retries > 0 || (instance.is_current && waits_in_memory))
        {
            let source = InMemory {
                member: Arc::clone(member),
                instance_id: instance.id.clone(),
                instance_name: instance.name.clone(),
                listener: listener.id.clone(),
            };
            queue.add(
                State::Retrying,
                instance.id.clone(),
                listener.waiting_retries,
                Arc::new(source),
            );
        }
    }
}

#[async_trait]
impl Source for InMemory {
    fn backend(&self) -> Backend {
        Backend::Process
    }

    fn operations(&self) -> &'static [Operation] {
        &[
            Operation::List,
            Operation::RunNow,
            Operation::Delete,
            Operation::DeadLetter,
        ]
    }

    async fn list(&self, query: &Query) -> Result<Listing> {
        let command = Command::SelectRetries {
            listener: self.listener.clone(),
            query: query.clone(),
        };
        let listing: Option<EncodedListing> = self.member.ask(&self.instance_id, command).await?;
        Ok(listing.unwrap_or_default().decode(&self.instance_name))
    }

    async fn apply(&self, operation: Operation, ids: &[String]) -> Result<u64> {
        let command = Command::ChangeRetries {
            listener: self.listener.clone(),
            operation,
            ids: ids.to_vec(),
        };
        Ok(self
            .member
            .ask(&self.instance_id, command)
            .await?
            .unwrap_or(0))
    }
}
