//! Begins a handler's transaction, and prevents duplicates of its messages from being processed
//! until the transaction ends.
//!
//! On MySQL and SQLite, the transaction starts by inserting the message's deduplication key, which
//! blocks any duplicate.
//!
//! On PostgreSQL, an early insert would slow down every queue, because an open transaction that has
//! written prevents the whole database from removing dead rows. The transaction therefore takes an
//! advisory lock instead, and inserts the key only when it commits. The table's primary key remains
//! the final check.
//!
//! On PostgreSQL, the key is also looked up in a separate, short transaction before the handler's
//! transaction begins. As a result, the handler's transaction does not block a migration of the
//! table. Nor does it conflict with other handlers at a higher isolation level.
//!
//! If the queues are in the same database, the commit also deletes the messages, and fails if they
//! are already gone. One row of a queue therefore cannot be processed twice. A key is then needed
//! only if the same message could also arrive in a second row.

use std::collections::VecDeque;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use corriere_container::listener::Invocation;
use corriere_core::client::BlockedTime;
use corriere_core::internal::DeliveryInternals;
use corriere_core::{ConnectionId, Delivery};
use corriere_database::{Dialect, Namespace};
use corriere_templates::requests;
use parking_lot::Mutex;
use sha2::{Digest, Sha256};
use sqlx::{AssertSqlSafe, Pool, SqlSafeStr};
use tokio::sync::OwnedSemaphorePermit;

use super::InboxError;
use crate::database::begin::BeginStatement;
use crate::database::{Bound, Database, Driver, HandlerTransaction, Session, literal};
use crate::internal::OutboxInternals;
use crate::outbox::{Claimed, Outbox, Refusal, keys};

/// The maximum number of a batch's keys that are locked. The server's lock table has room for 64
/// locks per connection.
const MAX_LOCKS: usize = 50;
const MIN_PAUSE: Duration = Duration::from_millis(2);
const MAX_PAUSE: Duration = Duration::from_millis(500);
/// How long a redelivered message waits for the lock on its key. After that, the lock's holder is
/// assumed to be the message's former consumer, and is *evicted*, which means that its idle
/// transaction is ended.
const FIRST_EVICTION_DELAY: Duration = Duration::from_secs(5);
const REMEMBERED_EVICTIONS: usize = 1_000;
/// How much longer the server's timeouts are than the listener's timeout. The listener's timeout
/// must expire first.
const TIMEOUT_MARGIN: Duration = Duration::from_secs(1);

/// The row count with which the lookup script reports that a key is locked. The script encodes its
/// result as a row count, because the drivers return only the total number of rows for a script.
const LOCKED_ROWS: u64 = 2;
const DUPLICATE_ROWS: u64 = 3;
/// The text that the commit script casts to a boolean in order to report a rollback. The cast fails
/// on purpose, because plain SQL has no other way to stop a script before its `COMMIT`.
const ROLLED_BACK: &str = "the handler has rolled back its inbox transaction";

/// The locks whose holders this process has evicted most recently.
///
/// A holder may be a live handler that is processing a duplicate, and that will evict this process
/// in turn. Each eviction therefore increases the wait before the next eviction, until one of the
/// two handlers has enough time to finish.
static EVICTIONS: Mutex<VecDeque<i64>> = Mutex::new(VecDeque::new());

/// The inbox keys of one handler call.
#[derive(Debug)]
pub(crate) struct KeyLock {
    namespace: Namespace,
    listener: String,
    /// The keys, which are sorted, because a common lock order prevents deadlocks between
    /// overlapping batches.
    keys: Vec<String>,
    /// A unique value that the transaction stores in the PostgreSQL setting `corriere.inbox` when
    /// it begins. A rollback undoes the setting, which is how the commit detects the rollback.
    token: ConnectionId,
    /// The rows of the messages, if the queues are in this database.
    claimed: Option<Claimed>,
    /// Whether the commit stores no keys, because deleting the `claimed` rows already keeps
    /// duplicates out.
    is_keyless: bool,
    /// The keys of the messages that the handler has released. The commit does not store them.
    released_keys: Vec<String>,
    /// The writes that run when the keys are recorded.
    at_commit: Vec<Bound>,
}

