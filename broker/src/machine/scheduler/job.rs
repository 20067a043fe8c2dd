//! Converts between a scheduled message and its stored form, the *job*.
//!
//! A job is persistent, is addressed to a job queue, and "expires" at the time of its first delivery. Private
//! properties hold the original values of those headers.

use corriere_core::message::DUPLICATE_ID;
use corriere_core::schedule::{CRON, DELAY, DELIVERIES, JOB_ID, NEXT_TIME, PERIOD, REPEAT};
use corriere_core::{DeliveryMode, Destination, Message, MessageId, Schedule, Timestamp, Value};

use crate::machine::ids::QueueKey;

const EXPIRATION: &str = "$corriere.expiration";
const NON_PERSISTENT: &str = "$corriere.nonPersistent";
const NEWEST_SUBSCRIPTION: &str = "$corriere.newestSubscription";

/// Turns a scheduled message into a job that is addressed to the job queue `queue`.
pub(crate) fn wrap(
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
    set(message, NEWEST_SUBSCRIPTION, newest_subscription.map(|key| key.0));
    set(message, NEXT_TIME, None);
    set(message, DELIVERIES, None);
}

/// Turns a message produced by [`listing`] back into a job, which resumes the schedule where it left off.
pub(crate) fn restore(message: &mut Message, queue: Destination, now: Timestamp) {
    let (due, deliveries) = (get(message, NEXT_TIME).map_or(now, Timestamp), get(message, DELIVERIES));
    wrap(message, queue, due, None);
    set(message, DELIVERIES, deliveries);
}

/// Returns how many times a job has been delivered, including deliveries before an export and import.
pub(crate) fn deliveries(job: &Message, firings: u32) -> u64 {
    get(job, DELIVERIES).unwrap_or(0) + u64::from(firings)
}

pub(super) fn newest_subscription(job: &Message) -> Option<QueueKey> {
    get(job, NEWEST_SUBSCRIPTION).map(QueueKey)
}

/// Returns the message as it was sent, with properties that report the progress of its schedule.
pub(crate) fn listing(job: &Message, target: &Destination, due: Timestamp, firings: u32) -> Message {
    let mut message = original(job, target);
    set(&mut message, NEXT_TIME, Some(due.0));
    set(&mut message, DELIVERIES, Some(deliveries(job, firings)));
    message
}

/// Returns the message that consumers receive as delivery number `count`.
pub(crate) fn delivery(
    job: &Message,
    target: &Destination,
    schedule: &Schedule,
    count: u64,
    now: Timestamp,
) -> Message {
    let mut message = original(job, target);
    // A consumer that forwards the message must not schedule it again.
    [DELAY, PERIOD, REPEAT, CRON].into_iter().for_each(|name| set(&mut message, name, None));
    let headers = message.headers_mut();
    // JMS measures the time to live from the send, but ActiveMQ's scheduler measures it from each delivery.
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
            .map(|id| MessageId { producer: id.to_string().into(), sequence: count });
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
    if let Some(id) = &job.headers().message_id {
        message.properties_mut_unchecked().set_unchecked(JOB_ID, Value::String(id.to_string().into()));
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
        Some(value) => properties.set_unchecked(name, Value::Long(value.try_into().unwrap_or(i64::MAX))),
        None => drop(properties.remove(name)),
    }
}
