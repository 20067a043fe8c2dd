//! The provider error type.

use std::fmt;
use std::time::Duration;

use easy_ext::ext;
use thiserror::Error;

use super::Capability;
use crate::message::MessageError;
use crate::nearest::did_you_mean;
use crate::text::sanitize;
use crate::xa::XaCode;

/// A destination's memory usage, reported by [`ProviderError::MemoryFull`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct MemoryHolder {
    /// The destination name.
    pub destination: String,
    /// Bytes used by the destination's messages, including messages sent in uncommitted
    /// transactions.
    pub bytes: u64,
}

/// The methods of [`MemoryHolder`] that only Corriere's own crates call.
#[ext(MemoryHolderInternals)]
pub impl MemoryHolder {
    /// Creates the entry for a destination that holds `bytes` of memory.
    fn new(destination: String, bytes: u64) -> Self {
        Self { destination, bytes }
    }
}

/// An error reported by a provider, which is the component that connects the client to a particular
/// kind of broker.
#[derive(Clone, Debug, Error, PartialEq, Eq)]
#[non_exhaustive]
pub enum ProviderError {
    /// The provider does not support a required capability.
    #[error("the provider does not support {0}{remedy}", remedy = .0.remedy())]
    Unsupported(Capability),
    /// The broker rejected a message because of an invalid property, such as a negative delay.
    #[error(transparent)]
    InvalidMessage(#[from] MessageError),
    /// The connection was closed or the peer disconnected.
    #[error("connection to the broker lost")]
    ConnectionLost,
    /// An operation failed because a `failover:` connection lost contact with the broker. The
    /// connection remains usable.
    #[error("the connection to the broker was interrupted: {consequence}")]
    Interrupted {
        /// A description of how the interruption affected the operation.
        consequence: &'static str,
    },
    /// A `failover:` connection lost contact with the broker during a commit.
    ///
    /// The transaction is atomic, but the client cannot tell whether it was committed or rolled
    /// back. The connection remains usable.
    #[error(
        "transaction {transaction} is in doubt: the connection was interrupted before the broker confirmed the commit"
    )]
    CommitInDoubt {
        /// The transaction id.
        transaction: String,
    },
    /// The broker has stopped.
    #[error("broker `{broker}` has stopped: {reason}")]
    Stopped {
        /// The broker name.
        broker: String,
        /// The reason the broker stopped.
        reason: String,
    },
    /// The broker URL is not valid for this provider.
    #[error("invalid broker URL `{url}`: expected `{expected}`")]
    Address {
        /// The rejected URL.
        url: String,
        /// The URL format that the provider expects.
        expected: &'static str,
    },
    /// The provider does not know an option of the broker URL, or does not accept its value.
    #[error("invalid option `{option}` in broker URL `{url}`: {reason}")]
    InvalidOption {
        /// The URL, without its options.
        url: String,
        /// The name of the option.
        option: String,
        /// What the provider expects.
        reason: String,
    },
    /// No broker could be reached at the URL.
    #[error("cannot connect to broker at `{url}`: {reason}")]
    Unreachable {
        /// The broker URL.
        url: String,
        /// The cause of the failure. May include a list of the available URL schemes or brokers.
        reason: String,
    },
    /// The broker rejected the credentials, or the user lacks a permission
    /// (`JMSSecurityException`).
    #[error("access denied: {reason}")]
    Security {
        /// The broker's explanation.
        reason: String,
    },
    /// The client could not get its password, or the broker could not reach the service that
    /// verifies passwords.
    ///
    /// In contrast to a [`Security`](Self::Security) error, a later attempt may succeed.
    #[error("cannot log in: {reason}")]
    LoginUnavailable {
        /// The cause of the failure.
        reason: String,
    },
    /// The command refers to an unknown session, producer, subscription or transaction.
    #[error("{resource} not found on this connection")]
    NotFound {
        /// The resource type and id.
        resource: String,
    },
    /// A resource with this id already exists.
    #[error("{resource} already exists on this connection")]
    AlreadyExists {
        /// The resource type and id.
        resource: String,
    },
    /// The outcome of a send is still unknown.
    ///
    /// This happens if the send times out while the store is writing the message. It also happens
    /// if a message is resent while the transaction of its first send is still completing.
    #[error(
        "message {message_id} is in doubt: it is not stored or committed yet, but may still be delivered"
    )]
    InDoubt {
        /// The id of the message.
        message_id: String,
    },
    /// The destination is not valid for the operation (`InvalidDestinationException`).
    #[error("cannot use {destination}: {reason}")]
    InvalidDestination {
        /// The destination name.
        destination: String,
        /// The reason the destination was rejected.
        reason: String,
    },
    /// A request to cancel a scheduled message found nothing to cancel.
    ///
    /// The broker reports this only if the request has set
    /// [`must_exist`](crate::schedule::SchedulerRequest::must_exist).
    #[error("no scheduled message has this job id")]
    NotScheduled,
    /// Another connection is using the client id.
    #[error("client id `{}` is in use by {holder}", sanitize(client_id))]
    ClientIdInUse {
        /// The requested client id.
        client_id: String,
        /// The connection that is already using the client id.
        holder: String,
    },
    /// A durable subscription was requested on a connection without a client id.
    #[error(
        "durable subscription `{}` needs a client id; set `jms.clientID` in the connection URL",
        sanitize(name)
    )]
    NoClientId {
        /// The subscription name.
        name: String,
    },
    /// The durable subscription does not exist.
    #[error(
        "{} not found{}",
        describe_subscription(name, client_id), did_you_mean(nearest.as_deref().map(sanitize))
    )]
    UnknownSubscription {
        /// The subscription name.
        name: String,
        /// The connection's client id.
        client_id: String,
        /// The name of a similarly named subscription, if any, to suggest in the error message.
        nearest: Option<String>,
    },
    /// The durable subscription is in use. It cannot be deleted, and no other consumer can attach
    /// to it.
    #[error("{} is in use by {holder}", describe_subscription(name, client_id))]
    SubscriptionInUse {
        /// The subscription name.
        name: String,
        /// The client id that owns the subscription.
        client_id: String,
        /// The consumer or open transaction that is using the subscription.
        holder: String,
    },
    /// A send timed out waiting for broker memory.
    #[error(
        "cannot send {message_id} to {destination}: broker memory limit reached ({limit} bytes, {}){}",
        MemoryWait(*waited), Holders(holders)
    )]
    MemoryFull {
        /// The id of the rejected message.
        message_id: String,
        /// The destination that the message was sent to.
        destination: String,
        /// How long the send was blocked before it timed out.
        waited: Duration,
        /// The memory limit in bytes.
        limit: u64,
        /// The destinations that use the most memory, largest first. Contains at most three
        /// entries.
        holders: Vec<MemoryHolder>,
    },
    /// A send timed out waiting for space in the store.
    #[error("cannot send {message_id} to {destination}: store is full{}: {reason}", StoreWait(*waited))]
    StoreFull {
        /// The id of the rejected message.
        message_id: String,
        /// The destination that the message was sent to.
        destination: String,
        /// How long the send was blocked before it timed out.
        waited: Duration,
        /// The store's description of the limit that was reached.
        reason: String,
    },
    /// A send was rejected because a destination reached one of its limits.
    ///
    /// With a remote broker, this variant also covers all other resource limits.
    #[error("broker resources exhausted while sending {message_id} to {destination}: {reason}")]
    ResourceExhausted {
        /// The id of the rejected message.
        message_id: String,
        /// The destination that the message was sent to.
        destination: String,
        /// The broker's description of the limit that was reached.
        reason: String,
    },
    /// A subscriber's queue has not accepted a message, but other subscribers may have received it.
    ///
    /// Each retry can give those subscribers another copy, so a listener backs off.
    #[error(
        "broker resources exhausted while sending {message_id} to {destination}: {reason}; other \
         subscribers may have received the message"
    )]
    PartialSend {
        /// The id of the rejected message.
        message_id: String,
        /// The topic that the message was sent to.
        destination: String,
        /// Why the message was not confirmed.
        reason: String,
    },
    /// The request would exceed a quota of the user or the connection
    /// (`ResourceAllocationException`).
    #[error("{}{reason}", Self::QUOTA_PREFIX)]
    QuotaExceeded {
        /// The user, the resource, the limit and the setting that controls the limit.
        reason: String,
    },
    /// A remote broker reported an error that does not map to any other variant.
    #[error("broker rejected the request: {reason} ({exception})")]
    Remote {
        /// The exception class name.
        exception: String,
        /// The exception message.
        reason: String,
    },
    /// The transaction could not be committed and was rolled back.
    #[error("transaction {transaction} was rolled back: {reason}")]
    RolledBack {
        /// The transaction id.
        transaction: String,
        /// The failure that caused the rollback.
        reason: String,
        /// Whether the cause of the rollback was a full destination, a full broker or a quota. If
        /// so, a retry may succeed.
        is_full: bool,
        /// Whether the cause of the rollback was a [`Self::PartialSend`].
        is_partial_send: bool,
    },
    /// A two-phase commit was requested for a transaction that is not prepared.
    #[error("two-phase commit failed: transaction {transaction} is not prepared")]
    NotPrepared {
        /// The transaction id.
        transaction: String,
    },
    /// A request for an XA branch failed.
    #[error("XA request failed: {reason}")]
    Xa {
        /// The XA error code to report to the transaction manager.
        code: XaCode,
        /// The broker's explanation.
        reason: String,
    },
    /// An operation on the broker's message store failed.
    #[error("the message store failed: {reason}")]
    Store {
        /// The store's error message.
        reason: String,
    },
}

