//! Moves the dead letters of the application's listeners from the broker into the data source.
//!
//! A *pass* is one attempt to move the dead letters of one listener. A *round* goes through all
//! listeners.

use std::collections::HashMap;
use std::hash::{BuildHasher, RandomState};
use std::sync::Arc;
use std::time::Duration;

use corriere_core::Destination;
use futures_util::future::try_join_all;
use tokio::time::{Instant, sleep};

use super::error::{Problem, Result};
use super::letters::{Letters, NO_QUEUE};
use super::model::{Access, Filter};
use super::owner::Owner;
use super::source::{HeldLetter, LetterSource, Reader};
use super::table::LetterTable;
use crate::service::error::in_time;

const HIDDEN: &str = "the broker shows only the head of the queue, which has the letters of others; set `dead_letter_queue`";

const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// The pause after a round is at least this many times as long as the round spent on counting.
/// Counting can be slow if a queue is shared.
const PAUSE_FACTOR: u32 = 10;
const MAX_PAUSE: Duration = Duration::from_secs(30);
/// The first pause of a `FailureBackoff`. Each further pause is four times as long.
const FIRST_FAILURE_PAUSE: Duration = Duration::from_secs(30);
/// How often the table is checked for letters that are stored under a former id or a former topic.
/// The check is repeated because an instance with the old release may still be adding such letters.
const ADOPTION_INTERVAL: Duration = Duration::from_secs(60);
const PAGE_LETTERS: usize = 250;
/// How often the collector rejoins an idle consumer group on Kafka. Kafka deletes a group's offsets
/// after the group has had no members for a week.
const REJOIN_INTERVAL: Duration = Duration::from_hours(12);

/// Collects dead letters until the future is dropped.
///
/// The listeners are served one at a time. Otherwise, two listeners that share a dead-letter queue
/// could hide each other's letters.
pub(in crate::service) async fn collect(letters: &Letters, table: &dyn LetterTable) {
    let mut collectors = HashMap::<&'static str, Collector>::new();
    let mut next_adoption = Instant::now();
    loop {
        if Instant::now() >= next_adoption {
            for collector in collectors.values_mut() {
                collector.adopted_topics = None;
            }
            match in_time(adopt_former_letters(letters, table)).await {
                Ok(()) => next_adoption = Instant::now() + ADOPTION_INTERVAL,
                Err(problem) => {
                    tracing::debug!(
                        ?problem,
                        "cannot look for the dead letters of renamed listeners"
                    );
                }
            }
        }

        let ids: Vec<_> = letters
            .member
            .listeners
            .all()
            .iter()
            .map(|container| container.listener().id)
            .collect();
        collectors.retain(|id, _| ids.contains(id));

        let mut counting_time = Duration::ZERO;
        for id in ids {
            let Ok(owner) = letters.owner(id) else {
                continue;
            };
            let collector = collectors.entry(id).or_default();
            let mut result = Box::pin(collector.poll(letters, table, &owner)).await;
            if result.is_ok() && collector.is_obstructed {
                result = Err(Problem::Refused(HIDDEN.to_owned()));
            }
            counting_time += std::mem::take(&mut collector.counting_time);
            report(letters, id, result);
        }

        sleep((counting_time * PAUSE_FACTOR).clamp(POLL_INTERVAL, MAX_PAUSE)).await;
    }
}

async fn adopt_former_letters(letters: &Letters, table: &dyn LetterTable) -> Result<()> {
    let keys = table.owners().await?;
    let owners: Vec<_> = letters
        .member
        .listeners
        .all()
        .iter()
        .filter_map(|it| letters.owner(it.listener().id).ok())
        .collect();
    for owner in owners {
        for key in &keys {
            if owner.had_key(key) {
                table.transfer(key, &owner.key()).await?;
                letters.forget_causes(owner.id);
            }
        }
    }
    Ok(())
}

