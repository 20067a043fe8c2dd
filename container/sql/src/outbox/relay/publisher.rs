//! The relay's main loop, which reads batches, starts their lanes and records the outcomes.
//!
//! A batch has one [lane](super::lane) for each destination. The loop does not wait for the lanes.
//! It leaves a destination out of later batches until its lane has ended, so each destination
//! advances by itself. The relay keeps the lease for as long as a lane runs.

use std::collections::{HashMap, HashSet};
use std::error::Error as StdError;
use std::mem::{replace, take};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::task::{JoinError, JoinSet};
use tokio::time::{Instant, sleep, timeout};

use super::lane::{Lane, Report};
use super::lease::RelayLease;
use super::ledger::Ledger;
use super::link::Link;
use super::outgoing::prepare;
use super::polling::Polling;
use super::turns::{Load, Turns};
use super::{Relay, late_delays};
use crate::database::failover::RESPONSE_TIMEOUT;
use crate::outbox::tables::{OutboxRow, Outcomes};

/// The limit on the rows that have been read but not yet deleted, which a crash can repeat. A batch
/// takes only half of what is free, so that blocked lanes leave room for others.
const MAX_LOAD: Load = Load {
    rows: 1_000,
    bytes: 4 << 20,
};
/// The size below which a batch does not shrink, however many destinations are blocked.
const MIN_BATCH: Load = Load {
    rows: 32,
    bytes: 256 << 10,
};
/// The rate of the slowest link that the relay allows for, in bytes per second. A client cannot see
/// how much of a message has arrived, so a lane waits as long as its bytes would need on that link.
const SLOWEST_RATE: f64 = 20_000.0;
/// If this many rows of a lane fail, its destination is suspended for the duration of one lease.
/// The relay would otherwise spend its time on marking the destination's whole backlog as failed.
const FAILURES_TO_SUSPEND: usize = 10;
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// The shortest time between two attempts to get a lease that another relay has.
const CONTENDED_PAUSE: Duration = Duration::from_millis(20);
/// The shortest time for which a relay gives way. A resting relay looks for rows once a second.
const MIN_GIVE_WAY: Duration = Duration::from_secs(2);
/// The relay pauses at least this many times as long as its last look for rows has taken.
const PAUSE_FACTOR: u32 = 4;

type Failure = Box<dyn StdError + Send + Sync>;

pub(super) struct Publisher<'a> {
    relay: &'a Relay,
    lease: RelayLease<'a>,
    link: Option<Arc<Link>>,
    /// Whether the relay must connect even if no rows are due. Until the relay has learned the
    /// broker's capabilities, the SQL function `send` may refuse messages that the broker would
    /// accept.
    must_learn_capabilities: bool,
    /// Whether no lane gets answers, in which case another instance may do better.
    must_give_way: bool,
    /// When the relay has last deleted a published row.
    published_at: Instant,
    turns: Turns,
    polling: Polling,
    tasks: JoinSet<(String, Report)>,
    /// The destinations of the running lanes, with the time at which each lane started.
    lanes: HashMap<String, Instant>,
    ledger: Ledger,
    /// The outcomes that the lanes have reported, and those that have yet to reach the database.
    reported: Arc<Mutex<Outcomes>>,
    unrecorded: Outcomes,
    /// The suspended destinations, with the time at which each was suspended.
    suspended: HashMap<String, Instant>,
    /// The destinations whose latest lane got no answer. Their next lane has one row, because the
    /// broker may keep every copy that it does not confirm.
    silent: HashSet<String>,
}

/// What the loop does after a step.
enum Next {
    /// It goes on at once.
    Continue,
    /// It waits for a lane to end, or for new rows.
    Wait,
    /// Another relay has the lease.
    Contend,
    /// It leaves the lease to the other relays for a while.
    GiveWay,
}

impl<'a> Publisher<'a> {
    pub(super) fn new(relay: &'a Relay) -> Self {
        let options = &relay.options;
        Self {
            relay,
            lease: RelayLease::new(relay),
            link: None,
            must_learn_capabilities: false,
            must_give_way: false,
            published_at: Instant::now(),
            turns: Turns::default(),
            polling: Polling::new(options.poll_interval, options.resting_poll_interval),
            tasks: JoinSet::new(),
            lanes: HashMap::new(),
            ledger: Ledger::default(),
            reported: Arc::default(),
            unrecorded: Outcomes::default(),
            suspended: HashMap::new(),
            silent: HashSet::new(),
        }
    }

