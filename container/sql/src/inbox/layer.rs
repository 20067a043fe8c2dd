//! The middleware around a handler's transaction. It finds the name of the listener's keys, and
//! cancels a handler whose transaction can never commit. Such a handler may be waiting for a
//! statement on a dead connection.

use std::error::Error as StdError;
use std::time::Instant;

use async_trait::async_trait;
use corriere_container::beans::BeanArgument;
use corriere_container::internal::ListenerErrorInternals;
use corriere_container::listener::{Invocation, ListenerError, Outcome};
use corriere_container::middleware::{Middleware, Next};

use super::unit_of_work::{WAIT_FOR_DATABASE, is_idle_timeout};
use super::{InboxError, KeyOwner, outbox_of};

/// The middleware of a listener whose handler opens a transaction.
pub(crate) struct WatchTransaction {
    /// The argument that opens the transaction.
    pub(crate) argument: &'static BeanArgument,
    pub(crate) owner: Option<KeyOwner>,
}

#[async_trait]
impl Middleware for WatchTransaction {
    async fn handle(&self, invocation: &mut Invocation, next: Next<'_>) -> Outcome {
        // If the bean is missing, resolving the handler's argument reports the error.
        let Some(outbox) = outbox_of(self.argument, invocation.beans()) else {
            return next.run(invocation).await;
        };

        // The renewer detects dead connections. It is pinned here, because a listener can be
        // registered at any time.
        outbox.database().pin_renewer();

        if let Some(owner) = &self.owner
            && let Err(error) = owner.prepare(outbox.database(), invocation).await
        {
            let error = error.context("cannot find out under which name the inbox stores its keys");
            return Outcome::Failed(ListenerError::new(WAIT_FOR_DATABASE, error).into_outage());
        }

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
