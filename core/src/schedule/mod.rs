//! Delayed and repeated delivery.
//!
//! A [`Schedule`] is stored in message properties, so a client can schedule a message over any
//! protocol. Applications list and cancel scheduled messages with a [`SchedulerRequest`].

mod request;

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use easy_ext::ext;

pub use self::request::{MANAGEMENT_TOPIC, SchedulerAction, SchedulerRequest};
use crate::internal::{MessageErrorInternals, MessageInternals, PropertiesInternals};
use crate::message::{DELIVERY_TIME, Message, MessageError, Value};
use crate::time::Timestamp;

/// The name prefix of the queues that store the progress of recurring jobs.
///
/// Such a queue contains a single message, which records the progress and is not waiting for a
/// consumer.
pub const PROGRESS_QUEUE_PREFIX: &str = "corriere.progress.";

/// Name of the property that holds the delay before the first delivery, in milliseconds.
pub const DELAY: &str = "AMQ_SCHEDULED_DELAY";
/// Name of the property that holds the time between repeated deliveries, in milliseconds.
pub const PERIOD: &str = "AMQ_SCHEDULED_PERIOD";
/// Name of the property that holds the number of deliveries after the first. -1 means no limit.
pub const REPEAT: &str = "AMQ_SCHEDULED_REPEAT";
/// Name of the property that holds a cron expression.
pub const CRON: &str = "AMQ_SCHEDULED_CRON";
/// Name of the property that holds the job id, which is the id of the message that was originally
/// scheduled.
pub const JOB_ID: &str = "scheduledJobId";
/// Name of the property that preserves the job id when a relay, such as the outbox, sends a message
/// under a new message id.
///
/// The value is the message id that the application knows. Only ActiveMQ leaves this property in
/// a delivered message.
pub const ORIGINAL_JOB_ID: &str = "corriereOriginalJobId";
/// Name of the property that holds the next delivery time of a browsed job, in milliseconds
/// since 1970.
pub const NEXT_TIME: &str = "scheduledNextTime";
/// Name of the property that holds how many times a browsed job has already been delivered.
pub const DELIVERIES: &str = "scheduledDeliveries";
/// Name of the property that holds the user who scheduled a browsed job.
///
/// It is absent if the sender ran in the broker's process, or if the broker had no users.
pub const OWNER: &str = "scheduledBy";
/// Name of the property that is `true` if a browsed job is suspended.
///
/// A job is suspended if its [`OWNER`] has lost the permission to send to the job's destination.
/// Other jobs do not have this property.
pub const SUSPENDED: &str = "scheduledSuspended";

/// The common prefix of ActiveMQ's scheduling properties.
const PREFIX: &str = "AMQ_SCHEDULED_";
/// The maximum repeat count for a schedule that has no period. Such a schedule delivers all of its
/// repeats at once.
const MAX_IMMEDIATE_REPEATS: u32 = 1_000;

/// The times at which the broker delivers a message.
///
/// ```
/// use std::time::Duration;
///
/// use corriere::core::{Message, Schedule};
///
/// fn main() {
///     // Deliver after ten minutes, and then three more times at intervals of an hour.
///     let schedule =
///         Schedule::after(Duration::from_mins(10)).repeat(3, Duration::from_hours(1));
///     let mut message = Message::from_text("your cart is waiting");
///     schedule.apply_to(&mut message);
///     assert_eq!(Schedule::of(&message), Ok(Some(schedule)));
/// }
/// ```
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Schedule {
    /// The time at which the schedule starts. Default: the time at which the broker receives the
    /// message.
    pub start: Option<Timestamp>,
    /// A cron expression. At each matching time, the schedule restarts with its `delay` and
    /// `repeats`.
    pub cron: Option<Arc<str>>,
    /// The delay before the first delivery.
    pub delay: Option<Duration>,
    /// The number of deliveries after the first, or [`Schedule::FOREVER`].
    pub repeats: u32,
    /// The time between repeated deliveries.
    pub period: Duration,
}

impl Schedule {
    /// The repeat count of a schedule that runs until it is cancelled.
    pub const FOREVER: u32 = u32::MAX;

    /// Delivers the message once `delay` has elapsed on the broker's clock.
    #[must_use]
    pub fn after(delay: Duration) -> Self {
        Self {
            delay: Some(delay),
            ..Self::default()
        }
    }

    /// Delivers the message at `time` (`JMSDeliveryTime`), or immediately if that time has passed.
    #[must_use]
    pub fn at(time: impl Into<Timestamp>) -> Self {
        Self {
            start: Some(time.into()),
            ..Self::default()
        }
    }

    /// Delivers the message at the end of each `period`, until the schedule is cancelled.
    #[must_use]
    pub fn every(period: Duration) -> Self {
        Self::after(period).repeat(Self::FOREVER, period)
    }

    /// Delivers the message at each time that matches `expression`, until the schedule is
    /// cancelled.
    ///
    /// The five fields are the minute, hour, day of month, month and day of week. An invalid
    /// expression fails the send.
    #[must_use]
    pub fn cron(expression: impl Into<Arc<str>>) -> Self {
        Self {
            cron: Some(expression.into()),
            ..Self::default()
        }
    }

    /// Adds `count` deliveries after the first, at intervals of `period`.
    #[must_use]
    pub fn repeat(self, count: u32, period: Duration) -> Self {
        Self {
            repeats: count,
            period,
            ..self
        }
    }

