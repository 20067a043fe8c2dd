//! Middleware for outgoing messages.

mod chain;
mod propagate_headers;

use std::error::Error as StdError;

use corriere_core::{Destination, Message};
use tracing::Span;

pub use self::chain::{SendChain, SendLayer, SendObserver};
pub use self::propagate_headers::PropagateHeaders;
pub use crate::handler_call::{
    Certainty, Inputs, Outputs, SendsGuard, SentMessage, SentMessages, with_current_input,
};

/// The reason why a [`SendMiddleware`] rejects a message. Any error or string converts into it.
pub type SendRejection = Box<dyn StdError + Send + Sync>;

/// Code that can change or reject each message that an application's templates, listeners and sagas
/// send.
///
/// ```
/// use corriere::middleware::{Outgoing, SendMiddleware, SendRejection};
/// use corriere::prelude::*;
///
/// struct Origin;
///
/// impl SendMiddleware for Origin {
///     fn on_send(&self, outgoing: &mut Outgoing<'_>) -> Result<(), SendRejection> {
///         outgoing.message_mut().set_property("origin", "billing")?;
///         Ok(())
///     }
/// }
///
/// #[corriere::main]
/// async fn main() -> Result<(), Error> {
///     let app = Application::without_config()
///         .send_middleware(Origin)
///         .start()
///         .await?;
///     app.template()?.convert_and_send_to("invoices", &7).await?;
///     Ok(())
/// }
/// ```
pub trait SendMiddleware: Send + Sync + 'static {
    /// Inspects or changes an outgoing message.
    ///
    /// This method is called once per message, before the message reaches the broker or the outbox.
    /// It runs in the sender's task, and must not block.
    ///
    /// # Errors
    /// An error or a panic fails the send with a [`SendMiddlewareError`], and later middleware does
    /// not run.
    fn on_send(&self, outgoing: &mut Outgoing<'_>) -> Result<(), SendRejection>;
}

/// A message that is about to be sent.
#[derive(Debug)]
pub struct Outgoing<'a> {
    destination: &'a Destination,
    message: &'a mut Message,
    inputs: &'a [Message],
    span: Span,
}

impl<'a> Outgoing<'a> {
    /// Returns the destination, with any configured name resolved.
    #[must_use]
    pub fn destination(&self) -> &'a Destination {
        self.destination
    }

    /// Returns the converted message. The message id and the other headers that the send assigns
    /// are not set yet.
    #[must_use]
    pub fn message(&self) -> &Message {
        self.message
    }

    /// Returns a mutable reference to the message. The message is writable even if it is a copy of
    /// a received message.
    ///
    /// After the middleware has run, the send overwrites the message's destination, id, timestamp,
    /// priority, delivery mode and expiration.
    pub fn message_mut(&mut self) -> &mut Message {
        self.message
    }

    /// Returns the incoming message that the sending handler is processing.
    ///
    /// Returns `None` if the sender is not a handler, or if the handler is processing a batch of
    /// several messages.
    #[must_use]
    pub fn input(&self) -> Option<&'a Message> {
        match self.inputs {
            [only] => Some(only),
            _ => None,
        }
    }

    /// Returns all messages that the sending handler is processing. Only a batch listener has more
    /// than one.
    #[must_use]
    pub fn inputs(&self) -> &'a [Message] {
        self.inputs
    }
}

/// The error of a send that a [`SendMiddleware`] has rejected. The message was not sent.
#[derive(Debug, thiserror::Error)]
#[error("send middleware `{middleware}` rejected the message to {destination}")]
#[non_exhaustive]
pub struct SendMiddlewareError {
    /// The name of the middleware's type.
    pub middleware: &'static str,
    /// The destination of the message.
    pub destination: Destination,
    /// The middleware's error, or the text of its panic.
    pub source: SendRejection,
}
