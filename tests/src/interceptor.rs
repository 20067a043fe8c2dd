//! A provider wrapper that intercepts calls from a client to the embedded broker.

use std::fmt::Debug;
use std::sync::Arc;

use async_trait::async_trait;
use corriere_core::Clock;
use corriere_core::provider::{
    Capabilities, Command, ConnectOptions, DeliverySink, Provider, ProviderConnection,
    ProviderError, Receipt, provider_for,
};

/// Intercepts the calls that a client makes on one provider connection. By default, each method
/// forwards the call to the broker unchanged.
pub trait Interceptor: Debug + Send + Sync {
    /// Returns the capabilities to advertise to the client.
    fn capabilities(&self, broker: &dyn ProviderConnection) -> Capabilities {
        broker.capabilities()
    }

    /// Returns whether the broker appears to answer.
    fn is_responsive(&self, broker: &dyn ProviderConnection) -> bool {
        broker.is_responsive()
    }

    /// Handles a command from the client.
    fn submit(&self, broker: &dyn ProviderConnection, command: Command) -> Receipt {
        broker.submit(command)
    }
}

/// Returns a provider that intercepts calls to the embedded broker named `name`. The `interceptor`
/// function creates one [`Interceptor`] per connection.
///
/// # Errors
/// Fails if no broker with this name is running.
pub fn intercepted_provider<B: Interceptor + 'static>(
    name: &str,
    interceptor: fn() -> B,
) -> Result<Arc<dyn Provider>, ProviderError> {
    Ok(Arc::new(InterceptedProvider {
        broker: provider_for("vm", name)?,
        interceptor,
    }))
}

#[derive(Debug)]
struct InterceptedProvider<B> {
    broker: Arc<dyn Provider>,
    interceptor: fn() -> B,
}

#[async_trait]
impl<B: Interceptor + 'static> Provider for InterceptedProvider<B> {
    fn clock(&self) -> Clock {
        self.broker.clock()
    }

    async fn connect(
        &self,
        options: ConnectOptions,
        sink: Arc<dyn DeliverySink>,
    ) -> Result<Arc<dyn ProviderConnection>, ProviderError> {
        let interceptor = (self.interceptor)();
        let broker = self.broker.connect(options, sink).await?;
        Ok(Arc::new(InterceptedConnection {
            broker,
            interceptor,
        }))
    }
}

#[derive(Debug)]
struct InterceptedConnection<B> {
    broker: Arc<dyn ProviderConnection>,
    interceptor: B,
}

impl<B: Interceptor> ProviderConnection for InterceptedConnection<B> {
    fn capabilities(&self) -> Capabilities {
        self.interceptor.capabilities(&*self.broker)
    }

    fn is_responsive(&self) -> bool {
        self.interceptor.is_responsive(&*self.broker)
    }

    fn submit(&self, command: Command) -> Receipt {
        self.interceptor.submit(&*self.broker, command)
    }
}
