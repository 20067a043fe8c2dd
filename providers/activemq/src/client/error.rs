//! Maps the broker's exceptions to provider errors.

use std::sync::Arc;

use corriere_core::provider::ProviderError;
use corriere_core::xa::XaCode;
use corriere_core::{Destination, MessageId};

use crate::codec::structures::{JavaException, Throwable};
use crate::durable;
use crate::extensions::FULL_PREFIX;

/// Describes what a request was for, so that an exception from the broker can be mapped to a
/// specific `ProviderError`.
#[derive(Clone, Debug)]
pub(super) enum RequestContext {
    /// The request opens a connection with the given client id.
    Connection(Arc<str>),
    Send {
        message_id: Option<MessageId>,
        destination: Option<Destination>,
    },
    /// The request uses, creates or deletes the named destination.
    Destination(String),
    Durable {
        name: Arc<str>,
        client_id: Arc<str>,
        destination: Option<String>,
    },
    Transaction(String),
    /// The request concerns the named XA branch.
    Xa(String),
    Other,
}

const STOPPED: &str = "org.apache.activemq.broker.BrokerStoppedException";
const NO_DESTINATION: &str = "org.apache.activemq.DestinationDoesNotExistException";

/// Converts an exception from the broker at URL `peer` into a provider error.
pub(super) fn to_provider_error(
    exception: Option<Throwable>,
    context: &RequestContext,
    peer: &str,
) -> ProviderError {
    let throwable = exception.unwrap_or_default();
    let kind = throwable.exception();
    let xa_code = throwable
        .xa_error_code()
        .map_or(XaCode::Unavailable, XaCode::from);
    let has_full_cause = std::iter::successors(Some(&throwable), |it| it.cause.as_deref())
        .any(|it| it.exception() == Some(JavaException::ResourceAllocation));
    let Throwable { class, message, .. } = throwable;
    let reason = message.as_deref().unwrap_or("no reason given").to_owned();
    if let RequestContext::Durable {
        name, client_id, ..
    } = context
        && let Some(error) = durable::parse_exception(&reason, name, client_id)
    {
        return error;
    }
    if let Some(reason) = reason.strip_prefix(ProviderError::QUOTA_PREFIX) {
        return ProviderError::QuotaExceeded {
            reason: reason.to_owned(),
        };
    }

    let is_full = has_full_cause || reason.starts_with(FULL_PREFIX);
    match (kind, context) {
        _ if &*class == STOPPED => ProviderError::Stopped {
            broker: peer.to_owned(),
            reason,
        },
        (Some(JavaException::Security | JavaException::JmsSecurity), _) => {
            ProviderError::Security { reason }
        }
        (Some(JavaException::InvalidClientId), RequestContext::Connection(client_id)) => {
            let markers = ["connected from ", "is in use by "].into_iter();
            let mut holders = markers.filter_map(|marker| Some(reason.rsplit_once(marker)?.1));
            let holder = holders.next().unwrap_or(&reason);
            ProviderError::ClientIdInUse {
                client_id: client_id.to_string(),
                holder: holder.to_owned(),
            }
        }
        (_, RequestContext::Send { .. }) if reason == ProviderError::NotScheduled.to_string() => {
            ProviderError::NotScheduled
        }
        (
            Some(JavaException::ResourceAllocation),
            RequestContext::Send {
                message_id,
                destination,
            },
        ) => ProviderError::ResourceExhausted {
            message_id: to_text(message_id.as_ref()),
            destination: to_text(destination.as_ref()),
            reason,
        },
        (
            Some(JavaException::InvalidDestination),
            RequestContext::Destination(destination)
            | RequestContext::Durable {
                destination: Some(destination),
                ..
            },
        ) => ProviderError::InvalidDestination {
            destination: destination.clone(),
            reason,
        },
        (_, RequestContext::Destination(destination)) if &*class == NO_DESTINATION => {
            ProviderError::InvalidDestination {
                destination: destination.clone(),
                reason,
            }
        }
        (_, RequestContext::Send { destination, .. })
            if kind == Some(JavaException::InvalidDestination) || &*class == NO_DESTINATION =>
        {
            ProviderError::InvalidDestination {
                destination: to_text(destination.as_ref()),
                reason,
            }
        }
        (Some(JavaException::TransactionRolledBack), RequestContext::Send { message_id, .. }) => {
            let transaction = format!("of message {}", to_text(message_id.as_ref()));
            ProviderError::RolledBack {
                transaction,
                reason,
                is_full,
                is_partial_send: false,
            }
        }
        (Some(JavaException::Xa), RequestContext::Xa(branch)) => match xa_code {
            XaCode::RolledBack => ProviderError::RolledBack {
                transaction: branch.clone(),
                reason,
                is_full,
                is_partial_send: false,
            },
            code => ProviderError::Xa { code, reason },
        },
        // ActiveMQ throws `XAException` for local transactions too.
        (
            Some(JavaException::TransactionRolledBack | JavaException::Xa),
            RequestContext::Transaction(transaction),
        ) => ProviderError::RolledBack {
            transaction: transaction.clone(),
            reason,
            is_full,
            is_partial_send: false,
        },
        _ => ProviderError::Remote {
            exception: class.to_string(),
            reason,
        },
    }
}

