//! Stores retries: moves a message that must wait for a long time from its broker to the data
//! source.
//!
//! Most brokers cannot delay a redelivery, so the message would otherwise stay unacknowledged in
//! this process. Only a limited number of messages can wait that way, and a restart forgets their
//! delays.
//!
//! To avoid losing the message, its row is committed before the message is acknowledged. When the
//! retry is due, `stored_retry_poller` hands the message back to a worker.

use std::collections::{HashMap, HashSet};
use std::hash::{BuildHasher, RandomState};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Result, anyhow};
use corriere_core::attempts::Attempts;
use corriere_core::internal::{
    ConnectionFactoryInternals, DeliveryInternals, DestinationInternals,
};
use corriere_core::message::must_stay_in_broker;
use corriere_core::provider::{Capability, Cause, CauseKind};
use corriere_core::{Clock, Delivery, Destination, Message, RedeliveryPolicy};
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::beans::Beans;
use crate::internal::BeanInternals;
use crate::listener::AckMode;
use crate::listener_container::ContainerSettings;
use crate::stored_retries::{RetryState, RetryStore, Wait};

/// The longest total time for which a message waits in the process instead of being stored.
/// ActiveMQ's six quick retries fit into this time, whereas every delay of the `patient` policy is
/// longer.
const MAX_LOCAL_WAIT: Duration = Duration::from_secs(8);
/// The maximum number of messages in one insert, which keeps the statement below every database's
/// limit on parameters.
const MAX_INSERTED_MESSAGES: usize = 1_000;
/// The maximum size of [`StoredRetries::failed_once`] and of [`StoredRetries::postponed_for`].
///
/// Both collections need a limit, because a message's entry is not removed when the message
/// succeeds.
const MAX_REMEMBERED_IDS: usize = 10_000;
pub(crate) const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// How long the workers stop storing retries after a request to the database has failed. The pause
/// keeps a failing database from slowing the workers down.
const OUTAGE_PAUSE: Duration = Duration::from_secs(15);

/// A listener's access to its stored retries.
#[derive(Debug)]
pub(crate) struct StoredRetries {
    pub(crate) table: Arc<dyn RetryStore>,
    pub(crate) owner: String,
    pub(crate) policy: RedeliveryPolicy,
    /// Whether the data source accepts new retries.
    is_enabled: bool,
    /// The reason why the listener's retries cannot go to the data source, if any. The retries then
    /// wait in this process, unless the broker turns out to store them itself.
    conflict: Option<StoredRetryConflict>,
    is_job: bool,
    has_warned: AtomicBool,
    clock: Clock,
    /// The ids of the messages that have failed once and wait in the process.
    ///
    /// A delivery count of 2 does not identify these messages, because a message can also be
    /// redelivered without having failed.
    failed_once: Mutex<HashSet<String>>,
    /// The total time for which each message in the process has been postponed, by message id. The
    /// delivery count does not include postponements.
    postponed_for: Mutex<HashMap<String, Duration>>,
    /// The time and the description of the latest failed request.
    outage: Mutex<Option<(Instant, String)>>,
    /// The latest failure to dead-letter a stored retry: the time until which it counts as a
    /// problem, and its description.
    stuck_letter: Mutex<Option<(Instant, String)>>,
}

/// A guarantee that a listener would lose if its retries waited in a data source.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum StoredRetryConflict {
    /// The broker commits the listener's sends atomically with the acknowledgement. A stored retry
    /// is finished by deleting its row instead, and that deletion cannot be part of the broker's
    /// transaction.
    AtomicCommit,
    /// Only the broker knows the dead-letter queue, and the broker can dead-letter only the
    /// messages that it still has.
    UnknownDeadLetterQueue,
}

impl StoredRetryConflict {
    fn of(settings: &ContainerSettings) -> Option<Self> {
        let profile = settings.factory.profile();
        if profile.has_atomic_transactions && settings.acknowledge == AckMode::Transacted {
            Some(Self::AtomicCommit)
        } else if profile.chooses_dead_letter_queues && settings.dead_letter_queue.is_none() {
            Some(Self::UnknownDeadLetterQueue)
        } else {
            None
        }
    }

    /// Describes the consequence of the conflict, and the settings that resolve it.
    pub(crate) fn advice(self) -> &'static str {
        match self {
            Self::AtomicCommit => {
                "its retries wait in the process, where a restart ends their delays, because a stored one could not commit \
                 atomically with the listener's sends; to store them, use an `Inbox` instead of `ack = \"transacted\"`"
            }
            Self::UnknownDeadLetterQueue => {
                "its long retries cannot wait in the data source, because only the broker knows its dead-letter queue; set the \
                 listener's `dead_letter_queue`, or the data source's `store_retries = false` to let them wait in the process"
            }
        }
    }
}

