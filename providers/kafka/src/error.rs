//! Classifies the errors of librdkafka, and forwards its log.

use std::fmt;
use std::time::{Duration, Instant};

use corriere_core::provider::ProviderError;
use parking_lot::Mutex;
use rdkafka::config::RDKafkaLogLevel;
use rdkafka::error::{KafkaError, RDKafkaErrorCode as Code};

use crate::names;

pub(crate) const BROKER_NAME: &str = "Kafka";
/// The time between warnings about failed connections. In an outage, each client reports dozens per
/// second.
const CONNECTION_WARNING_INTERVAL: Duration = Duration::from_secs(5);

pub(crate) fn code(error: &KafkaError) -> Option<Code> {
    match error {
        KafkaError::AdminOp(code) => Some(*code),
        _ => error.rdkafka_error_code(),
    }
}

/// What a request was for. It tells which resource and which permission an error is about.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Operation<'a> {
    Read {
        topic: &'a str,
        group: Option<&'a str>,
    },
    Write {
        topic: &'a str,
    },
    Create {
        topic: &'a str,
    },
    Delete {
        topic: &'a str,
    },
    DeleteGroup {
        group: &'a str,
    },
}

impl Operation<'_> {
    /// Explains which ACL is missing.
    pub(crate) fn denied(self, code: Code) -> ProviderError {
        let lacks = |permission: &str, kind: &str, name: &str| {
            format!("the Kafka user lacks the permission {permission} on the {kind} `{name}`")
        };
        let reason = match self {
            Self::Read {
                group: Some(group), ..
            } if code == Code::GroupAuthorizationFailed => {
                format!(
                    "{}; grant it, or name another group with `consumer_group`",
                    lacks("READ", "group", group)
                )
            }
            Self::Read { topic, .. } => lacks("READ", "topic", topic),
            Self::Write { topic } => lacks("WRITE", "topic", topic),
            Self::Create { topic } if names::is_temporary_topic(topic) => format!(
                "{}; for request/reply over an existing topic, set the template's `reply_destination`",
                lacks("CREATE", "topic", topic)
            ),
            Self::Create { topic } => {
                format!("{}, which does not exist", lacks("CREATE", "topic", topic))
            }
            Self::Delete { topic } => lacks("DELETE", "topic", topic),
            Self::DeleteGroup { group } => lacks("DELETE", "group", group),
        };
        ProviderError::Security { reason }
    }
}

impl fmt::Display for Operation<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Read {
                topic,
                group: Some(group),
            } => write!(f, "group `{group}` of topic `{topic}`"),
            Self::Read { topic, group: None }
            | Self::Write { topic }
            | Self::Create { topic }
            | Self::Delete { topic } => write!(f, "topic `{topic}`"),
            Self::DeleteGroup { group } => write!(f, "group `{group}`"),
        }
    }
}

pub(crate) fn is_denial(code: Code) -> bool {
    matches!(
        code,
        Code::TopicAuthorizationFailed
            | Code::GroupAuthorizationFailed
            | Code::ClusterAuthorizationFailed
    )
}

/// Returns `true` for an error that waiting cannot cure.
pub(crate) fn is_permanent(error: &KafkaError) -> bool {
    code(error).is_some_and(|code| {
        is_denial(code)
            || matches!(
                code,
                Code::BadCompression
                    | Code::InconsistentGroupProtocol
                    | Code::InvalidConfig
                    | Code::InvalidGroupId
                    | Code::InvalidPartitions
                    | Code::InvalidRecord
                    | Code::InvalidSessionTimeout
                    | Code::InvalidTimestamp
                    | Code::InvalidTopic
                    | Code::MessageBatchTooLarge
                    | Code::MessageSizeTooLarge
                    | Code::NotImplemented
                    | Code::OffsetMetadataTooLarge
                    | Code::PolicyViolation
                    | Code::TopicDeletionDisabled
            )
    })
}

/// Converts an error that [is permanent](is_permanent), and returns `None` for any other.
pub(crate) fn permanent(error: &KafkaError, operation: Operation<'_>) -> Option<ProviderError> {
    Some(match code(error).filter(|_| is_permanent(error))? {
        code if is_denial(code) => operation.denied(code),
        Code::MessageSizeTooLarge | Code::MessageBatchTooLarge => rejected(format!(
            "{operation}: the record exceeds the topic's `max.message.bytes`"
        )),
        Code::InconsistentGroupProtocol => rejected(format!(
            "{operation}: the group's other members use another `partition.assignment.strategy`; set \
             `kafka.partition.assignment.strategy` in the URL to theirs, such as `range`, or use another group"
        )),
        code => rejected(format!("{operation}: {code}")),
    })
}

/// Converts an error after which the operation cannot continue. Unless it is [`permanent`], the
/// application reconnects.
pub(crate) fn convert(error: &KafkaError, operation: Operation<'_>) -> ProviderError {
    permanent(error, operation).unwrap_or_else(|| {
        tracing::warn!(%error, object = %operation, "a request to Kafka failed");
        ProviderError::ConnectionLost
    })
}

pub(crate) fn rejected(reason: String) -> ProviderError {
    ProviderError::Remote {
        exception: BROKER_NAME.to_owned(),
        reason,
    }
}

pub(crate) fn log(level: RDKafkaLogLevel, facility: &str, text: &str) {
    if level as i32 <= RDKafkaLogLevel::Warning as i32 && should_warn(facility) {
        tracing::warn!(facility, text, "librdkafka");
    } else {
        tracing::debug!(facility, text, "librdkafka");
    }
}

fn should_warn(facility: &str) -> bool {
    static LAST_CONNECTION_WARNING: Mutex<Option<Instant>> = Mutex::new(None);
    match facility {
        // The clients share their properties, and each warns about those that are meant for the
        // others.
        "CONFWARN" => false,
        "FAIL" => {
            let mut last = LAST_CONNECTION_WARNING.lock();
            let is_due = last.is_none_or(|time| time.elapsed() >= CONNECTION_WARNING_INTERVAL);
            if is_due {
                *last = Some(Instant::now());
            }
            is_due
        }
        _ => true,
    }
}
