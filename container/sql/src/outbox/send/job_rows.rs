//! Checks the messages of tracked sends and schedules, and builds their rows.

use std::sync::Arc;
use std::time::Duration;

use corriere_container::job::set_occurrence;
use corriere_container::tracking::{TRACKED, mark_of};
use corriere_core::internal::{MessageInternals, PropertiesInternals};
use corriere_core::message::{DUPLICATE_ID, REPLACE_KEY};
use corriere_core::{Destination, Message, MessageId, Schedule, Timestamp};
use corriere_database::column;
use corriere_provider_kit::plain::row::Stored;
use corriere_templates::{JmsTemplate, TemplateError};
use sqlx::Connection;

use super::recipient::Recipient;
use crate::database::{Bound, Driver, columns};
use crate::job_tables::{JobTables, UNFINISHED_RETENTION, row_id};
use crate::outbox::keys::{self, MESSAGE_KEY};
use crate::outbox::{Route, delay};

/// The data source of a template, which has the job tables.
pub(crate) struct JobRoute {
    pub(super) recipient: Recipient,
    pub(super) route: Arc<Route>,
    pub(super) tables: Arc<JobTables>,
}

impl JobRoute {
    pub(crate) fn new(route: &Arc<Route>, tables: &Arc<JobTables>) -> Self {
        Self {
            recipient: Recipient::for_route(route),
            route: Arc::clone(route),
            tables: Arc::clone(tables),
        }
    }

    /// Fails unless `connection` has a transaction, because the rows and the message must commit
    /// together.
    pub(super) fn of<DB: Driver>(
        template: &JmsTemplate,
        connection: &DB::Connection,
    ) -> Result<Self, TemplateError> {
        let refuse = |reason: &str| {
            let subject = "tracked messages, fan-outs and stored schedules";
            Err(TemplateError::Invalid(format!("{subject} need {reason}")))
        };
        if !connection.is_in_transaction() {
            return refuse("an open transaction; pass the result of `begin_write`, or an `Inbox`");
        }

        let recipient = Recipient::of(template, DB::dialect(connection));
        let Some(route) = recipient.route.clone() else {
            return refuse(
                "a running application with the transaction's database in `[data_sources.NAME]`, \
                 and a template with the connection factory of that data source",
            );
        };
        let Some(tables) = route.job_tables.get().cloned() else {
            return refuse("tables that the data source lacks; see the startup log");
        };
        Ok(Self {
            recipient,
            route,
            tables,
        })
    }

    /// `fan_out` is the id of the rows' fan-out, or is empty.
    pub(super) fn insert_tracked(&self, rows: &[NewTrackedRow], fan_out: &str) -> Bound {
        let values = vec!["(?, ?, 'waiting', 0, ?, ?, ?, {now}, {now} + ?)"; rows.len()];
        let mut insert = self.tables.statement(&format!(
            "INSERT INTO corriere_tracked (id, destination, state, attempts, fan_out, unique_key, \
             start_frees_key, changed_at, expires_at) VALUES {}",
            values.join(", ")
        ));
        for row in rows {
            let key = row.key.as_ref();
            insert = insert
                .bind(&row.id)
                .bind(&row.destination)
                .bind(fan_out)
                .bind(key.map_or("", |key| &key.id))
                .bind(i64::from(key.is_some_and(|key| key.is_freed_by_start)))
                .bind(columns::millis(row.delay) + UNFINISHED_RETENTION);
        }
        insert
    }

    /// Stores or replaces a schedule. A replaced schedule keeps its next time if its recurrence is
    /// unchanged, or if that time has come.
    pub(super) fn upsert_schedule(
        &self,
        key: &str,
        recurrence: &str,
        due_at: Timestamp,
        mut message: Message,
    ) -> Result<Bound, TemplateError> {
        let destination = keys::destination(&message);
        if let Some(setting) = schedule_conflict(&message, &destination, key) {
            return Err(TemplateError::Invalid(format!(
                "a stored schedule for `{destination}` cannot have {setting}"
            )));
        }

        // Years of occurrences must not join the trace of the request that has stored them.
        for name in ["traceparent", "tracestate"] {
            message.properties_mut_unchecked().remove(name);
        }
        let mut occurrence = message.clone();
        set_occurrence(&mut occurrence, due_at);
        self.recipient.admit(&mut occurrence)?;

        let Stored { headers, body } = Stored::of(&message);
        let upsert = self.tables.upsert(
            "corriere_schedules",
            "(id, destination, schedule_key, recurrence, due_at, retry_at, headers, body) \
             VALUES (?, ?, ?, ?, ?, 0, ?, ?)",
            "due_at = CASE WHEN existing.recurrence = VALUES(recurrence) \
             OR existing.due_at <= {now} THEN existing.due_at ELSE VALUES(due_at) END, \
             recurrence = VALUES(recurrence), retry_at = 0, error = NULL, \
             headers = VALUES(headers), body = VALUES(body)",
        );
        Ok(upsert
            .bind(row_id(&destination, key))
            .bind(destination)
            .bind(key)
            .bind(recurrence)
            .bind(column(due_at))
            .bind(headers)
            .bind(body.to_vec()))
    }
}

