//! What to do when the provider completes a command.

use std::sync::Arc;

use corriere_activemq::structures as wire;
use corriere_core::{Destination, SessionId, SubscriptionId, TransactionId};

use super::advisories::AdvisoryInterest;
use super::lost_sends::SendInfo;

/// The correlation id of a client command, and whether the client expects a response.
#[derive(Clone, Copy, Debug)]
pub(super) struct Responder {
    pub(super) command_id: i32,
    pub(super) is_required: bool,
}

/// The action to run when the provider completes a command.
#[derive(Debug)]
pub(super) enum PendingAction {
    /// Sends the command's result to the client.
    Respond(Responder),
    /// Responds to a `SessionInfo` command. If the provider failed to open the session, also
    /// removes it.
    SessionOpened {
        number: i64,
        session: SessionId,
        responder: Responder,
    },
    /// Responds to the start of a local transaction. If the provider refused the transaction, also
    /// removes it.
    TransactionBegun {
        transaction: TransactionId,
        responder: Responder,
    },
    /// Responds to a `ProducerInfo` command. If the provider failed to open the producer, also
    /// removes the producer from the connection.
    ProducerOpened {
        key: (i64, i64),
        responder: Responder,
    },
    /// Responds to a `ConsumerInfo` command, then starts dispatching to the new consumer.
    ConsumerOpened {
        subscription: SubscriptionId,
        consumer: wire::ConsumerId,
        destination: Destination,
        subscription_name: Option<Arc<str>>,
        responder: Responder,
    },
    /// Sends the list of durable subscriptions, followed by the response.
    SubscriptionsListed(Responder),
    /// Responds with the topics that a durable subscription has had.
    TopicsListed(Responder),
    /// Notifies a new advisory consumer of the temporary destinations that already exist.
    WatchStarted {
        consumer: wire::ConsumerId,
        interest: AdvisoryInterest,
        responder: Responder,
    },
    /// Reports the result of a send to the client. Also sends a `ProducerAck` if the producer uses
    /// a flow control window.
    Sent {
        responder: Responder,
        producer_ack: Option<Box<wire::ProducerAck>>,
        send_info: SendInfo,
    },
    /// Completes a Corriere client's transacted send that must not block. The client expects no
    /// response.
    SentWithoutBlocking(Option<Destination>),
    /// Responds to a commit or rollback. A successful commit makes the transaction's acks final.
    /// Otherwise, the deliveries become unacknowledged again.
    TransactionEnded {
        transaction: TransactionId,
        is_commit: bool,
        responder: Responder,
    },
    /// Responds to an XA request. `joined` is set if the request is a `Begin` that added the branch
    /// to this connection. The branch is removed again if the request fails.
    Xa {
        joined: Option<TransactionId>,
        responder: Responder,
    },
    /// Continues the XA commit of a client that does not say whether the branch is prepared.
    SecondPhaseTried {
        transaction: TransactionId,
        responder: Responder,
    },
    /// Runs when the provider has dispatched all available messages in response to a drain request.
    /// If the client is still waiting, sends an empty `MessageDispatch` to signal that there are no
    /// more messages.
    Drained { subscription: SubscriptionId },
    /// Responds to the client's close request, then drops the provider connection.
    Closed(Responder),
}

impl PendingAction {
    /// Returns whether this command must complete before the connection closes. This is true for
    /// local commits and non-transacted sends, because closing early would lose their messages.
    pub(super) fn delays_close(&self) -> bool {
        match self {
            Self::Sent { send_info, .. } => send_info.transaction.is_none(),
            Self::TransactionEnded { is_commit, .. } => *is_commit,
            _ => false,
        }
    }
}
