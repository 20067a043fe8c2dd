//! A stub that replaces the network acceptors in builds without the `openwire` feature.

use corriere_broker::Broker;

use crate::application::Error;
use crate::config::{ConfigError, ConfigErrors, EmbeddedBrokerConfig};

#[derive(Debug, Default)]
pub(super) struct Acceptors;

impl Acceptors {
    /// Reports a configuration error if a listen address is set, because this build cannot accept network
    /// connections.
    pub(super) fn check(table: &EmbeddedBrokerConfig, problems: &mut ConfigErrors) {
        if let Some(listen) = table.listen.as_ref().filter(|listen| !listen.value.is_empty()) {
            problems.push(ConfigError::NoOpenWire { location: listen.location.clone() });
        }
    }

    #[expect(clippy::unused_async, reason = "matches the real implementation")]
    pub(super) async fn start(_table: &EmbeddedBrokerConfig, _broker: &Broker) -> Result<Self, Error> {
        Ok(Self)
    }

    pub(super) fn urls(&self) -> Vec<String> {
        Vec::new()
    }

    #[expect(clippy::unused_async, reason = "matches the real implementation")]
    pub(super) async fn stop(self) {}
}
