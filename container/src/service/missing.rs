//! Finds the tracked messages that have left their queue without reaching a listener.
//!
//! No broker reports a purge or a move to its clients, so each instance looks into the queues that
//! have overdue rows. `Missing` is not a final state: a message that arrives after all runs.
//!
//! Corriere's broker dead-letters a crashing message itself, and tells no client. If the process
//! had not recorded the last attempt, only this search can fail the row.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result};
use corriere_core::internal::{ConnectionFactoryInternals, ConnectionInternals};
use corriere_core::provider::Capability;
use corriere_core::{AcknowledgeMode, Connection, ConnectionFactory, Destination};
use tokio::time::{Instant, sleep, timeout};

use super::components::ServiceComponents;
use super::instances::{Instance, ListenerSummary};
use super::presence;
use super::source::ACTIVEMQ_BROWSE_LIMIT;
use crate::internal::ListenerContainerInternals;
use crate::listener_container::ListenerContainer;
use crate::tracking::{TrackedState, TrackedStore, id_of};

const INTERVAL: Duration = Duration::from_secs(10);
const MAX_INTERVAL: Duration = Duration::from_mins(5);
/// A pause lasts this many times as long as the search, which reads all rows of a backlog.
const PAUSE_FACTOR: u32 = 50;
/// The time between two looks. One look can miss a message that moves, such as to its retry. It
/// can also come before a silent instance's next attempt to show its [`presence`].
const SECOND_LOOK_DELAY: Duration = presence::INTERVAL.saturating_add(Duration::from_secs(2));
const LOOK_TIMEOUT: Duration = Duration::from_secs(30);
/// The most messages that one look reads. ActiveMQ lists no more, so a longer queue is skipped.
const MAX_MESSAGES: usize = ACTIVEMQ_BROWSE_LIMIT as usize;
const MAX_ROWS: usize = 10_000;
const DEAD_LETTERED: &str = "the broker has dead-lettered the message; a process may have crashed";

pub(super) async fn watch(components: Arc<ServiceComponents>) {
    let mut pause = INTERVAL;
    let mut was_failing = false;
    loop {
        sleep(pause).await;
        let mut search = Search::new(&components, SECOND_LOOK_DELAY);
        let start = Instant::now();
        let result = search.run().await;
        if let (Err(error), false) = (&result, was_failing) {
            tracing::warn!(
                error = format!("{error:#}"),
                "cannot check whether tracked messages are missing; trying again"
            );
        }
        was_failing = result.is_err();
        let work = start.elapsed().saturating_sub(search.slept);
        pause = (work * PAUSE_FACTOR).clamp(INTERVAL, MAX_INTERVAL);
    }
}

/// One search of all queues.
pub(super) struct Search<'a> {
    components: &'a ServiceComponents,
    second_look_delay: Duration,
    slept: Duration,
}

impl<'a> Search<'a> {
    pub(super) fn new(components: &'a ServiceComponents, second_look_delay: Duration) -> Self {
        Self {
            components,
            second_look_delay,
            slept: Duration::ZERO,
        }
    }

    pub(super) async fn run(&mut self) -> Result<()> {
        // A queue that the user may not read must not hide the others.
        let mut result = Ok(());
        for store in &self.components.tracked {
            for queue in store.overdue_queues().await? {
                let searched = self.search(&**store, &queue).await;
                result = result.and(searched.with_context(|| format!("in `{queue}`")));
            }
            result = result.and(store.settle_spares().await);
        }
        result
    }

