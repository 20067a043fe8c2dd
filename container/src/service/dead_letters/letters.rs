//! Finds and counts the dead letters of an application's listeners.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use corriere_core::internal::ConnectionFactoryInternals;
use corriere_core::provider::Capability;
use corriere_core::{Connection, ConnectionFactory, Destination};
use parking_lot::Mutex;
use tokio::time::Instant;

use super::browsed::BrowsedLetters;
use super::error::{Problem, Result};
use super::former::FormerTopics;
use super::listed::Listed;
use super::model::{Access, Causes, Filter, LetterCounts};
use super::ordered::{self, Ordered, SharedQueues};
use super::owner::Owner;
use super::source::LetterSource;
use super::table::{Collected, LetterTable};
use crate::internal::ListenerContainerInternals;
use crate::service::error::{self, ServiceError};
use crate::service::instances::Member;
use crate::service::messages::CatalogProvider;
use crate::service::query_locks::QueryLocks;
use crate::service::source::Backend;
use crate::tracking;

pub(super) const NO_QUEUE: &str = "the letters are discarded, passed to an exchange, or spread over the queues of a wildcard; set `dead_letter_queue` on the listener";
const PARTIAL: &str = "only the oldest letters have been counted; for all of them, set `collect_dead_letters = true` in \
    `[data_sources.NAME]`, and if the queue is shared, `dead_letter_queue` on the listener";

const MIN_CAUSES_AGE: Duration = Duration::from_secs(2);
const MAX_CAUSES_AGE: Duration = Duration::from_secs(60);
/// The causes are cached for the time that counting them took, multiplied by this factor. This
/// limits the load that polling creates.
const CAUSES_AGE_FACTOR: u32 = 100;

#[derive(Debug)]
pub(in crate::service) struct Letters {
    pub(super) member: Arc<Member>,
    pub(in crate::service) table: Option<Arc<dyn LetterTable>>,
    locks: Arc<QueryLocks>,
    /// The connections for reading, which are opened on first use.
    connections: Mutex<Vec<Connection>>,
    /// The cached causes of each listener, and the time at which they expire.
    recent_causes: Mutex<HashMap<&'static str, (Causes, Instant)>>,
    /// The former topics of each listener, as the broker last listed them.
    former_topics: Mutex<HashMap<&'static str, FormerTopics>>,
    /// The listeners that have a running action.
    pub(super) busy: Mutex<HashSet<&'static str>>,
    shared_queues: SharedQueues,
    /// The reason why the collector cannot get the letters of a listener.
    pub(super) collector_errors: Mutex<HashMap<&'static str, String>>,
}

impl Letters {
    pub(in crate::service) fn new(
        member: Arc<Member>,
        locks: Arc<QueryLocks>,
        table: Option<Arc<dyn LetterTable>>,
    ) -> Self {
        Self {
            member,
            table,
            locks,
            connections: Mutex::default(),
            recent_causes: Mutex::default(),
            former_topics: Mutex::default(),
            busy: Mutex::default(),
            shared_queues: SharedQueues::default(),
            collector_errors: Mutex::default(),
        }
    }

    pub(super) fn owner(&self, listener: &str) -> error::Result<Arc<Owner>> {
        let owner = Owner::of(
            &self.member.listeners.get(listener)?,
            &self.member.listeners.all(),
        );
        owner
            .map(Arc::new)
            .map_err(|error| Problem::from(error).of(listener))
    }

    fn backend_of(&self, owner: &Owner) -> Backend {
        let is_in_database =
            self.table.is_some() || CatalogProvider::catalog_of(&owner.factory).is_some();
        if is_in_database {
            Backend::Database
        } else {
            Backend::Broker
        }
    }

    /// Returns a source that lists the dead letters of `listener`.
    ///
    /// If the broker cannot list the letters, but only deliver them in order, the inner result is
    /// an error that says so.
    pub(in crate::service) async fn listed(
        &self,
        listener: &str,
    ) -> error::Result<std::result::Result<Arc<dyn crate::service::source::Source>, ServiceError>>
    {
        let owner = self.owner(listener)?;
        let letters = error::in_time(self.source(&owner))
            .await
            .map_err(|problem| problem.of(listener))?;
        if letters.access() == Access::Ordered {
            return Ok(Err(
                Problem::Refused(ordered::ADVICE.to_owned()).of(listener)
            ));
        }
        Ok(Ok(Arc::new(Listed {
            backend: self.backend_of(&owner),
            owner,
            letters,
        })))
    }

    /// Removes the tracked messages that are dead letters of `listener` from `ids`. Removes none if
    /// the letters cannot be listed.
    pub(in crate::service) async fn strike_dead(
        &self,
        listener: &str,
        ids: &mut HashSet<String>,
    ) -> error::Result<()> {
        let owner = self.owner(listener)?;
        let scan = async {
            let letters = self.source(&owner).await?;
            if letters.access() == Access::Ordered {
                return Ok(());
            }
            let mut strike = |_, id, letter: &_| {
                if let Some(id) = tracking::id_of(&owner.describe(id, letter).message) {
                    ids.remove(&id);
                }
                !ids.is_empty()
            };
            letters.visit(&Filter::All, 0, &mut strike).await.map(drop)
        };
        match error::in_time(scan).await {
            Ok(()) | Err(Problem::Refused(_) | Problem::Shared(_)) => Ok(()),
            Err(problem) => Err(problem.of(listener)),
        }
    }

