//! One instance of a saga, and the changes that a transaction makes to it.

use std::time::Duration;

use corriere_core::client::set_send_headers;
use corriere_core::id::ConnectionId;
use corriere_core::message::{DELIVERY_TIME, DUPLICATE_ID};
use corriere_core::schedule::{CRON, DELAY, JOB_ID, PERIOD, REPEAT};
use corriere_core::{Destination, Message, MessageId, SendOptions, Timestamp, Value};
use corriere_store::decode_message;
use sqlx::{Any, AnyConnection, Row};

use super::record::{Event, EventKind, Record, Status};
use super::tables::{
    HELD_ROW, TIMEOUT_PREFIX, TIMEOUT_RESEND_INTERVAL, blob, column, release, reschedule, text,
};
use crate::dialect::Dialect;
use crate::outbox::{Driver, keys, send};

/// How long a message waits for the start of its instance.
pub const EARLY_MESSAGE_LIMIT: Duration = Duration::from_hours(1);
/// The number of messages that can wait for the start of one instance, or for a program that can read its state.
pub const MAX_DEFERRED_MESSAGES: usize = 1_000;
/// The number of failed messages that an instance keeps for a retry. The others are only in the dead-letter queue.
const MAX_FAILED_MESSAGES: usize = 100;
const MAX_DETAIL_CHARS: usize = 500;
const NEVER: Timestamp = Timestamp(u64::MAX);
const DEFERRED_PREFIX: &str = "deferred ";

/// The property of a timeout message that holds the key of its instance.
const INSTANCE_KEY: &str = "corriereSagaKey";
/// The property that marks a message that has been held for the start of its instance.
const WAITED: &str = "corriereSagaWaited";
/// The property of a held copy that names the destination of the original.
const SOURCE: &str = "corriereSagaSource";

/// Returns the key of the instance that the timeout `message` belongs to.
#[must_use]
pub fn timeout_key(message: &Message) -> Option<&str> {
    message.properties().get(INSTANCE_KEY)?.as_str()
}

/// Returns whether `message` has already waited for the start of its instance.
#[must_use]
pub fn has_waited(message: &Message) -> bool {
    message.properties().get(WAITED).is_some()
}

/// Returns the deduplication key of `message`. It includes the destination, because a method with a wildcard or a list
/// receives a copy of one send from each matching destination.
pub(super) fn deduplication_key(message: &Message) -> Option<String> {
    keys::message_key(message).map(|key| format!("{} {key}", source(message)))
}

/// Returns the destination from which `message` first reached its method. A held copy can return through another.
fn source(message: &Message) -> String {
    match message.properties().get(SOURCE).and_then(Value::as_str) {
        Some(source) => source.to_owned(),
        None => keys::destination(message),
    }
}

/// An instance as it was read from the database, with the changes that have not been written yet.
#[derive(Debug)]
pub struct Instance {
    saga: String,
    key: String,
    now: Timestamp,
    stored_status: String,
    /// The version of the state's type, or 0 if the instance has not started.
    pub version: u32,
    /// The state, as JSON.
    pub state: Vec<u8>,
    /// The name of the state's enum variant, if it has one.
    pub state_name: String,
    /// The bookkeeping.
    pub record: Record,
    changes: Vec<Change>,
}

/// A change to the held messages of an instance. The strings are row names.
#[derive(Debug)]
enum Change {
    Hold { name: String, due_at: Timestamp, destination: String, group: String, message: Vec<u8> },
    Release(String),
    Reschedule(String, Timestamp),
    Delete(String),
}

impl Instance {
    /// Reads an instance. With `is_locked`, waits until no other transaction is changing it.
    pub(super) async fn read(
        connection: &mut AnyConnection,
        saga: &str,
        key: &str,
        now: Timestamp,
        is_locked: bool,
    ) -> sqlx::Result<Option<Self>> {
        let (dialect, key) = (Any::dialect(connection), keys::bounded(key.to_owned()));
        // A SQLite transaction has locked the whole database.
        let lock = if is_locked && dialect != Dialect::Sqlite { "FOR UPDATE" } else { "" };
        let select = format!(
            "SELECT status, version, state, state_name, record FROM corriere_saga \
             WHERE saga = ? AND instance_key = ? {lock}"
        );
        let select = sqlx::query(dialect.sql(&select)).bind(saga).bind(&key);
        let Some(row) = select.fetch_optional(&mut *connection).await? else { return Ok(None) };
        let mut instance = Self {
            saga: saga.to_owned(),
            key,
            now,
            stored_status: text(&row, 0)?,
            version: u32::try_from(row.try_get::<i64, _>(1)?).unwrap_or(u32::MAX),
            state: blob(&row, 2)?,
            state_name: text(&row, 3)?,
            record: Record::default(),
            changes: Vec::new(),
        };
        let record = serde_json::from_slice::<Record>(&blob(&row, 4)?);
        match record {
            Ok(record) => instance.record = record,
            Err(error) => {
                instance.log("", EventKind::Failed, &format!("the `record` column is corrupt: {error}"));
                Box::pin(instance.rebuild_record(connection)).await?;
            }
        }
        Ok(Some(instance))
    }

