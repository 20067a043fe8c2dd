//! Classifies the errors of librdkafka, and forwards its log.

use std::time::{Duration, Instant};

use corriere_core::provider::ProviderError;
use parking_lot::Mutex;
use rdkafka::config::RDKafkaLogLevel;
use rdkafka::error::{KafkaError, RDKafkaErrorCode as Code};

pub(crate) const BROKER_NAME: &str = "Kafka";
/// The time between warnings about failed connections. In an outage, each client reports dozens per second.
const CONNECTION_WARNING_INTERVAL: Duration = Duration::from_secs(5);

pub(crate) fn code(error: &KafkaError) -> Option<Code> {
    match error {
        KafkaError::AdminOp(code) => Some(*code),
        _ => error.rdkafka_error_code(),
    }
}

/// Converts an error that waiting cannot cure, and returns `None` for any other. `object` names the topic or group.
pub(crate) fn permanent(error: &KafkaError, object: &str) -> Option<ProviderError> {
    let code = code(error)?;
    match code {
        Code::TopicAuthorizationFailed
        | Code::GroupAuthorizationFailed
        | Code::ClusterAuthorizationFailed => {
            Some(ProviderError::Security { reason: format!("{object}: {code}") })
        }
        Code::MessageSizeTooLarge | Code::MessageBatchTooLarge => {
            Some(rejected(format!("{object}: the record exceeds the topic's `max.message.bytes`")))
        }
        Code::BadCompression
        | Code::InconsistentGroupProtocol
        | Code::InvalidConfig
        | Code::InvalidGroupId
        | Code::InvalidPartitions
        | Code::InvalidRecord
        | Code::InvalidSessionTimeout
        | Code::InvalidTimestamp
        | Code::InvalidTopic
        | Code::NotImplemented
        | Code::OffsetMetadataTooLarge
        | Code::PolicyViolation
        | Code::TopicDeletionDisabled => Some(rejected(format!("{object}: {code}"))),
        _ => None,
    }
}

/// Converts an error after which the operation cannot continue. Unless it is [`permanent`], the application reconnects.
pub(crate) fn convert(error: &KafkaError, object: &str) -> ProviderError {
    permanent(error, object).unwrap_or_else(|| {
        tracing::warn!(%error, object, "a request to Kafka failed");
        ProviderError::ConnectionLost
    })
}

pub(crate) fn rejected(reason: String) -> ProviderError {
    ProviderError::Remote { exception: BROKER_NAME.to_owned(), reason }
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
        // The clients share their properties, and each warns about those that are meant for the others.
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
