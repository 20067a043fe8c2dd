//! Renews the lease of an instance, which covers all of the instance's clients. The renewals have
//! their own thread and database connection.
//!
//! A dead socket, a slow login and a full connection pooler all look the same: no answer arrives.
//! Cancelling a late attempt would cost it its place in the pooler's queue. A late attempt
//! therefore keeps running while another attempt starts, and the first answer counts.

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

/// Renews the lease until there are no clients, or the future is dropped. Fails if the thread
/// cannot start, or panics.
pub(super) async fn keep_renewing(instance: Arc<Instance>) -> io::Result<()> {
    run_on_own_thread(Renewer::new(instance).run()).await
}

/// The database's answer to an attempt to renew the lease.
struct Renewal {
    connection: PgConnection,
    sent_at: Instant,
    /// Whether an earlier attempt has failed or is still unanswered.
    is_repeat: bool,
    /// The clients that the lease no longer covers, because they have been ended.
    lost: Vec<i64>,
    /// The leases of the other processes.
    others: Vec<LeaseRow<i64>>,
    id_watermark: IdWatermark,
}

/// A message id, and the open transactions that may still commit a message with that id or a lower
/// id.
struct IdWatermark {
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
    /// The reason why the lease has not been renewed yet. It is set when an attempt starts, and
    /// cleared when an attempt succeeds.
    renewal_problem: Option<String>,
    /// When the instance last had an open connection.
    last_needed: Instant,
    /// The oldest watermark that still has an open transaction.
    id_watermark: Option<IdWatermark>,
}

impl Renewer {
    fn new(instance: Arc<Instance>) -> Self {
        let length = instance.settings().lease;
        let now = Instant::now();
        Self {
            instance,
            length,
            connection: None,
            attempts: JoinSet::new(),
            next_attempt: now,
            renewal_problem: None,
            last_needed: now,
            id_watermark: None,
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
        let renewal_problem = self
            .renewal_problem
            .as_deref()
            .unwrap_or("the last renewal is too old");
        for watch in self.instance.watches() {
            watch.set_suspended(
                is_in_doubt.then(|| format!("cannot renew the lease: {renewal_problem}")),
            );
        }
    }

    /// Returns the ids of the clients whose connections are open.
    ///
    /// Returns `None` if there are no clients, or if all clients are lost and the lease has lapsed
    /// anyway. The instance's background work then ends.
    fn clients_to_renew(&mut self) -> Option<Vec<i64>> {
        let mut clients = self.instance.clients.lock();
        let open: Vec<i64> = clients
            .all
            .iter()
            .filter(|it| !it.context.has_ended())
            .map(|it| it.id)
            .collect();
        if !open.is_empty() {
            self.last_needed = Instant::now();
        } else if clients.all.is_empty() || self.last_needed.elapsed() > self.length {
            clients.has_upkeep = false;
            return None;
        }
        Some(open)
    }

    fn start_attempt(&mut self, clients: Vec<i64>) {
        let is_repeat = self.renewal_problem.is_some();
        self.renewal_problem
            .get_or_insert_with(|| "the database does not answer".to_owned());
        self.next_attempt = Instant::now() + patience(self.length);
        let attempt = Box::pin(renew(
            Arc::clone(&self.instance),
            self.connection.take(),
            clients,
            is_repeat,
        ));
        self.attempts
            .spawn(within(MAX_ATTEMPTS * patience(self.length), attempt));
    }

    fn on_renewed(
        &mut self,
        Renewal {
            connection,
            sent_at,
            is_repeat,
            lost,
            others,
            id_watermark,
        }: Renewal,
    ) {
        self.attempts = JoinSet::new();
        self.connection = Some(connection);
        self.renewal_problem = None;
        self.next_attempt = sent_at + renewal_interval(self.length);

        for client in self
            .instance
            .clients()
            .iter()
            .filter(|client| lost.contains(&client.id))
        {
            client
                .context
                .fail("its lease has ended, and other consumers may have its messages");
        }

        let mut lease_monitor = self.instance.lease_monitor.lock();
        lease_monitor.on_renewed(sent_at, Instant::now(), others);
        if !lease_monitor.lapsed(Instant::now()).is_empty() {
            self.instance.poll_requested.notify_one();
        }
        drop(lease_monitor);

        if is_repeat {
            tracing::info!(
                database = self.instance.settings().url,
                "reconnected to the database"
            );
            self.id_watermark = None;
            self.instance.on_reconnected();
        }
        self.advance_final_id(id_watermark);
    }

    fn on_failed(&mut self, failure: &Failure) {
        tracing::debug!(%failure, "cannot renew the lease; retrying");
        self.renewal_problem = Some(failure.to_string());
        // Close the idle connections. They may be broken too, or they may occupy the last
        // connection slots of the server, which the renewal needs.
        self.instance.database.close_idle();
        if self.attempts.is_empty() {
            self.next_attempt = Instant::now() + renewal_interval(self.length) / 2;
        }

        if failure.ends_lease() {
            self.instance.is_migrated.store(false, Ordering::Relaxed);
            for client in self.instance.clients() {
                client
                    .context
                    .fail(&format!("cannot renew its lease: {failure}"));
            }
        }
    }

    fn advance_final_id(&mut self, latest: IdWatermark) {
        if latest.senders.is_empty() {
            self.id_watermark = None;
            return self
                .instance
                .final_id
                .store(latest.last_id, Ordering::Release);
        }

        let has_ended = |sender: &String| !latest.senders.contains(sender);
        if let Some(passed) = self
            .id_watermark
            .take_if(|id_watermark| id_watermark.senders.iter().all(has_ended))
        {
            self.instance
                .final_id
                .store(passed.last_id, Ordering::Release);
        }
        self.id_watermark.get_or_insert(latest);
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

    let statement = instance
        .database
        .statement("SELECT * FROM corriere.queue_renew($1, $2)");
    let sent_at = Instant::now();
    let row = only_row(
        statement
            .bind(instance.process)
            .bind(clients)
            .run_on(&mut connection)
            .await?,
    )?;

    let id_watermark = IdWatermark {
        last_id: row.try_get("last_id")?,
        senders: row.try_get("senders")?,
    };
    let mut others = Vec::new();
    for other in row.try_get::<Vec<i64>, _>("others")?.as_chunks().0 {
        let [id, version, length, missed_for] = *other;
        others.push(LeaseRow {
            id,
            version,
            length: duration(length),
            missed_for: duration(missed_for),
        });
    }
    Ok(Renewal {
        connection,
        sent_at,
        is_repeat,
        lost: row.try_get("lost")?,
        others,
        id_watermark,
    })
}
