//! The background task of a failover connection.
//!
//! It relays the broker's deliveries, events and responses, and reconnects after a failure. Only
//! this task calls the application's sink, and never while `State` is locked.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::{sleep, timeout};

use super::connector::Connector;
use super::link::{Inbox, Input, Link};
use super::state::State;
use crate::provider::{DeliverySink, Event, ProviderError};

/// How often the timeouts of waiting commands are checked during an outage.
const TIMEOUT_CHECK_INTERVAL: Duration = Duration::from_millis(50);
/// The maximum time to wait for pending requests and open transactions to finish before switching
/// to a preferred (priority) broker that has become reachable.
const IDLE_TIMEOUT: Duration = Duration::from_secs(5);

pub(super) struct Supervisor {
    pub(super) connector: Connector,
    pub(super) state: Arc<Mutex<State>>,
    pub(super) sink: Arc<dyn DeliverySink>,
}

impl Supervisor {
    pub(super) async fn run(self, mut inbox: Inbox) {
        loop {
            let priority_broker = self
                .connector
                .connect_to_priority_broker(inbox.broker.clone());
            let replacement = tokio::select! {
                () = self.relay(&mut inbox, false) => None,
                opened = priority_broker => Some(opened),
            };
            if replacement.is_some() {
                _ = timeout(IDLE_TIMEOUT, self.relay(&mut inbox, true)).await;
            }

            let events = self.state.lock().interrupt(replacement.is_some());
            events.into_iter().for_each(|event| self.sink.notify(event));

            let replacement = match replacement {
                Some(opened) => Some(opened),
                None => self.reconnect(&inbox.broker).await,
            };
            let Some((link, next)) = replacement else {
                return self.state.lock().terminate();
            };
            if !self.state.lock().resume(link) {
                return;
            }

            inbox = next;
            tracing::info!(broker = inbox.broker, "failover transport reconnected");
            self.sink.notify(Event::Resumed);
        }
    }

    /// Relays the broker's deliveries, events and responses until the link fails.
    ///
    /// If `until_idle` is set, also returns once there are no pending requests or open
    /// transactions. Cancel safe.
    async fn relay(&self, inbox: &mut Inbox, until_idle: bool) {
        while !(until_idle && self.state.lock().is_idle()) {
            match inbox.inputs.recv().await {
                None | Some(Input::Event(Event::ConnectionLost { .. })) => return,
                Some(Input::Outcome(_, Err(error))) if error.ends_connection() => return,
                Some(Input::Deliveries(mut batch)) => {
                    self.state.lock().on_deliveries(&mut batch);
                    self.sink.deliver(batch);
                }
                Some(Input::Event(Event::BrokersListed { urls })) => {
                    self.connector.learn(&inbox.broker, &urls);
                }
                Some(Input::Event(mut event)) => {
                    self.state.lock().on_event(&mut event);
                    self.sink.notify(event);
                }
                Some(Input::Outcome(key, outcome)) => {
                    let event = self.state.lock().on_outcome(key, outcome);
                    event.into_iter().for_each(|event| self.sink.notify(event));
                }
            }
        }
    }

    /// Opens a new connection after the connection to the broker `failed` was lost.
    ///
    /// Returns `None` if the application closes the connection first, or if all reconnect attempts
    /// fail.
    async fn reconnect(&self, failed: &str) -> Option<(Link, Inbox)> {
        let failures = self.state.lock().failures_without_progress();
        let mut reconnect = pin!(self.connector.reconnect(failed, failures));
        while !self.state.lock().is_closed() {
            tokio::select! {
                result = &mut reconnect => return result.inspect_err(|error| self.give_up(error)).ok(),
                () = sleep(TIMEOUT_CHECK_INTERVAL) => self.state.lock().expire_commands(),
            }
        }
        None
    }

    fn give_up(&self, error: &ProviderError) {
        tracing::error!(%error, "failover reconnect failed; giving up");
        self.sink.notify(Event::ConnectionLost {
            error: ProviderError::ConnectionLost,
        });
    }
}