    /// Rebuilds an unreadable record from the status and the held messages. The history is lost, and so is the ending of
    /// an instance that was failing, so an operator decides whether the instance continues.
    async fn rebuild_record(&mut self, connection: &mut AnyConnection) -> sqlx::Result<()> {
        let select = "SELECT name, due_at, message FROM corriere_saga_held \
                      WHERE saga = ? AND instance_key = ? ORDER BY due_at";
        let select = sqlx::query(Any::dialect(connection).sql(select)).bind(&self.saga).bind(&self.key);
        let rows = select.fetch_all(connection).await?;
        for row in rows {
            let (name, due_at) = (text(&row, 0)?, row.try_get::<i64, _>(1)?.unsigned_abs());
            if let Some(method) = name.strip_prefix(TIMEOUT_PREFIX) {
                let message = decode_message(&blob(&row, 2)?.into());
                let message_key = message.and_then(|message| keys::message_key(&message)).unwrap_or_default();
                self.record.timeouts.insert(method.to_owned(), (due_at, message_key));
            } else if name.starts_with(DEFERRED_PREFIX) {
                self.record.deferred.push((due_at, name));
            } else {
                self.record.failed.push(name);
            }
        }
        self.record.ending = [Status::Completed, Status::Aborted]
            .into_iter()
            .find(|ending| ending.name() == self.stored_status);
        self.record.is_damaged = true;
        Ok(())
    }

    /// Locks an instance. Inserts its row if there is none, so that a start and an early message also wait for each
    /// other.
    pub(super) async fn lock(
        connection: &mut AnyConnection,
        saga: &str,
        key: &str,
        now: Timestamp,
    ) -> sqlx::Result<Self> {
        if let Some(instance) = Self::read(connection, saga, key, now, true).await? {
            return Ok(instance);
        }
        let on_conflict = match Any::dialect(connection) {
            // `INSERT IGNORE` takes a shared lock, and two transactions that upgrade it deadlock.
            Dialect::MySql => "ON DUPLICATE KEY UPDATE version = version",
            Dialect::Postgres | Dialect::Sqlite => "ON CONFLICT DO NOTHING",
        };
        let insert = format!(
            "INSERT INTO corriere_saga (saga, instance_key, status, status_since, state_name, version, state, record) \
             VALUES (?, ?, 'waiting', {{now}}, '', 0, ?, ?) {on_conflict}"
        );
        let insert = sqlx::query(Any::dialect(connection).sql(&insert));
        let insert = insert.bind(saga).bind(keys::bounded(key.to_owned()));
        insert.bind(b"null".to_vec()).bind(b"{}".to_vec()).execute(&mut *connection).await?;
        Self::read(connection, saga, key, now, true).await?.ok_or(sqlx::Error::RowNotFound)
    }

    /// Writes the changes. The transaction must have locked the instance.
    pub(super) async fn save(self, connection: &mut AnyConnection) -> sqlx::Result<()> {
        let (dialect, status) = (Any::dialect(connection), self.status().name());
        let (saga, key) = (self.saga.as_str(), self.key.as_str());
        for change in self.changes {
            match change {
                Change::Hold { name, due_at, destination, group, message } => {
                    let insert = "INSERT INTO corriere_saga_held \
                        (saga, instance_key, name, due_at, destination, message_group, message) \
                        VALUES (?, ?, ?, ?, ?, ?, ?)";
                    let insert = sqlx::query(dialect.sql(insert)).bind(saga).bind(key).bind(name);
                    let insert = insert.bind(column(due_at)).bind(destination).bind(group).bind(message);
                    insert.execute(&mut *connection).await?;
                }
                Change::Release(name) => release(connection, [saga, key, &name]).await?,
                Change::Reschedule(name, due_at) => {
                    reschedule(connection, [saga, key, &name], due_at).await?;
                }
                Change::Delete(name) => {
                    Any::execute(connection, &format!("DELETE FROM {HELD_ROW}"), &[saga, key, &name], None)
                        .await?;
                }
            }
        }
        // Assigning an indexed column costs an index update even if the value stays the same.
        let new_status = if status == self.stored_status {
            String::new()
        } else {
            format!(", status = '{status}', status_since = {{now}}")
        };
        let update = format!(
            "UPDATE corriere_saga SET version = ?, state = ?, state_name = ?, record = ?{new_status} \
             WHERE saga = ? AND instance_key = ?"
        );
        let record = serde_json::to_vec(&self.record).map_err(|error| sqlx::Error::Encode(error.into()))?;
        let update = sqlx::query(dialect.sql(&update)).bind(i64::from(self.version)).bind(self.state);
        let update = update.bind(keys::bounded(self.state_name)).bind(record).bind(saga).bind(key);
        update.execute(connection).await.map(drop)
    }