/// The row of a tracked message that is about to be sent.
#[derive(Debug)]
pub(super) struct NewTrackedRow {
    pub(super) id: String,
    pub(super) destination: String,
    /// The time until the message is due.
    pub(super) delay: Duration,
    pub(super) key: Option<UniqueKey>,
}

impl NewTrackedRow {
    /// Checks that `message` can be tracked, and marks it with `id`.
    pub(super) fn mark(id: &MessageId, message: &mut Message) -> Result<Self, TemplateError> {
        let destination = keys::destination(message);
        if let Some(setting) = tracking_conflict(message, &destination) {
            return Err(TemplateError::Invalid(format!(
                "a tracked message for `{destination}` cannot have {setting}"
            )));
        }

        let id = id.to_string();
        let queue = message.headers().destination.as_ref();
        let mark = queue.map_or_default(|queue| mark_of(&id, queue));
        message
            .properties_mut_unchecked()
            .set_unchecked(TRACKED, mark.as_str().into());
        Ok(Self::of(id, message, message.headers().timestamp))
    }

    /// Describes a message that already has its mark.
    pub(super) fn of(id: String, message: &Message, sent_at: Timestamp) -> Self {
        Self {
            id,
            destination: keys::destination(message),
            delay: delay::due_time(message, sent_at).map_or_default(|due| due.since(sent_at)),
            key: None,
        }
    }
}

#[derive(Debug)]
pub(super) struct UniqueKey {
    pub(super) id: String,
    pub(super) is_freed_by_start: bool,
}

impl UniqueKey {
    pub(super) fn new(message: &Message, key: &str, is_freed_by_start: bool) -> Self {
        Self {
            id: row_id(&keys::destination(message), key),
            is_freed_by_start,
        }
    }
}

/// Describes the setting through which the message could have no recorded end, or several ends.
fn tracking_conflict(message: &Message, destination: &str) -> Option<&'static str> {
    let has = |name| message.properties().get(name).is_some();
    let is_one_queue = |it: &Destination| !it.is_topic() && it.is_physical();
    Some(
        if !message
            .headers()
            .destination
            .as_ref()
            .is_some_and(is_one_queue)
        {
            "a topic or several destinations; send it to one queue"
        } else if !fits(destination) {
            "a queue name with more than 247 bytes; rename the queue"
        } else if message.headers().expiration.is_some() {
            "a time to live, because no listener sees an expiry; remove it, also from the template"
        } else if Schedule::of(message).is_ok_and(|it| it.is_some_and(|it| it.is_recurring())) {
            "a repeating `Schedule`; use `recurring`"
        } else if has(REPLACE_KEY) || has(DUPLICATE_ID) {
            "a `replace_key` or a `duplicate_id`; use `unique_until_start`"
        } else if keys::property(message, MESSAGE_KEY).is_some() {
            "a `corriereMessageKey` of its own; use `unique_until_end`"
        } else if message.original_destination().is_some() {
            "the properties of a dead letter; send its payload as a new message"
        } else {
            return None;
        },
    )
}

/// Returns whether a key column holds `text` itself, instead of its digest.
fn fits(text: &str) -> bool {
    columns::bounded(text.to_owned()) == text
}

fn schedule_conflict(message: &Message, destination: &str, key: &str) -> Option<&'static str> {
    Some(if !fits(key) || !fits(destination) {
        "a key or a destination with more than 255 bytes, or with a NUL character"
    } else if !matches!(Schedule::of(message), Ok(None)) {
        "a delay or a `Schedule`; its `Recurrence` sets the times"
    } else if message.properties().get(DUPLICATE_ID).is_some()
        || keys::property(message, MESSAGE_KEY).is_some()
    {
        "a `duplicate_id` or a `corriereMessageKey`, which would make its occurrences duplicates"
    } else {
        return None;
    })
}
