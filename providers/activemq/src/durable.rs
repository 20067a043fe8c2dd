//! Converts durable subscription errors to and from Java exception messages.
//!
//! Each message starts with the same text that ActiveMQ uses, because applications match on that
//! text. Corriere appends further details, which its own client parses to reconstruct the error.

use corriere_core::provider::ProviderError;

use crate::codec::structures::JavaException;

const IN_USE: &str = "Durable consumer is in use";
const HOLDER: &str = "; it is used by ";
const UNKNOWN: &str = "No durable subscription exists for";
const NEAREST: &str = "; did you mean `";

/// Returns the exception class and message for a durable subscription error, or `None` for other
/// errors.
pub fn to_exception(error: &ProviderError) -> Option<(JavaException, String)> {
    match error {
        ProviderError::SubscriptionInUse {
            name,
            client_id,
            holder,
        } => Some((
            JavaException::Jms,
            format!(
                "{IN_USE} for client: {client_id} and subscriptionName: {name}{HOLDER}{holder}"
            ),
        )),
        ProviderError::UnknownSubscription {
            name,
            client_id,
            nearest,
        } => {
            let nearest = nearest
                .as_ref()
                .map(|nearest| format!("{NEAREST}{nearest}`?"));
            let message = format!(
                "{UNKNOWN} clientID: {client_id} and subscriptionName: {name}{}",
                nearest.unwrap_or_default()
            );
            Some((JavaException::InvalidDestination, message))
        }
        ProviderError::NoClientId { .. } => Some((JavaException::IllegalState, error.to_string())),
        _ => None,
    }
}

/// Parses an exception message as a durable subscription error. Returns `None` if it is not
/// recognised.
pub(crate) fn parse_exception(message: &str, name: &str, client_id: &str) -> Option<ProviderError> {
    let name = name.to_owned();
    let client_id = client_id.to_owned();
    if message.starts_with(IN_USE) {
        let holder = message
            .rsplit_once(HOLDER)
            .map_or("another consumer", |(_, holder)| holder)
            .to_owned();
        return Some(ProviderError::SubscriptionInUse {
            name,
            client_id,
            holder,
        });
    }

    let rest = message.strip_prefix(UNKNOWN)?;
    let nearest = rest
        .rsplit_once(NEAREST)
        .and_then(|(_, nearest)| nearest.strip_suffix("`?"));
    Some(ProviderError::UnknownSubscription {
        name,
        client_id,
        nearest: nearest.map(str::to_owned),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn subscription_errors_round_trip_through_java_exception_messages() {
        let name = "audit".to_owned();
        let client_id = "billing".to_owned();
        let in_use = ProviderError::SubscriptionInUse {
            name: name.clone(),
            client_id: client_id.clone(),
            holder: "connection ID:a".to_owned(),
        };
        let unknown = |nearest: Option<&str>| ProviderError::UnknownSubscription {
            name: name.clone(),
            client_id: client_id.clone(),
            nearest: nearest.map(str::to_owned),
        };
        for error in [in_use, unknown(None), unknown(Some("audits"))] {
            let (_, message) = to_exception(&error).unwrap();
            assert_eq!(parse_exception(&message, &name, &client_id), Some(error));
        }
        assert_eq!(parse_exception("no luck", &name, &client_id), None);
        assert_eq!(to_exception(&ProviderError::ConnectionLost), None);
    }

    #[test]
    fn activemq_exception_messages_are_parsed_into_subscription_errors() {
        let message = "Durable consumer is in use for client: billing and subscriptionName: audit";
        for message in [message, "Durable consumer is in use"] {
            let error = parse_exception(message, "audit", "billing").unwrap();
            assert!(
                matches!(&error, ProviderError::SubscriptionInUse { holder, .. } if holder == "another consumer")
            );
        }
        // Older ActiveMQ versions include only the subscription name.
        for rest in [" clientID: billing and subscriptionName: audit", ": audit"] {
            let error = parse_exception(&format!("{UNKNOWN}{rest}"), "audit", "billing");
            assert!(matches!(
                error,
                Some(ProviderError::UnknownSubscription { nearest: None, .. })
            ));
        }
    }
}
