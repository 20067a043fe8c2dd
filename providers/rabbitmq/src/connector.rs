//! Opens AMQP connections, and reports their failures to the provider connection.

use std::sync::Arc;

use corriere_core::provider::ProviderError;
use corriere_provider_kit::Context;
use futures_util::StreamExt;
use lapin::Connection;

use crate::endpoint::Endpoint;
use crate::error;

pub(crate) struct Connector {
    pub(crate) endpoint: Endpoint,
    pub(crate) context: Arc<Context>,
}

impl Connector {
    /// Opens an AMQP connection. If it later fails, the whole provider connection fails. `role` becomes part
    /// of the connection name that RabbitMQ displays.
    pub(crate) async fn connect(&self, role: &str) -> Result<Connection, ProviderError> {
        let connection = self.endpoint.open(self.context.options(), role).await?;
        let (context, mut events) = (Arc::clone(&self.context), connection.events_listener().boxed());
        self.context.spawn(async move {
            while let Some(event) = events.next().await {
                match event {
                    // A soft error closes only one channel, and the user of that channel handles it.
                    lapin::Event::Error(error) if !error.is_amqp_soft_error() && !context.is_closing() => {
                        context.fail(&error.to_string());
                    }
                    lapin::Event::ConnectionBlocked(reason) => {
                        tracing::warn!(reason, "RabbitMQ is blocking sends");
                    }
                    _ => {}
                }
            }
        });
        Ok(connection)
    }

    /// Converts `error` to a `ProviderError`. Also closes the connection, unless RabbitMQ only rejected a
    /// single request.
    pub(crate) fn report(&self, error: &lapin::Error) -> ProviderError {
        let converted = error::convert(error);
        if converted.ends_connection() {
            self.context.fail(&error.to_string());
        }
        converted
    }
}
