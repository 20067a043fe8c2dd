//! Converts `lapin` errors to provider errors.

use corriere_core::provider::ProviderError;
use lapin::ErrorKind;

// The reply codes of AMQP 0-9-1.
pub(crate) const REPLY_SUCCESS: u16 = 200;
pub(crate) const ACCESS_REFUSED: u16 = 403;
pub(crate) const NOT_FOUND: u16 = 404;
pub(crate) const RESOURCE_LOCKED: u16 = 405;
pub(crate) const PRECONDITION_FAILED: u16 = 406;
const NOT_ALLOWED: u16 = 530;

/// Returns the reply code and text if RabbitMQ itself reported `error`.
pub(crate) fn reply(error: &lapin::Error) -> Option<(u16, &str)> {
    match error.kind() {
        ErrorKind::ProtocolError(error) => Some((error.get_id(), error.get_message().as_str())),
        _ => None,
    }
}

/// Returns whether `error` reports a missing exchange, and not a queue whose node is down, which
/// has the same reply code.
pub(crate) fn is_missing_exchange(error: &lapin::Error) -> bool {
    matches!(reply(error), Some((NOT_FOUND, text)) if text.contains("no exchange"))
}

/// Converts `error`. A failure that reconnecting might fix, such as an unavailable cluster node,
/// becomes [`ProviderError::ConnectionLost`].
pub(crate) fn convert(error: &lapin::Error) -> ProviderError {
    match reply(error) {
        Some((ACCESS_REFUSED | NOT_ALLOWED, text)) => ProviderError::Security {
            reason: text.to_owned(),
        },
        Some((RESOURCE_LOCKED | PRECONDITION_FAILED, text)) => rejected(text),
        Some((_, text)) if is_missing_exchange(error) => rejected(text),
        _ if matches!(
            error.kind(),
            ErrorKind::ChannelsLimitReached | ErrorKind::SerialisationError(_)
        ) =>
        {
            rejected(error.to_string())
        }
        _ => ProviderError::ConnectionLost,
    }
}

pub(crate) fn rejected(reason: impl Into<String>) -> ProviderError {
    ProviderError::Remote {
        exception: "RabbitMQ".to_owned(),
        reason: reason.into(),
    }
}
