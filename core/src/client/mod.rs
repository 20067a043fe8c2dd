//! The JMS-style client API (Jakarta Messaging 3.1, chapters 6 to 8).
//!
//! A [`ConnectionFactory`] creates [`Connection`]s, a connection creates [`Session`]s, and a
//! session creates [`Producer`]s and [`Consumer`]s. Producers, consumers and deliveries keep their
//! session alive, and sessions keep their connection alive. There are no strong references in the
//! other direction.

mod buffer;
pub(crate) mod connection;
mod delay_store;
mod exception_listener;
pub(crate) mod factory;
mod java_url;
mod names;
mod producer_window;
pub(crate) mod session;
mod slow_consumer;
mod temporary;
mod url;

pub use connection::Connection;
pub use delay_store::DelayStore;
pub use factory::{ConnectionFactory, has_bounded_extension};
pub use names::validate_name;
pub use session::{
    Access, BlockedTime, Committing, HandlerGuard, LossWatch, Output, OwnedSession, Rejected,
    Rejection, RunTransaction, SendCapture, Sending, SessionOwner,
};
pub use session::{
    AcknowledgeMode, CallId, CallToken, Consumer, ConsumerOptions, Delivery, HookAccess,
    ListenerFailure, Messages, Producer, QueueBrowser, Release, SendOptions, Session, SessionScope,
    XaSession, pipeline_acks, prepare_message_key, run_blocking_handler, run_handler, run_hook,
    set_send_headers, with_session,
};
pub use slow_consumer::SlowConsumer;
pub use temporary::TemporaryDestination;

use crate::error::JmsError;
use crate::provider::{ProviderError, Receipt};

/// Waits for the broker's response to a close command. Also succeeds if the parent session or
/// connection was already closed.
async fn confirm_close(receipt: Receipt) -> Result<(), JmsError> {
    match receipt.await {
        Ok(_) | Err(ProviderError::NotFound { .. }) => Ok(()),
        Err(error) if error.ends_connection() => Ok(()),
        Err(error) => Err(error.into()),
    }
}
