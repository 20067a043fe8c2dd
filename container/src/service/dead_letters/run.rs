//! Carries out a retry or a deletion.

use std::collections::HashMap;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use corriere_core::attempts::Attempts;
use corriere_core::provider::AckKind;
use corriere_core::{ConnectionId, DiscardReason, Message, dead_letter};
use futures_util::future::join_all;
use parking_lot::Mutex;
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

use super::error::{Problem, Result};
use super::letters::Letters;
use super::model::{Edit, Filter, LetterSelection};
use super::owner::Owner;
use super::source::{Held, LetterSource, Reader};
use crate::listener::AckMode;
use crate::listener_container::{ContainerState, Retry};
use crate::service::error::{self, in_time};
use crate::service::model::Progress;

/// The most time that one letter waits for its redeliveries. A policy without a limit would never let the retry end.
const MAX_TOTAL_DELAY: Duration = Duration::from_secs(60);
/// What a shorter delay counts as, so that immediate redeliveries end too.
const MIN_COUNTED_DELAY: Duration = Duration::from_millis(100);
/// How long to wait for another process's action. It may have crashed, and its lease then ends within this time.
const MAX_BUSY_WAIT: Duration = Duration::from_secs(20);
const BUSY_POLL_INTERVAL: Duration = Duration::from_millis(500);
const SUPERVISION_INTERVAL: Duration = Duration::from_millis(100);
/// How long a `manual` listener may settle no letter. It may be waiting for more messages than a retry gives it.
const MAX_MANUAL_STALL: Duration = Duration::from_secs(300);
const FIRST_PAGE_LETTERS: usize = 25;
const MAX_PAGE_LETTERS: usize = 250;
/// Pages shrink if one takes longer, because RabbitMQ takes back what stays unacknowledged for half an hour.
const MAX_PAGE_TIME: Duration = Duration::from_secs(90);
/// The number of letters that may be handled but not yet removed, which a crash repeats, besides one for each worker.
const MAX_UNREMOVED_LETTERS: usize = 16;

pub(in crate::service) type Report = Box<dyn Fn(Progress) + Send + Sync>;

#[derive(Debug)]
pub(in crate::service) enum Verb {
    Retry(Edit),
    Delete,
}

pub(in crate::service) struct LetterAction {
    pub(in crate::service) listener: String,
    pub(in crate::service) verb: Verb,
    pub(in crate::service) selection: LetterSelection,
    pub(in crate::service) report: Report,
}

/// Runs `order` to its end, or until the running handlers have returned after `stop` has been cancelled.
pub(super) async fn run(
    letters: &Letters,
    order: LetterAction,
    stop: CancellationToken,
) -> error::Result<Progress> {
    let owner = letters.owner(&order.listener)?;
    let _turn = Turn::take(letters, owner.id).map_err(|problem| problem.of(owner.id))?;
    let progress = Mutex::default();
    let result = Box::pin(execute(letters, &owner, &order, &progress, &stop)).await;
    result.map_err(|problem| problem.of(owner.id))?;
    Ok(progress.into_inner())
}

async fn execute(
    letters: &Letters,
    owner: &Arc<Owner>,
    order: &LetterAction,
    progress: &Mutex<Progress>,
    stop: &CancellationToken,
) -> Result<()> {
    let id = ConnectionId::unique().to_string();
    let container = letters.member.listeners.get(owner.id).map_err(|_| not_running())?;
    let settings = container.settings();
    let permits = Semaphore::new(settings.concurrency.upper().saturating_add(MAX_UNREMOVED_LETTERS));
    let (patience, is_manual) = (settings.shutdown_timeout, settings.acknowledge == AckMode::Manual);
    let retry = match &order.verb {
        Verb::Retry(_) if container.status().state != ContainerState::Running => return Err(not_running()),
        Verb::Retry(_) => Some(in_time(async { anyhow::Ok(Retry::begin(container).await?) }).await?),
        Verb::Delete => {
            drop(container);
            None
        }
    };
    let source = in_time(letters.source(owner)).await?;
    let opening = stop.run_until_cancelled(open(&*source, &order.selection.filter, &id)).await;
    let Some(mut reader) = opening.transpose()? else { return Ok(()) };
    let run = Run {
        id,
        owner,
        order,
        retry,
        permits,
        patience,
        is_manual,
        progress,
        stop,
        problem: Mutex::default(),
    };
    let taken = run.take_all(&mut *reader).await;
    let leftovers = in_time(async { anyhow::Ok(reader.close().await) }).await?;
    let taken = taken?;
    let mut progress = progress.lock();
    progress.skipped += leftovers.skipped;
    let has_reached_all = taken == order.selection.limit || !leftovers.has_unseen;
    progress.is_complete = has_reached_all && progress.skipped == 0 && !stop.is_cancelled();
    if let Filter::Ids(ids) = &order.selection.filter
        && let [id] = Vec::from_iter(ids).as_slice()
        && taken + progress.skipped == 0
        && order.selection.limit > 0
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
    Problem::Refused("the listener is paused or stopped in this process, so it cannot retry them".to_owned())
}

