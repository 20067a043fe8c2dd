//! One instance of a saga, and the changes that a transaction makes to it.

use std::time::Duration;

use corriere_core::client::set_send_headers;
use corriere_core::id::ConnectionId;
use corriere_core::message::{DELIVERY_TIME, DUPLICATE_ID};
use corriere_core::schedule::{CRON, DELAY, JOB_ID, PERIOD, REPEAT};
use corriere_core::{Destination, Message, MessageId, SendOptions, Timestamp, Value};
use sqlx::{Any, AnyConnection, Row};

use super::record::{Event, EventKind, Record, Status};
use super::tables::{HELD_ROW, column, release, text};
use crate::dialect::Dialect;
use crate::outbox::{Driver, keys, send};

/// How long a message waits for the start of its instance.
pub const EARLY_MESSAGE_LIMIT: Duration = Duration::from_hours(1);
/// The number of failed messages that an instance keeps for a retry. The others are only in the dead-letter queue.
const MAX_FAILED_MESSAGES: usize = 100;
const MAX_DETAIL_CHARS: usize = 500;
const NEVER: Timestamp = Timestamp(u64::MAX);

/// The property of a timeout message that holds the key of its instance.
const INSTANCE_KEY: &str = "corriereSagaKey";
/// The property that marks a message that has been held for the start of its instance.
const WAITED: &str = "corriereSagaWaited";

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
        let Some(row) = select.fetch_optional(connection).await? else { return Ok(None) };
        let record = serde_json::from_slice(&row.try_get::<Vec<u8>, _>(4)?);
        Ok(Some(Self {
            saga: saga.to_owned(),
            key,
            now,
            stored_status: text(&row, 0)?,
            version: u32::try_from(row.try_get::<i64, _>(1)?).unwrap_or(u32::MAX),
            state: row.try_get(2)?,
            state_name: text(&row, 3)?,
            record: record.map_err(|error| sqlx::Error::Decode(error.into()))?,
            changes: Vec::new(),
        }))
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
        match self.record.ending {
            _ if !self.record.failed.is_empty() => Status::Failing,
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

    /// Replaces the state. The first state releases the messages that have waited for it.
    pub fn set_state(&mut self, version: u32, name: String, json: Vec<u8>) {
        (self.version, self.state_name, self.state) = (version, name, json);
        self.release_early_messages();
    }

    /// Ends the instance as `Completed` or `Aborted`, and drops its timeouts and its copies of failed messages.
    pub fn end(&mut self, ending: Status) {
        self.record.ending = Some(ending);
        self.release_early_messages();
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
            self.record.timeouts.remove(method);
        }
        is_current
    }

    /// Keeps `message` until the instance starts or [`EARLY_MESSAGE_LIMIT`] has passed, and then sends it to `queue`.
    ///
    /// # Errors
    /// Fails if the message's headers are too large for the outbox.
    pub fn hold_early(&mut self, message: &Message, queue: &Destination) -> sqlx::Result<()> {
        let mut copy = message.clone();
        copy.properties_mut_unchecked().set_unchecked(WAITED, true.into());
        // The inbox records the original's key with this transaction, so the copy needs a new one.
        let (due_at, message_key) = (self.now.saturating_add(EARLY_MESSAGE_LIMIT), ConnectionId::unique());
        self.hold(early_row(self.record.early), due_at, queue, copy, message_key.as_str())?;
        self.record.early += 1;
        Ok(())
    }

    /// Keeps a copy of a failed message, which an operator can send to `queue`. The copy has the key of the original,
    /// so only one of them is ever processed.
    pub(super) fn hold_failed(
        &mut self,
        method: &str,
        message: &Message,
        message_key: &str,
        queue: &Destination,
    ) -> sqlx::Result<()> {
        let name = failed_row(method, message_key);
        if !self.record.failed.contains(&name) && self.record.failed.len() < MAX_FAILED_MESSAGES {
            self.hold(name.clone(), NEVER, queue, message.clone(), message_key)?;
            self.record.failed.push(name);
        }
        Ok(())
    }

    /// Drops the copy of a message that has been processed after all.
    pub(super) fn forget_failed(&mut self, method: &str, message_key: &str) {
        let name = failed_row(method, message_key);
        self.changes.extend(self.record.failed.extract_if(.., |failed| *failed == name).map(Change::Delete));
    }

    pub(super) fn release_failed(&mut self) {
        self.changes.extend(self.record.failed.drain(..).map(Change::Release));
    }

    fn release_early_messages(&mut self) {
        let count = std::mem::take(&mut self.record.early);
        self.changes.extend((0..count).map(|index| Change::Release(early_row(index))));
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
    keys::bounded(format!("timeout {method}"))
}

fn early_row(index: u64) -> String {
    format!("early {index}")
}

fn failed_row(method: &str, message_key: &str) -> String {
    keys::bounded(format!("failed {method} {message_key}"))
}
