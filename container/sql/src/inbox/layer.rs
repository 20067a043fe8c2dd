//! Cancels a handler whose transaction can never commit. It may be waiting for a statement on a dead connection.

use std::time::Instant;

use async_trait::async_trait;
use corriere_container::beans::BeanArgument;
use corriere_container::listener::{Invocation, ListenerError, Outcome};
use corriere_container::middleware::{Middleware, Next};

use crate::outbox::Outbox;

/// The layer of a listener with this argument, which opens a transaction.
pub(crate) struct WatchTransaction(pub(crate) &'static BeanArgument);

#[async_trait]
impl Middleware for WatchTransaction {
    async fn handle(&self, invocation: &mut Invocation, next: Next<'_>) -> Outcome {
        let beans = invocation.beans();
        let outbox = match self.0.bean {
            Some(name) => beans.named::<Outbox>(name),
            None => beans.for_argument::<Outbox>(self.0.name),
        };
        // The argument reports a missing bean.
        let Ok(outbox) = outbox else { return next.run(invocation).await };
        let outcome = outbox.failover().unless_lost(Instant::now(), next.run(invocation)).await;
        outcome.unwrap_or_else(|error| Outcome::Failed(ListenerError::redeliver(error).into_interruption()))
    }

    fn excludes_others(&self) -> bool {
        true
    }
}
