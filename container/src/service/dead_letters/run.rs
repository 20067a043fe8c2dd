//! Carries out a retry or a deletion.

use std::collections::HashMap;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use corriere_core::attempts::Attempts;
use corriere_core::internal::MessageInternals;
use corriere_core::provider::AckKind;
use corriere_core::{ConnectionId, DiscardReason, Message, dead_letter};
use futures_util::future::join_all;
use parking_lot::Mutex;
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

use super::error::{Problem, Result};
use super::letters::Letters;
use super::model::{Access, Edit, Filter, LetterSelection};
use super::owner::Owner;
use super::source::{HeldLetter, LetterSource, Reader};
use crate::internal::ListenerContainerInternals;
use crate::listener::AckMode;
use crate::listener_container::{ContainerState, Retry};
use crate::middleware::GROUP_RATE_REACHED;
use crate::service::error::{self, in_time};
use crate::service::model::Progress;

/// The maximum total time that one letter waits for its redeliveries. Without this bound, a policy
/// with unlimited redeliveries would never let the retry end.
const MAX_TOTAL_DELAY: Duration = Duration::from_secs(60);
/// Each redelivery adds at least this much to a letter's total delay. Redeliveries without a delay
/// would otherwise never reach `MAX_TOTAL_DELAY`.
const MIN_COUNTED_DELAY: Duration = Duration::from_millis(100);
/// How long to wait for another process's action. That process may have crashed, and its lease then
/// ends within this time.
const MAX_BUSY_WAIT: Duration = Duration::from_secs(20);
const BUSY_POLL_INTERVAL: Duration = Duration::from_millis(500);
const SUPERVISION_INTERVAL: Duration = Duration::from_millis(100);
/// How long a `manual` listener may go without settling a letter. The limit is needed because the
/// listener may be collecting messages before it acknowledges them, and the retry may never supply
/// enough.
const MAX_MANUAL_STALL: Duration = Duration::from_secs(300);
const FIRST_PAGE_LETTERS: usize = 25;
const MAX_PAGE_LETTERS: usize = 250;
/// If a page takes longer than this, the next page is made smaller. Pages must be quick, because
/// RabbitMQ takes back a delivery that stays unacknowledged for half an hour.
const MAX_PAGE_TIME: Duration = Duration::from_secs(90);
/// Limits the letters that have been handled but not yet removed, because those letters are handled
/// again after a crash. The limit is this number plus one letter for each worker.
const MAX_UNREMOVED_LETTERS: usize = 16;

pub(in crate::service) type Report = Box<dyn Fn(Progress) + Send + Sync>;

#[derive(Debug)]
pub(in crate::service) enum LetterOperation {
    Retry(Edit),
    Delete,
}

pub(in crate::service) struct LetterAction {
    pub(in crate::service) listener: String,
    pub(in crate::service) operation: LetterOperation,
    pub(in crate::service) selection: LetterSelection,
    pub(in crate::service) report: Report,
}

/// Runs `action` to its end. If `stop` is cancelled, the action ends when the running handlers have
/// returned.
pub(super) async fn run(
    letters: &Letters,
    action: LetterAction,
    stop: CancellationToken,
) -> error::Result<Progress> {
    let owner = letters.owner(&action.listener)?;
    let _busy = BusyGuard::take(letters, owner.id).map_err(|problem| problem.of(owner.id))?;
    let progress = Mutex::default();
    let result = Box::pin(execute(letters, &owner, &action, &progress, &stop)).await;
    result.map_err(|problem| problem.of(owner.id))?;
    Ok(progress.into_inner())
}

