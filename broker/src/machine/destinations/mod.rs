//! Queues, topics, durable subscriptions and temporary destinations.

mod bindings;
mod change;
mod durable;
mod publications;
mod registry;
mod renames;
mod replays;
mod retained;
mod routing;
mod selection;
mod temporary;
mod topic;

pub(crate) use change::Change;
pub(crate) use durable::DurableSubscriptions;
pub(crate) use publications::{Publication, Publications};
pub(crate) use registry::Destinations;
pub(crate) use renames::Swap;
pub(crate) use replays::{Replay, ReplayWrite, Replays};
pub(crate) use retained::{ReplayBatch, RetainedIds, RetainedMessages};