    async fn search(&mut self, store: &dyn TrackedStore, queue: &Destination) -> Result<()> {
        loop {
            // The rows come first, because a message is in its queue only after its row exists.
            let mut rows = store.overdue_rows(queue, MAX_ROWS).await?;
            let has_more = rows.len() == MAX_ROWS;
            let mut has_silent = self.keep_absent(store, queue, &mut rows).await?;
            if rows.is_empty() {
                return Ok(());
            }
            // A worker is not busy while it collects a batch.
            let listeners = self.listeners_of(queue);
            let batches = listeners.iter().filter(|it| it.listener().batch);
            let linger = batches.map(|it| it.settings().options.batch.linger).max();
            let delay = self.second_look_delay + linger.unwrap_or_default();
            sleep(delay).await;
            self.slept += delay;
            has_silent |= self.keep_absent(store, queue, &mut rows).await?;
            let failed = self.fail_dead_letters(store, queue, &mut rows).await?;
            // A silent instance may still run a handler, so only a dead letter ends a running row.
            if has_silent {
                rows.retain(|(_, state)| *state != TrackedState::Running);
            }

            let ids = Vec::from_iter(rows.into_iter().map(|(id, _)| id));
            let messages = store.mark_missing(&ids).await?;
            if messages > 0 {
                tracing::warn!(
                    destination = %queue,
                    messages,
                    "tracked messages are missing: they have left their queue, and no listener has \
                     recorded their end"
                );
            }
            if (messages == 0 && failed == 0) || !has_more {
                return Ok(());
            }
        }
    }

    fn listeners_of(&self, queue: &Destination) -> Vec<ListenerContainer> {
        let mut listeners = self.components.member.listeners.all();
        listeners.retain(|it| it.destination().includes(queue));
        listeners
    }

    /// Fails and removes the rows whose message is a dead letter, and returns their number.
    async fn fail_dead_letters(
        &self,
        store: &dyn TrackedStore,
        queue: &Destination,
        rows: &mut Vec<(String, TrackedState)>,
    ) -> Result<usize> {
        if rows.is_empty() {
            return Ok(0);
        }
        let mut absent = HashSet::from_iter(rows.iter().map(|(id, _)| id.clone()));
        for listener in self.listeners_of(queue) {
            let id = listener.listener().id;
            // The user may lack the permission, which must not hide a removal.
            if let Err(error) = self.components.letters.strike_dead(id, &mut absent).await {
                tracing::warn!(%error, "cannot check whether a missing message is a dead letter");
            }
        }
        let dead = rows.extract_if(.., |(id, _)| !absent.contains(id));
        let dead: HashSet<_> = dead.map(|(id, _)| id).collect();
        if dead.is_empty() {
            return Ok(0);
        }

        // An operator may have retried a letter since the rows were read.
        let overdue = store.overdue_rows(queue, MAX_ROWS).await?;
        let mut ids = Vec::from_iter(overdue.into_iter().map(|(id, _)| id));
        ids.retain(|id| dead.contains(id));
        store.fail(&ids, DEAD_LETTERED, false).await?;
        Ok(ids.len())
    }

    /// Keeps the rows whose message is in none of the places in which it can wait.
    ///
    /// Returns whether a silent instance has the listener, so that its handlers may still run.
    async fn keep_absent(
        &self,
        store: &dyn TrackedStore,
        queue: &Destination,
        rows: &mut Vec<(String, TrackedState)>,
    ) -> Result<bool> {
        let listeners = self.listeners_of(queue);
        let instances = self.components.member.all_instances().await?;
        let summaries = summaries_of(&instances, queue);

        // Only an instance with the listener knows its broker, its group and its stored retries.
        if listeners.is_empty() && !summaries.is_empty() {
            rows.clear();
        }
        // An instance that has lost only its database still has messages.
        let silent = self.components.member.silent_instances().await?;
        let has_silent = !summaries_of(&silent, queue).is_empty();
        let is_idle = summaries.into_iter().all(is_idle);
        let is_saga = listeners.iter().any(|it| it.listener().saga.is_some());
        rows.retain(|(_, state)| match state {
            // A handler can acknowledge its message before it ends.
            TrackedState::Running => is_idle,
            // A saga keeps an early message in its own table.
            TrackedState::Retrying => !listeners.is_empty() && !is_saga,
            _ => true,
        });
        if rows.is_empty() {
            return Ok(has_silent);
        }

        let brokers = brokers_of(store.connection_factory(), &listeners);
        let found = find_messages(&brokers, queue, &listeners, is_idle && !has_silent);
        let found = timeout(LOOK_TIMEOUT, found).await;
        match found.context("the broker does not answer")?? {
            Some(present) => rows.retain(|(id, _)| !present.contains(id)),
            None => rows.clear(),
        }
        // A silent instance's summary is deleted after an hour, but it can still have messages.
        if !rows.is_empty() {
            for (factory, _) in brokers {
                presence::check_nobody_is_silent(factory).await?;
            }
        }
        Ok(has_silent)
    }
}

