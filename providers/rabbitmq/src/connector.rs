//! Opens AMQP connections, and reports their failures to the provider connection.

use std::collections::BTreeSet;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Weak};

use corriere_core::provider::ProviderError;
use corriere_provider_kit::Context;
use futures_util::StreamExt;
use lapin::Connection;
use parking_lot::Mutex;

use crate::endpoint::Endpoint;
use crate::error;

/// The URL and the description of each problem of a connection in this process. The connection owns
/// the description. A health check cannot ask for itself, because RabbitMQ reports a resource alarm
/// only to the connections that publish.
static ALARMS: Mutex<Vec<(String, Weak<String>)>> = Mutex::new(Vec::new());

/// Describes the problems of this process's connections to `endpoint`.
pub(crate) fn alarm(endpoint: &Endpoint) -> Option<String> {
    let alarms = ALARMS.lock();
    let raised = alarms
        .iter()
        .filter(|(url, _)| *url == endpoint.url)
        .filter_map(|(_, it)| it.upgrade());
    let descriptions = BTreeSet::from_iter(raised.map(Arc::unwrap_or_clone));
    (!descriptions.is_empty()).then(|| Vec::from_iter(descriptions).join("; "))
}

/// Degrades the health of the connection factories for `url` until the result is dropped.
pub(crate) fn raise_alarm(url: &str, description: String) -> Arc<String> {
    let alarm = Arc::new(description);
    let mut alarms = ALARMS.lock();
    alarms.retain(|(_, other)| other.strong_count() > 0);
    alarms.push((url.to_owned(), Arc::downgrade(&alarm)));
    alarm
}

pub(crate) struct Connector {
    pub(crate) endpoint: Endpoint,
    pub(crate) context: Arc<Context>,
    /// The exchanges that would lose a message, because RabbitMQ has refused a configured binding.
    pub(crate) unbound_exchanges: Mutex<BTreeSet<String>>,
    /// Whether a task repeats the configured declarations, because RabbitMQ has refused one.
    pub(crate) is_redeclaring: AtomicBool,
}

impl Connector {
    /// Opens an AMQP connection. If it later fails, the whole provider connection fails. `role`
    /// becomes part of the connection name that RabbitMQ displays.
    pub(crate) async fn connect(&self, role: &str) -> Result<Connection, ProviderError> {
        let connection = self.endpoint.open(self.context.options(), role).await?;
        let context = Arc::clone(&self.context);
        let mut events = connection.events_listener().boxed();
        let url = self.endpoint.url.clone();
        self.context.spawn(async move {
            let mut alarm = None;
            while let Some(event) = events.next().await {
                match event {
                    // A soft error closes only one channel, and the user of that channel handles
                    // it.
                    lapin::Event::Error(error)
                        if !error.is_amqp_soft_error() && !context.is_closing() =>
                    {
                        context.fail(&error.to_string());
                    }
                    lapin::Event::ConnectionBlocked(reason) => {
                        tracing::warn!(reason, "RabbitMQ is blocking sends");
                        let description = format!(
                            "RabbitMQ is blocking sends because of a resource alarm: {reason}"
                        );
                        alarm.replace(raise_alarm(&url, description));
                    }
                    lapin::Event::ConnectionUnblocked => alarm = None,
                    _ => {}
                }
            }
        });
        Ok(connection)
    }

    /// Converts `error` to a `ProviderError`. Also closes the connection, unless RabbitMQ only
    /// rejected a single request.
    pub(crate) fn report(&self, error: &lapin::Error) -> ProviderError {
        let converted = error::convert(error);
        if converted.ends_connection() {
            self.context.fail(&error.to_string());
        }
        converted
    }
}
