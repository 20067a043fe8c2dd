//! Converts between messages and rows.

use std::time::Duration;

use corriere_core::internal::{MessageErrorInternals, MessageInternals, PropertiesInternals};
use corriere_core::message::DUPLICATE_ID;
use corriere_core::provider::ProviderError;
use corriere_core::schedule::{CRON, DELAY, JOB_ID, NEXT_TIME, ORIGINAL_JOB_ID, PERIOD, REPEAT};
use corriere_core::{Clock, Destination, DiscardReason, Message, MessageError, Schedule, Value};
use corriere_provider_kit::invalid_destination;
use corriere_provider_kit::plain::row::Stored;
use sha2::{Digest, Sha256};
use sqlx::Row;
use sqlx::postgres::PgRow;

use crate::failure::rejected;

/// The size limit for a message. It is a quarter of what PostgreSQL allows for one value, because a
/// statement has several values.
const MAX_MESSAGE_BYTES: usize = 256 * 1024 * 1024;
const MAX_DUPLICATE_ID_BYTES: usize = 512;
const MAX_ERROR_CHARS: usize = 1_000;
/// The longest delay, a thousand years. The limit keeps a due time within the range of the
/// database's timestamps.
const MAX_DELAY: Duration = Duration::from_hours(1_000 * 365 * 24);

// The bits of the column `flags`.
pub(crate) const IS_REDELIVERED: i16 = 1;
pub(crate) const HAS_FAILED_CONVERSION: i16 = 2;
pub(crate) const WAS_IN_CRASH: i16 = 4;
pub(crate) const IS_RUNNING: i16 = 8;

/// The values that decide when a message is delivered. A field is 0 or empty if the message does
/// not use it.
#[derive(Debug, Default)]
pub struct Placement {
    /// The message's priority, from 0 to 9.
    pub priority: i64,
    /// The hash of the group.
    pub group_key: i64,
    /// The hash of the destination and the replace key.
    pub replace_key: Vec<u8>,
    /// The hash of the destination and the duplicate id.
    pub duplicate_id: Vec<u8>,
    /// The milliseconds from now until the first delivery.
    pub delay_ms: i64,
}

impl Placement {
    /// Reads the placement from the headers and properties of a message that is sent to `to`.
    ///
    /// The SQL function `send` computes the same hashes.
    ///
    /// # Errors
    /// Fails if the queues would not accept the message's replace key, duplicate id or schedule.
    pub fn of(to: &Destination, message: &Message) -> Result<Self, ProviderError> {
        Ok(Self {
            priority: message.headers().priority.level().into(),
            group_key: message.group_id().map_or(0, group_key),
            replace_key: message.replace_key()?.map_or_default(|key| digest(to, key)),
            duplicate_id: duplicate_id(message)?.map_or_default(|id| digest(to, &id)),
            delay_ms: millis(delay(message)?),
        })
    }
}

/// The arguments of `queue_send`.
#[derive(Debug)]
pub(crate) struct Outgoing {
    pub(crate) destination: Destination,
    pub(crate) stored: Stored,
    pub(crate) placement: Placement,
    /// The id of the scheduled job, which is empty unless the message is delayed.
    pub(crate) job_id: String,
}

impl Outgoing {
    /// Fails if [`Self::encode`] would.
    pub(crate) fn check(to: &Destination, message: &Message) -> Result<(), ProviderError> {
        if message.size() > MAX_MESSAGE_BYTES {
            let size = message.size();
            return Err(rejected(format!(
                "a message for `{to}` has {size} bytes, but the limit is {MAX_MESSAGE_BYTES}"
            )));
        }
        message.replace_key()?;
        duplicate_id(message)?;
        delay(message).map(drop)
    }

    pub(crate) fn encode(to: &Destination, message: &Message) -> Result<Self, ProviderError> {
        Self::check(to, message)?;
        let placement = Placement::of(to, message)?;
        let job_id = if placement.delay_ms == 0 {
            String::new()
        } else {
            job_id(message).unwrap_or_default()
        };
        Ok(Self {
            destination: to.clone(),
            stored: Stored::of(message),
            placement,
            job_id,
        })
    }

    /// Encodes a copy of a scheduled message for a listing.
    ///
    /// The copy's properties only describe the original. They do not delay, replace or deduplicate
    /// the copy.
    pub(crate) fn listing(to: &Destination, message: &Message) -> Self {
        let placement = Placement {
            priority: message.headers().priority.level().into(),
            ..Placement::default()
        };
        Self {
            destination: to.clone(),
            stored: Stored::of(message),
            placement,
            job_id: String::new(),
        }
    }
}

/// Reads the columns `headers` and `body`.
pub(crate) fn stored(row: &PgRow) -> sqlx::Result<Stored> {
    Ok(Stored {
        headers: row.try_get("headers")?,
        body: row.try_get::<Vec<u8>, _>("body")?.into(),
    })
}