/// Returns the summaries of the listeners that receive from `queue`.
fn summaries_of<'a>(instances: &'a [Instance], queue: &Destination) -> Vec<&'a ListenerSummary> {
    let mut summaries = Vec::from_iter(instances.iter().flat_map(|it| &it.listeners));
    summaries.retain(|it| {
        it.destination
            .parse::<Destination>()
            .is_ok_and(|it| it.includes(queue))
    });
    summaries
}

/// Returns whether the listener has no message, not even a prefetched one.
fn is_idle(listener: &ListenerSummary) -> bool {
    listener.busy == 0 && listener.waiting_retries == 0 && listener.hold.is_none()
}

/// Returns each broker on which a message for `listeners` can wait, with the listener's group.
fn brokers_of<'a>(
    outbox_factory: &'a ConnectionFactory,
    listeners: &'a [ListenerContainer],
) -> Vec<(&'a ConnectionFactory, Option<String>)> {
    let settings = listeners.iter().map(ListenerContainer::settings);
    let mut brokers = Vec::from_iter(settings.map(|it| (&it.factory, it.log_group())));
    // A bridge can take the message to a listener on another broker.
    if brokers.iter().all(|it| it.0.url() != outbox_factory.url()) {
        brokers.push((outbox_factory, None));
    }
    brokers
}

/// Returns the ids of all tracked messages in `queue` and among its stored retries, or `None` if
/// they cannot all be listed.
async fn find_messages(
    brokers: &[(&ConnectionFactory, Option<String>)],
    queue: &Destination,
    listeners: &[ListenerContainer],
    is_idle: bool,
) -> Result<Option<HashSet<String>>> {
    let mut present = HashSet::new();
    for listener in listeners {
        if let Some((table, owner)) = listener.stored_retries() {
            let retries = table.list(&owner, 0, None, MAX_MESSAGES).await?;
            if retries.len() == MAX_MESSAGES {
                return Ok(None);
            }
            present.extend(retries.iter().filter_map(|it| id_of(&it.message)));
        }
    }

    for (factory, group) in brokers {
        let factory = (*factory).clone().without_client_id();
        let connection = factory.create_connection().await?;
        let capabilities = connection.capabilities();
        // RabbitMQ and Artemis hide the messages that a consumer has. Our own brokers do not.
        let shows_all = capabilities.has(Capability::BrokerRedelivery)
            || presence::has_queues_in_postgres(&factory);
        let is_complete = if !shows_all && !is_idle {
            false
        } else if capabilities.has(Capability::Browse) {
            browse(&connection, queue, &mut present).await?
        } else {
            connection
                .count(queue, group.as_deref().map(Into::into))
                .await?
                == 0
        };
        connection.close().await?;
        if !is_complete {
            return Ok(None);
        }
    }
    Ok(Some(present))
}

/// Adds the tracked messages of `queue` to `ids`, and returns whether it has seen all of them.
async fn browse(
    connection: &Connection,
    queue: &Destination,
    ids: &mut HashSet<String>,
) -> Result<bool> {
    let session = connection.create_session(AcknowledgeMode::Auto).await?;
    let mut browser = session.create_browser(queue).await?;
    for _ in 0..MAX_MESSAGES {
        let Some(message) = browser.next().await? else {
            return Ok(true);
        };
        ids.extend(id_of(&message));
    }
    Ok(false)
}