    /// Returns the key as it is stored. A long key is replaced by its hash.
    #[must_use]
    pub fn key(&self) -> &str {
        &self.key
    }

    /// Returns the stage of the instance's life.
    #[must_use]
    pub fn status(&self) -> Status {
        if self.record.is_damaged || self.record.needs_newer_program || !self.record.failed.is_empty() {
            return Status::Failing;
        }
        match self.record.ending {
            Some(ending) => ending,
            None if self.version == 0 => Status::Waiting,
            None => Status::Running,
        }
    }

    /// Adds an event to the history.
    pub fn log(&mut self, method: &str, kind: EventKind, detail: &str) {
        self.record.log(Event {
            at: self.now.0,
            method: method.to_owned(),
            kind,
            state: self.state_name.clone(),
            detail: detail.chars().take(MAX_DETAIL_CHARS).collect(),
        });
    }

    /// Replaces the state, and releases the messages that have waited for the start or for this program.
    pub fn set_state(&mut self, version: u32, name: String, json: Vec<u8>) {
        (self.version, self.state_name, self.state) = (version, name, json);
        self.release_deferred();
    }

    /// Ends the instance as `Completed` or `Aborted`, and drops its timeouts and its copies of failed messages.
    pub fn end(&mut self, ending: Status) {
        self.record.ending = Some(ending);
        self.record.is_damaged = false;
        self.release_deferred();
        let timeouts =
            std::mem::take(&mut self.record.timeouts).into_keys().map(|method| timeout_row(&method));
        self.changes.extend(timeouts.chain(self.record.failed.drain(..)).map(Change::Delete));
    }

    /// Makes `queue` receive a timeout message for `method` after `delay`, instead of any earlier one.
    ///
    /// # Errors
    /// Fails if the message cannot be encoded.
    pub fn set_timeout(&mut self, method: &str, queue: &Destination, delay: Duration) -> sqlx::Result<()> {
        self.cancel_timeout(method);
        let mut message = Message::text("");
        let properties = message.properties_mut_unchecked();
        properties.set_unchecked(INSTANCE_KEY, Value::String(self.key.as_str().into()));
        if let Some(traceparent) = &self.record.traceparent {
            properties.set_unchecked("traceparent", Value::String(traceparent.as_str().into()));
        }
        let (due_at, message_key) = (self.now.saturating_add(delay), ConnectionId::unique().to_string());
        self.hold(timeout_row(method), due_at, queue, message, &message_key)?;
        self.record.timeouts.insert(method.to_owned(), (due_at.0, message_key));
        Ok(())
    }

    /// Cancels the timeout of `method`, even if its message is already in the broker.
    pub fn cancel_timeout(&mut self, method: &str) {
        if self.record.timeouts.remove(method).is_some() {
            self.changes.push(Change::Delete(timeout_row(method)));
        }
    }

    /// Marks the timeout of `method` as fired. Returns `false` if `message` belongs to a timeout that has been
    /// cancelled or replaced.
    pub fn take_timeout(&mut self, method: &str, message: &Message) -> bool {
        let expected = self.record.timeouts.get(method).map(|(_, message_key)| message_key);
        let is_current = expected.is_some() && expected == keys::message_key(message).as_ref();
        if is_current {
            self.cancel_timeout(method);
        }
        is_current
    }

