//! Receipts, through which a client awaits the result of a submitted command.

use std::future::Future;
use std::pin::Pin;
use std::task::{Context, Poll};

use tokio::sync::oneshot;

use super::{ListedSubscription, MailboxContents, ProviderError};
use crate::destination::Destination;
use crate::id::Xid;

/// The result of a successful command.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Confirmation {
    /// The [`Command`](super::Command) has taken effect.
    Done,
    /// The broker's vote in the prepare phase of an XA transaction.
    Prepared {
        /// Whether the XA branch still needs a commit. A read-only branch does not, because it
        /// completes when it is prepared.
        must_commit: bool,
    },
    /// The ids of the prepared or heuristically completed XA branches, in response to
    /// `Command::Recover`.
    Recovered(Vec<Xid>),
    /// The temporary destination that was created, with the name assigned by the provider.
    Created(Destination),
    /// The complete result of `Command::ListSubscriptions`.
    Subscriptions(Vec<ListedSubscription>),
    /// The result of `Command::Count`.
    Count(u64),
    /// The result of `Command::ListTopics`: the former topics, oldest first, and then the current
    /// topic.
    Topics(Vec<Destination>),
    /// The contents of the existing mailbox that `MailboxCommand::Open` has opened.
    Resumed(Box<MailboxContents>),
}

/// A future that resolves to the result of a command. Dropping it does not cancel the command.
#[derive(Debug)]
#[must_use = "await the receipt to check the result, or `drop` it explicitly"]
pub struct Receipt(State);

#[derive(Debug)]
enum State {
    Done,
    /// Any other immediate result. It is boxed because it is rare and large, and every send moves
    /// its receipt several times.
    Ready(Option<Box<Result<Confirmation, ProviderError>>>),
    Pending(oneshot::Receiver<Result<Confirmation, ProviderError>>),
}

/// The sending half of a [`Receipt`].
///
/// If the confirmer is dropped without sending a result, the receipt fails with
/// [`ProviderError::ConnectionLost`].
#[derive(Debug)]
pub struct Confirmer(oneshot::Sender<Result<Confirmation, ProviderError>>);

impl Receipt {
    /// Creates a receipt that is already complete.
    #[inline]
    pub fn ready(outcome: Result<Confirmation, ProviderError>) -> Self {
        match outcome {
            Ok(Confirmation::Done) => Self(State::Done),
            outcome => Self(State::Ready(Some(Box::new(outcome)))),
        }
    }

    /// Creates a pending receipt and the confirmer that completes it.
    pub fn pending() -> (Confirmer, Self) {
        let (sender, receiver) = oneshot::channel();
        (Confirmer(sender), Self(State::Pending(receiver)))
    }
}

impl Confirmer {
    /// Completes the receipt with `outcome`.
    pub fn confirm(self, outcome: Result<Confirmation, ProviderError>) {
        // The caller may have dropped the receipt.
        let _ = self.0.send(outcome);
    }

    /// Returns whether the caller still has the receipt.
    #[must_use]
    pub fn is_awaited(&self) -> bool {
        !self.0.is_closed()
    }
}

impl Future for Receipt {
    type Output = Result<Confirmation, ProviderError>;

    #[inline]
    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        match &mut self.0 {
            State::Done => Poll::Ready(Ok(Confirmation::Done)),
            State::Ready(outcome) => Poll::Ready(
                outcome
                    .take()
                    .map_or(Err(ProviderError::ConnectionLost), |outcome| *outcome),
            ),
            State::Pending(receiver) => Pin::new(receiver)
                .poll(cx)
                .map(|outcome| outcome.unwrap_or(Err(ProviderError::ConnectionLost))),
        }
    }
}
