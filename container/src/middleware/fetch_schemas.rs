//! Fetches schemas before a message is converted, because conversion is synchronous and cannot wait
//! for them.

use async_trait::async_trait;
use corriere_templates::ConversionError;

use super::layer::{Middleware, Next};
use crate::internal::ListenerErrorInternals;
use crate::listener::{Invocation, ListenerError, Outcome};

/// Middleware that fetches schemas for a converter that keeps them on a server. It is the
/// listener's outermost layer.
pub(crate) struct FetchSchemas;

#[async_trait]
impl Middleware for FetchSchemas {
    async fn handle(&self, invocation: &mut Invocation, next: Next<'_>) -> Outcome {
        match fetch(invocation).await {
            Ok(()) => next.run(invocation).await,
            Err(error) => Outcome::Failed(ListenerError::of_conversion(error)),
        }
    }
}

async fn fetch(invocation: &Invocation) -> Result<(), ConversionError> {
    let Some(schemas) = invocation.converter().schemas() else {
        return Ok(());
    };
    // Check now that a reply can be encoded. If the reply had to wait for its schema after the
    // handler had run, the handler would repeat its work.
    schemas.check_writable()?;
    for delivery in invocation.deliveries() {
        schemas.fetch(delivery.message()).await?;
    }
    Ok(())
}
