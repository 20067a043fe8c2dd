//! Cancels a handler whose transaction can never commit. Such a handler may be waiting for a
//! statement on a dead connection.

use std::error::Error as StdError;
use std::time::Instant;

use async_trait::async_trait;
use corriere_container::beans::BeanArgument;
use corriere_container::internal::{BeansInternals, ListenerErrorInternals};
use corriere_container::listener::{Invocation, ListenerError, Outcome};
use corriere_container::middleware::{Middleware, Next};

use super::InboxError;
use super::unit_of_work::is_idle_timeout;
use crate::outbox::Outbox;

/// The middleware of a listener whose handler opens a transaction. The field is the argument that
/// opens it.
pub(crate) struct WatchTransaction(pub(crate) &'static BeanArgument);

#[async_trait]
impl Middleware for WatchTransaction {
    async fn handle(&self, invocation: &mut Invocation, next: Next<'_>) -> Outcome {
        let beans = invocation.beans();
        let outbox = match self.0.bean {
            Some(name) => beans.named::<Outbox>(name),
            None => beans.for_argument::<Outbox>(self.0.name),
        };
        // If the bean is missing, resolving the handler's argument reports the error.
        let Ok(outbox) = outbox else {
            return next.run(invocation).await;
        };

        // The renewer detects dead connections. It is pinned here, because a listener can be
        // registered at any time.
        outbox.database().pin_renewer();

        match outbox
            .database()
            .failover()
            .unless_lost(Instant::now(), next.run(invocation))
            .await
        {
            Ok(Outcome::Failed(error)) if has_idled_too_long(&error) => Outcome::Failed(
                ListenerError::new(error.disposition(), InboxError::IdleTimeout),
            ),
            Ok(outcome) => outcome,
            Err(error) => Outcome::Failed(ListenerError::redeliver(error).into_interruption()),
        }
    }

    fn excludes_others(&self) -> bool {
        true
    }
}

fn has_idled_too_long(error: &ListenerError) -> bool {
    let causes = std::iter::successors(Some(error.source() as &dyn StdError), |error| {
        (*error).source()
    });
    causes
        .filter_map(|cause| cause.downcast_ref())
        .any(is_idle_timeout)
}
