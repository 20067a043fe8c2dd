//! Decides what happens to a message, given the saga instance that it belongs to.

use std::time::Duration;

use super::store::{Place, SagaInstance, Status};
use corriere_core::{Message, Timestamp};
use corriere_templates::requests;

/// How long a message waits for the start of its instance.
const EARLY_MESSAGE_LIMIT: Duration = Duration::from_hours(1);

/// The methods of a saga that receive one kind of message.
#[derive(Debug)]
pub struct SagaRoute {
    /// The name under which the inbox records the messages.
    pub name: &'static str,
    /// The names of the methods, each with the situation in which it is called.
    pub methods: &'static [(SagaRole, &'static str)],
    /// Whether a message that comes too late for its method is dropped.
    pub ignores_late: bool,
}

/// The situation in which a method is called.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SagaRole {
    /// The instance has not started.
    Start,
    /// The instance has completed, and starts again.
    Restart,
    /// The instance is running.
    Running,
    /// The instance has completed.
    Completed,
    /// The instance has not started or has ended, and no other method applies.
    Missing,
    /// A timeout is due.
    Timeout,
}

impl SagaRoute {
    pub(super) fn method(&self, role: SagaRole) -> Option<&'static str> {
        self.methods
            .iter()
            .find(|(of, _)| *of == role)
            .map(|(_, name)| *name)
    }

    fn has(&self, role: SagaRole) -> bool {
        self.method(role).is_some()
    }

    /// Returns whether a method can take the message before the instance has started.
    pub(super) fn can_be_first(&self) -> bool {
        self.has(SagaRole::Start) || self.has(SagaRole::Missing)
    }
}

/// What to do with a message. The text in a variant completes the sentence "The instance …".
pub(super) enum Admission {
    Call(SagaRole),
    /// The message is a copy of a stored message, but other stored messages must be processed
    /// first.
    Skip,
    DropCancelledTimeout,
    Ignore(&'static str),
    Reject(&'static str),
    /// The message must wait for its instance to start. The oldest waiting message has a deadline,
    /// which is the value. At that time it is delivered again, and is rejected if the instance
    /// still has not started.
    WaitForStart(Option<Timestamp>),
    WaitForTurn,
}

pub(super) fn admit(instance: &SagaInstance, route: &SagaRoute, message: &Message) -> Admission {
    let is_timeout = route.has(SagaRole::Timeout);
    if is_timeout && !instance.awaits_timeout(route.name, message) {
        return Admission::DropCancelledTimeout;
    }

    match instance.place_of(message) {
        Place::Premature => Admission::Skip,
        Place::Last if instance.is_retrying() && !is_timeout && has_waiting_caller(message) => {
            Admission::Reject("is failing on an earlier message")
        }
        Place::Last => Admission::WaitForTurn,
        Place::Next if expiration(instance, message).is_some_and(|time| time <= instance.now()) => {
            Admission::Reject("could not take this message before it expired")
        }
        Place::Next if is_timeout => Admission::Call(SagaRole::Timeout),
        Place::Next => match instance.record.ending {
            Some(ending) => admit_to_ended(ending, route),
            None if instance.version == 0 => admit_to_unstarted(instance, route, message),
            None if route.has(SagaRole::Running) => Admission::Call(SagaRole::Running),
            None if route.ignores_late => Admission::Ignore("has already started"),
            None => Admission::Reject("has already started"),
        },
    }
}

fn admit_to_unstarted(instance: &SagaInstance, route: &SagaRoute, message: &Message) -> Admission {
    if let Some(role) = [SagaRole::Start, SagaRole::Missing]
        .into_iter()
        .find(|role| route.has(*role))
    {
        return Admission::Call(role);
    }
    if has_waiting_caller(message) {
        return Admission::Reject("has not started");
    }

    let queued = instance.queued(message);
    let since = queued.map_or(instance.now(), |queued| Timestamp(queued.since));
    let deadline = since.saturating_add(EARLY_MESSAGE_LIMIT);
    if deadline <= instance.now() {
        return Admission::Reject("did not start within an hour of this message");
    }

    let is_oldest = queued.map(|it| &it.name) == instance.record.queued.first().map(|it| &it.name);
    let due_at = expiration(instance, message).map_or(deadline, |time| time.min(deadline));
    Admission::WaitForStart(is_oldest.then_some(due_at))
}

/// Returns when `message` expires. A copy of a stored message expires at the same time as the
/// original.
fn expiration(instance: &SagaInstance, message: &Message) -> Option<Timestamp> {
    match instance.queued(message) {
        Some(queued) => queued.expires_at.map(Timestamp),
        None => message.headers().expiration,
    }
}

fn admit_to_ended(ending: Status, route: &SagaRoute) -> Admission {
    let is_completed = ending == Status::Completed;
    let reason = if is_completed {
        "has completed"
    } else {
        "was aborted"
    };

    if is_completed && route.has(SagaRole::Restart) {
        Admission::Call(SagaRole::Restart)
    } else if is_completed && route.has(SagaRole::Completed) {
        Admission::Call(SagaRole::Completed)
    } else if route.ignores_late {
        Admission::Ignore(reason)
    } else if route.has(SagaRole::Missing) {
        Admission::Call(SagaRole::Missing)
    } else {
        Admission::Reject(reason)
    }
}

fn has_waiting_caller(message: &Message) -> bool {
    requests::is_request(message)
        || message
            .headers()
            .reply_to
            .as_ref()
            .is_some_and(corriere_core::Destination::is_temporary)
}
