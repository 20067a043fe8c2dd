//! A mock provider, for behaviour that is hard to trigger with the embedded broker.

use std::sync::{Arc, Mutex};

use async_trait::async_trait;
use corriere_broker_openwire::acceptor::{Acceptor, AcceptorOptions};
use corriere_core::SubscriptionId;
use corriere_core::provider::{
    AcceptorCommand, Capabilities, Capability, Command, Confirmation, ConnectOptions, DeliverySink,
    Dispatch, Event, Provider, ProviderConnection, ProviderError, Receipt, Subscribe,
};

use crate::openwire::peer::Peer;

/// A mock provider that records commands. Every command succeeds unless the test injects a failure.
#[derive(Debug, Default)]
pub(crate) struct MockProvider {
    sink: Mutex<Option<Arc<dyn DeliverySink>>>,
    capabilities: Capabilities,
    next_error: Mutex<Option<ProviderError>>,
    /// The recorded commands. Opening a session, opening a producer and closing a producer are not
    /// recorded.
    pub(crate) commands: Mutex<Vec<Command>>,
    pub(crate) opened: Mutex<Vec<SubscriptionId>>,
    pub(crate) closed: Mutex<Vec<SubscriptionId>>,
}

#[derive(Debug)]
struct Connection(Arc<MockProvider>);

/// A newtype that implements `Provider` for an `Arc<MockProvider>`, so that the test can keep its
/// own reference to the mock.
#[derive(Debug)]
struct Shared(Arc<MockProvider>);

impl MockProvider {
    /// Starts an acceptor backed by a mock provider and connects a client. Returns the provider,
    /// the acceptor and the client.
    pub(crate) async fn start_with_client() -> (Arc<Self>, Acceptor, Peer) {
        let (mock, acceptor) = Self::start(&[]).await;
        let mut peer = Peer::handshake(acceptor.local_address()).await;
        peer.open_connection().await;
        (mock, acceptor, peer)
    }

    /// Starts a mock with the given capabilities and an acceptor for it.
    pub(crate) async fn start(capabilities: &[Capability]) -> (Arc<Self>, Acceptor) {
        let capabilities = Capabilities::of(capabilities);
        let mock = Arc::new(Self {
            capabilities,
            ..Self::default()
        });
        let provider = Arc::new(Shared(Arc::clone(&mock)));
        let acceptor = Acceptor::bind("tcp://127.0.0.1:0", provider, AcceptorOptions::default())
            .await
            .unwrap();
        (mock, acceptor)
    }

    /// Makes the next command fail with `error`. Commands that the mock does not record are
    /// unaffected.
    pub(crate) fn fail_next(&self, error: ProviderError) {
        *self.next_error.lock().unwrap() = Some(error);
    }

    /// Returns the recorded commands in debug format and clears them.
    pub(crate) fn take_commands(&self) -> Vec<String> {
        let commands = std::mem::take(&mut *self.commands.lock().unwrap());
        commands
            .iter()
            .map(|command| format!("{command:?}"))
            .collect()
    }

    /// Returns the most recently opened subscription.
    pub(crate) fn last_opened(&self) -> Subscribe {
        let commands = self.commands.lock().unwrap();
        let opened = commands.iter().rev().find_map(|command| match command {
            Command::OpenSubscription(subscribe) => Some((**subscribe).clone()),
            _ => None,
        });
        opened.expect("no subscription was opened")
    }

    pub(crate) fn notify(&self, event: Event) {
        self.sink.lock().unwrap().as_ref().unwrap().notify(event);
    }

    pub(crate) fn deliver(&self, dispatch: Dispatch) {
        self.sink
            .lock()
            .unwrap()
            .as_ref()
            .unwrap()
            .deliver(vec![dispatch]);
    }
}

#[async_trait]
impl Provider for Shared {
    async fn connect(
        &self,
        _: ConnectOptions,
        sink: Arc<dyn DeliverySink>,
    ) -> Result<Arc<dyn ProviderConnection>, ProviderError> {
        *self.0.sink.lock().unwrap() = Some(sink);
        Ok(Arc::new(Connection(Arc::clone(&self.0))))
    }
}

impl ProviderConnection for Connection {
    fn capabilities(&self) -> Capabilities {
        self.0.capabilities
    }

    fn submit(&self, command: Command) -> Receipt {
        let record = |list: &Mutex<Vec<_>>, subscription| list.lock().unwrap().push(subscription);
        match &command {
            Command::OpenSubscription(subscribe) => record(&self.0.opened, subscribe.subscription),
            Command::CloseSubscription { subscription, .. }
            | Command::Acceptor(AcceptorCommand::AbortSubscription { subscription, .. }) => {
                record(&self.0.closed, *subscription);
            }
            Command::OpenSession { .. }
            | Command::OpenProducer { .. }
            | Command::CloseProducer { .. } => {
                return Receipt::ready(Ok(Confirmation::Done));
            }
            _ => {}
        }
        self.0.commands.lock().unwrap().push(command);
        let error = self.0.next_error.lock().unwrap().take();
        Receipt::ready(error.map_or(Ok(Confirmation::Done), Err))
    }
}
