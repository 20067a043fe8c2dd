//! The interface through which a database transaction or a saga takes part in the outcome of a
//! delivery.

use std::any::Any;
use std::fmt::Debug;

use async_trait::async_trait;
use corriere_core::Message;
use corriere_core::internal::DeliveryInternals;
use corriere_core::provider::CauseKind;
use easy_ext::ext;

use super::Invocation;
use crate::listener::ListenerError;
use crate::settlement::{Custody, Disposition};

/// Work outside the broker, such as a database transaction, that succeeds or fails together with
/// one handler call.
///
/// A handler argument or middleware adds a participant with [`Invocation::join`]. The container
/// then settles (acknowledges or releases) the message separately from other messages:
///
/// ```text
/// handler and middleware ── Ok ──→ reply ──→ commit ── Ok ──→ acknowledge
///        │ Err                                 │ Err
///        └──→ roll_back ──→ error handler ←────┘
///                                 └──→ take_over ──→ release, as the custody says
/// ```
///
/// The participant commits before the broker does. If the process crashes between the two commits,
/// the broker redelivers a message whose work is already done. The participant must recognize such
/// a duplicate.
///
/// A handler can be aborted, so dropping a participant must roll back its work.
#[async_trait]
pub trait Participant: Any + Debug + Send + Sync {
    /// Discards any uncommitted work.
    ///
    /// This method is called as soon as the handler fails, so that middleware cannot turn the
    /// handler's failure into a commit. It is also called before middleware runs the handler again.
    fn roll_back(&mut self) {}

    /// Makes the work durable. When this method is called, the worker's earlier messages already
    /// have an outcome.
    ///
    /// # Errors
    /// An error or a panic in this method is treated as if it had occurred in the handler.
    async fn commit(&mut self, _invocation: &Invocation) -> Result<(), ListenerError> {
        Ok(())
    }

    /// Offers a failed message to the participant, which may store it for another attempt.
    ///
    /// This method is not called for a batch, or if a shutdown has interrupted the handler. If this
    /// method panics, the broker keeps the message.
    async fn take_over(
        &mut self,
        _invocation: &Invocation,
        _failure: FailedDelivery<'_>,
    ) -> Custody {
        Custody::Broker
    }
}

/// A failure, after the error handler has seen it.
#[derive(Clone, Copy, Debug)]
pub struct FailedDelivery<'a> {
    /// What caused the failure, such as the application or an unavailable resource.
    pub kind: CauseKind,
    /// What happens to the message if the participant leaves it with the broker.
    pub disposition: Disposition,
    /// The error with its causes.
    pub text: &'a str,
}

/// The reason why a message is acknowledged although the application's handler has not handled it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Bypass {
    /// The listener has already processed the message.
    Duplicate,
    /// A participant keeps the message, and will deliver it later.
    Stored,
    /// The message is dropped.
    Ignored,
}

impl Invocation {
    pub(crate) fn has_participant(&self) -> bool {
        !self.participants.is_empty()
    }

    #[inline]
    pub(crate) fn roll_back_participants(&mut self) {
        for participant in &mut self.participants {
            participant.roll_back();
        }
    }

    /// Commits the participants in order, until one fails.
    pub(crate) async fn commit_participants(&mut self) -> Result<(), ListenerError> {
        let mut participants = std::mem::take(&mut self.participants);
        let mut result = Ok(());
        for participant in &mut participants {
            result = participant.commit(self).await;
            if result.is_err() {
                break;
            }
        }
        self.participants = participants;
        result
    }

    /// Offers the failed message to each participant, until one decides what happens to it.
    pub(crate) async fn offer_failure(&mut self, failure: FailedDelivery<'_>) -> Custody {
        for mut participant in std::mem::take(&mut self.participants) {
            let custody = participant.take_over(self, failure).await;
            if custody != Custody::Broker {
                return custody;
            }
        }
        Custody::Broker
    }
}

/// The methods of [`Invocation`] that only Corriere's own crates call.
#[ext(InvocationParticipantInternals)]
pub impl Invocation {
    /// Adds a participant to this call, replacing any existing participant of the same type.
    fn join<P: Participant>(&mut self, participant: P) {
        self.participants
            .retain(|other| !(&**other as &dyn Any).is::<P>());
        self.participants.push(Box::new(participant));
    }

    /// Records why this call succeeds without the application's handler.
    fn set_bypass(&mut self, bypass: Bypass) {
        self.bypass = Some(bypass);
    }

    /// Records the number of this attempt according to a participant's own count. The first attempt
    /// is number 1.
    fn set_attempt(&mut self, attempt: u32) {
        self.attempt = Some(attempt);
    }

    /// Shows `message` to the middleware and the handler, in place of the only delivered message.
    fn replace_message(&mut self, message: Message) {
        self.delivery = self.delivery.clone().with_message(message);
    }

    /// Returns the participant of type `P`, if one has joined.
    fn participant<P: Participant>(&mut self) -> Option<&mut P> {
        self.participants
            .iter_mut()
            .find_map(|participant| (&mut **participant as &mut dyn Any).downcast_mut())
    }
}