enum Attempt<DB: Driver> {
    Locked(HandlerTransaction<DB>),
    Busy(HandlerTransaction<DB>),
    Refused(InboxError),
    /// The transaction cannot delete the messages' rows, so it must start over and use
    /// deduplication keys instead.
    NeedsKeys,
}

impl KeyLock {
    pub(crate) fn new(
        outbox: &Outbox,
        listener: String,
        mut keys: Vec<String>,
        deliveries: &[Delivery],
    ) -> Result<Self, InboxError> {
        keys.sort_unstable();
        let route = outbox.route();
        let claimed = match &route.queues {
            Some(queues) => Some(queues.claimed(deliveries).ok_or(InboxError::LeaseLost)?),
            None => None,
        };

        let namespace = route.namespace.clone();
        Ok(Self {
            namespace,
            listener,
            keys,
            token: ConnectionId::unique(),
            claimed,
            is_keyless: false,
            released_keys: Vec::new(),
            at_commit: Vec::new(),
        })
    }

    /// Skips storing the keys if deleting the rows of `deliveries` already prevents every duplicate
    /// that the keys would prevent.
    pub(crate) fn omit_needless_keys(&mut self, outbox: &Outbox, deliveries: &[Delivery]) {
        self.is_keyless = self.claimed.as_ref().is_some_and(Claimed::is_complete)
            && !outbox.route().has_strict_isolation.load(Ordering::Relaxed)
            && deliveries
                .iter()
                .all(|delivery| keys::has_only_one_row(delivery));
    }

    /// Leaves the `deliveries` that the handler has released out of the commit. With a stored key,
    /// the retry of such a dead letter would be skipped as a duplicate.
    pub(crate) fn omit_released(&mut self, outbox: &Outbox, deliveries: &[Delivery]) {
        if !deliveries.iter().any(Delivery::was_released) {
            return;
        }
        let (released, kept): (Vec<_>, Vec<_>) =
            deliveries.iter().cloned().partition(Delivery::was_released);

        self.released_keys = if kept.is_empty() {
            self.keys.clone()
        } else {
            released
                .iter()
                .filter_map(|it| keys::inbox_key(it))
                .collect()
        };
        // The released messages have already left their queues.
        if let Some(queues) = &outbox.route().queues
            && self
                .claimed
                .as_ref()
                .is_some_and(|claimed| !claimed.is_lost())
        {
            self.claimed = queues.claimed(&kept);
        }
    }

    /// Makes the commit run these writes too. On PostgreSQL, they take no round trip of their own.
    pub(crate) fn run_at_commit(&mut self, statements: Vec<Bound>) {
        self.at_commit.extend(statements);
    }

    /// Makes the commit leave the messages in their queues.
    pub(crate) fn keep_messages(&mut self) {
        self.claimed = None;
    }