fn describe_subscription(name: &str, client_id: &str) -> String {
    if client_id == super::SHARED_CLIENT_ID {
        return format!("shared subscription `{}`", sanitize(name));
    }
    format!(
        "durable subscription `{}` of client `{}`",
        sanitize(name),
        sanitize(client_id)
    )
}

impl ProviderError {
    /// The value of `exception` in a [`Self::Remote`] error that the client raised itself because
    /// it could not encode the request.
    ///
    /// For example, the request may exceed the broker's maximum frame size.
    pub const CLIENT_SIDE: &'static str = "client-side error";

    /// The start of the message of [`Self::QuotaExceeded`], by which a client recognises that
    /// error.
    #[doc(hidden)]
    pub const QUOTA_PREFIX: &'static str = "quota exceeded: ";

    /// Returns `true` if the error means that the connection and all its resources are closed.
    #[must_use]
    pub fn ends_connection(&self) -> bool {
        matches!(self, Self::ConnectionLost | Self::Stopped { .. })
    }

    /// Returns the code to report to a transaction manager if an XA request fails with this error.
    #[must_use]
    pub fn xa_code(&self) -> XaCode {
        match self {
            Self::Xa { code, .. } => *code,
            Self::RolledBack { .. } => XaCode::RolledBack,
            Self::NotFound { .. } => XaCode::UnknownBranch,
            Self::AlreadyExists { .. } => XaCode::DuplicateId,
            Self::NotPrepared { .. } => XaCode::Protocol,
            Self::Security { .. } | Self::Unsupported(_) | Self::QuotaExceeded { .. } => {
                XaCode::Rejected
            }
            // With any other code, the transaction manager would abandon a branch that may still be
            // prepared.
            _ => XaCode::Unavailable,
        }
    }

