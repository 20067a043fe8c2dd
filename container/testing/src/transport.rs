//! The way in which a test application reaches its broker.

use std::sync::Arc;

use corriere_broker::Broker;
#[cfg(feature = "openwire")]
use corriere_broker_openwire::acceptor::{Acceptor, AcceptorOptions};
use corriere_core::provider::{Provider, ProviderError, provider_for};

#[derive(Clone, Copy, Debug)]
pub(super) enum Transport {
    Vm,
    #[cfg(feature = "openwire")]
    Tcp,
}

/// The broker's side of a [`Transport`].
#[derive(Debug)]
pub(super) enum Endpoint {
    /// The name of the broker.
    Vm(String),
    #[cfg(feature = "openwire")]
    Tcp(Acceptor),
}

impl Transport {
    #[cfg_attr(
        not(feature = "openwire"),
        expect(clippy::unused_async, reason = "only TCP binds a port")
    )]
    pub(super) async fn open(self, broker: &Broker) -> Endpoint {
        match self {
            Self::Vm => Endpoint::Vm(broker.name().to_owned()),
            #[cfg(feature = "openwire")]
            Self::Tcp => {
                let provider = Arc::new(broker.clone());
                match Acceptor::bind("tcp://127.0.0.1:0", provider, AcceptorOptions::default())
                    .await
                {
                    Ok(acceptor) => Endpoint::Tcp(acceptor),
                    Err(error) => panic!("the test broker cannot listen on 127.0.0.1: {error}"),
                }
            }
        }
    }
}

impl Endpoint {
    pub(super) fn provider(&self) -> Result<Arc<dyn Provider>, ProviderError> {
        match self {
            Self::Vm(name) => provider_for("vm", name),
            #[cfg(feature = "openwire")]
            Self::Tcp(acceptor) => provider_for("tcp", &format!("//{}", acceptor.local_address())),
        }
    }
}