    /// Publishes rows until the relay is stopped.
    pub(super) async fn run(mut self) {
        let relay = self.relay;
        let stop = &relay.stop;
        stop.run_until_cancelled(relay.route.opened.cancelled())
            .await;
        let is_remote = relay.broker.as_ref().is_some_and(|it| !it.is_embedded());
        if !relay.route.is_direct() && is_remote {
            self.must_learn_capabilities = relay.send_target.is_some();
            // A provider may learn its broker's size limit by connecting, and sends are checked
            // against that limit.
            _ = stop.run_until_cancelled(self.connect()).await;
        }

        let database = relay.database.source();
        let mut is_failing = false;
        while !stop.is_cancelled() {
            let start = Instant::now();
            let result = self.step().await;
            match (&result, replace(&mut is_failing, result.is_err())) {
                (Err(error), false) => {
                    tracing::warn!(%database, %error, "outbox relay failed; retrying");
                }
                (Ok(_), true) => tracing::info!(%database, "outbox relay recovered"),
                _ => {}
            }

            let minimum = start.elapsed() * PAUSE_FACTOR;
            let pause = async {
                match result {
                    Ok(Next::Continue) => {}
                    Ok(Next::Wait) => self.wait(minimum).await,
                    Ok(Next::Contend) => self.wait(minimum.max(CONTENDED_PAUSE)).await,
                    Ok(Next::GiveWay) => sleep(MIN_GIVE_WAY.max(self.lease.length() / 3)).await,
                    Err(_) => sleep(RETRY_INTERVAL).await,
                }
            };
            stop.run_until_cancelled(pause).await;
        }
        self.finish().await;
    }

    async fn step(&mut self) -> Result<Next, Failure> {
        while let Some(ended) = self.tasks.try_join_next() {
            self.on_lane_end(ended);
        }
        if self.must_give_way {
            self.abandon_lanes().await;
        }
        // The rows of an ended lane must have left the table before its destination is read again.
        self.record().await?;

        self.link.take_if(|link| !link.is_open());
        if self.link.is_none() && self.lanes.is_empty() {
            // An instance without a broker must not block the others.
            self.lease.release().await?;
            if take(&mut self.must_give_way) {
                return Ok(Next::GiveWay);
            }
        }
        if self.lease.needs_renewal() && !self.claim_lease().await? {
            return Ok(Next::Contend);
        }

        let stop = &self.relay.stop;
        let link = stop.run_until_cancelled(self.connect_if_needed()).await;
        let Some(link) = link.transpose()?.flatten() else {
            return Ok(Next::Wait);
        };
        if !self.lease.is_held() && !self.claim_lease().await? {
            return Ok(Next::Contend);
        }

        let started = self.start_batch(&link).await;
        if self.lanes.is_empty() {
            if matches!(started, Ok(true)) {
                return Ok(Next::Continue);
            }
            self.lease.release().await?;
        }
        started?;
        Ok(Next::Wait)
    }

    async fn wait(&mut self, minimum: Duration) {
        // The other instances depend on the relay that has the lease, so it must not rest.
        if !self.lanes.is_empty() {
            self.polling.on_work();
        }
        let renewal = sleep(self.lease.renewal_interval());
        tokio::select! {
            Some(ended) = self.tasks.join_next() => self.on_lane_end(ended),
            () = self.polling.wait(&self.relay.route, minimum) => {}
            () = renewal, if self.lease.is_held() => {}
        }
    }

    /// Reads a batch and starts its lanes. Returns `false` if there were no rows.
    async fn start_batch(&mut self, link: &Arc<Link>) -> sqlx::Result<bool> {
        self.suspended
            .retain(|_, since| since.elapsed() < self.lease.length());
        let busy = Vec::from_iter(self.lanes.keys().chain(self.suspended.keys()).cloned());
        let limit = self.batch_limit();
        let rows = async {
            let rows = self.turns.read(&self.relay.tables, limit, busy).await?;
            late_delays::record(self.relay, &rows).await?;
            Ok::<_, sqlx::Error>(rows)
        };
        let rows = self.lease.kept_during(rows).await?;
        if rows.is_empty() {
            return Ok(false);
        }

        // The lanes share a link, so each may have to wait for the bytes of all.
        let bytes = Load::of(&rows).bytes + self.ledger.load().bytes;
        let patience = self.relay.patience() + Duration::from_secs_f64(bytes as f64 / SLOWEST_RATE);
        let mut by_destination = HashMap::<_, Vec<_>>::new();
        for row in rows {
            let destination = row.destination.clone();
            by_destination.entry(destination).or_default().push(row);
        }
        for (destination, rows) in by_destination {
            self.start_lane(link, destination, rows, patience);
        }

        self.polling.on_work();
        Ok(true)
    }

    /// Returns half of what the running lanes leave free.
    fn batch_limit(&self) -> Load {
        let mut load = self.ledger.load();
        load.rows += self.reported.lock().published.len();
        let half = MAX_LOAD.minus(load).part(2);
        MAX_LOAD.part(2).fitted(Load {
            rows: half.rows.max(MIN_BATCH.rows),
            bytes: half.bytes.max(MIN_BATCH.bytes),
        })
    }