/// The right to act on a listener's letters in this process.
struct Turn<'a> {
    letters: &'a Letters,
    listener: &'static str,
}

impl<'a> Turn<'a> {
    fn take(letters: &'a Letters, listener: &'static str) -> Result<Self> {
        if letters.busy.lock().insert(listener) { Ok(Self { letters, listener }) } else { Err(Problem::Busy) }
    }
}

impl Drop for Turn<'_> {
    fn drop(&mut self) {
        self.letters.forget_causes(self.listener);
        self.letters.busy.lock().remove(self.listener);
    }
}

struct Run<'a> {
    /// Marks the letters that fail again, so that this action does not take them a second time.
    id: String,
    owner: &'a Owner,
    order: &'a LetterAction,
    /// `None` for a deletion.
    retry: Option<Retry>,
    permits: Semaphore,
    /// How long to wait for the running handlers after a stop.
    patience: Duration,
    is_manual: bool,
    progress: &'a Mutex<Progress>,
    stop: &'a CancellationToken,
    /// The first error, which has cancelled `stop`.
    problem: Mutex<Option<Problem>>,
}

/// What has become of a retried letter.
enum Fate<'a> {
    /// The permit lasts until the letter has been removed.
    Handled(SemaphorePermit<'a>),
    Failed {
        cause: Arc<str>,
        failures: u32,
    },
    Unsettled,
    Stopped,
}

