//! Opens AMQP connections, and reports their failures to the provider connection.

use std::sync::{Arc, Weak};

use corriere_core::provider::ProviderError;
use corriere_provider_kit::Context;
use futures_util::StreamExt;
use lapin::Connection;
use parking_lot::Mutex;

use crate::endpoint::Endpoint;
use crate::error;

/// The URL of each blocked connection of this process, with the reason, which the connection owns. A health check cannot
/// ask for itself, because RabbitMQ tells only the connections that publish.
static ALARMS: Mutex<Vec<(String, Weak<String>)>> = Mutex::new(Vec::new());

/// Describes the resource alarm that blocks this process's sends to `endpoint`.
pub(crate) fn alarm(endpoint: &Endpoint) -> Option<String> {
    let reason =
        ALARMS.lock().iter().filter(|(url, _)| *url == endpoint.url).find_map(|(_, it)| it.upgrade())?;
    Some(format!("RabbitMQ is blocking sends because of a resource alarm: {reason}"))
}

pub(crate) struct Connector {
    pub(crate) endpoint: Endpoint,
    pub(crate) context: Arc<Context>,
}

impl Connector {
    /// Opens an AMQP connection. If it later fails, the whole provider connection fails. `role` becomes part
    /// of the connection name that RabbitMQ displays.
    pub(crate) async fn connect(&self, role: &str) -> Result<Connection, ProviderError> {
        let connection = self.endpoint.open(self.context.options(), role).await?;
        let context = Arc::clone(&self.context);
        let mut events = connection.events_listener().boxed();
        let url = self.endpoint.url.clone();
        self.context.spawn(async move {
            let mut alarm = None;
            while let Some(event) = events.next().await {
                match event {
                    // A soft error closes only one channel, and the user of that channel handles it.
                    lapin::Event::Error(error) if !error.is_amqp_soft_error() && !context.is_closing() => {
                        context.fail(&error.to_string());
                    }
                    lapin::Event::ConnectionBlocked(reason) => {
                        tracing::warn!(reason, "RabbitMQ is blocking sends");
                        let mut alarms = ALARMS.lock();
                        alarms.retain(|(_, reason)| reason.strong_count() > 0);
                        alarms.push((url.clone(), Arc::downgrade(alarm.insert(Arc::new(reason)))));
                    }
                    lapin::Event::ConnectionUnblocked => alarm = None,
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
