//! The state behind an application's [`DeadLetters`](super::DeadLetters) handles.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use corriere_core::provider::Capability;
use corriere_core::{Connection, ConnectionFactory, Destination};
use parking_lot::Mutex;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use super::browsed::Browsed;
use super::error::{DeadLetterError, Problem, Result};
use super::model::{Access, Census, Summary};
use super::ordered::{self, Ordered, SharedQueues};
use super::owner::Owner;
use super::source::Source;
use super::table::{Collected, LetterTable};
use crate::listener_container::{ListenerContainer, WeakContainerSet};

pub(super) const NO_QUEUE: &str = "the letters are discarded, passed to an exchange, or spread over the queues of a wildcard; set `dead_letter_queue` on the listener";
const PARTIAL: &str = "only the oldest letters have been counted; for all of them, set `collect_dead_letters = true` in \
    `[data_sources.NAME]`, and if the queue is shared, `dead_letter_queue` on the listener";

const MIN_SUMMARY_AGE: Duration = Duration::from_secs(2);
const MAX_SUMMARY_AGE: Duration = Duration::from_secs(60);
/// A summary is kept for this multiple of the time that it took, which bounds the load of polling.
const SUMMARY_AGE_FACTOR: u32 = 100;

#[derive(Debug)]
pub(super) struct Service {
    pub(super) listeners: WeakContainerSet,
    pub(super) table: Option<Arc<dyn LetterTable>>,
    /// The service's instances, once the application has started.
    pub(super) instances: std::sync::OnceLock<crate::service::Service>,
    /// The collector and the running actions.
    pub(super) tasks: TaskTracker,
    pub(super) stopping: CancellationToken,
    /// The connections for reading, which are opened on first use.
    connections: Mutex<Vec<Connection>>,
    /// The latest summary of each listener, and the time until which it is recent.
    summaries: Mutex<HashMap<&'static str, (Summary, Instant)>>,
    /// The listeners that have a running action.
    pub(super) busy: Mutex<HashSet<&'static str>>,
    shared_queues: SharedQueues,
    /// The reason why the collector cannot get the letters of a listener.
    pub(super) collector_errors: Mutex<HashMap<&'static str, String>>,
}

impl Service {
    pub(super) fn new(listeners: WeakContainerSet, table: Option<Arc<dyn LetterTable>>) -> Self {
        Self {
            listeners,
            table,
            instances: std::sync::OnceLock::new(),
            tasks: TaskTracker::new(),
            stopping: CancellationToken::new(),
            connections: Mutex::default(),
            summaries: Mutex::default(),
            busy: Mutex::default(),
            shared_queues: SharedQueues::default(),
            collector_errors: Mutex::default(),
        }
    }

    pub(super) fn container(
        &self,
        listener: &str,
    ) -> std::result::Result<ListenerContainer, DeadLetterError> {
        self.listeners
            .get(listener)
            .map_err(|_| DeadLetterError::UnknownListener { listener: listener.to_owned() })
    }

    pub(super) fn owner(&self, listener: &str) -> std::result::Result<Arc<Owner>, DeadLetterError> {
        let owner = Owner::of(&self.container(listener)?, &self.listeners.all());
        owner.map(Arc::new).map_err(|error| Problem::from(error).of(listener))
    }

    /// Returns where the letters of `owner` are.
    pub(super) async fn source(&self, owner: &Arc<Owner>) -> Result<Box<dyn Source>> {
        if let Some(table) = &self.table {
            return Ok(Box::new(Collected { table: Arc::clone(table), owner: owner.key() }));
        }
        self.broker_source(owner).await?.ok_or_else(|| Problem::Refused(NO_QUEUE.to_owned()))
    }

    /// Returns where the broker puts the letters of `owner`, or `None` if that cannot be read.
    pub(super) async fn broker_source(&self, owner: &Arc<Owner>) -> Result<Option<Box<dyn Source>>> {
        let (connection, owner) = (self.connection(&owner.factory).await?, Arc::clone(owner));
        let can_browse = connection.capabilities().has(Capability::Browse);
        let provider = owner.factory.provider().map_err(corriere_core::JmsError::from)?;
        // A work queue on NATS can be a wildcard, and so can its dead-letter queue.
        let is_readable = |queue: &Destination| {
            queue.is_physical()
                || (!can_browse
                    && !owner.destination.is_topic()
                    && provider.check_destination(queue, None).is_ok())
        };
        if owner.queues.is_empty() || !owner.queues.iter().all(is_readable) {
            return Ok(None);
        }
        if can_browse {
            return Ok(Some(Box::new(Browsed { owner, connection })));
        }
        Ok(Some(Box::new(Ordered { owner, connection, shared_queues: Arc::clone(&self.shared_queues) })))
    }

    fn open_connection(&self, factory: &ConnectionFactory) -> Option<Connection> {
        find_open(&mut self.connections.lock(), factory)
    }

    async fn connection(&self, factory: &ConnectionFactory) -> Result<Connection> {
        if let Some(connection) = self.open_connection(factory) {
            return Ok(connection);
        }
        let opened = factory.create_connection().await?;
        let mut connections = self.connections.lock();
        // Another request may have connected meanwhile.
        Ok(find_open(&mut connections, factory).unwrap_or_else(|| {
            connections.push(opened.clone());
            opened
        }))
    }

    pub(super) fn take_connections(&self) -> Vec<Connection> {
        std::mem::take(&mut self.connections.lock())
    }

    pub(super) async fn summarize(&self, owner: &Arc<Owner>) -> Result<Summary> {
        let source = match self.source(owner).await {
            Err(Problem::Refused(_)) => None,
            source => Some(source?),
        };
        let started_at = Instant::now();
        let (access, Census { count, is_complete, groups }) = match source {
            Some(source) => (source.access(), source.census().await?),
            None => (Access::None, Census::default()),
        };
        let is_collected = self.table.is_some();
        let advice = match access {
            Access::None => Some(NO_QUEUE.to_owned()),
            Access::Ordered => Some(ordered::ADVICE.to_owned()),
            Access::Full if is_collected => self.collector_errors.lock().get(owner.id).cloned(),
            Access::Full if is_complete => None,
            Access::Full => Some(PARTIAL.to_owned()),
        };
        let is_complete = is_complete && (advice.is_none() || !is_collected);
        let connection = self.open_connection(&owner.factory);
        let queues =
            connection.map_or_else(|| owner.queues.clone(), |connection| owner.queues_on(&connection));
        let summary = Summary { access, queues, is_collected, count, is_complete, groups, advice };
        let age = (started_at.elapsed() * SUMMARY_AGE_FACTOR).clamp(MIN_SUMMARY_AGE, MAX_SUMMARY_AGE);
        self.summaries.lock().insert(owner.id, (summary.clone(), Instant::now() + age));
        Ok(summary)
    }

    pub(super) fn recent_summary(&self, listener: &str) -> Option<Summary> {
        let summaries = self.summaries.lock();
        let (summary, recent_until) = summaries.get(listener)?;
        (Instant::now() < *recent_until).then(|| summary.clone())
    }

    pub(super) fn forget_summary(&self, listener: &str) {
        self.summaries.lock().remove(listener);
    }
}

fn find_open(connections: &mut Vec<Connection>, factory: &ConnectionFactory) -> Option<Connection> {
    connections.retain(Connection::is_open);
    connections.iter().find(|connection| connection.factory().is_same(factory)).cloned()
}