/// Returns the sum of the first thousand delays of a message that keeps failing.
fn total_delay(policy: &RedeliveryPolicy) -> Duration {
    let retries = 1..=policy.maximum_redeliveries.unwrap_or(u32::MAX).min(1_000);
    retries
        .map(|failures| policy.delay_after(failures))
        .fold(Duration::ZERO, Duration::saturating_add)
}

impl StoredRetries {
    /// Returns the listener's access to its retry store. Returns `None` if there is no store, as
    /// under the test kit, whose broker keeps the retries.
    pub(crate) fn of(settings: &ContainerSettings, beans: &Beans) -> Option<Self> {
        let table = beans
            .named::<dyn RetryStore>(settings.retry_data_source.as_ref()?)
            .ok()?
            .into_arc();

        // The owner name omits the listener's id, so that renaming the listener's function does not
        // leave its stored retries without an owner.
        let mut owner = vec![settings.destination.to_string()];
        owner.extend(
            settings
                .subscriber()
                .properties()
                .map(|(_, value)| value.to_owned()),
        );
        owner.extend(settings.selector.as_ref().map(ToString::to_string));

        Some(Self {
            table,
            owner: owner.join(" "),
            policy: settings.redelivery_policy(),
            is_enabled: settings.stores_retries,
            conflict: StoredRetryConflict::of(settings),
            is_job: settings.job.is_some(),
            has_warned: AtomicBool::new(false),
            clock: settings.clock.clone(),
            failed_once: Mutex::default(),
            postponed_for: Mutex::default(),
            outage: Mutex::default(),
            stuck_letter: Mutex::default(),
        })
    }

    /// Returns the conflict that prevents stored retries, but only if that conflict matters.
    ///
    /// It matters if the listener's total retry delay is longer than the default, and the retries
    /// would otherwise be stored.
    pub(crate) fn conflict_with_long_delays(&self) -> Option<StoredRetryConflict> {
        let default = total_delay(&RedeliveryPolicy::default().with_default_backoff());
        let is_long = total_delay(&self.policy.for_message(false)) > default;
        let would_store =
            self.is_enabled && !self.policy.blocks_consumer(CauseKind::Failure, false);
        // Jobs are exempt. A job merely inherits its redelivery policy, and if a retry ends early,
        // the job's next occurrence does the work.
        if is_long && would_store && !self.is_job {
            self.conflict
        } else {
            None
        }
    }

    /// Warns once if a listener's long retries stay in the process.
    pub(crate) fn warn_about_conflict(&self) {
        if !self.has_warned.swap(true, Ordering::Relaxed)
            && let Some(conflict) = self.conflict_with_long_delays()
        {
            tracing::warn!(
                source = self.owner.as_str(),
                "the listener's redelivery policy is longer than the default, but {}",
                conflict.advice()
            );
        }
    }

