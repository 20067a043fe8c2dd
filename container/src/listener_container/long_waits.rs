//! Moves messages that must wait for a long time from their broker to the data source.
//!
//! Most brokers cannot delay a redelivery, so the message would stay unacknowledged in this process, which bounds their
//! number and forgets their delays. The row commits before the acknowledgement. `due_retries` takes it from there.

use std::collections::{BTreeMap, HashSet};
use std::hash::{BuildHasher, RandomState};
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Result, anyhow};
use corriere_core::attempts::Attempts;
use corriere_core::provider::{Capability, Cause, CauseKind};
use corriere_core::{Clock, Delivery, Message, RedeliveryPolicy};
use parking_lot::Mutex;

use super::ContainerSettings;
use crate::beans::Beans;
use crate::retry_table::{RetryTable, Wait};

/// How long a message waits in the process, in all.
const MAX_LOCAL_WAIT: Duration = Duration::from_secs(60);
/// The messages in the process beyond which short waits are stored too. That is well below the providers' own limits.
const MAX_LOCAL_MESSAGES: usize = 1_000;
const MAX_LOCAL_BYTES: usize = 16 * 1024 * 1024;
/// Bounds [`Local::failed_once`], which never learns of a success.
const MAX_REMEMBERED_IDS: usize = 10_000;
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// How long the workers leave the database alone after it has failed, so that it does not slow them down.
const OUTAGE_PAUSE: Duration = Duration::from_secs(30);

/// A listener's access to its stored retries.
#[derive(Debug)]
pub(super) struct LongWaits {
    pub(super) table: Arc<dyn RetryTable>,
    pub(super) owner: String,
    pub(super) policy: RedeliveryPolicy,
    clock: Clock,
    local: Mutex<Local>,
}

/// The messages that have been left to wait in the process.
#[derive(Debug, Default)]
struct Local {
    /// The size of each, by due time and a serial number.
    sizes: BTreeMap<(Instant, u64), usize>,
    serial: u64,
    bytes: usize,
    /// The ids of those with one failure. Their delivery count is that of a message which is only flagged.
    failed_once: HashSet<String>,
    database_failed_at: Option<Instant>,
}

impl LongWaits {
    /// Returns `None` if the listener stores no retries, as under the test kit, whose broker keeps them.
    pub(super) fn of(settings: &ContainerSettings, beans: &Beans) -> Option<Self> {
        let table = beans.named::<dyn RetryTable>(settings.retry_data_source.as_ref()?).ok()?.into_arc();
        // The listener's id is no part of it, so that renaming a function strands nothing.
        let mut owner = vec![settings.destination.to_string()];
        owner.extend(settings.subscriber().properties().map(|(_, value)| value.to_owned()));
        owner.extend(settings.selector.as_ref().map(ToString::to_string));
        Some(Self {
            table,
            owner: owner.join(" "),
            policy: settings.redelivery_policy(),
            clock: settings.clock.clone(),
            local: Mutex::default(),
        })
    }

    /// Stores those of `deliveries` that should not wait in the process, and returns them. The caller acknowledges these,
    /// and releases the others.
    pub(super) async fn store<'a>(
        &self,
        deliveries: &'a [Delivery],
        delay: Option<Duration>,
        cause: &Cause,
    ) -> Vec<&'a Delivery> {
        let (mut stored, mut rows) = (Vec::new(), Vec::new());
        for delivery in deliveries.iter().filter(|delivery| self.may_store(delivery, cause.kind)) {
            let mut local = self.local.lock();
            let failures = local.take_failures(delivery);
            if let Ok(wait) = self.next_wait(delivery, failures, delay, cause)
                && !local.keep(delivery, &wait)
            {
                stored.push(delivery);
                rows.push((delivery.message(), wait));
            }
        }
        if !rows.is_empty()
            && let Err(error) = in_time(self.table.add(&self.owner, &rows)).await
        {
            tracing::warn!(source = self.owner, %error, "cannot store a retry; it waits in the process");
            self.local.lock().database_failed_at = Some(Instant::now());
            stored.clear();
        }
        stored
    }

    fn may_store(&self, delivery: &Delivery, cause: CauseKind) -> bool {
        let is_retried =
            cause == CauseKind::Postponed || (cause == CauseKind::Failure && !delivery.is_last_attempt());
        let holds_back = delivery.group_id().is_some() || self.policy.blocks_consumer(cause, false);
        is_retried
            && !holds_back
            && !delivery.is_settled()
            // A row has the form of a dead letter, so a real one would lose its history.
            && delivery.original_destination().is_none()
            && !delivery.session().connection().capabilities().has(Capability::BrokerRedelivery)
            && self.local.lock().database_failed_at.is_none_or(|time| time.elapsed() >= OUTAGE_PAUSE)
    }

    /// Returns the wait after another attempt of a message with earlier `failures`, or their final number if it was the last.
    pub(super) fn next_wait(
        &self,
        message: &Message,
        failures: u32,
        delay: Option<Duration>,
        cause: &Cause,
    ) -> Result<Wait, u32> {
        let (mut attempts, seed) = (Attempts::new(failures), RandomState::new().hash_one(failures));
        let outcome = attempts.record_failure(cause.kind, delay, &self.policy.for_message(false), seed);
        let delay = outcome.delay().ok_or(attempts.failures())?;
        let time_to_live =
            message.headers().expiration.map_or(Duration::MAX, |it| it.since(self.clock.now()));
        Ok(Wait {
            delay: delay.min(time_to_live),
            failures: attempts.failures(),
            error: cause.text.to_string(),
        })
    }
}

impl Local {
    /// Returns the failures before this delivery. In doubt, the message gets one attempt more instead of one fewer.
    fn take_failures(&mut self, delivery: &Delivery) -> u32 {
        match delivery.delivery_count() {
            2 => {
                u32::from(delivery.headers().jms_message_id().is_some_and(|id| self.failed_once.remove(&id)))
            }
            count => count.saturating_sub(1),
        }
    }

    /// Lets a message wait in the process. Returns `false` if its wait is long, or many are waiting.
    fn keep(&mut self, delivery: &Delivery, wait: &Wait) -> bool {
        let now = Instant::now();
        while let Some(first) = self.sizes.first_entry()
            && first.key().0 <= now
        {
            self.bytes -= first.remove();
        }
        // Its earlier delays count too, because RabbitMQ limits how long it stays unacknowledged.
        let is_long = wait.delay.saturating_mul(wait.failures.max(1)) > MAX_LOCAL_WAIT;
        if is_long || self.sizes.len() >= MAX_LOCAL_MESSAGES || self.bytes >= MAX_LOCAL_BYTES {
            return false;
        }
        self.serial += 1;
        self.sizes.insert((now + wait.delay, self.serial), delivery.size());
        self.bytes += delivery.size();
        if wait.failures == 1 {
            if self.failed_once.len() >= MAX_REMEMBERED_IDS {
                self.failed_once.clear();
            }
            self.failed_once.extend(delivery.headers().jms_message_id());
        }
        true
    }
}

/// Fails if a request to the database or the broker hangs.
pub(super) async fn in_time<T>(request: impl Future<Output = Result<T>>) -> Result<T> {
    let response = tokio::time::timeout(REQUEST_TIMEOUT, request).await;
    response.map_err(|_| anyhow!("no response within {REQUEST_TIMEOUT:?}"))?
}