    /// Returns `true` if a request failed because the broker is out of memory or storage, or
    /// because of a quota.
    #[must_use]
    pub fn is_resource_exhausted(&self) -> bool {
        matches!(
            self,
            Self::MemoryFull { .. }
                | Self::StoreFull { .. }
                | Self::ResourceExhausted { .. }
                | Self::PartialSend { .. }
                | Self::QuotaExceeded { .. }
        )
    }

    /// Returns `true` if resources are [exhausted](Self::is_resource_exhausted), or if a
    /// transaction was rolled back for that reason.
    #[must_use]
    pub fn is_full(&self) -> bool {
        self.is_resource_exhausted() || matches!(self, Self::RolledBack { is_full: true, .. })
    }

    /// Returns `true` for a [`Self::PartialSend`], and for a rollback that it has caused.
    #[must_use]
    pub fn is_partial_send(&self) -> bool {
        matches!(
            self,
            Self::PartialSend { .. }
                | Self::RolledBack {
                    is_partial_send: true,
                    ..
                }
        )
    }

    /// Returns `true` if a request failed because the broker or its store is unavailable.
    pub(crate) fn is_outage(&self) -> bool {
        matches!(
            self,
            Self::ConnectionLost
                | Self::Stopped { .. }
                | Self::Unreachable { .. }
                | Self::LoginUnavailable { .. }
                | Self::Interrupted { .. }
                | Self::CommitInDoubt { .. }
                | Self::InDoubt { .. }
        )
    }
}