    /// Begins the transaction for the messages of `invocation`, as soon as no other transaction has
    /// one of the keys. Cancel safe.
    pub(crate) async fn begin<DB: Driver>(
        &mut self,
        outbox: &Outbox,
        pool: &Pool<DB>,
        statement: BeginStatement,
        invocation: &Invocation,
    ) -> Result<HandlerTransaction<DB>, InboxError> {
        if self.keys.windows(2).any(|pair| pair[0] == pair[1]) {
            return Err(InboxError::Duplicate);
        }

        let is_redelivered = invocation
            .deliveries()
            .iter()
            .any(|delivery| delivery.headers().redelivered());
        let mut busy_since = None;
        loop {
            let attempt = || self.try_begin(outbox, pool, statement, invocation);
            let attempt = outbox.database().failover().repeating(attempt).await?;
            let mut transaction = match attempt {
                Attempt::Locked(transaction) => return Ok(transaction),
                Attempt::Busy(transaction) => transaction,
                Attempt::Refused(error) => return Err(error),
                Attempt::NeedsKeys => {
                    outbox
                        .route()
                        .has_strict_isolation
                        .store(true, Ordering::Relaxed);
                    self.is_keyless = false;
                    continue;
                }
            };

            let waited = busy_since.get_or_insert_with(Instant::now).elapsed();
            if is_redelivered && waited >= self.eviction_delay() {
                self.evict_holders::<DB>(&mut transaction).await?;
                busy_since = None;
            }

            // Give up the transaction while waiting. Waiting for the lock inside the database would
            // occupy a connection for as long as the other handler runs.
            drop(transaction);
            BlockedTime::exclude(tokio::time::sleep(waited.clamp(MIN_PAUSE, MAX_PAUSE))).await;
        }
    }

    async fn try_begin<DB: Driver>(
        &self,
        outbox: &Outbox,
        pool: &Pool<DB>,
        statement: BeginStatement,
        invocation: &Invocation,
    ) -> sqlx::Result<Attempt<DB>> {
        // In request/reply, all connections for handlers may be held by the handlers that are
        // waiting for this reply. To avoid a deadlock, the handler of a request may use the pool's
        // reserve.
        let is_request = invocation
            .deliveries()
            .iter()
            .any(|delivery| requests::is_request(delivery.message()));
        let permit = if is_request {
            None
        } else {
            Some(outbox.database().handler_shares().acquire(pool).await?)
        };

        let failover = outbox.database().failover();
        let statement = statement(outbox.dialect());
        if outbox.dialect() == Dialect::Postgres {
            let begin = statement.unwrap_or("BEGIN");
            return match self
                .begin_on_postgres(pool, outbox.database(), begin, permit, invocation.timeout())
                .await
            {
                Ok(attempt) => Ok(attempt),
                Err(error) => match self.refusal(&error) {
                    Some(Refusal::LeaseLost) => Ok(Attempt::Refused(InboxError::LeaseLost)),
                    Some(Refusal::AlreadyHandled) => Ok(Attempt::Refused(InboxError::Duplicate)),
                    Some(Refusal::CannotDelete) => Ok(Attempt::NeedsKeys),
                    None => Err(error),
                },
            };
        }

        let mut transaction = HandlerTransaction::begin(pool, failover, statement, permit).await?;
        if outbox.dialect() == Dialect::MySql {
            transaction.find_mysql_session().await?;
        }

        let insert =
            "INSERT INTO corriere_inbox (processed_at, listener, message_key) VALUES ({now}, ?, ?)";
        for key in &self.keys {
            // The insert may have to wait. An earlier attempt that has timed out keeps its lock on
            // the key until its running statement has been cancelled.
            let arguments = [self.listener.as_str(), key];
            let inserted = DB::execute(
                &mut transaction,
                self.namespace.sql(insert),
                &arguments,
                None,
            );
            if let Err(error) = BlockedTime::exclude(inserted).await {
                return Ok(Attempt::Refused(insert_error(error)));
            }
        }

        Ok(Attempt::Locked(transaction))
    }