    /// Stores the `deliveries` that should not wait in the process, and returns the stored
    /// deliveries.
    ///
    /// The caller must acknowledge the returned deliveries, and release the others.
    pub(crate) async fn store<'a>(
        &self,
        deliveries: &'a [Delivery],
        delay: Option<Duration>,
        cause: &Cause,
    ) -> Vec<&'a Delivery> {
        let mut stored = Vec::new();
        for deliveries in deliveries.chunks(MAX_INSERTED_MESSAGES) {
            let mut chosen = Vec::new();
            let mut rows = Vec::<(&Message, Wait)>::new();
            for delivery in deliveries {
                if let Some(wait) = self.stored_retry_wait(delivery, delay, cause) {
                    chosen.push(delivery);
                    rows.push((delivery.message(), wait));
                }
            }
            if rows.is_empty() {
                continue;
            }

            match in_time(self.table.add(&self.owner, &rows)).await {
                Ok(()) => stored.extend(chosen),
                Err(error) => self.report_outage(&error),
            }
        }

        stored
    }

    /// Returns the next wait of `delivery` if the message should be stored, or `None` if it stays
    /// in the process.
    fn stored_retry_wait(
        &self,
        delivery: &Delivery,
        delay: Option<Duration>,
        cause: &Cause,
    ) -> Option<Wait> {
        if !self.may_store(delivery, cause.kind) {
            return None;
        }

        let id = delivery.headers().jms_message_id();
        let mut failed_once = self.failed_once.lock();
        let failures = match delivery.delivery_count() {
            // A second delivery does not prove that the message has failed, so count a failure only
            // if `failed_once` has recorded it. When in doubt, the message gets one attempt too
            // many rather than one too few.
            2 => u32::from(id.as_ref().is_some_and(|id| failed_once.remove(id))),
            count => count.saturating_sub(1),
        };
        let wait = self.next_wait(delivery, failures, delay, cause).ok()?;

        // The message's earlier delays count too, because RabbitMQ limits how long a message stays
        // unacknowledged.
        let mut total = wait.delay.saturating_mul(wait.failures.max(1));
        if cause.kind == CauseKind::Postponed
            && let Some(id) = &id
        {
            total = total.max(self.add_postponement(id, wait.delay));
        }
        if total > MAX_LOCAL_WAIT && self.outage().is_none() {
            return Some(wait);
        }

        if wait.failures == 1 {
            if failed_once.len() >= MAX_REMEMBERED_IDS {
                failed_once.clear();
            }
            failed_once.extend(id);
        }
        None
    }

    /// Records a postponement of the message `id`, and returns the sum of its postponements.
    fn add_postponement(&self, id: &str, delay: Duration) -> Duration {
        let mut postponed_for = self.postponed_for.lock();
        if postponed_for.len() >= MAX_REMEMBERED_IDS && !postponed_for.contains_key(id) {
            postponed_for.clear();
        }
        let total = postponed_for.entry(id.to_owned()).or_default();
        *total = total.saturating_add(delay);
        *total
    }

    fn may_store(&self, delivery: &Delivery, cause: CauseKind) -> bool {
        let must_wait = match cause {
            CauseKind::Postponed => true,
            CauseKind::Failure => !delivery.is_last_attempt(),
            // The first conversion failure is retried at once.
            CauseKind::Conversion => delivery.delivery_count() > 1 && !delivery.is_last_attempt(),
            _ => false,
        };

        let capabilities = delivery.session().connection().capabilities();
        let is_grouped =
            delivery.group_id().is_some() && capabilities.has(Capability::MessageGroups);
        // The provider may have found that the queue has a single active consumer. The retries of
        // such a queue are not stored, because an instance on standby would run them too.
        let is_exclusive = delivery
            .headers()
            .destination
            .as_ref()
            .is_some_and(Destination::consumer_exclusive);
        let holds_back = is_grouped || is_exclusive || self.policy.blocks_consumer(cause, false);
        if !must_wait
            || holds_back
            || delivery.is_settled()
            || capabilities.has(Capability::BrokerRedelivery)
        {
            return false;
        }

        self.warn_about_conflict();
        self.is_enabled && self.conflict.is_none() && !must_stay_in_broker(delivery)
    }

    /// Records that a request to the retry store has failed. Failed messages wait in the process
    /// until no request has failed for `OUTAGE_PAUSE`.
    pub(crate) fn report_outage(&self, error: &anyhow::Error) {
        let problem = format!("cannot store or run the retries in the data source: {error}");
        if self.outage().is_none() {
            tracing::warn!(source = self.owner.as_str(), "{problem}");
        }
        *self.outage.lock() = Some((Instant::now(), problem));
    }

    /// Records that the broker has refused the dead letter of a stored retry. The refusal degrades
    /// the listener's health for `duration`.
    pub(crate) fn report_stuck_letter(&self, error: &anyhow::Error, duration: Duration) {
        let problem = format!(
            "a stored retry has used up its attempts, but cannot be dead-lettered: {error}"
        );
        *self.stuck_letter.lock() = Some((Instant::now() + duration, problem));
    }

    /// Describes what keeps stored retries from running or from ending.
    pub(crate) fn problem(&self) -> Option<String> {
        let stuck = self
            .stuck_letter
            .lock()
            .clone()
            .filter(|(until, _)| Instant::now() < *until);
        self.outage().or(stuck.map(|(_, problem)| problem))
    }

    fn outage(&self) -> Option<String> {
        let (failed_at, problem) = self.outage.lock().clone()?;
        (failed_at.elapsed() < OUTAGE_PAUSE).then_some(problem)
    }

    /// Returns how a message waits after its latest attempt. `failures` is the number of failures
    /// before that attempt.
    ///
    /// If the message has no attempts left, returns `Err` with the final number of failures.
    pub(crate) fn next_wait(
        &self,
        message: &Message,
        failures: u32,
        delay: Option<Duration>,
        cause: &Cause,
    ) -> Result<Wait, u32> {
        // A message's first conversion failure normally uses up no attempt. A row does not record
        // whether that failure has already happened, so every conversion failure counts here.
        let mut attempts = Attempts::resume(failures, true, false);
        let seed = RandomState::new().hash_one(failures);
        let outcome =
            attempts.record_failure(cause.kind, delay, &self.policy.for_message(false), seed);
        let delay = outcome.delay().ok_or(attempts.failures())?;

        let time_to_live = message
            .headers()
            .expiration
            .map_or(Duration::MAX, |it| it.since(self.clock.now()));
        Ok(Wait {
            delay: delay.min(time_to_live),
            failures: attempts.failures(),
            error: cause.text.to_string(),
            state: RetryState::Retrying,
            // After each crash, a recurring job waits for the lease of its previous run. That wait
            // does not show that the message is harmless.
            keeps_crashes: cause.is_job_wait,
        })
    }
}

/// Awaits a request to the database or the broker, and fails if that takes longer than
/// `REQUEST_TIMEOUT`.
pub(crate) async fn in_time<T>(request: impl Future<Output = Result<T>>) -> Result<T> {
    let response = tokio::time::timeout(REQUEST_TIMEOUT, request).await;
    response.map_err(|_| anyhow!("no response within {REQUEST_TIMEOUT:?}"))?
}
