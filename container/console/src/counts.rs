//! Asks the brokers for the backlog and the dead letters of each listener.
//!
//! A single task does the counting for all requests, and it counts only on demand. A closed console
//! therefore puts no load on the broker, and many open consoles cost no more than one. An
//! unresponsive broker does not delay any page for long.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use corriere_container::application::ListenerRegistry;
use corriere_container::internal::ListenerContainerInternals;
use corriere_container::listener_container::{ContainerSettings, ListenerContainer};
use corriere_container::service::{Causes, QueueSummary, Service, State};
use corriere_core::internal::ConnectionFactoryInternals;
use corriere_core::provider::{Capability, LagGauge};
use corriere_core::{AcknowledgeMode, JmsError};
use futures_util::future::join_all;
use parking_lot::Mutex;
use serde::Serialize;
use tokio::sync::{Notify, Semaphore, watch};
use tokio::time::timeout;

/// A request triggers a new count if the counts are at least this old.
const RENEWAL_AGE: Duration = Duration::from_millis(1_500);
/// A request waits for the new counts, for up to `MAX_WAIT`, if the current counts are at least
/// this old.
const STALE_AGE: Duration = Duration::from_secs(10);
const MAX_WAIT: Duration = Duration::from_millis(600);
const BROKER_TIMEOUT: Duration = Duration::from_secs(10);
/// The number of listeners that are counted at once. Each can take a connection.
const CONCURRENCY: usize = 8;
/// The maximum number of messages that are browsed to count a backlog. Browsing transfers the
/// messages, and ActiveMQ shows a browser only one page of them.
const MAX_BROWSED_MESSAGES: u64 = 200;
const MAX_BROWSE_TIME: Duration = Duration::from_millis(300);
/// How long a count is reused if it was obtained by browsing the queue.
const BROWSE_PAUSE: Duration = Duration::from_secs(5);
/// The time until the next attempt, if the queue could not be browsed.
const FAILED_BROWSE_PAUSE: Duration = Duration::from_secs(60);

/// A number of messages.
#[derive(Clone, Copy, Debug, Serialize)]
pub(crate) struct Amount {
    pub(crate) count: u64,
    /// Whether `count` is exact. If it is `false`, there may be more messages.
    pub(crate) is_complete: bool,
    /// `true` if the count includes the messages of other listeners.
    pub(crate) is_shared: bool,
}

impl Amount {
    fn exactly(count: u64) -> Self {
        Self {
            count,
            is_complete: true,
            is_shared: false,
        }
    }

    /// Adds up the messages of `queue` that are running, retrying or due. Returns `None` if one of
    /// these counts is unknown.
    fn unfinished(queue: &QueueSummary) -> Option<Self> {
        let mut total = Self::of(queue, &[State::Waiting, State::Retrying, State::Running])?;
        total.count += queue.count(State::Scheduled)?.due;
        Some(total)
    }

    /// Adds up the waiting and the retrying messages of the `queues` that nothing consumes.
    fn unconsumed(queues: &[QueueSummary]) -> Option<Self> {
        let mut total = None;
        for queue in queues.iter().filter(|queue| queue.is_unconsumed) {
            for count in [State::Waiting, State::Retrying]
                .into_iter()
                .filter_map(|state| queue.count(state))
            {
                let total = total.get_or_insert(Self::exactly(0));
                total.count += count.messages;
                total.is_complete &= count.is_complete;
            }
        }
        total
    }

    /// Adds up the messages of `queue` in `states`. Returns `None` if the count for one of the
    /// states is unknown.
    fn of(queue: &QueueSummary, states: &[State]) -> Option<Self> {
        let mut total = Self::exactly(0);
        for state in states {
            let count = queue.count(*state)?;
            total.count += count.messages;
            total.is_complete &= count.is_complete;
        }
        Some(total)
    }
}