impl Run<'_> {
    /// Works through the selection page by page, and returns the number of letters that it has taken.
    async fn take_all(&self, reader: &mut dyn Reader) -> Result<u64> {
        let (mut taken, mut size) = (0, FIRST_PAGE_LETTERS);
        while taken < self.order.selection.limit {
            let wanted = usize::try_from(self.order.selection.limit - taken).unwrap_or(size).min(size);
            let page = self.stop.run_until_cancelled(in_time(reader.take(wanted))).await;
            let page = page.transpose()?.unwrap_or_default();
            if page.is_empty() {
                break;
            }
            taken += page.len() as u64;
            let started_at = Instant::now();
            self.finish_page(page).await;
            size = if started_at.elapsed() < MAX_PAGE_TIME { size * 2 } else { size / 4 };
            size = size.clamp(1, MAX_PAGE_LETTERS);
        }
        self.problem.lock().take().map_or(Ok(taken), Err)
    }

    async fn finish_page(&self, page: Vec<Box<dyn Held>>) {
        let mut lanes = Vec::new();
        for lane in into_lanes(page) {
            lanes.push(self.finish_lane(lane));
        }
        let mut finished = pin!(join_all(lanes));
        let (mut stopped_at, mut latest) = (None, (*self.progress.lock(), Instant::now()));
        while stopped_at.is_none_or(|time: Instant| time.elapsed() < self.patience) {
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
        if self.stop.is_cancelled() { retry.withdraw() } else { retry.wake_workers() }
    }

    fn fail(&self, problem: Problem) {
        if !self.stop.is_cancelled() {
            *self.problem.lock() = Some(problem);
            self.stop.cancel();
        }
    }

    async fn finish_lane(&self, lane: Vec<Box<dyn Held>>) {
        for held in lane {
            if self.stop.is_cancelled() {
                return;
            }
            let result = match (&self.retry, &self.order.verb) {
                (Some(retry), Verb::Retry(edit)) => self.retry_letter(retry, &*held, edit).await,
                _ => self.delete_letter(&*held).await,
            };
            if let Err(problem) = result {
                self.fail(problem);
            }
        }
    }

    async fn delete_letter(&self, held: &dyn Held) -> Result<()> {
        // The semaphore is never closed.
        let _permit = self.permits.acquire().await;
        in_time(held.remove()).await?;
        DiscardReason::Purged.count(1);
        self.count(|progress| &mut progress.succeeded);
        Ok(())
    }

    async fn retry_letter(&self, retry: &Retry, held: &dyn Held, edit: &Edit) -> Result<()> {
        let mut letter = Arc::unwrap_or_clone(Arc::new(held.letter().clone()).unreceived());
        edit.apply(&mut letter)?;
        match self.deliver(retry, &Arc::new(self.owner.restore(&letter))).await {
            Fate::Handled(_permit) => {
                in_time(held.remove()).await?;
                self.count(|progress| &mut progress.succeeded);
            }
            Fate::Failed { cause, failures } => {
                dead_letter::record_retry(&mut letter, &self.id, &cause, failures, self.owner.clock.now());
                in_time(held.replace(letter)).await?;
                self.count(|progress| &mut progress.failed);
            }
            // Its successors must not overtake it if the reason is an outage.
            Fate::Unsettled => {
                self.supervise();
                if !self.stop.is_cancelled() {
                    self.count(|progress| &mut progress.skipped);
                }
            }
            Fate::Stopped => {}
        }
        Ok(())
    }

    /// Gives `message` to the listener as often as its redelivery policy says.
    async fn deliver(&self, retry: &Retry, message: &Arc<Message>) -> Fate<'_> {
        let policy = &self.owner.policy;
        let (mut attempts, mut waited) = (Attempts::new(0), Duration::ZERO);
        loop {
            let Some(Ok(permit)) = self.stop.run_until_cancelled(self.permits.acquire()).await else {
                return Fate::Stopped;
            };
            let is_last = policy.is_exhausted(attempts.failures().saturating_add(1));
            let (delay, cause) = match retry.attempt(message, attempts.delivery_count(), is_last).await {
                Some(AckKind::Standard | AckKind::Individual | AckKind::Durable) => {
                    return Fate::Handled(permit);
                }
                Some(AckKind::Poison { cause }) => {
                    return Fate::Failed {
                        cause: cause.text,
                        failures: attempts.failures().saturating_add(1),
                    };
                }
                Some(AckKind::Redelivered { delay, cause }) => (delay, cause),
                Some(_) | None => return Fate::Unsettled,
            };
            drop(permit);
            // A shutdown that has interrupted the handler must not replace the letter's cause.
            self.supervise();
            if self.stop.is_cancelled() {
                return Fate::Stopped;
            }
            let outcome = attempts.record_failure(cause.kind, delay, policy, self.owner.clock.now().0);
            let delay = outcome.delay().unwrap_or(Duration::MAX);
            waited = waited.saturating_add(delay.max(MIN_COUNTED_DELAY));
            if waited > MAX_TOTAL_DELAY {
                return Fate::Failed { cause: cause.text, failures: attempts.failures() };
            }
            // Real time, because a test that awaits the retry cannot advance its manual clock.
            self.stop.run_until_cancelled(sleep(delay)).await;
        }
    }

    fn count(&self, counter: fn(&mut Progress) -> &mut u64) {
        let progress = {
            let mut progress = self.progress.lock();
            *counter(&mut progress) += 1;
            *progress
        };
        (self.order.report)(progress);
    }
}

/// Divides a page into runs that can proceed side by side: one for each group, and one for each letter without.
fn into_lanes(page: Vec<Box<dyn Held>>) -> Vec<Vec<Box<dyn Held>>> {
    let (mut lanes, mut of_group) = (Vec::<Vec<_>>::new(), HashMap::new());
    for held in page {
        let index = match held.letter().group_id() {
            Some(group) => *of_group.entry(group.to_owned()).or_insert(lanes.len()),
            None => lanes.len(),
        };
        match lanes.get_mut(index) {
            Some(lane) => lane.push(held),
            None => lanes.push(vec![held]),
        }
    }
    lanes
}
