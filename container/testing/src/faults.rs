//! A provider that connects an application to the test broker and injects the faults that the test
//! asks for.

use std::sync::{Arc, Weak};

use async_trait::async_trait;
use corriere_broker::Broker;
use corriere_core::provider::{
    Capabilities, Command, ConnectOptions, DeliverySink, Dispatch, EmbeddedBacklogs, EmbeddedQueue,
    EmbeddedSchedule, Event, Provider, ProviderConnection, ProviderError, Receipt,
    SubscriptionKind,
};
use corriere_core::{Clock, Destination, Message, RedeliveryPolicy};
use parking_lot::Mutex;

use super::interceptor::Interceptor;
use super::run::TestRun;
use super::transport::Endpoint;

#[derive(Debug)]
pub(super) struct FaultProvider {
    broker: Broker,
    endpoint: Arc<Endpoint>,
    clock: Clock,
    run: Arc<TestRun>,
    /// The pending injected send failures. Each entry makes one send to that destination fail.
    failing_sends: Arc<Mutex<Vec<Destination>>>,
    connections: Mutex<Vec<Weak<FaultConnection>>>,
    interceptors: Mutex<Vec<Weak<Interceptor>>>,
}

impl FaultProvider {
    pub(super) fn new(
        broker: Broker,
        endpoint: Endpoint,
        clock: Clock,
        run: Arc<TestRun>,
    ) -> Arc<Self> {
        Arc::new(Self {
            broker,
            endpoint: Arc::new(endpoint),
            clock,
            run,
            failing_sends: Default::default(),
            connections: Default::default(),
            interceptors: Default::default(),
        })
    }

    pub(super) fn fail_next_send(&self, destination: Destination) {
        self.failing_sends.lock().push(destination);
    }

    /// Returns the open connections of a test with `faults`, except for those that an earlier call
    /// has returned.
    pub(super) fn take_interceptors(&self) -> Vec<Arc<Interceptor>> {
        std::mem::take(&mut *self.interceptors.lock())
            .iter()
            .filter_map(Weak::upgrade)
            .collect()
    }

    pub(super) fn drop_connections(&self) {
        let connections = std::mem::take(&mut *self.connections.lock());
        for connection in connections.iter().filter_map(Weak::upgrade) {
            let client = connection.sink.0.lock().take();
            // The broker treats a connection that is dropped without being closed as a client
            // crash.
            let broker = connection.broker.lock().take();
            drop(broker);
            if let Some(client) = client {
                client.notify(Event::ConnectionLost {
                    error: ProviderError::ConnectionLost,
                });
            }
        }
    }
}

#[async_trait]
impl Provider for FaultProvider {
    fn clock(&self) -> Clock {
        self.clock.clone()
    }

    fn check_send(&self, message: &Message) -> Result<(), ProviderError> {
        // If the broker has stopped, the check passes, because an outage says nothing about whether
        // the message is valid.
        self.endpoint
            .provider()
            .map_or(Ok(()), |broker| broker.check_send(message))
    }

    fn embedded_queue(
        &self,
        destination: &Destination,
        subscription: &SubscriptionKind,
        client_id: Option<&str>,
    ) -> Option<Arc<dyn EmbeddedQueue>> {
        self.broker
            .embedded_queue(destination, subscription, client_id)
    }

    fn embedded_schedule(&self, destination: &Destination) -> Option<Arc<dyn EmbeddedSchedule>> {
        self.broker.embedded_schedule(destination)
    }

    fn embedded_backlogs(&self) -> Option<EmbeddedBacklogs> {
        self.broker.embedded_backlogs()
    }

    fn dead_letter_queues(&self, source: &Destination) -> Vec<Destination> {
        self.endpoint
            .provider()
            .map_or_default(|broker| broker.dead_letter_queues(source))
    }

    fn redelivery_policy(&self, destination: &Destination) -> Option<RedeliveryPolicy> {
        self.endpoint
            .provider()
            .ok()?
            .redelivery_policy(destination)
    }

    async fn connect(
        &self,
        options: ConnectOptions,
        sink: Arc<dyn DeliverySink>,
    ) -> Result<Arc<dyn ProviderConnection>, ProviderError> {
        let sink = Arc::new(FaultSink(Mutex::new(Some(sink))));
        let provider = self.endpoint.provider()?;
        let broker: Arc<dyn ProviderConnection> = if self.run.is_recording {
            let run = Arc::clone(&self.run);
            let interceptor = Arc::new(
                Interceptor::connect(&*provider, options, Arc::clone(&sink) as _, run).await?,
            );
            self.interceptors.lock().push(Arc::downgrade(&interceptor));
            interceptor
        } else {
            provider.connect(options, Arc::clone(&sink) as _).await?
        };

        let connection = Arc::new(FaultConnection {
            capabilities: broker.capabilities(),
            broker: Mutex::new(Some(broker)),
            sink,
            failing_sends: Arc::clone(&self.failing_sends),
            _endpoint: Arc::clone(&self.endpoint),
        });

        self.connections.lock().push(Arc::downgrade(&connection));
        Ok(connection)
    }
}

#[derive(Debug)]
struct FaultConnection {
    capabilities: Capabilities,
    /// The connection to the broker, or `None` after the test has dropped it.
    broker: Mutex<Option<Arc<dyn ProviderConnection>>>,
    sink: Arc<FaultSink>,
    failing_sends: Arc<Mutex<Vec<Destination>>>,
    /// Keeps the port open for an application that outlives its test harness.
    _endpoint: Arc<Endpoint>,
}

impl FaultConnection {
    /// Returns the broker connection that should receive `command`. Fails if the test has dropped
    /// the connection or has injected a failure for this send.
    fn route(&self, command: &Command) -> Result<Arc<dyn ProviderConnection>, ProviderError> {
        let broker = self
            .broker
            .lock()
            .clone()
            .ok_or(ProviderError::ConnectionLost)?;

        let Command::Send(send) = command else {
            return Ok(broker);
        };
        let destination = send.message.headers().destination.as_ref();
        let mut failing_sends = self.failing_sends.lock();

        let is_hit = |failing: &Destination| {
            destination.is_some_and(|to| to == failing || to.includes(failing))
        };
        match failing_sends.iter().position(is_hit) {
            Some(index) => Err(ProviderError::Remote {
                exception: "javax.jms.JMSException".to_owned(),
                reason: format!(
                    "injected failure of a send to {}",
                    failing_sends.remove(index)
                ),
            }),
            None => Ok(broker),
        }
    }
}

impl ProviderConnection for FaultConnection {
    fn capabilities(&self) -> Capabilities {
        self.capabilities
    }

    fn submit(&self, command: Command) -> Receipt {
        match self.route(&command) {
            Ok(broker) => broker.submit(command),
            Err(error) => Receipt::ready(Err(error)),
        }
    }

    fn submit_oneway(&self, command: Command) {
        if let Ok(broker) = self.route(&command) {
            broker.submit_oneway(command);
        }
    }
}

/// Forwards deliveries and events to the client until the test drops the connection.
#[derive(Debug)]
struct FaultSink(Mutex<Option<Arc<dyn DeliverySink>>>);

impl DeliverySink for FaultSink {
    fn deliver(&self, batch: Vec<Dispatch>) {
        if let Some(client) = &*self.0.lock() {
            client.deliver(batch);
        }
    }

    fn notify(&self, event: Event) {
        if let Some(client) = &*self.0.lock() {
            client.notify(event);
        }
    }
}