    /// Begins the handler's transaction with the statement `begin`. This takes one round trip. If
    /// keys are stored, a connection that comes from the pool needs a second one.
    async fn begin_on_postgres<DB: Driver>(
        &self,
        pool: &Pool<DB>,
        database: &Database,
        begin: &str,
        permit: Option<OwnedSemaphorePermit>,
        timeout: Option<Duration>,
    ) -> sqlx::Result<Attempt<DB>> {
        // Enlisting marks this transaction as the handler of the message. It also ends any
        // abandoned transaction for the same message, which would still hold the lock on the key.
        let enlist = match &self.claimed {
            Some(claimed) => claimed.enlist_sql(self.is_keyless),
            None => "true".to_owned(),
        };
        let token = literal(self.token.as_str());
        let timeouts = timeout.map_or_default(adapt_server_timeouts);
        let (session, mark) = Session::for_postgres();
        let begin = format!(
            "{begin}; SELECT set_config('corriere.inbox', {token}, false), {mark}{timeouts}"
        );

        if self.is_keyless {
            let begin = format!("{begin} WHERE {enlist}");
            let mut transaction =
                HandlerTransaction::begin_on_postgres(pool, database, Some(&begin), permit).await?;
            transaction.set_session(session);
            return Ok(Attempt::Locked(transaction));
        }

        let locks = Vec::from_iter(
            self.locks()
                .map(|lock| format!("pg_try_advisory_xact_lock({lock})")),
        )
        .join(" AND ");
        let keys = Vec::from_iter(self.keys.iter().map(|key| literal(key))).join(", ");
        let listener = literal(&self.listener);
        // The `DELETE` fails on a standby, so that the handler does not run in vain. The lookup is
        // a separate statement, because it needs a snapshot that is taken after the lock. If the
        // lookup were a prepared statement, it could keep using a sequential scan that was planned
        // for an empty table.
        let lookup = self.namespace.sql(&format!(
            "DELETE FROM corriere_inbox WHERE false; \
             SELECT 1 WHERE {locks}; \
             SELECT generate_series(1, {DUPLICATE_ROWS}) FROM corriere_inbox WHERE listener = {listener} AND message_key IN ({keys})"
        ));
        let script = format!(
            "{}; COMMIT; {begin} WHERE CASE WHEN {enlist} THEN {locks} END",
            lookup.as_str()
        );

        let mut transaction =
            HandlerTransaction::begin_on_postgres(pool, database, None, permit).await?;
        Ok(
            match DB::execute_script(&mut transaction, AssertSqlSafe(script).into_sql_str()).await?
            {
                DUPLICATE_ROWS.. => Attempt::Refused(InboxError::Duplicate),
                LOCKED_ROWS => {
                    transaction.set_session(session);
                    Attempt::Locked(transaction)
                }
                _ => Attempt::Busy(transaction),
            },
        )
    }

    /// Makes sure that the keys are stored when the transaction commits.
    ///
    /// Fails if the transaction has been rolled back. This check is needed because `COMMIT` would
    /// still report success. The method succeeds if the handler has committed the transaction
    /// itself.
    pub(crate) async fn record<DB: Driver>(
        &self,
        connection: &mut DB::Connection,
    ) -> Result<(), InboxError> {
        self.record_all::<DB>(connection).await?;
        Ok(self.delete::<DB>(connection, &self.released_keys).await?)
    }

    async fn record_all<DB: Driver>(
        &self,
        connection: &mut DB::Connection,
    ) -> Result<(), InboxError> {
        if self.namespace.dialect() == Dialect::Postgres {
            let script = AssertSqlSafe(self.record_script()).into_sql_str();
            return DB::execute_script(connection, script)
                .await
                .map(drop)
                .map_err(|error| self.explain(error));
        }

        let verify = "UPDATE corriere_inbox SET processed_at = processed_at WHERE listener = ? AND message_key = ?";
        let rows = DB::execute(
            connection,
            self.namespace.sql(verify),
            &[&self.listener, &self.keys[0]],
            None,
        )
        .await?;
        if rows == 0 {
            return Err(InboxError::RolledBack);
        }
        for statement in &self.at_commit {
            statement.execute::<DB>(connection).await?;
        }
        Ok(())
    }