async fn execute(
    letters: &Letters,
    owner: &Arc<Owner>,
    action: &LetterAction,
    progress: &Mutex<Progress>,
    stop: &CancellationToken,
) -> Result<()> {
    let id = ConnectionId::unique().to_string();
    let container = letters
        .member
        .listeners
        .get(owner.id)
        .map_err(|_| not_running())?;
    let settings = container.settings();
    let permits = Semaphore::new(
        settings
            .concurrency
            .upper()
            .saturating_add(MAX_UNREMOVED_LETTERS),
    );
    let shutdown_timeout = settings.shutdown_timeout;
    let is_manual = settings.acknowledge == AckMode::Manual;

    let retry = match &action.operation {
        LetterOperation::Retry(_) if container.status().state != ContainerState::Running => {
            return Err(not_running());
        }
        LetterOperation::Retry(_) => {
            Some(in_time(async { anyhow::Ok(Retry::begin(container).await?) }).await?)
        }
        LetterOperation::Delete => {
            drop(container);
            None
        }
    };

    let source = in_time(letters.source(owner)).await?;
    let opening = stop
        .run_until_cancelled(open(&*source, &action.selection.filter, &id))
        .await;
    let Some(mut reader) = opening.transpose()? else {
        return Ok(());
    };

    let run = RunningLetterAction {
        id,
        owner,
        action,
        retry,
        permits,
        shutdown_timeout,
        is_manual,
        access: source.access(),
        progress,
        stop,
        problem: Mutex::default(),
        has_unmarked_copy: AtomicBool::new(false),
    };

    let taken = run.take_all(&mut *reader).await;
    let outcome = in_time(async { anyhow::Ok(reader.close().await) }).await?;
    let taken = taken?;

    let mut progress = progress.lock();
    progress.skipped += outcome.skipped;
    let has_unseen = outcome.has_unseen || run.has_unmarked_copy.into_inner();
    let has_reached_all = taken == action.selection.limit || !has_unseen;
    progress.is_complete = has_reached_all && progress.skipped == 0 && !stop.is_cancelled();

    if let Filter::Ids(ids) = &action.selection.filter
        && let [id] = Vec::from_iter(ids).as_slice()
        && taken + progress.skipped == 0
        && action.selection.limit > 0
        && !stop.is_cancelled()
    {
        return Err(Problem::UnknownLetter((*id).clone()));
    }
    Ok(())
}

async fn open(source: &dyn LetterSource, filter: &Filter, action: &str) -> Result<Box<dyn Reader>> {
    let deadline = Instant::now() + MAX_BUSY_WAIT;
    loop {
        match in_time(source.open(filter.clone(), action)).await {
            Err(Problem::Busy) if Instant::now() < deadline => {}
            result => return result,
        }
        sleep(BUSY_POLL_INTERVAL).await;
    }
}

fn not_running() -> Problem {
    Problem::Refused("the listener is paused or stopped, so it cannot retry them".to_owned())
}

/// A guard that marks a listener as busy, so that this process runs one action at a time on the
/// listener's letters.
struct BusyGuard<'a> {
    letters: &'a Letters,
    listener: &'static str,
}

impl<'a> BusyGuard<'a> {
    fn take(letters: &'a Letters, listener: &'static str) -> Result<Self> {
        if letters.busy.lock().insert(listener) {
            Ok(Self { letters, listener })
        } else {
            Err(Problem::Busy)
        }
    }
}

impl Drop for BusyGuard<'_> {
    fn drop(&mut self) {
        self.letters.forget_causes(self.listener);
        self.letters.busy.lock().remove(self.listener);
    }
}

struct RunningLetterAction<'a> {
    /// The action's id. A letter that fails again is marked with this id, so that the same action
    /// does not take the letter a second time.
    id: String,
    owner: &'a Owner,
    action: &'a LetterAction,
    /// The handle through which letters reach the listener's workers, or `None` for a deletion.
    retry: Option<Retry>,
    permits: Semaphore,
    /// How long to wait for the running handlers after a stop.
    shutdown_timeout: Duration,
    is_manual: bool,
    access: Access,
    progress: &'a Mutex<Progress>,
    stop: &'a CancellationToken,
    /// The first error, which has cancelled `stop`.
    problem: Mutex<Option<Problem>>,
    /// Whether a letter was appended without the action's id. The reader can take that copy for one
    /// of the letters that it has counted, and then stop too early.
    has_unmarked_copy: AtomicBool,
}

/// What has become of a retried letter.
enum RetryOutcome<'a> {
    /// The handler has succeeded. The permit is kept until the letter has been removed.
    Handled(SemaphorePermit<'a>),
    Failed {
        cause: Arc<str>,
        failures: u32,
    },
    Unsettled,
    Stopped,
}

