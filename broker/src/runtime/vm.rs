//! In-process (`vm:`) connections.

use std::sync::Arc;

use corriere_core::provider::{Capabilities, Capability, Command, ProviderConnection, Receipt};

use super::BrokerRuntime;
use crate::machine::ConnectionKey;

/// A connection to a broker in the same process. Holds a strong reference that keeps the broker alive.
#[derive(Debug)]
pub(crate) struct VmConnection {
    runtime: Arc<BrokerRuntime>,
    key: ConnectionKey,
}

impl VmConnection {
    pub(crate) fn new(runtime: Arc<BrokerRuntime>, key: ConnectionKey) -> Self {
        Self { runtime, key }
    }
}

impl ProviderConnection for VmConnection {
    fn capabilities(&self) -> Capabilities {
        Capabilities::of(&[
            Capability::BrokerRedelivery,
            Capability::ExplicitCredit,
            Capability::IndividualAcknowledge,
            Capability::DupsOkAcknowledge,
            Capability::DistributedTransactions,
            Capability::DurableSubscriptions,
            Capability::SharedSubscriptions,
            Capability::Wildcards,
            Capability::CompositeDestinations,
            Capability::VirtualTopics,
            Capability::RetroactiveConsumers,
            Capability::Browse,
            Capability::Selectors,
            Capability::MessageGroups,
            Capability::TemporaryDestinations,
            Capability::Events,
        ])
    }

    fn submit(&self, command: Command) -> Receipt {
        self.runtime.submit(self.key, command)
    }

    fn submit_oneway(&self, command: Command) {
        self.runtime.submit_oneway(self.key, command);
    }
}

impl Drop for VmConnection {
    fn drop(&mut self) {
        self.runtime.disconnect(self.key);
    }
}
