//! Queue browsers.

use std::sync::Arc;

use super::Session;
use crate::client::buffer::{Buffer, CloseReason};
use crate::client::confirm_close;
use crate::error::JmsError;
use crate::id::SubscriptionId;
use crate::internal::MessageInternals;
use crate::message::Message;
use crate::provider::{Command, Dispatch};

/// Iterates over the messages in a queue, in delivery order, without consuming them.
///
/// The browser sees the messages that were in the queue when the browser was created, including
/// in-flight and delayed messages. It skips any message that has since been removed.
///
/// A browser prefetches a bounded number of messages. It works even if the connection has not been
/// started. The browser keeps its session alive and closes when dropped.
#[derive(Debug)]
pub struct QueueBrowser {
    session: Session,
    subscription: SubscriptionId,
    buffer: Arc<Buffer>,
    credit: u32,
    /// Number of messages received since the browser last granted credit to the provider.
    used_credit: u32,
}

impl QueueBrowser {
    pub(super) fn new(
        session: Session,
        subscription: SubscriptionId,
        buffer: Arc<Buffer>,
        credit: u32,
    ) -> Self {
        Self {
            session,
            subscription,
            buffer,
            credit,
            used_credit: 0,
        }
    }

    /// Returns the next message. Returns `None` at the end of the queue, or if the browser is
    /// closed during the call. Cancel safe.
    ///
    /// # Errors
    /// Returns [`JmsError::IllegalState`] if the browser is already closed, or
    /// [`JmsError::Provider`] if the connection is lost.
    pub async fn next(&mut self) -> Result<Option<Message>, JmsError> {
        const OPERATION: &str = "browse";
        self.session.inner().check_open(OPERATION)?;
        if let Some(CloseReason::Closed) = self.buffer.close_reason() {
            return Err(JmsError::closed(OPERATION, "browser"));
        }

        let buffer = Arc::clone(&self.buffer);
        loop {
            let changed = buffer.changed().notified();
            tokio::pin!(changed);
            // Register for notification before checking the buffer, to avoid a lost wakeup.
            changed.as_mut().enable();

            // Read the flag before popping, or a final message that arrives in between would be
            // missed.
            let is_complete = buffer.is_complete();
            match buffer.pop(|_| true) {
                Ok(Some(dispatch)) => {
                    if let Some(message) = self.deliver(dispatch) {
                        return Ok(Some(message));
                    }
                    continue;
                }
                Ok(None) if is_complete => return Ok(None),
                Ok(None) => {}
                Err(CloseReason::Closed) => return Ok(None),
                Err(CloseReason::Failed(error)) => return Err(error.into()),
            }

            changed.await;
        }
    }

    /// Closes the browser. Does nothing if it is already closed.
    ///
    /// # Errors
    /// Fails if the broker does not confirm the close.
    pub async fn close(&self) -> Result<(), JmsError> {
        match self.session.inner().close_subscription(self.subscription) {
            Some(receipt) => confirm_close(receipt).await,
            None => Ok(()),
        }
    }

    /// Extracts the message from `dispatch`, or returns `None` if the message has expired.
    ///
    /// Also replenishes the provider's credit once half of the prefetch window has been consumed.
    fn deliver(&mut self, dispatch: Dispatch) -> Option<Message> {
        let connection = self.session.inner().connection();
        self.used_credit += 1;
        if self.used_credit >= self.credit.div_ceil(2) {
            let credit = std::mem::take(&mut self.used_credit);
            drop(connection.submit(Command::GrantCredit {
                subscription: self.subscription,
                credit,
            }));
        }

        let Dispatch {
            message,
            delivery_count,
            ..
        } = dispatch;
        if message.headers().is_expired(connection.clock().now()) {
            return None;
        }
        Some(Arc::unwrap_or_clone(message).received(delivery_count))
    }
}

impl Drop for QueueBrowser {
    fn drop(&mut self) {
        // `drop` cannot await the confirmation.
        drop(self.session.inner().close_subscription(self.subscription));
    }
}