    fn start_lane(
        &mut self,
        link: &Arc<Link>,
        destination: String,
        mut rows: Vec<OutboxRow>,
        patience: Duration,
    ) {
        let was_silent = self.silent.contains(&destination);
        if was_silent {
            rows.truncate(1);
        }

        let earlier_failures = self.unrecorded.failed.len();
        let now = self.relay.tables.clock.now();
        let holds = &self.relay.route.holds;
        let rows = prepare(rows, link, holds, &self.ledger, now, &mut self.unrecorded);
        self.suspend_after(
            &destination,
            self.unrecorded.failed.len() - earlier_failures,
        );
        if rows.is_empty() {
            return;
        }

        self.lanes.insert(destination.clone(), Instant::now());
        let reported = Arc::clone(&self.reported);
        let lane = Lane::new(
            Arc::clone(link),
            reported,
            patience,
            self.lease.length(),
            was_silent,
        );
        self.tasks
            .spawn(async move { (destination, lane.run(rows).await) });
    }

    fn on_lane_end(&mut self, ended: Result<(String, Report), JoinError>) {
        let (destination, report) = match ended {
            Ok(ended) => ended,
            Err(error) if error.is_panic() => std::panic::resume_unwind(error.into_panic()),
            // The runtime is shutting down.
            Err(_) => return,
        };
        let started_at = self.lanes.remove(&destination);
        self.polling.on_work();

        if report.is_unanswered {
            self.silent.insert(destination);
            // The other lanes keep the connection until they end.
            self.link = None;
            self.must_give_way |= started_at.is_some_and(|time| self.published_at < time);
        } else {
            self.silent.remove(&destination);
            self.suspend_after(&destination, report.failures);
        }
    }

    fn suspend_after(&mut self, destination: &str, failures: usize) {
        if failures >= FAILURES_TO_SUSPEND {
            self.suspended
                .insert(destination.to_owned(), Instant::now());
        }
    }

    /// Writes the outcomes so far to the database. After an error, the next call writes them.
    async fn record(&mut self) -> sqlx::Result<()> {
        self.unrecorded.append(&mut self.reported.lock());
        let database = &self.relay.database;
        // Another relay can take over only a row that is due while this relay gives way.
        let backs_off = !self.must_give_way;
        let record = || self.relay.tables.record(&self.unrecorded, backs_off);
        let recorded = database.failover().repeating(record);
        self.lease.kept_during(recorded).await?;

        if !self.unrecorded.published.is_empty() {
            self.published_at = Instant::now();
        }
        let failed = take(&mut self.unrecorded).failed;
        if let Some((first, error)) = failed.first() {
            tracing::warn!(database = %database.source(), rows = failed.len(), first_id = first.id, error, "cannot publish outbox rows; they will be retried");
        }
        Ok(())
    }

    /// Returns `None` if there is nothing to publish.
    async fn connect_if_needed(&mut self) -> Result<Option<Arc<Link>>, Failure> {
        let failover = self.relay.database.failover();
        let has_due_rows = || self.relay.tables.has_due_rows();
        let is_needed = self.lease.is_held() || self.must_learn_capabilities;
        if !is_needed && !failover.repeating(has_due_rows).await? {
            return Ok(None);
        }
        self.connect().await.map(Some)
    }

    async fn connect(&mut self) -> Result<Arc<Link>, Failure> {
        if let Some(link) = &self.link {
            return Ok(Arc::clone(link));
        }

        // A `failover:` URL would wait for ever, and the lease is not renewed meanwhile.
        let limit = if self.lease.is_held() {
            self.lease.length() / 2
        } else {
            RESPONSE_TIMEOUT
        };
        let link = timeout(limit, Link::open(&self.relay.route.factory)).await;
        let link = link.map_err(|_| format!("the broker has not answered within {limit:?}"))??;
        if let Some(target) = &self.relay.send_target {
            let capabilities = link.connection().capabilities();
            target.update(&self.relay.tables, capabilities).await?;
            self.must_learn_capabilities = false;
        }
        Ok(Arc::clone(self.link.insert(Arc::new(link))))
    }

    /// Takes or renews the lease. If another relay has it, this relay abandons its lanes.
    async fn claim_lease(&mut self) -> sqlx::Result<bool> {
        let has_lease = self.lease.claim(self.ledger.scheduled_ids()).await?;
        if !has_lease {
            self.abandon_lanes().await;
        }
        Ok(has_lease)
    }

    /// Ends the running lanes, and drops their connection, which withdraws blocked sends on most
    /// brokers. Their unconfirmed rows stay as they are.
    async fn abandon_lanes(&mut self) {
        if !self.lanes.is_empty() {
            self.tasks.shutdown().await;
            self.silent.extend(take(&mut self.lanes).into_keys());
            self.link = None;
        }
    }

    /// Gives the running lanes half a lease to end.
    async fn finish(mut self) {
        _ = timeout(self.lease.length() / 2, async {
            while let Some(ended) = self.tasks.join_next().await {
                self.on_lane_end(ended);
            }
        })
        .await;
        self.abandon_lanes().await;

        let written = async {
            self.record().await?;
            self.lease.release().await
        };
        if let Err(error) = written.await {
            tracing::warn!(database = %self.relay.database.source(), %error, "the stopping outbox relay cannot write to the database; some rows may be published again");
        }
        if let Some(link) = self.link {
            _ = link.connection().close().await;
        }
    }
}
