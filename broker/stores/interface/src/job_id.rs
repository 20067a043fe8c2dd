//! The id of a scheduled message, or *job*, and the key under which the stores index it.

use corriere_core::schedule::ORIGINAL_JOB_ID;
use corriere_core::{Destination, Message};

/// The prefix of the internal queues that hold jobs.
pub const JOB_QUEUE_PREFIX: &str = "$corriere.scheduled.";

#[inline]
pub fn is_job_queue(destination: &Destination) -> bool {
    destination.name().starts_with(JOB_QUEUE_PREFIX)
}

/// Returns the id by which clients list and cancel a scheduled message: its `JMSMessageID` when the
/// application sent it.
pub fn id(message: &Message) -> Option<String> {
    original_id(message)
        .map(str::to_owned)
        .or_else(|| message.headers().jms_message_id())
}

/// Returns the id that a relayed message had when the application sent it.
pub fn original_id(message: &Message) -> Option<&str> {
    message.properties().get(ORIGINAL_JOB_ID)?.as_str()
}

/// Returns the hash under which a job id is indexed. Stores persist it, so it must not change.
pub fn key(id: &str) -> u32 {
    crc32c::crc32c(id.as_bytes())
}

/// Returns the [`key`] of a job, or `None` if `message` is not a job.
#[inline]
pub fn key_of(message: &Message) -> Option<u32> {
    if !is_job_queue(message.headers().destination.as_ref()?) {
        return None;
    }
    id(message).map(|id| key(&id))
}