/// The counts of one listener. All fields are `None` until the listener has been counted.
#[derive(Clone, Debug, Default)]
pub(crate) struct Count {
    /// The name of the listener's queue.
    pub(crate) queue: Option<String>,
    pub(crate) backlog: Option<Amount>,
    pub(crate) retrying: Option<Amount>,
    /// The listener's dead letters by cause, or the reason why they could not be counted.
    pub(crate) summary: Option<Arc<Result<Causes, String>>>,
    /// The time until which `backlog` is reused, if it was browsed.
    browsed_until: Option<Instant>,
}

impl Count {
    fn known_summary(&self) -> Option<&Causes> {
        self.summary.as_deref()?.as_ref().ok()
    }
}

/// Returns whether two summaries count the same dead letters. This happens if listeners share a
/// queue on a broker that cannot tell their dead letters apart.
fn count_the_same(first: &Causes, second: &Causes) -> bool {
    !first.can_list && !second.can_list && first.queues == second.queues
}

#[derive(Clone, Debug, Default)]
pub(crate) struct Counts {
    by_listener: HashMap<&'static str, Count>,
    /// The messages in the queues that nothing consumes, or `None` if there is no such queue.
    pub(crate) unconsumed: Option<Amount>,
}

impl Counts {
    pub(crate) fn of(&self, listener: &str) -> Count {
        self.by_listener.get(listener).cloned().unwrap_or_default()
    }

    pub(crate) fn dead_letters_of(&self, listener: &str) -> Option<Amount> {
        let summary = self.by_listener.get(listener)?.known_summary()?;
        let is_shared = self
            .summaries()
            .filter(|other| count_the_same(summary, other))
            .count()
            > 1;
        Some(Amount {
            count: summary.messages,
            is_complete: summary.is_complete,
            is_shared,
        })
    }

    pub(crate) fn total_dead_letters(&self) -> Amount {
        let mut total = Amount::exactly(0);
        total.is_complete = self.summaries().count() == self.by_listener.len();
        for (index, summary) in self.summaries().enumerate() {
            if !self
                .summaries()
                .take(index)
                .any(|earlier| count_the_same(summary, earlier))
            {
                total.count += summary.messages;
                total.is_complete &= summary.is_complete;
            }
        }
        total
    }

    fn summaries(&self) -> impl Iterator<Item = &Causes> {
        self.by_listener.values().filter_map(Count::known_summary)
    }
}

#[derive(Debug)]
pub(crate) struct Counter {
    counts: Mutex<Counts>,
    wanted: Notify,
    /// The start time of the latest round of counting that has ended.
    counted_at: watch::Sender<Option<Instant>>,
    /// The time of the latest action, which has made the earlier counts wrong.
    changed_at: Mutex<Instant>,
}

impl Counter {
    pub(crate) fn new() -> Self {
        Self {
            counts: Mutex::default(),
            wanted: Notify::new(),
            counted_at: watch::Sender::new(None),
            changed_at: Mutex::new(Instant::now()),
        }
    }

    /// Makes the next request wait for new counts.
    pub(crate) fn invalidate(&self) {
        *self.changed_at.lock() = Instant::now();
    }

    pub(crate) async fn read(&self) -> Counts {
        let changed_at = *self.changed_at.lock();
        let is_younger =
            |at: Option<Instant>, age| at.is_some_and(|at| at >= changed_at && at.elapsed() < age);
        let mut counted_at = self.counted_at.subscribe();
        if !is_younger(*counted_at.borrow(), RENEWAL_AGE) {
            self.wanted.notify_one();
        }
        _ = timeout(
            MAX_WAIT,
            counted_at.wait_for(|at| is_younger(*at, STALE_AGE)),
        )
        .await;
        self.latest()
    }

    /// Returns the counts however old they are.
    fn latest(&self) -> Counts {
        self.counts.lock().clone()
    }