    /// Returns whether the message is delivered more than once.
    #[must_use]
    pub fn is_recurring(&self) -> bool {
        self.cron.is_some() || self.repeats > 0
    }

    /// Reads the schedule of a message. Returns `None` if the message has no scheduling properties.
    ///
    /// # Errors
    /// Fails if a scheduling property is unknown, has the wrong type or is out of range.
    pub fn of(message: &Message) -> Result<Option<Self>, MessageError> {
        let mut result = None::<Self>;
        for name in message
            .properties()
            .names()
            .filter(|it| it.starts_with(PREFIX) || *it == DELIVERY_TIME)
        {
            let schedule = result.get_or_insert_default();
            match name {
                DELIVERY_TIME => schedule.start = read_millis(message, name)?.map(Timestamp),
                DELAY => schedule.delay = read_millis(message, name)?.map(Duration::from_millis),
                PERIOD => {
                    schedule.period =
                        Duration::from_millis(read_millis(message, name)?.unwrap_or(0));
                }
                REPEAT => schedule.repeats = read_repeats(message)?,
                CRON => {
                    schedule.cron = message
                        .property::<String>(name)?
                        .filter(|it| !it.is_empty())
                        .map(Into::into);
                }
                _ => {
                    return Err(MessageError::property_value(
                        name,
                        "the name must end in DELAY, PERIOD, REPEAT or CRON",
                    ));
                }
            }
        }

        result.map(Self::validate).transpose()
    }

    fn validate(self) -> Result<Self, MessageError> {
        if self.repeats > MAX_IMMEDIATE_REPEATS && self.period.is_zero() {
            return Err(MessageError::property_value(
                REPEAT,
                format!("more than 1,000 repeats need `{PERIOD}`"),
            ));
        }
        if self.repeats == Self::FOREVER && self.cron.is_some() {
            return Err(MessageError::property_value(
                REPEAT,
                format!("-1 cannot be combined with `{CRON}`"),
            ));
        }
        Ok(self)
    }

    /// Replaces the scheduling properties of `message`, even if the message is read-only.
    pub fn apply_to(&self, message: &mut Message) {
        // Forwarding removes the schedule of a received message, unless the message has this mark.
        if message.has_received_properties() {
            message.mark_still_scheduled();
        }

        let repeats = (self.repeats > 0).then(|| match self.repeats {
            Self::FOREVER => Value::Int(-1),
            count => i32::try_from(count).map_or(Value::Long(count.into()), Value::Int),
        });

        for (name, value) in [
            (DELIVERY_TIME, self.start.map(|time| long(time.0))),
            (CRON, self.cron.clone().map(Value::String)),
            (DELAY, self.delay.map(|delay| long(delay.as_millis()))),
            (
                PERIOD,
                repeats.as_ref().map(|_| long(self.period.as_millis())),
            ),
            (REPEAT, repeats),
        ] {
            match value {
                Some(value) => message
                    .properties_mut_unchecked()
                    .set_unchecked(name, value),
                None => drop(message.properties_mut_unchecked().remove(name)),
            }
        }
    }
}

/// The methods of [`Schedule`] that only Corriere's own crates call.
#[ext(ScheduleInternals)]
#[doc(hidden)]
pub impl Schedule {
    /// Returns whether the schedule specifies only a JMS delivery time, with no additional delay
    /// and no repetition.
    fn is_delivery_time(&self) -> bool {
        self.start.is_some() && self.delay.is_none() && !self.is_recurring()
    }

    /// Returns whether the schedule consists only of a JMS delivery time that has been reached at
    /// `now`.
    fn has_elapsed(&self, now: Timestamp) -> bool {
        self.is_delivery_time() && self.start <= Some(now)
    }
}

/// Describes how the schedule recurs: `once`, `every 5s`, `3 times, every 5s` or `cron 0 8 * * *`.
impl fmt::Display for Schedule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (&self.cron, self.repeats) {
            (None, 0) => f.write_str("once"),
            (_, Self::FOREVER) => write!(f, "every {:?}", self.period),
            (None, count) => write!(f, "{} times, every {:?}", count + 1, self.period),
            (Some(cron), 0) => write!(f, "cron {cron}"),
            (Some(cron), count) => write!(
                f,
                "cron {cron}, {} times, every {:?}",
                count + 1,
                self.period
            ),
        }
    }
}

pub(crate) fn long(number: impl TryInto<i64>) -> Value {
    Value::Long(number.try_into().unwrap_or(i64::MAX))
}

fn read_millis(message: &Message, name: &str) -> Result<Option<u64>, MessageError> {
    let Some(number) = message.property::<i64>(name)? else {
        return Ok(None);
    };
    u64::try_from(number)
        .map(Some)
        .map_err(|_| MessageError::property_value(name, "the value is negative"))
}

fn read_repeats(message: &Message) -> Result<u32, MessageError> {
    match message.property::<i64>(REPEAT)?.unwrap_or(0) {
        -1 => Ok(Schedule::FOREVER),
        count => u32::try_from(count)
            .map_err(|_| MessageError::property_value(REPEAT, "the value is out of range")),
    }
}

/// Returns whether only a broker with a scheduler can accept `message`.
pub(crate) fn needs_scheduler(message: &Message) -> bool {
    let is_immediate = |schedule: Option<Schedule>| {
        schedule.is_none_or(|it| it.has_elapsed(message.headers().timestamp))
    };
    !Schedule::of(message).is_ok_and(is_immediate) || SchedulerRequest::of(message).is_some()
}
