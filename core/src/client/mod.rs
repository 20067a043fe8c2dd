//! The JMS-style client API (Jakarta Messaging 3.1, chapters 6 to 8).
//!
//! A [`ConnectionFactory`] creates [`Connection`]s, a connection creates [`Session`]s, and a session creates
//! [`Producer`]s and [`Consumer`]s. Producers, consumers and deliveries keep their session alive, and
//! sessions keep their connection alive. There are no strong references in the other direction.

mod browser;
mod buffer;
mod connection;
mod consumer;
mod delivery;
mod exception_listener;
mod factory;
mod handler;
mod listener;
mod names;
mod producer;
mod producer_window;
mod receiver;
mod session;
mod slow_consumer;
mod temporary;
mod url;

pub use browser::QueueBrowser;
pub use connection::Connection;
pub use consumer::{Consumer, Messages};
pub use delivery::{Delivery, Release};
pub use factory::ConnectionFactory;
pub use handler::{with_session, with_session_sync};
pub use listener::ListenerFailure;
pub use names::validate_name;
pub use producer::{Producer, SendOptions, set_send_headers};
pub use session::{
    AcknowledgeMode, ConsumerOptions, Input, Pipeline, Rejection, SendCapture, Session, Step, XaSession,
};
pub use slow_consumer::SlowConsumer;
pub use temporary::TemporaryDestination;

use crate::error::Error;
use crate::provider::{ProviderError, Receipt};

/// Waits for the broker's response to a close command. Also succeeds if the parent session or connection was
/// already closed.
async fn confirm_close(receipt: Receipt) -> Result<(), Error> {
    match receipt.await {
        Ok(_) | Err(ProviderError::NotFound { .. }) => Ok(()),
        Err(error) if error.ends_connection() => Ok(()),
        Err(error) => Err(error.into()),
    }
}