fn to_text(value: Option<&impl ToString>) -> String {
    value.map_or_default(ToString::to_string)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn map_exception(class: &str, message: &str, context: &RequestContext) -> ProviderError {
        let exception = Throwable {
            class: class.into(),
            message: Some(message.into()),
            ..Throwable::default()
        };
        to_provider_error(Some(exception), context, "tcp://b:1")
    }

    #[test]
    fn known_exception_classes_map_to_typed_errors() {
        let context = RequestContext::Connection("shop".into());
        let message = "Broker: b - Client: shop already connected from tcp://127.0.0.1:5";
        assert_eq!(
            map_exception("jakarta.jms.InvalidClientIDException", message, &context),
            ProviderError::ClientIdInUse {
                client_id: "shop".to_owned(),
                holder: "tcp://127.0.0.1:5".to_owned()
            }
        );

        let message = "client id `shop` is in use by connection ID:a";
        let from_corriere = map_exception("javax.jms.InvalidClientIDException", message, &context);
        assert_eq!(from_corriere.to_string(), message);
        let durable = RequestContext::Durable {
            name: "audit".into(),
            client_id: "shop".into(),
            destination: None,
        };
        let in_use = map_exception(
            "javax.jms.JMSException",
            "Durable consumer is in use",
            &durable,
        );
        assert!(
            matches!(in_use, ProviderError::SubscriptionInUse { .. }),
            "{in_use}"
        );

        let send = RequestContext::Send {
            message_id: "ID:a:1".parse().ok(),
            destination: "queue://q".parse().ok(),
        };
        assert!(
            map_exception("javax.jms.ResourceAllocationException", "full", &send)
                .is_resource_exhausted()
        );

        for class in ["javax.jms.InvalidDestinationException", NO_DESTINATION] {
            let error = map_exception(class, "gone", &send);
            assert!(
                matches!(error, ProviderError::InvalidDestination { .. }),
                "{error}"
            );
        }

        let rolled_back = map_exception(
            "javax.jms.TransactionRolledBackException",
            "no",
            &RequestContext::Transaction("TX:1".to_owned()),
        );
        assert!(matches!(rolled_back, ProviderError::RolledBack { .. }));
        assert!(
            map_exception(STOPPED, "is being stopped", &RequestContext::Other).ends_connection()
        );
    }

    #[test]
    fn error_for_an_unknown_java_exception_includes_its_class_name_and_message() {
        let error = map_exception("com.example.Odd", "because", &RequestContext::Other);
        assert_eq!(
            error.to_string(),
            "broker rejected the request: because (com.example.Odd)"
        );
        let silent = to_provider_error(None, &RequestContext::Other, "tcp://b:1");
        assert!(silent.to_string().contains("no reason given"), "{silent}");
    }
}
