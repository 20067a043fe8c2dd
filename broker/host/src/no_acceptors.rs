//! A stub that replaces the network acceptors in builds without the `openwire` feature.

use corriere_broker::{Broker, ScheduleGuard};

use crate::application::Error;
use crate::config::{ConfigErrors, Document, EmbeddedBrokerConfig};

#[derive(Debug, Default)]
pub(super) struct Acceptors;

impl Acceptors {
    /// Reports a configuration error if a listen address is set, because this build cannot accept network
    /// connections.
    pub(super) fn check(table: &EmbeddedBrokerConfig, problems: &mut ConfigErrors) {
        if let Some(listen) = table.listen.as_ref().filter(|listen| !listen.value.is_empty()) {
            problems.push(super::check::missing_feature(&listen.location, "openwire"));
        }
    }

    pub(super) fn prepare(
        _table: &EmbeddedBrokerConfig,
        _document: Document,
        _listener_ids: Vec<&'static str>,
    ) -> Result<Self, Error> {
        Ok(Self)
    }

    pub(super) fn schedule_guard(&self) -> Option<ScheduleGuard> {
        None
    }

    #[expect(clippy::unused_async, reason = "matches the real implementation")]
    pub(super) async fn start(self, _table: &EmbeddedBrokerConfig, _broker: &Broker) -> Result<Self, Error> {
        Ok(self)
    }

    pub(super) fn urls(&self) -> Vec<String> {
        Vec::new()
    }

    #[expect(clippy::unused_async, reason = "matches the real implementation")]
    pub(super) async fn stop(self) {}
}