/// Formats how long a send waited for memory.
struct MemoryWait(Duration);

impl fmt::Display for MemoryWait {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.0.is_zero() {
            f.write_str("send timeout 0")
        } else {
            write!(f, "waited {:?}", self.0)
        }
    }
}

/// Formats how long a send waited for store space.
struct StoreWait(Duration);

impl fmt::Display for StoreWait {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.0.is_zero() {
            Ok(())
        } else {
            write!(f, " (waited {:?})", self.0)
        }
    }
}

/// Formats the destinations that use the most memory.
struct Holders<'a>(&'a [MemoryHolder]);

impl fmt::Display for Holders<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (index, MemoryHolder { destination, bytes }) in self.0.iter().enumerate() {
            let separator = if index == 0 {
                "; largest destinations: "
            } else {
                ", "
            };
            write!(f, "{separator}{destination} ({bytes} bytes)")?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn full(waited: Duration, holders: Vec<MemoryHolder>) -> String {
        let message_id = "ID:p:1".to_owned();
        let destination = "queue://orders".to_owned();
        ProviderError::MemoryFull {
            message_id,
            destination,
            waited,
            limit: 1_000,
            holders,
        }
        .to_string()
    }

    #[test]
    fn memory_full_error_lists_the_destinations_that_use_the_most_memory() {
        let holder = |destination: &str, bytes| MemoryHolder {
            destination: destination.to_owned(),
            bytes,
        };
        let holders = vec![
            holder("queue://DLQ.orders", 800),
            holder("queue://orders", 150),
        ];
        assert_eq!(
            full(Duration::from_secs(5), holders),
            "cannot send ID:p:1 to queue://orders: broker memory limit reached (1000 bytes, waited \
             5s); largest destinations: queue://DLQ.orders (800 bytes), queue://orders (150 bytes)"
        );
    }

    #[test]
    fn store_full_error_includes_the_reason() {
        let full = |waited| {
            let message_id = "ID:p:1".to_owned();
            let destination = "queue://orders".to_owned();
            let reason = "40 of 40 segments are in use".to_owned();
            ProviderError::StoreFull {
                message_id,
                destination,
                waited,
                reason,
            }
            .to_string()
        };
        assert_eq!(
            full(Duration::from_secs(2)),
            "cannot send ID:p:1 to queue://orders: store is full (waited 2s): 40 of 40 segments are \
             in use"
        );
        assert_eq!(
            full(Duration::ZERO),
            "cannot send ID:p:1 to queue://orders: store is full: 40 of 40 segments are in use"
        );
    }

    #[test]
    fn memory_limit_error_mentions_the_send_timeout_even_if_it_is_zero() {
        assert_eq!(
            full(Duration::ZERO, Vec::new()),
            "cannot send ID:p:1 to queue://orders: broker memory limit reached (1000 bytes, send \
             timeout 0)"
        );
    }
}
