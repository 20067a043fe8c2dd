//! A minimal client for tests that call the provider SPI directly.

use std::sync::{Arc, Mutex};

use corriere_core::id::{SessionId, SubscriptionId};
use corriere_core::provider::{
    AcknowledgeMode, Capability, Command, Confirmation, ConnectOptions, Credit, Cursor,
    DeliverySink, Dispatch, Event, ProviderConnection, ProviderError, Subscribe, SubscriptionKind,
    SubscriptionOptions, provider_for,
};
use corriere_core::{ConnectionId, Destination};

use crate::peer::{Peer, eventually, or_timeout, text};

/// A sink that records all deliveries and events.
#[derive(Debug, Default)]
pub(crate) struct RecordingSink {
    pub(crate) deliveries: Mutex<Vec<Dispatch>>,
    pub(crate) events: Mutex<Vec<Event>>,
}

impl DeliverySink for RecordingSink {
    fn deliver(&self, batch: Vec<Dispatch>) {
        self.deliveries.lock().unwrap().extend(batch);
    }

    fn notify(&self, event: Event) {
        self.events.lock().unwrap().push(event);
    }
}

/// A test client that submits commands directly to a provider connection and uses a single session.
#[derive(Debug)]
pub(crate) struct Client {
    pub(crate) id: ConnectionId,
    pub(crate) sink: Arc<RecordingSink>,
    connection: Arc<dyn ProviderConnection>,
}

/// The id of the client's only session.
pub(crate) const SESSION: SessionId = SessionId(1);

impl Client {
    pub(crate) async fn connect(peer: &Peer) -> Self {
        let (scheme, address) = peer.url().split_once(':').unwrap();
        let provider = provider_for(scheme, address.trim_start_matches('/')).unwrap();
        let (id, sink) = (ConnectionId::unique(), Arc::new(RecordingSink::default()));
        let options = ConnectOptions::new(id.clone());
        let connection = or_timeout(provider.connect(options, sink.clone()))
            .await
            .unwrap();
        let client = Self {
            id,
            sink,
            connection,
        };
        client
            .request(Command::OpenSession {
                session: SESSION,
                mode: AcknowledgeMode::Client,
            })
            .await
            .unwrap();
        client
    }

    pub(crate) fn supports(&self, capability: Capability) -> bool {
        self.connection.capabilities().has(capability)
    }

    /// Submits a command and waits for its result.
    pub(crate) async fn request(&self, command: Command) -> Result<Confirmation, ProviderError> {
        or_timeout(self.connection.submit(command)).await
    }

    pub(crate) fn submit_oneway(&self, command: Command) {
        self.connection.submit_oneway(command);
    }

    /// Opens a consumer with subscription id `number` and a prefetch of 10.
    pub(crate) async fn consume(
        &self,
        number: u64,
        destination: &Destination,
    ) -> Result<Confirmation, ProviderError> {
        let subscribe = Subscribe {
            subscription: SubscriptionId(number),
            session: SESSION,
            destination: destination.clone(),
            credit: Credit::Window {
                prefetch: 10,
                extension: Some(5),
            },
            selector: None,
            is_exclusive: false,
            priority: 0,
            no_local: false,
            is_default_credit: false,
            kind: SubscriptionKind::Unnamed,
            is_retroactive: false,
            redelivery: None,
            cursor: Cursor::default(),
            options: SubscriptionOptions::default(),
        };
        self.request(Command::OpenSubscription(Box::new(subscribe)))
            .await
    }

    /// Waits until at least `count` messages have been delivered, and returns their text bodies.
    pub(crate) async fn texts(&self, count: usize) -> Vec<String> {
        eventually("the deliveries", || {
            let received = self.sink.deliveries.lock().unwrap().len();
            if received >= count {
                Ok(())
            } else {
                Err(format!("{received} messages"))
            }
        })
        .await;
        let deliveries = self.sink.deliveries.lock().unwrap();
        deliveries
            .iter()
            .map(|dispatch| text(&dispatch.message).to_owned())
            .collect()
    }

    pub(crate) async fn wait_for_event(
        &self,
        description: &str,
        predicate: impl Fn(&Event) -> bool,
    ) {
        eventually(description, || {
            let events = self.sink.events.lock().unwrap();
            if events.iter().any(&predicate) {
                Ok(())
            } else {
                Err(format!("{events:?}"))
            }
        })
        .await;
    }
}

/// Asserts that the peer explicitly rejected an unsupported feature.
pub(crate) fn assert_unsupported<T: std::fmt::Debug>(outcome: Result<T, ProviderError>) {
    let error = outcome.unwrap_err();
    assert!(
        matches!(
            error,
            ProviderError::Unsupported(_) | ProviderError::Remote { .. }
        ),
        "{error}"
    );
}
