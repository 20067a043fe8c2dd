//! A stub that replaces the network acceptors in builds without the `openwire` feature.

use corriere_broker::{Broker, ScheduleGuard};
use corriere_config::{ConfigErrors, Document};
use corriere_container::application::Error;

use crate::config::EmbeddedBrokerConfig;

#[derive(Debug, Default)]
pub(crate) struct Acceptors;

impl Acceptors {
    pub(crate) fn check(_table: &EmbeddedBrokerConfig, _problems: &mut ConfigErrors) {}

    pub(crate) fn prepare(
        _table: &EmbeddedBrokerConfig,
        _document: Document,
        _listener_ids: Vec<&'static str>,
    ) -> Result<Self, Error> {
        Ok(Self)
    }

    pub(crate) fn schedule_guard(&self) -> Option<ScheduleGuard> {
        None
    }

    #[expect(clippy::unused_async, reason = "matches the real implementation")]
    pub(crate) async fn start(
        self,
        _table: &EmbeddedBrokerConfig,
        _broker: &Broker,
    ) -> Result<Self, Error> {
        Ok(self)
    }

    pub(crate) fn urls(&self) -> Vec<String> {
        Vec::new()
    }

    #[expect(clippy::unused_async, reason = "matches the real implementation")]
    pub(crate) async fn stop(self) {}
}