    /// Counts whenever a request has asked for it. Never returns.
    pub(crate) async fn run(&self, registry: &ListenerRegistry, service: &Service) {
        let permits = Semaphore::new(CONCURRENCY);
        loop {
            self.wanted.notified().await;
            let started_at = Instant::now();
            let containers = registry.all();
            self.counts
                .lock()
                .by_listener
                .retain(|id, _| containers.iter().any(|it| it.listener().id == *id));

            let queues = timeout(BROKER_TIMEOUT, service.queues())
                .await
                .ok()
                .and_then(Result::ok)
                .unwrap_or_default();
            self.counts.lock().unconsumed = Amount::unconsumed(&queues);
            let mut counting = Vec::new();
            for container in &containers {
                counting.push(self.count(container, service, &queues, &permits));
            }
            join_all(counting).await;

            self.counted_at.send_replace(Some(started_at));
        }
    }

    async fn count(
        &self,
        container: &ListenerContainer,
        service: &Service,
        queues: &[QueueSummary],
        permits: &Semaphore,
    ) {
        let _permit = permits.acquire().await;
        let id = container.listener().id;
        let settings = container.settings();
        let mut count = self.counts.lock().of(id);

        let causes = async {
            service
                .listener(id)?
                .messages(State::Dead)
                .recent_causes()
                .await
        };
        let summary = match timeout(BROKER_TIMEOUT, causes).await {
            Ok(summary) => summary.map_err(|error| error.to_string()),
            Err(_) => Err(format!(
                "the broker did not respond within {BROKER_TIMEOUT:?}"
            )),
        };
        count.summary = Some(Arc::new(summary));

        let queue = queues.iter().find(|queue| queue.listeners.contains(&id));
        count.queue = queue.map(|queue| queue.name.clone());
        count.retrying = queue.and_then(|queue| Amount::of(queue, &[State::Retrying]));

        let unfinished = queue.and_then(Amount::unfinished);
        if unfinished.is_some() {
            count.backlog = unfinished;
        } else if let Some(known) = known_backlog(settings) {
            count.backlog = Some(Amount::exactly(known));
        } else if count
            .browsed_until
            .is_none_or(|until| until <= Instant::now())
        {
            let browsed = timeout(BROKER_TIMEOUT, Box::pin(browse_backlog(settings))).await;
            count.backlog = browsed.ok().and_then(Result::ok).flatten();
            let pause = if count.backlog.is_some() {
                BROWSE_PAUSE
            } else {
                FAILED_BROWSE_PAUSE
            };
            count.browsed_until = Some(Instant::now() + pause);
        }

        self.counts.lock().by_listener.insert(id, count);
    }
}

/// Returns the backlog if the embedded broker has it, or if the provider measures it for the
/// metrics.
fn known_backlog(settings: &ContainerSettings) -> Option<u64> {
    let subscription = settings.subscription.name().map(|name| &**name);
    if let Some(backlog) = settings
        .factory
        .provider()
        .ok()?
        .backlog(&settings.destination, subscription)
    {
        return Some(backlog);
    }
    let mut gauges = LagGauge::all();
    gauges.retain(|(destination, name, _)| {
        *destination == settings.destination && **name == *subscription.unwrap_or_default()
    });
    gauges.into_iter().map(|(.., messages)| messages).max()
}

/// Counts the first messages of the listener's queue. Returns `None` if it cannot be browsed.
async fn browse_backlog(settings: &ContainerSettings) -> Result<Option<Amount>, JmsError> {
    let queue = &settings.destination;
    if queue.is_topic() || !queue.is_physical() {
        return Ok(None);
    }

    let connection = settings
        .factory
        .clone()
        .without_client_id()
        .create_connection()
        .await?;
    if !connection.capabilities().has(Capability::Browse) {
        return connection.close().await.map(|()| None);
    }

    connection.start()?;
    let session = connection.create_session(AcknowledgeMode::Auto).await?;
    let mut browser = session.create_browser(queue).await?;

    let started_at = Instant::now();
    let mut amount = Amount::exactly(0);
    while amount.is_complete && browser.next().await?.is_some() {
        amount.count += 1;
        amount.is_complete =
            amount.count < MAX_BROWSED_MESSAGES && started_at.elapsed() < MAX_BROWSE_TIME;
    }

    connection.close().await?;
    Ok(Some(amount))
}
