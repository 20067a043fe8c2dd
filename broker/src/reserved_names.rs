//! The names of the broker's own destinations, which clients cannot use.

use corriere_broker_store::job_id::JOB_QUEUE_PREFIX;
pub(crate) use corriere_broker_store::job_id::is_job_queue;
use corriere_core::Destination;
use corriere_core::provider::{Command, ProviderError};

const PREFIX: &str = "$corriere.";
/// Percent-encodings of the characters that have a special meaning in a queue name.
const ESCAPES: [(&str, &str); 5] = [
    ("%", "%25"),
    (",", "%2C"),
    ("/", "%2F"),
    ("*", "%2A"),
    (">", "%3E"),
];

pub(crate) fn is_internal(destination: &Destination) -> bool {
    // The prefix can also start a member of a composite destination.
    destination.name().contains('$') && destination.name().contains(PREFIX)
}

/// Rejects a destination name that is reserved for the broker.
pub(crate) fn check(destination: &Destination) -> Result<(), ProviderError> {
    if is_internal(destination) {
        let reason = format!("names that contain `{PREFIX}` are reserved for the broker");
        return Err(ProviderError::InvalidDestination {
            destination: destination.to_string(),
            reason,
        });
    }
    Ok(())
}

/// Rejects a command that subscribes to, browses or creates a reserved destination. Sends are
/// checked elsewhere.
pub(crate) fn check_command(command: &Command) -> Result<(), ProviderError> {
    match command {
        Command::OpenSubscription(subscribe) => {
            subscribe
                .dead_letter_queue()
                .into_iter()
                .try_for_each(check)?;
            check(&subscribe.destination)
        }
        Command::Browse { destination, .. } | Command::CreateTemporary { destination } => {
            check(destination)
        }
        _ => Ok(()),
    }
}

/// Returns the job queue of `target`: the internal queue that holds the messages scheduled for
/// `target`.
pub(crate) fn job_queue(target: &Destination) -> Result<Destination, ProviderError> {
    check(target)?;
    let name = ESCAPES
        .iter()
        .fold(target.name().to_owned(), |name, (text, escape)| {
            name.replace(text, escape)
        });
    Destination::queue(&format!(
        "{JOB_QUEUE_PREFIX}{}.{name}",
        target.kind().scheme()
    ))
    .map_err(|_| {
        let reason = "the name is too long for scheduled delivery".to_owned();
        ProviderError::InvalidDestination {
            destination: target.to_string(),
            reason,
        }
    })
}

/// The inverse of [`job_queue`]: returns the destination whose scheduled messages `queue` holds.
/// Returns `None` if `queue` is not a job queue.
pub(crate) fn job_target(queue: &Destination) -> Option<Destination> {
    let (scheme, name) = queue
        .name()
        .strip_prefix(JOB_QUEUE_PREFIX)?
        .split_once('.')?;
    let name = ESCAPES
        .iter()
        .rfold(name.to_owned(), |name, (text, escape)| {
            name.replace(escape, text)
        });
    format!("{scheme}://{name}").parse().ok()
}

/// Returns the destination to show in errors, warnings and advisories. For an internal job queue,
/// this is the destination whose scheduled messages the queue holds.
pub(crate) fn public_name(destination: &Destination) -> Destination {
    job_target(destination).unwrap_or_else(|| destination.clone())
}
