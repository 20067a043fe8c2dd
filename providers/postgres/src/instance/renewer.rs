//! Renews the lease of an instance, which covers all of its clients, on a thread and a connection of its own.
//!
//! A dead socket, a slow login and a full pooler all look like silence. An attempt is therefore not replaced when it is
//! late, which would cost it its place in the pooler's queue. Another one starts beside it, and the first answer counts.

use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use sqlx::{PgConnection, Row};
use tokio::task::JoinSet;
use tokio::time::sleep_until;

use super::Instance;
use crate::database::{only_row, within};
use crate::failure::Failure;
use crate::record::duration;
use corriere_database::lease::{LeaseRow, patience, renewal_interval, run_on_own_thread};

/// The number of attempts that can wait at once, which determines their timeout.
const MAX_ATTEMPTS: u32 = 5;

/// Renews until there are no clients, or the future is dropped. Fails if the thread cannot start, or panics.
pub(super) async fn keep_renewing(instance: Arc<Instance>) -> io::Result<()> {
    run_on_own_thread(Renewer::new(instance).run()).await
}

/// The answer to an attempt.
struct Renewal {
    connection: PgConnection,
    sent_at: Instant,
    /// Whether an earlier attempt has failed or is still unanswered.
    is_repeat: bool,
    /// The clients that had been ended.
    lost: Vec<i64>,
    /// The leases of the other processes.
    others: Vec<LeaseRow<i64>>,
    horizon: Horizon,
}

/// A message id, and the open transactions that may yet commit a message up to it.
struct Horizon {
    last_id: i64,
    senders: Vec<String>,
}

struct Renewer {
    instance: Arc<Instance>,
    length: Duration,
    /// The connection of the last renewal, unless an attempt has it.
    connection: Option<PgConnection>,
    attempts: JoinSet<Result<Renewal, Failure>>,
    next_attempt: Instant,
    /// Why there has been no renewal, from the start of an attempt until one succeeds.
    obstacle: Option<String>,
    /// When the instance last had an open connection.
    last_needed: Instant,
    /// The oldest horizon whose senders have not all ended.
    horizon: Option<Horizon>,
}

impl Renewer {
    fn new(instance: Arc<Instance>) -> Self {
        let (length, now) = (instance.settings().lease, Instant::now());
        Self {
            instance,
            length,
            connection: None,
            attempts: JoinSet::new(),
            next_attempt: now,
            obstacle: None,
            last_needed: now,
            horizon: None,
        }
    }

    async fn run(mut self) {
        loop {
            let lease = self.instance.last_renewal();
            let is_in_doubt = lease.is_in_doubt(Instant::now());
            self.suspend_receivers(is_in_doubt);
            tokio::select! {
                () = sleep_until(self.next_attempt.into()) => {
                    let Some(clients) = self.clients_to_renew() else { return };
                    self.start_attempt(clients);
                }
                Some(Ok(result)) = self.attempts.join_next() => match result {
                    Ok(renewal) => self.on_renewed(renewal),
                    Err(failure) => self.on_failed(&failure),
                },
                () = sleep_until(lease.in_doubt_from().into()), if !is_in_doubt => {}
            }
        }
    }

    fn suspend_receivers(&self, is_in_doubt: bool) {
        let obstacle = self.obstacle.as_deref().unwrap_or("the last renewal is too old");
        for watch in self.instance.watches() {
            watch.set_suspended(is_in_doubt.then(|| format!("cannot renew the lease: {obstacle}")));
        }
    }

    /// Returns `None`, and ends the upkeep, if there are no clients, or only lost ones and a lease that has lapsed anyway.
    fn clients_to_renew(&mut self) -> Option<Vec<i64>> {
        let mut clients = self.instance.clients.lock();
        let open: Vec<i64> =
            clients.all.iter().filter(|it| !it.context.has_ended()).map(|it| it.id).collect();
        if !open.is_empty() {
            self.last_needed = Instant::now();
        } else if clients.all.is_empty() || self.last_needed.elapsed() > self.length {
            clients.has_upkeep = false;
            return None;
        }
        Some(open)
    }

    fn start_attempt(&mut self, clients: Vec<i64>) {
        let is_repeat = self.obstacle.is_some();
        self.obstacle.get_or_insert_with(|| "the database does not answer".to_owned());
        self.next_attempt = Instant::now() + patience(self.length);
        let attempt = Box::pin(renew(Arc::clone(&self.instance), self.connection.take(), clients, is_repeat));
        self.attempts.spawn(within(MAX_ATTEMPTS * patience(self.length), attempt));
    }

    fn on_renewed(&mut self, Renewal { connection, sent_at, is_repeat, lost, others, horizon }: Renewal) {
        self.attempts = JoinSet::new();
        self.connection = Some(connection);
        self.obstacle = None;
        self.next_attempt = sent_at + renewal_interval(self.length);
        for client in self.instance.clients().iter().filter(|client| lost.contains(&client.id)) {
            client.context.fail("its lease has ended, and other consumers may have its messages");
        }
        let mut witness = self.instance.witness.lock();
        witness.on_renewed(sent_at, Instant::now(), others);
        if !witness.lapsed(Instant::now()).is_empty() {
            self.instance.poll_requested.notify_one();
        }
        drop(witness);
        if is_repeat {
            tracing::info!(database = self.instance.settings().url, "reconnected to the database");
            self.horizon = None;
            self.instance.on_reconnected();
        }
        self.advance_final_id(horizon);
    }

    fn on_failed(&mut self, failure: &Failure) {
        tracing::debug!(%failure, "cannot renew the lease; retrying");
        self.obstacle = Some(failure.to_string());
        // They are broken too, or else they may use up the server's last connections.
        self.instance.database.close_idle();
        if self.attempts.is_empty() {
            self.next_attempt = Instant::now() + renewal_interval(self.length) / 2;
        }
        if failure.ends_lease() {
            self.instance.is_migrated.store(false, Ordering::Relaxed);
            for client in self.instance.clients() {
                client.context.fail(&format!("cannot renew its lease: {failure}"));
            }
        }
    }

    fn advance_final_id(&mut self, latest: Horizon) {
        if latest.senders.is_empty() {
            self.horizon = None;
            return self.instance.final_id.store(latest.last_id, Ordering::Release);
        }
        let has_ended = |sender: &String| !latest.senders.contains(sender);
        if let Some(passed) = self.horizon.take_if(|horizon| horizon.senders.iter().all(has_ended)) {
            self.instance.final_id.store(passed.last_id, Ordering::Release);
        }
        self.horizon.get_or_insert(latest);
    }
}

async fn renew(
    instance: Arc<Instance>,
    connection: Option<PgConnection>,
    clients: Vec<i64>,
    is_repeat: bool,
) -> Result<Renewal, Failure> {
    let mut connection = match connection {
        Some(connection) => connection,
        None => instance.database.connect().await?,
    };
    let statement = instance.database.statement("SELECT * FROM corriere.queue_renew($1, $2)");
    let sent_at = Instant::now();
    let row = only_row(statement.bind(instance.process).bind(clients).run_on(&mut connection).await?)?;
    let horizon = Horizon { last_id: row.try_get("last_id")?, senders: row.try_get("senders")? };
    let mut others = Vec::new();
    for other in row.try_get::<Vec<i64>, _>("others")?.as_chunks().0 {
        let [id, version, length, missed_for] = *other;
        others.push(LeaseRow { id, version, length: duration(length), missed_for: duration(missed_for) });
    }
    Ok(Renewal { connection, sent_at, is_repeat, lost: row.try_get("lost")?, others, horizon })
}