    /// Returns the statements of [`Self::record`] on PostgreSQL. They affect one row for each
    /// recorded key.
    fn record_script(&self) -> String {
        let token = literal(self.token.as_str());
        let mut script = format!(
            "SELECT 1 WHERE (CASE current_setting('corriere.inbox', true) WHEN {token} THEN 'false' ELSE '{ROLLED_BACK}' END)::boolean; "
        );
        script.extend(self.at_commit.iter().map(Bound::postgres_script));
        if self.is_keyless {
            return script;
        }

        let listener = literal(&self.listener);
        let rows = Vec::from_iter(
            self.keys
                .iter()
                .map(|key| format!("({{now}}, {listener}, {})", literal(key))),
        );
        let insert = format!(
            "INSERT INTO corriere_inbox (processed_at, listener, message_key) VALUES {}; ",
            rows.join(", ")
        );
        script + self.namespace.sql(&insert).as_str()
    }

    /// Commits a transaction whose keys have been [recorded](Self::record). If the queues are in
    /// this database, the same commit removes the messages from their queues.
    pub(crate) async fn commit<DB: Driver>(
        &self,
        transaction: HandlerTransaction<DB>,
    ) -> Result<(), InboxError> {
        if self.claimed.is_some() {
            self.commit_after(transaction, String::new(), 0).await
        } else {
            Ok(transaction.commit().await?)
        }
    }

    /// Records the keys as [`Self::record`] does, and commits as [`Self::commit`] does. On
    /// PostgreSQL, both take one round trip.
    pub(crate) async fn record_and_commit<DB: Driver>(
        &self,
        mut transaction: HandlerTransaction<DB>,
    ) -> Result<(), InboxError> {
        if self.namespace.dialect() != Dialect::Postgres || !self.released_keys.is_empty() {
            self.record::<DB>(&mut transaction).await?;
            return self.commit(transaction).await;
        }

        let recorded_keys = if self.is_keyless {
            0
        } else {
            self.keys.len() as u64
        };
        self.commit_after(transaction, self.record_script(), recorded_keys)
            .await
    }

    /// Runs `script`, deletes the messages' rows and commits. `script_rows` is the number of rows
    /// that `script` affects.
    async fn commit_after<DB: Driver>(
        &self,
        transaction: HandlerTransaction<DB>,
        mut script: String,
        script_rows: u64,
    ) -> Result<(), InboxError> {
        if let Some(claimed) = &self.claimed {
            if claimed.is_lost() {
                return Err(InboxError::LeaseLost);
            }
            script.extend([&claimed.delete_sql(self.is_keyless), "; "]);
        }

        let rows = transaction
            .commit_after(&script)
            .await
            .map_err(|error| self.explain(error))?;
        if let Some(claimed) = &self.claimed
            && rows > script_rows
        {
            claimed.on_deleted();
        }

        Ok(())
    }

    fn refusal(&self, error: &sqlx::Error) -> Option<Refusal> {
        self.claimed.as_ref()?.on_error(error)
    }

    /// Converts an error of the commit on PostgreSQL.
    ///
    /// A failure of the inbox's own statements becomes a specific variant, such as `RolledBack`.
    /// Any other failure, such as a deferred constraint on the handler's tables, becomes
    /// `Database`.
    fn explain(&self, error: sqlx::Error) -> InboxError {
        if matches!(self.refusal(&error), Some(Refusal::LeaseLost)) {
            return InboxError::LeaseLost;
        }
        match error.as_database_error() {
            Some(cause) if cause.message().contains(ROLLED_BACK) => InboxError::RolledBack,
            Some(cause) if cause.table() == Some("corriere_inbox") => insert_error(error),
            _ => error.into(),
        }
    }

    /// Deletes the recorded keys before the commit, so that their messages are not skipped as
    /// duplicates when they are delivered again.
    pub(crate) async fn forget<DB: Driver>(
        &self,
        connection: &mut DB::Connection,
    ) -> sqlx::Result<()> {
        self.delete::<DB>(connection, &self.keys).await
    }

