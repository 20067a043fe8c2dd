//! Reads retained messages for an export.

use std::sync::Arc;
use std::time::Duration;

use corriere_broker_store::StoreError;
use corriere_core::internal::MessageInternals;
use corriere_core::{Destination, Message};
use tokio::sync::oneshot;

use crate::runtime::BrokerRuntime;

const MAX_RETRIES: u32 = 250;
const RETRY_DELAY: Duration = Duration::from_millis(20);

/// Returns the message that `topic` retains. One that is paged out is read from the store, and is
/// not cached.
pub(crate) async fn load(
    runtime: &BrokerRuntime,
    topic: &Destination,
) -> Result<Option<Arc<Message>>, StoreError> {
    let mut retries = 0;
    loop {
        let stored = match runtime.query(|machine| machine.find_retained(topic)) {
            None => return Ok(None),
            Some((_, Some(message))) => return Ok(Some(message.unreceived())),
            Some((stored, None)) => stored,
        };
        let (sender, receiver) = oneshot::channel();
        runtime.load(
            vec![stored],
            Box::new(move |messages| drop(sender.send(messages))),
        );
        let (_, outcome) = receiver
            .await
            .unwrap_or_default()
            .pop()
            .ok_or(StoreError::Closed)?;
        match outcome {
            // The store has replaced the message, and the broker is about to learn that.
            Err(StoreError::NotFound { .. }) if retries < MAX_RETRIES => retries += 1,
            outcome => return outcome.map(Some),
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }
}
