//! Converts between a scheduled message and its stored form, the *job*.
//!
//! A job is a persistent message addressed to an internal job queue. Its expiration header holds
//! the time of its first delivery. The original delivery mode and expiration are saved in private
//! properties.

pub(crate) use corriere_broker_store::job_id::{id, key, original_id};
use corriere_core::internal::{MessageInternals, PropertiesInternals, ScheduleInternals};
use corriere_core::message::{DELIVERY_TIME, DUPLICATE_ID};
use corriere_core::schedule::{
    CRON, DELAY, DELIVERIES, JOB_ID, NEXT_TIME, ORIGINAL_JOB_ID, OWNER, PERIOD, REPEAT, SUSPENDED,
};
use corriere_core::{DeliveryMode, Destination, Message, MessageId, Schedule, Timestamp, Value};

use crate::machine::ids::QueueKey;

const EXPIRATION: &str = "$corriere.expiration";
const NON_PERSISTENT: &str = "$corriere.nonPersistent";
const NEWEST_SUBSCRIPTION: &str = "$corriere.newestSubscription";

/// Returns the remote user who scheduled `job`.
pub(crate) fn owner(job: &Message) -> Option<&str> {
    job.properties().get(OWNER)?.as_str()
}

/// Records who has scheduled `job`, replacing whatever the sender claims.
pub(crate) fn set_owner(job: &mut Message, owner: Option<&str>) {
    match owner {
        Some(owner) => job
            .properties_mut_unchecked()
            .set_unchecked(OWNER, Value::String(owner.into())),
        None => set(job, OWNER, None),
    }
}

/// Turns a scheduled message into a job (its stored form) in the job queue `queue`. `due` is the
/// time of the first delivery. If `newest_subscription` is set, topic subscriptions newer than it
/// do not receive the message.
pub(super) fn wrap(
    message: &mut Message,
    queue: Destination,
    due: Timestamp,
    newest_subscription: Option<QueueKey>,
) {
    let headers = message.headers_mut();
    let (expiration, is_persistent) = (headers.expiration.replace(due), headers.is_persistent());
    headers.destination = Some(queue);
    headers.delivery_mode = DeliveryMode::Persistent;
    set(message, EXPIRATION, expiration.map(|time| time.0));
    set(message, NON_PERSISTENT, (!is_persistent).then_some(1));
    set(
        message,
        NEWEST_SUBSCRIPTION,
        newest_subscription.map(|key| key.0),
    );
    set(message, NEXT_TIME, None);
    set(message, SUSPENDED, None);
    set(message, DELIVERIES, None);
}

/// Converts a scheduled message produced by [`listing`] back into its stored form, a job. The job
/// resumes the schedule where it left off.
pub(crate) fn restore(message: &mut Message, queue: Destination, now: Timestamp) {
    let (due, deliveries) = (
        listed_time(message).unwrap_or(now),
        get(message, DELIVERIES),
    );
    wrap(message, queue, due, None);
    set(message, DELIVERIES, deliveries);
}

/// Returns how many times a scheduled message has been delivered in total. `firings` is the number
/// of deliveries by this broker. An imported `job` also carries a count of its deliveries before
/// the export.
pub(crate) fn deliveries(job: &Message, firings: u32) -> u64 {
    get(job, DELIVERIES).unwrap_or(0) + u64::from(firings)
}

pub(super) fn newest_subscription(job: &Message) -> Option<QueueKey> {
    get(job, NEWEST_SUBSCRIPTION).map(QueueKey)
}

/// Returns the message that represents `job` in a list of scheduled messages. This is the original
/// message, with added properties for the next delivery time and the number of deliveries so far.
pub(crate) fn listing(
    job: &Message,
    target: &Destination,
    due: Timestamp,
    firings: u32,
) -> Message {
    let mut message = original(job, target);
    // Operators select the messages to cancel by the listed message id.
    if let Some(id) = original_id(job) {
        message.headers_mut().preserved_id = Some(id.into());
    }
    set(&mut message, NEXT_TIME, Some(due.0));
    set(&mut message, DELIVERIES, Some(deliveries(job, firings)));
    message
}

/// Returns the next delivery time of a message that [`listing`] has produced.
pub(crate) fn listed_time(listed: &Message) -> Option<Timestamp> {
    get(listed, NEXT_TIME).map(Timestamp)
}

/// Builds the message that the scheduled `job` delivers to `target`. `count` is 1 for the job's
/// first delivery, 2 for its second, and so on.
pub(super) fn delivery(
    job: &Message,
    target: &Destination,
    schedule: &Schedule,
    count: u64,
    now: Timestamp,
) -> Message {
    let mut message = original(job, target);
    // A consumer that forwards the message must not schedule it again.
    for name in [DELAY, PERIOD, REPEAT, CRON, ORIGINAL_JOB_ID, OWNER] {
        set(&mut message, name, None);
    }
    // An operator has run the job early. A broker behind a bridge must not delay it again.
    if schedule.start > Some(now) {
        set(&mut message, DELIVERY_TIME, Some(now.0));
    }

    let headers = message.headers_mut();
    // JMS measures the time to live from the send, but ActiveMQ's scheduler measures it from each
    // delivery.
    if !schedule.is_delivery_time()
        && headers.timestamp > Timestamp(0)
        && let Some(expiration) = headers.expiration
    {
        headers.expiration = Some(now.saturating_add(expiration.since(headers.timestamp)));
        headers.timestamp = now;
    }

    // Clients and bridges would discard repeated deliveries that have the same id.
    if schedule.is_recurring() {
        headers.message_id = headers
            .message_id
            .take()
            .map(|id| MessageId::new(id.to_string().into(), count));
        set(&mut message, DUPLICATE_ID, None);
    }
    message
}

fn original(job: &Message, target: &Destination) -> Message {
    let mut message = job.clone();
    let headers = message.headers_mut();
    headers.destination = Some(target.clone());
    headers.expiration = get(job, EXPIRATION).map(Timestamp);
    if get(job, NON_PERSISTENT).is_some() {
        headers.delivery_mode = DeliveryMode::NonPersistent;
    }
    for name in [EXPIRATION, NON_PERSISTENT, NEWEST_SUBSCRIPTION, DELIVERIES] {
        set(&mut message, name, None);
    }
    if let Some(id) = id(job) {
        message
            .properties_mut_unchecked()
            .set_unchecked(JOB_ID, Value::String(id.into()));
    }
    message
}

fn get(message: &Message, name: &str) -> Option<u64> {
    message.property::<i64>(name).ok()??.try_into().ok()
}

/// Sets a numeric property, or removes the property if `value` is `None`.
fn set(message: &mut Message, name: &str, value: Option<u64>) {
    let properties = message.properties_mut_unchecked();
    match value {
        Some(value) => {
            properties.set_unchecked(name, Value::Long(value.try_into().unwrap_or(i64::MAX)));
        }
        None => drop(properties.remove(name)),
    }
}