impl RunningLetterAction<'_> {
    /// Works through the selection page by page, and returns the number of letters that it has
    /// taken.
    async fn take_all(&self, reader: &mut dyn Reader) -> Result<u64> {
        let mut taken = 0;
        // Only a handler can make a page slow.
        let mut size = match self.retry {
            Some(_) => FIRST_PAGE_LETTERS,
            None => MAX_PAGE_LETTERS,
        };
        while taken < self.action.selection.limit {
            let wanted = usize::try_from(self.action.selection.limit - taken)
                .unwrap_or(size)
                .min(size);
            let page = self
                .stop
                .run_until_cancelled(in_time(reader.take(wanted)))
                .await;
            let page = page.transpose()?.unwrap_or_default();
            if page.is_empty() {
                break;
            }

            taken += page.len() as u64;
            let started_at = Instant::now();
            match (&self.retry, &self.action.operation) {
                (Some(retry), LetterOperation::Retry(edit)) => {
                    self.retry_page(retry, page, edit).await;
                }
                _ => self.delete_page(reader, &page).await?,
            }
            size = if started_at.elapsed() < MAX_PAGE_TIME {
                size * 2
            } else {
                size / 4
            };
            size = size.clamp(1, MAX_PAGE_LETTERS);
        }

        self.problem.lock().take().map_or(Ok(taken), Err)
    }

    async fn retry_page(&self, retry: &Retry, page: Vec<Box<dyn HeldLetter>>, edit: &Edit) {
        let mut sequences = Vec::new();
        for sequence in into_sequences(page) {
            sequences.push(self.retry_sequence(retry, sequence, edit));
        }

        let mut finished = pin!(join_all(sequences));
        let mut stopped_at = None;
        let mut latest = (*self.progress.lock(), Instant::now());
        while stopped_at.is_none_or(|time: Instant| time.elapsed() < self.shutdown_timeout) {
            tokio::select! {
                _ = &mut finished => return,
                () = sleep(SUPERVISION_INTERVAL) => self.supervise(),
            }

            let progress = *self.progress.lock();
            if progress != latest.0 {
                latest = (progress, Instant::now());
            } else if self.is_manual && latest.1.elapsed() > MAX_MANUAL_STALL {
                self.fail(Problem::Refused(format!(
                    "the listener has settled no letter for {MAX_MANUAL_STALL:?}"
                )));
            }

            if self.stop.is_cancelled() {
                stopped_at.get_or_insert_with(Instant::now);
            }
        }
    }

    fn supervise(&self) {
        let Some(retry) = &self.retry else { return };
        if !retry.is_listener_running() {
            self.fail(not_running());
        } else if let Some(error) = retry.connection_error() {
            self.fail(Problem::Unavailable(error));
        }
        if self.stop.is_cancelled() {
            retry.withdraw();
        } else {
            retry.wake_workers();
        }
    }

    fn fail(&self, problem: Problem) {
        if !self.stop.is_cancelled() {
            *self.problem.lock() = Some(problem);
            self.stop.cancel();
        }
    }

    async fn retry_sequence(&self, retry: &Retry, sequence: Vec<Box<dyn HeldLetter>>, edit: &Edit) {
        for held in sequence {
            if self.stop.is_cancelled() {
                return;
            }

            if let Err(problem) = self.retry_letter(retry, &*held, edit).await {
                self.fail(problem);
            }
        }
    }

    async fn delete_page(
        &self,
        reader: &mut dyn Reader,
        page: &[Box<dyn HeldLetter>],
    ) -> Result<()> {
        in_time(reader.remove_page(page)).await?;
        DiscardReason::Purged.count(page.len() as u64);
        for _ in page {
            self.count(|progress| &mut progress.succeeded);
        }
        Ok(())
    }

    async fn retry_letter(&self, retry: &Retry, held: &dyn HeldLetter, edit: &Edit) -> Result<()> {
        let mut letter = writable_copy(held);
        edit.apply(&mut letter)?;

        match self
            .deliver(retry, &Arc::new(self.owner.restore(&letter)))
            .await
        {
            RetryOutcome::Handled(_permit) => {
                in_time(held.remove()).await?;
                self.count(|progress| &mut progress.succeeded);
            }
            RetryOutcome::Failed { cause, failures } => {
                if edit.is_empty() {
                    let now = self.owner.clock.now();
                    dead_letter::record_retry(&mut letter, &self.id, &cause, failures, now);
                    self.replace(held, letter).await?;
                } else {
                    self.keep_original(held).await?;
                }
                self.count(|progress| &mut progress.failed);
            }
            // If an outage has left the letter unsettled, the action stops, so that later letters
            // of its group do not overtake it.
            RetryOutcome::Unsettled => {
                self.supervise();
                if !self.stop.is_cancelled() {
                    self.count(|progress| &mut progress.skipped);
                }
            }
            RetryOutcome::Stopped => {}
        }
        Ok(())
    }

    /// Keeps a letter whose edited copy has failed. That failure says nothing about the original.
    async fn keep_original(&self, held: &dyn HeldLetter) -> Result<()> {
        if self.access == Access::Full {
            return Ok(());
        }
        // A letter that stayed at the front of its queue would hold back Kafka's offset, and would
        // use up RabbitMQ's delivery limit.
        let original = held.letter();
        let mut letter = writable_copy(held);
        dead_letter::record_retry(
            &mut letter,
            &self.id,
            dead_letter::cause(original),
            dead_letter::attempts(original).unwrap_or(0),
            dead_letter::failed_at(original).unwrap_or_else(|| self.owner.clock.now()),
        );
        self.replace(held, letter).await
    }

    /// Replaces a letter that has failed again. If the broker rejects the replacement, the letter
    /// stays as it was, so that one oversized letter does not end the action.
    async fn replace(&self, held: &dyn HeldLetter, letter: Message) -> Result<()> {
        let error = match in_time(held.replace(letter)).await {
            Err(Problem::Rejected(error)) => error,
            result => return result,
        };
        tracing::warn!(
            listener = self.owner.id,
            message_id = held.letter().headers().jms_message_id(),
            error,
            "a dead letter has failed again, but keeps its previous cause"
        );
        // An offset cannot pass a letter that stays, so the later letters would be handled again.
        if self.access == Access::Ordered && self.owner.log_group.is_some() {
            self.has_unmarked_copy.store(true, Ordering::Relaxed);
            in_time(held.replace(writable_copy(held))).await?;
        }
        Ok(())
    }

    /// Delivers `message` to the listener, and retries it according to the listener's redelivery
    /// policy.
    async fn deliver(&self, retry: &Retry, message: &Arc<Message>) -> RetryOutcome<'_> {
        let policy = &self.owner.policy;
        let mut attempts = Attempts::new(0);
        let mut waited = Duration::ZERO;

        loop {
            let Some(Ok(permit)) = self.stop.run_until_cancelled(self.permits.acquire()).await
            else {
                return RetryOutcome::Stopped;
            };

            let is_last = policy.is_exhausted(attempts.failures().saturating_add(1));
            let (delay, cause) = match retry
                .attempt(message, attempts.delivery_count(), is_last)
                .await
            {
                Some(AckKind::Standard | AckKind::Individual | AckKind::Durable) => {
                    return RetryOutcome::Handled(permit);
                }
                Some(AckKind::Poison { cause }) => {
                    return RetryOutcome::Failed {
                        cause: cause.text,
                        failures: attempts.failures().saturating_add(1),
                    };
                }
                Some(AckKind::Redelivered { delay, cause }) => (delay, cause),
                Some(_) | None => return RetryOutcome::Unsettled,
            };
            drop(permit);

            // If a shutdown has interrupted the handler, the letter must keep its original failure
            // cause.
            self.supervise();
            if self.stop.is_cancelled() {
                return RetryOutcome::Stopped;
            }

            let outcome =
                attempts.record_failure(cause.kind, delay, policy, self.owner.clock.now().0);
            let delay = outcome.delay().unwrap_or(Duration::MAX);
            // A letter that waits for its group's turn has not failed, and must keep its cause.
            if &*cause.text != GROUP_RATE_REACHED {
                waited = waited.saturating_add(delay.max(MIN_COUNTED_DELAY));
            }
            if waited > MAX_TOTAL_DELAY {
                return RetryOutcome::Failed {
                    cause: cause.text,
                    failures: attempts.failures(),
                };
            }

            // The delay uses real time, because a test that awaits the retry cannot advance its
            // manual clock.
            self.stop.run_until_cancelled(sleep(delay)).await;
        }
    }

    fn count(&self, counter: fn(&mut Progress) -> &mut u64) {
        let progress = {
            let mut progress = self.progress.lock();
            *counter(&mut progress) += 1;
            *progress
        };
        (self.action.report)(progress);
    }
}

fn writable_copy(held: &dyn HeldLetter) -> Message {
    Arc::unwrap_or_clone(Arc::new(held.letter().clone()).unreceived())
}

/// Divides a page into sequences that can be processed concurrently: one for each message group,
/// and one for each letter without a group.
fn into_sequences(page: Vec<Box<dyn HeldLetter>>) -> Vec<Vec<Box<dyn HeldLetter>>> {
    let mut sequences = Vec::<Vec<_>>::new();
    let mut of_group = HashMap::new();

    for held in page {
        let index = match held.letter().group_id() {
            Some(group) => *of_group.entry(group.to_owned()).or_insert(sequences.len()),
            None => sequences.len(),
        };
        match sequences.get_mut(index) {
            Some(sequence) => sequence.push(held),
            None => sequences.push(vec![held]),
        }
    }

    sequences
}