fn report(letters: &Letters, listener: &'static str, result: Result<()>) {
    let mut errors = letters.collector_errors.lock();
    match result {
        // Another instance is collecting.
        Ok(()) | Err(Problem::Busy) => _ = errors.remove(listener),
        Err(problem) => {
            let error = problem.of(listener);
            if errors
                .insert(
                    listener,
                    format!("new letters are not being collected: {error}"),
                )
                .is_none()
            {
                tracing::warn!(listener, %error, "cannot collect dead letters (`collect_dead_letters`); retrying");
            }
        }
    }
}

/// The collector's state for one listener's dead-letter queue.
#[derive(Default)]
struct Collector {
    /// The backoff that applies while the queue seems to contain only other listeners' letters.
    /// Each pass would have to receive those letters and give them back.
    shared_queue_backoff: Option<SharedQueueBackoff>,
    failure_backoff: Option<FailureBackoff>,
    /// Whether other listeners' letters have blocked the latest pass. In that case, this listener's
    /// letters cannot be counted.
    is_obstructed: bool,
    passed_at: Option<Instant>,
    counting_time: Duration,
    /// The former topics whose collected letters have recently been given to the listener.
    adopted_topics: Option<Vec<Destination>>,
}

/// The backoff after a failed pass, for a queue with a delivery limit.
///
/// The failed pass has returned its letters to the queue, and each return counts towards that
/// limit. Repeating the pass quickly would use up the limit.
struct FailureBackoff {
    problem: Problem,
    since: Instant,
    pause: Duration,
}

/// The backoff after a pass that had to receive other listeners' letters. The backoff ends early if
/// the number of letters in the queue differs from `count`.
struct SharedQueueBackoff {
    count: u64,
    since: Instant,
    length: Duration,
}

impl Collector {
    async fn poll(
        &mut self,
        letters: &Letters,
        table: &dyn LetterTable,
        owner: &Arc<Owner>,
    ) -> Result<()> {
        if let Some(failure_backoff) = &self.failure_backoff
            && failure_backoff.since.elapsed() < failure_backoff.pause
        {
            return Err(failure_backoff.problem.clone());
        }

        let located = in_time(letters.locate(owner)).await?;
        if let Err(problem) = in_time(self.adopt_topics(letters, table, &located)).await {
            tracing::debug!(
                ?problem,
                "cannot look for the dead letters of former topics"
            );
        }

        let source = in_time(letters.broker_source(owner)).await?;
        let source = source.ok_or_else(|| Problem::Refused(NO_QUEUE.to_owned()))?;
        let started_at = Instant::now();
        let counts = in_time(source.count_letters()).await?;
        // Time the count only if the source has full access. With other sources, the first count
        // may include the time to connect.
        if source.access() == Access::Full {
            self.counting_time = started_at.elapsed();
        }

        self.is_obstructed &= counts.count > 0;
        let is_quiet = self
            .shared_queue_backoff
            .as_ref()
            .is_some_and(|it| it.count == counts.count && it.since.elapsed() < it.length);
        let must_rejoin = owner.log_group.is_some()
            && self
                .passed_at
                .is_none_or(|time| time.elapsed() >= REJOIN_INTERVAL);
        if is_quiet || (counts.count == 0 && counts.is_complete && !must_rejoin) {
            return Ok(());
        }

        if counts.count == 0 && must_rejoin {
            in_time(source.keep_position()).await?;
            self.passed_at = Some(Instant::now());
            return Ok(());
        }

        // Check that the database is available, so that no letter is taken from the broker during
        // an outage.
        in_time(table.last_id(&owner.key())).await?;
        let mut reader = in_time(source.open(Filter::All, "")).await?;
        let moved = move_all(&mut *reader, table, owner).await;

        match &moved {
            Ok(_) => self.failure_backoff = None,
            Err(problem) if reader.has_limited_returns() => {
                let pause = self
                    .failure_backoff
                    .as_ref()
                    .map_or(FIRST_FAILURE_PAUSE, |last| last.pause.saturating_mul(4));
                self.failure_backoff = Some(FailureBackoff {
                    problem: problem.clone(),
                    since: Instant::now(),
                    pause,
                });
            }
            Err(_) => {}
        }

        let outcome = in_time(async { anyhow::Ok(reader.close().await) }).await?;
        self.is_obstructed = outcome.is_obstructed;
        letters.forget_causes(owner.id);

        let moved = moved?;
        self.passed_at = Some(Instant::now());
        if moved == 0 && outcome.has_unseen && source.access() == Access::Full {
            return Err(Problem::Refused(HIDDEN.to_owned()));
        }

        if outcome.has_returned_foreign {
            self.begin_shared_queue_backoff(&*source, owner, moved)
                .await
        } else {
            self.shared_queue_backoff = None;
            Ok(())
        }
    }

