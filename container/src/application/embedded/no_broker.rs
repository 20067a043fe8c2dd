//! Stub of the embedded broker for builds without the `embedded` feature.

use std::convert::Infallible;
use std::fmt::Debug;
use std::future::pending;
use std::sync::Arc;

use corriere_core::Clock;

use crate::application::Error;
use crate::application::standby::Standby;
use crate::config::{ConfigErrors, Document, EmbeddedBrokerConfig};

/// A stub: without a broker, there is no cluster.
pub(super) trait Cluster: Debug + Send + Sync {}

/// A placeholder for the embedded broker. It cannot be constructed, so `start` always fails.
#[derive(Debug)]
pub(super) struct EmbeddedBroker(Infallible);

impl EmbeddedBroker {
    pub(super) fn check(
        _table: &EmbeddedBrokerConfig,
        _cluster: Option<&dyn Cluster>,
        _problems: &mut ConfigErrors,
    ) {
    }

    #[expect(clippy::unused_async, reason = "matches the real implementation")]
    pub(super) async fn start(
        _table: &EmbeddedBrokerConfig,
        _clock: Clock,
        _standby: &Standby,
        _cluster: Option<&Arc<dyn Cluster>>,
        _document: Document,
        _listener_ids: Vec<&'static str>,
    ) -> Result<Self, Error> {
        Err(Error::NotEmbedded)
    }

    pub(super) fn listen_urls(&self) -> Vec<String> {
        match self.0 {}
    }

    #[expect(clippy::unused_async, reason = "matches the real implementation")]
    pub(super) async fn stop(self) {
        match self.0 {}
    }
}

/// A stub that never reports a broker failure.
#[derive(Debug)]
pub(super) struct FailureWatch;

impl FailureWatch {
    pub(super) fn new(_broker: Option<&EmbeddedBroker>) -> Self {
        Self
    }

    pub(super) async fn wait(&mut self) {
        pending::<()>().await;
    }

    #[expect(clippy::unused_async, reason = "matches the real implementation")]
    pub(super) async fn into_result(self) -> Result<(), Error> {
        Ok(())
    }
}