    async fn delete<DB: Driver>(
        &self,
        connection: &mut DB::Connection,
        keys: &[String],
    ) -> sqlx::Result<()> {
        let delete = "DELETE FROM corriere_inbox WHERE listener = ? AND message_key = ?";
        for key in keys {
            DB::execute(
                connection,
                self.namespace.sql(delete),
                &[&self.listener, key],
                None,
            )
            .await?;
        }
        Ok(())
    }

    /// Ends the idle transactions that hold the locks. The server may not notice a vanished client
    /// for hours.
    ///
    /// Those sessions belong to the login role, even if each switches to another role. The caller's
    /// transaction returns to the login role for that reason, so it must not be used afterwards.
    async fn evict_holders<DB: Driver>(&self, connection: &mut DB::Connection) -> sqlx::Result<()> {
        let terminate = format!(
            "SET LOCAL ROLE NONE; \
             SELECT pg_terminate_backend(pid)::text FROM pg_stat_activity \
             WHERE datname = current_database() AND state LIKE 'idle in transaction%' AND pid IN (\
                 SELECT pid FROM pg_locks WHERE locktype = 'advisory' AND objsubid = 1 \
                 AND ((classid::bigint << 32) | objid::bigint) IN ({}))",
            self.locks().collect::<Vec<_>>().join(", ")
        );

        if DB::execute_script(connection, self.namespace.sql(&terminate)).await? > 0 {
            tracing::warn!(
                listener = self.listener,
                "ended the transaction of a redelivered message's former consumer"
            );
            let mut evictions = EVICTIONS.lock();
            evictions.push_front(self.hash(&self.keys[0]));
            evictions.truncate(REMEMBERED_EVICTIONS);
        }

        Ok(())
    }

    fn eviction_delay(&self) -> Duration {
        let own = self.hash(&self.keys[0]);
        let evictions = EVICTIONS.lock().iter().filter(|lock| **lock == own).count();
        FIRST_EVICTION_DELAY * 4_u32.saturating_pow(evictions as u32)
    }

    /// Returns the id of each advisory lock.
    fn locks(&self) -> impl Iterator<Item = String> {
        let keys = self.keys.iter().take(MAX_LOCKS);
        keys.map(|key| self.hash(key).to_string())
    }

    /// Returns the id of the advisory lock for `key`. Instances of different releases must compute
    /// the same id.
    fn hash(&self, key: &str) -> i64 {
        let schema = self.namespace.schema().unwrap_or_default();
        let digest = Sha256::digest(format!("{schema}\0{}\0{key}", self.listener));
        i64::from_be_bytes(std::array::from_fn(|index| digest[index])) & i64::MAX
    }
}

/// Returns additional `SELECT` columns that adapt the server's timeouts to the listener's
/// `timeout`.
///
/// The first column extends `idle_in_transaction_session_timeout` if the user has set a shorter
/// value. The second column sets `statement_timeout`, unless the user has set a shorter value.
/// That timeout ends a statement that this process cannot cancel, as after a crash.
fn adapt_server_timeouts(timeout: Duration) -> String {
    const IDLE: &str = "'idle_in_transaction_session_timeout'";
    const STATEMENT: &str = "'statement_timeout'";
    let millis = timeout
        .saturating_add(TIMEOUT_MARGIN)
        .as_millis()
        .min(i32::MAX as u128);
    format!(
        ", CASE WHEN current_setting({IDLE})::interval BETWEEN '1 ms' AND '{millis} ms' \
         THEN set_config({IDLE}, '{millis}', true) ELSE '' END, \
         CASE WHEN current_setting({STATEMENT})::interval NOT BETWEEN '1 ms' AND '{millis} ms' \
         THEN set_config({STATEMENT}, '{millis}', true) ELSE '' END"
    )
}

fn insert_error(error: sqlx::Error) -> InboxError {
    match error {
        sqlx::Error::Database(error) if error.is_unique_violation() => InboxError::Duplicate,
        error => error.into(),
    }
}