/// Truncates an error text for the SQL function `queue_error_text`.
pub(crate) fn error_text(error: &str) -> Vec<u8> {
    String::from_iter(
        error
            .chars()
            .filter(|character| *character != '\0')
            .take(MAX_ERROR_CHARS),
    )
    .into_bytes()
}

/// Counts what `queue_send` has discarded. Fails if its `outcome` says that a temporary destination
/// does not exist.
pub(crate) fn report(to: &Destination, outcome: &str) -> Result<(), ProviderError> {
    match outcome {
        "replaced" => DiscardReason::Superseded.record(to, 1),
        "duplicate" => DiscardReason::Duplicate.record(to, 1),
        "no_subscriber" => DiscardReason::NoSubscriber.record(to, 1),
        "no_destination" => {
            DiscardReason::TemporaryDeleted.record(to, 1);
            return Err(invalid_destination(to, "it has been deleted"));
        }
        _ => {}
    }
    Ok(())
}

/// Updates the metrics for the messages that an SQL function reports as discarded.
pub(crate) fn report_discarded(reason: DiscardReason, from: impl std::fmt::Display, count: i64) {
    if count > 0 {
        reason.record(from, count.unsigned_abs());
    }
}

/// Decodes a message for a consumer or a browser. Returns `None` if its headers are damaged.
pub(crate) fn decode(stored: &Stored) -> Option<Message> {
    let mut message = stored
        .decode()
        .filter(|message| message.headers().destination.is_some())?;
    let Ok(Some(schedule)) = Schedule::of(&message) else {
        return Some(message);
    };
    // A copy in a list of scheduled messages keeps its schedule.
    if message.properties().get(NEXT_TIME).is_some()
        && message
            .headers()
            .destination
            .as_ref()
            .is_some_and(Destination::is_temporary)
    {
        return Some(message);
    }

    // As in ActiveMQ's scheduler, the time to live starts with the delivery.
    if let (Some(delay), Some(expiration)) = (schedule.delay, &mut message.headers_mut().expiration)
    {
        *expiration = expiration.saturating_add(delay);
    }

    set_job_id(&mut message);
    // A consumer that forwards the message must not delay it again.
    for name in [DELAY, PERIOD, REPEAT, CRON, ORIGINAL_JOB_ID] {
        message.properties_mut_unchecked().remove(name);
    }
    Some(message)
}

pub(crate) fn set_job_id(message: &mut Message) {
    if let Some(id) = job_id(message) {
        message
            .properties_mut_unchecked()
            .set_unchecked(JOB_ID, Value::String(id.into()));
    }
}

/// Returns the id by which the application cancels a delayed message.
fn job_id(message: &Message) -> Option<String> {
    let original = message
        .properties()
        .get(ORIGINAL_JOB_ID)
        .and_then(Value::as_str);
    original
        .map(str::to_owned)
        .or_else(|| message.headers().jms_message_id())
}

/// Returns the time from now until the message is due.
///
/// The database measures this delay itself, so its clock need not agree with the application's
/// clock.
fn delay(message: &Message) -> Result<Duration, ProviderError> {
    let Some(schedule) = Schedule::of(message)? else {
        return Ok(Duration::ZERO);
    };
    if schedule.is_recurring() {
        return Err(rejected(
            "the PostgreSQL provider can delay a message, but cannot repeat it; use `#[corriere::scheduled]`",
        ));
    }
    let now = Clock::system().now();
    Ok(schedule
        .start
        .unwrap_or(now)
        .saturating_add(schedule.delay.unwrap_or_default())
        .since(now))
}

/// Converts a delay to milliseconds for the database. It rounds up, so that no message is delivered
/// early.
pub(crate) fn millis(delay: Duration) -> i64 {
    delay.min(MAX_DELAY).as_micros().div_ceil(1_000) as i64
}

/// Converts a delay in milliseconds from the database. A delay that is over is negative, and
/// becomes zero.
pub(crate) fn duration(millis: i64) -> Duration {
    Duration::from_millis(millis.try_into().unwrap_or(0))
}

fn duplicate_id(message: &Message) -> Result<Option<String>, MessageError> {
    let id = message.property::<String>(DUPLICATE_ID)?;
    if id
        .as_ref()
        .is_some_and(|id| !(1..=MAX_DUPLICATE_ID_BYTES).contains(&id.len()))
    {
        let reason = format!("expected 1 to {MAX_DUPLICATE_ID_BYTES} bytes");
        return Err(MessageError::property_value(DUPLICATE_ID, reason));
    }
    Ok(id)
}

/// Hashes a key together with its destination. A line break separates the two, because a
/// destination's name cannot contain one.
fn digest(destination: &Destination, key: &str) -> Vec<u8> {
    Sha256::digest(format!("{destination}\n{key}").as_bytes()).to_vec()
}

/// Returns the hash of a group, which is never 0.
///
/// The hash is stored in the database, so the algorithm must not change. A collision only makes two
/// groups take turns.
fn group_key(group: &str) -> i64 {
    let mut bytes = [0; 8];
    bytes.copy_from_slice(&Sha256::digest(group.as_bytes())[..8]);
    i64::from_be_bytes(bytes) | 1
}