    /// Counts and groups the letters of `listener`.
    pub(in crate::service) async fn causes(
        self: &Arc<Self>,
        listener: &str,
    ) -> error::Result<Causes> {
        let owner = self.owner(listener)?;
        let backend = self.backend_of(&owner);
        let letters = Arc::clone(self);
        let counted = self
            .locks
            .run(
                backend,
                Box::pin(async move { letters.count_causes(&owner).await }),
            )
            .await;
        counted.map_err(|problem| problem.of(listener))
    }

    /// Like [`Self::causes`], but returns the cached result until it expires.
    pub(in crate::service) async fn recent_causes(
        self: &Arc<Self>,
        listener: &str,
    ) -> error::Result<Causes> {
        let latest = self.recent_causes.lock().get(listener).cloned();
        match latest {
            Some((causes, recent_until)) if Instant::now() < recent_until => Ok(causes),
            _ => self.causes(listener).await,
        }
    }

    /// Returns the source of the dead letters of `owner`: the table if letters are collected, and
    /// otherwise the broker.
    pub(super) async fn source(&self, owner: &Arc<Owner>) -> Result<Box<dyn LetterSource>> {
        if let Some(table) = &self.table {
            return Ok(Box::new(Collected {
                table: Arc::clone(table),
                owner: owner.key(),
                service: owner.service,
            }));
        }
        self.broker_source(owner)
            .await?
            .ok_or_else(|| Problem::Refused(NO_QUEUE.to_owned()))
    }

    /// Returns the source for the dead letters that `owner` has in the broker, or `None` if they
    /// cannot be read.
    pub(super) async fn broker_source(
        &self,
        owner: &Arc<Owner>,
    ) -> Result<Option<Box<dyn LetterSource>>> {
        let connection = self.connection(&owner.factory).await?;
        let owner = self.locate(owner).await?;
        let can_browse = connection.capabilities().has(Capability::Browse);
        let provider = owner
            .factory
            .provider()
            .map_err(corriere_core::JmsError::from)?;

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
            return Ok(Some(Box::new(BrowsedLetters { owner, connection })));
        }
        Ok(Some(Box::new(Ordered {
            owner,
            connection,
            shared_queues: Arc::clone(&self.shared_queues),
        })))
    }

    /// Returns `owner` with the former topics of its subscription.
    pub(super) async fn locate(&self, owner: &Arc<Owner>) -> Result<Arc<Owner>> {
        if !owner.can_change_topic {
            return Ok(Arc::clone(owner));
        }
        let mut located = self.with_known_topics(owner);
        if !located.former.is_recent_for(&owner.destination)
            && let Ok(container) = self.member.listeners.get(owner.id)
        {
            let connection = self.connection(&owner.factory).await?;
            if let Some(former) = FormerTopics::read(&connection, container.settings()).await {
                self.former_topics.lock().insert(owner.id, former.clone());
                located.former = former;
            }
        }
        Ok(Arc::new(located))
    }

    /// Like [`Self::locate`], but does not ask the broker.
    fn with_known_topics(&self, owner: &Owner) -> Owner {
        let known = self.former_topics.lock().get(owner.id).cloned();
        let mut owner = owner.clone();
        owner.former = known.unwrap_or_default();
        owner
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

    pub(in crate::service) fn take_connections(&self) -> Vec<Connection> {
        std::mem::take(&mut self.connections.lock())
    }

    async fn count_causes(&self, owner: &Arc<Owner>) -> Result<Causes> {
        let source = match self.source(owner).await {
            Err(Problem::Refused(_)) => None,
            source => Some(source?),
        };

        let started_at = Instant::now();
        let LetterCounts {
            count,
            is_complete,
            groups,
        } = match &source {
            Some(source) => source.count_letters().await?,
            None => LetterCounts::default(),
        };

        let access = source.map(|source| source.access());
        let is_collected = self.table.is_some();
        let advice = match access {
            None => Some(NO_QUEUE.to_owned()),
            Some(Access::Ordered) => Some(ordered::ADVICE.to_owned()),
            Some(Access::Full) if is_collected => {
                self.collector_errors.lock().get(owner.id).cloned()
            }
            Some(Access::Full) if is_complete => None,
            Some(Access::Full) => Some(PARTIAL.to_owned()),
        };

        let connection = self.open_connection(&owner.factory);
        let causes = Causes {
            messages: count,
            is_complete: is_complete && (advice.is_none() || !is_collected),
            groups,
            can_list: access == Some(Access::Full),
            queues: connection.map_or_else(
                || owner.queues.clone(),
                |connection| self.with_known_topics(owner).queues_on(&connection),
            ),
            is_collected,
            advice,
        };

        let age = (started_at.elapsed() * CAUSES_AGE_FACTOR).clamp(MIN_CAUSES_AGE, MAX_CAUSES_AGE);
        self.recent_causes
            .lock()
            .insert(owner.id, (causes.clone(), Instant::now() + age));
        Ok(causes)
    }

    pub(super) fn forget_causes(&self, listener: &str) {
        self.recent_causes.lock().remove(listener);
    }
}

fn find_open(connections: &mut Vec<Connection>, factory: &ConnectionFactory) -> Option<Connection> {
    connections.retain(Connection::is_open);
    connections
        .iter()
        .find(|connection| connection.factory().is_same(factory))
        .cloned()
}