    /// Keeps `message` until a method succeeds or `limit` has passed, and then sends it to `queue`. Returns `false` if
    /// [`MAX_DEFERRED_MESSAGES`] are already waiting.
    ///
    /// # Errors
    /// Fails if the message's headers are too large for the outbox.
    pub fn defer(&mut self, message: &Message, queue: &Destination, limit: Duration) -> sqlx::Result<bool> {
        // The background task releases the messages that are due, without changing the record.
        let now = self.now;
        self.record.deferred.retain(|(due_at, _)| *due_at > now.0);
        if self.record.deferred.len() >= MAX_DEFERRED_MESSAGES {
            return Ok(false);
        }
        let mut copy = message.clone();
        copy.properties_mut_unchecked().set_unchecked(WAITED, true.into());
        // The inbox records the original's key with this transaction, so the copy needs a new one.
        let (due_at, message_key) = (now.saturating_add(limit), ConnectionId::unique().to_string());
        let name = keys::bounded(format!("{DEFERRED_PREFIX}{message_key}"));
        self.hold(name.clone(), due_at, queue, copy, &message_key)?;
        self.record.deferred.push((due_at.0, name));
        Ok(true)
    }

    /// Keeps a copy of a failed message, which an operator can send to `queue`. The copy has the key of the original,
    /// so only one of them is ever processed.
    pub(super) fn hold_failed(
        &mut self,
        method: &str,
        message: &Message,
        queue: &Destination,
    ) -> sqlx::Result<()> {
        let name = failed_row(method, message);
        if !self.record.failed.contains(&name) && self.record.failed.len() < MAX_FAILED_MESSAGES {
            let message_key = keys::message_key(message).unwrap_or_default();
            self.hold(name.clone(), NEVER, queue, message.clone(), &message_key)?;
            self.record.failed.push(name);
            // Sending a failed timeout again would bypass the redelivery policy and fill the dead-letter queue.
            self.reschedule_failed_timeouts(NEVER);
        }
        Ok(())
    }

    /// Drops the copy of a message that has been processed after all.
    pub(super) fn forget_failed(&mut self, method: &str, message: &Message) {
        if self.record.failed.is_empty() {
            return;
        }
        let name = failed_row(method, message);
        self.changes.extend(self.record.failed.extract_if(.., |failed| *failed == name).map(Change::Delete));
    }

    /// Ends every cause of the status `Failing`, and releases the messages that the instance could not process.
    pub(super) fn retry(&mut self) {
        self.record.is_damaged = false;
        if self.version > 0 {
            self.release_deferred();
        }
        self.reschedule_failed_timeouts(self.now.saturating_add(TIMEOUT_RESEND_INTERVAL));
        self.changes.extend(self.record.failed.drain(..).map(Change::Release));
    }

    fn reschedule_failed_timeouts(&mut self, due_at: Timestamp) {
        for (method, (_, message_key)) in &self.record.timeouts {
            if self.record.failed.iter().any(|name| name.ends_with(message_key.as_str())) {
                self.changes.push(Change::Reschedule(timeout_row(method), due_at));
            }
        }
    }

    fn release_deferred(&mut self) {
        self.record.needs_newer_program = false;
        self.changes.extend(self.record.deferred.drain(..).map(|(_, name)| Change::Release(name)));
    }

    fn hold(
        &mut self,
        name: String,
        due_at: Timestamp,
        queue: &Destination,
        mut message: Message,
        message_key: &str,
    ) -> sqlx::Result<()> {
        // The broker has already acted on these properties. It would delay the copy, or drop it as a duplicate.
        for property in [DUPLICATE_ID, DELIVERY_TIME, DELAY, PERIOD, REPEAT, CRON, JOB_ID] {
            message.properties_mut_unchecked().remove(property);
        }
        let original = source(&message);
        if !original.is_empty() {
            message.properties_mut_unchecked().set_unchecked(SOURCE, Value::String(original.as_str().into()));
        }
        let id = MessageId { producer: ConnectionId::unique().as_str().into(), sequence: 1 };
        let options = SendOptions { priority: Some(message.headers().priority), ..SendOptions::default() };
        set_send_headers(&mut message, queue, &id, &options, self.now);
        let message = send::encode(&mut message, message_key)?;
        // The relay publishes the rows of a group in order.
        let group = keys::bounded(format!("{queue} {}", self.key));
        self.changes.push(Change::Hold {
            name,
            due_at,
            destination: keys::bounded(queue.to_string()),
            group,
            message,
        });
        Ok(())
    }
}

fn timeout_row(method: &str) -> String {
    keys::bounded(format!("{TIMEOUT_PREFIX}{method}"))
}

/// The name ends with the message's key, unless it is too long.
fn failed_row(method: &str, message: &Message) -> String {
    keys::bounded(format!("failed {method} {}", deduplication_key(message).unwrap_or_default()))
}
