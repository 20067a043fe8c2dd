//! Converts a handler's return value into an `Outcome`, which determines what happens to the
//! message.

use corriere_templates::MessageConverter;

use super::{IntoListenerError, IntoReply, ListenerError, OutgoingReply, returned};

/// The result of a handler invocation.
#[derive(Debug)]
#[non_exhaustive]
pub enum Outcome {
    /// The handler succeeded.
    Handled {
        /// The reply to send, if any.
        reply: Option<Box<OutgoingReply>>,
    },
    /// The handler failed, or one of its arguments could not be extracted from the delivery.
    Failed(ListenerError),
}

impl Outcome {
    /// The outcome of a handler that succeeded and returned no reply.
    pub const DONE: Self = Self::Handled { reply: None };
}

impl From<Result<Option<Box<OutgoingReply>>, ListenerError>> for Outcome {
    fn from(result: Result<Option<Box<OutgoingReply>>, ListenerError>) -> Self {
        match result {
            Ok(reply) => Self::Handled { reply },
            Err(error) => Self::Failed(error),
        }
    }
}

/// Implemented for the types that a `#[jms_listener]` function may return: `()`, a reply value, or
/// a `Result` that wraps either.
#[diagnostic::on_unimplemented(
    message = "`{Self}` is not a valid return type for a `#[jms_listener]` function",
    label = "expected `()`, a reply, or a `Result` of either",
    note = "a reply is any type with `#[derive(serde::Serialize)]`, an `Option` of it, or `Reply<T>`"
)]
pub trait IntoOutcome<Kind> {
    /// The reply type: `T` if the handler returns `Result<T, E>`, and otherwise the return type
    /// itself.
    type Reply;

    /// Converts the return value into an outcome, encoding any reply with `converter`.
    fn into_outcome(self, converter: &dyn MessageConverter) -> Outcome;
}

impl<T: IntoReply<Kind>, Kind> IntoOutcome<returned::Plain<Kind>> for T {
    type Reply = T;

    fn into_outcome(self, converter: &dyn MessageConverter) -> Outcome {
        let reply = self.into_reply(converter);
        reply.map_err(ListenerError::into_reply_error).into()
    }
}

impl<T: IntoReply<Kind>, E: IntoListenerError<IS_SEND>, Kind, const IS_SEND: bool>
    IntoOutcome<returned::Fallible<(Kind, returned::Error<IS_SEND>)>> for Result<T, E>
{
    type Reply = T;

    fn into_outcome(self, converter: &dyn MessageConverter) -> Outcome {
        match self {
            Ok(value) => IntoOutcome::<returned::Plain<Kind>>::into_outcome(value, converter),
            Err(error) => Outcome::Failed(error.into_listener_error()),
        }
    }
}