    /// Gives the listener the letters that were collected while it had another topic.
    async fn adopt_topics(
        &mut self,
        letters: &Letters,
        table: &dyn LetterTable,
        owner: &Owner,
    ) -> Result<()> {
        let topics = &owner.former.topics;
        if self.adopted_topics.as_ref() == Some(topics) {
            return Ok(());
        }
        let mut keys = Vec::from_iter(topics.iter().map(|topic| owner.key_for(topic)));
        if owner.former.is_any {
            keys = table.owners().await?;
            keys.retain(|key| owner.is_key_of_other_topic(key));
        }
        for key in keys {
            table.transfer(&key, &owner.key()).await?;
            letters.forget_causes(owner.id);
        }
        self.adopted_topics = Some(topics.clone());
        Ok(())
    }

    /// Suspends collection until the number of letters in the queue changes.
    ///
    /// Another collector may have been holding this listener's letters, so the backoff also has a
    /// timeout. The timeout grows with each pass that finds nothing.
    async fn begin_shared_queue_backoff(
        &mut self,
        source: &dyn LetterSource,
        owner: &Owner,
        moved: u64,
    ) -> Result<()> {
        let length = match &self.shared_queue_backoff {
            Some(previous) if moved == 0 => previous.length.saturating_mul(4),
            Some(_) => first_shared_queue_pause(),
            None => {
                tracing::warn!(
                    listener = owner.id,
                    "the dead-letter queue is shared with other listeners, whose letters each collection has to receive and \
                     give back; set `dead_letter_queue`"
                );
                first_shared_queue_pause()
            }
        };

        let count = in_time(source.count_letters()).await?.count;
        self.shared_queue_backoff = Some(SharedQueueBackoff {
            count,
            since: Instant::now(),
            length,
        });
        Ok(())
    }
}

/// Returns 2 to 6 s, at random, so that two collectors do not keep reading the queue at the same
/// time.
fn first_shared_queue_pause() -> Duration {
    POLL_INTERVAL + Duration::from_millis(RandomState::new().hash_one(()) % 4_000)
}

/// Moves the letters of `reader` into `table`, and returns their number. Each letter is stored
/// before it is removed from the broker.
async fn move_all(reader: &mut dyn Reader, table: &dyn LetterTable, owner: &Owner) -> Result<u64> {
    let key = owner.key();
    let mut moved = 0;
    let mut refusal = None;

    loop {
        let page = in_time(reader.take(PAGE_LETTERS)).await?;
        if page.is_empty() {
            return refusal.map_or(Ok(moved), Err);
        }

        if move_page(&page, table, &key).await.is_ok() {
            moved += page.len() as u64;
            continue;
        }

        // Store the letters one by one. If the database refuses a letter, for example because it is
        // too large, the other letters must still be moved.
        for held in &page {
            if let Err(problem) = move_page(std::slice::from_ref(held), table, &key).await {
                // Run a simple query to find out whether the database is down or has only refused
                // this letter. An outage ends the pass.
                in_time(table.last_id(&key)).await?;
                refusal = Some(problem);
            } else {
                moved += 1;
            }
        }
    }
}

async fn move_page(page: &[Box<dyn HeldLetter>], table: &dyn LetterTable, key: &str) -> Result<()> {
    let letters: Vec<_> = page.iter().map(|held| held.letter()).collect();
    in_time(table.add(key, letters)).await?;
    let removals: Vec<_> = page.iter().map(|held| held.remove()).collect();
    in_time(try_join_all(removals)).await.map(drop)
}
