//! Looks up schemas before the conversion, which cannot wait.

use async_trait::async_trait;
use corriere_templates::ConversionError;

use super::layer::{Middleware, Next};
use crate::internal::ListenerErrorInternals;
use crate::listener::{Invocation, ListenerError, Outcome};

/// The outermost layer of a listener whose converter has its schemas on a server.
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
    let Some(schemas) = invocation.converter().schemas() else { return Ok(()) };
    // If only its reply had to wait, the handler would repeat its work.
    schemas.check_writable()?;
    for delivery in invocation.deliveries() {
        schemas.fetch(delivery.message()).await?;
    }
    Ok(())
}
