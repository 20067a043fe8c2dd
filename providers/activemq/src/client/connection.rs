//! The client's [`ProviderConnection`] implementation.

use std::future::ready;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use corriere_core::Destination;
use corriere_core::provider::{
    Capabilities, Command, DeliverySink, ProviderConnection, Receipt, RetryRequest, SendMessage,
    WaitingRetry,
};
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::task::JoinHandle;
use tokio::time::Instant;

use super::io_task::{Link, Shared, run};
use super::state::{Peer, State};
use crate::codec::negotiation::NegotiatedFormat;
use crate::link::Outbox;

/// The id of the first request on a connection, which is always `ConnectionInfo`.
pub(super) const FIRST_COMMAND_ID: i32 = 1;

/// The dead-letter queue in the configuration that `artemis create` writes.
const ARTEMIS_DLQ: &str = "DLQ";

/// A connection to a remote broker.
#[derive(Debug)]
pub(super) struct TcpConnection {
    shared: Arc<Shared>,
    capabilities: Capabilities,
    silence_limit: Option<Duration>,
    task: JoinHandle<()>,
}

/// Returns how long a broker may be silent before it counts as unresponsive: 25 s by default, or
/// `None` if the inactivity timeout is disabled. The connection itself times out later.
fn silence_limit(negotiated: &NegotiatedFormat) -> Option<Duration> {
    let interval = negotiated.maximum_inactivity? / 3;
    // ActiveMQ starts its keep-alives after the initial delay, and skips one after other traffic.
    let longest_gap = negotiated.initial_delay.max(interval) + interval;
    let margin = interval / 2;
    Some(longest_gap + margin)
}

impl TcpConnection {
    /// Spawns the I/O task for an established connection.
    pub(super) fn start(
        peer: Peer,
        link: Link,
        sink: Arc<dyn DeliverySink>,
        close_timeout: Duration,
    ) -> Self {
        let capabilities = peer.capabilities;
        let outbox = Arc::new(Outbox::default());
        let state = Mutex::new(State::new(peer, Arc::clone(&outbox), FIRST_COMMAND_ID));
        let shared = Arc::new(Shared {
            state,
            changed: Notify::new(),
            closing: Notify::new(),
            close_timeout,
            last_input: Mutex::new(Instant::now()),
        });
        let silence_limit = silence_limit(&link.negotiated);
        let task = tokio::spawn(run(Arc::clone(&shared), outbox, link, sink));
        Self {
            shared,
            capabilities,
            silence_limit,
            task,
        }
    }

    fn enqueue(&self, command: Command, wants_response: bool) -> Receipt {
        let mut state = self.shared.state();
        let due = state.next_due();
        let receipt = state.submit(command, wants_response);
        if state.is_closing {
            self.shared.closing.notify_one();
        }
        let is_changed = !state.effects.is_empty() || state.next_due() != due;
        drop(state);
        if is_changed {
            self.shared.changed.notify_one();
        }
        receipt
    }
}

impl ProviderConnection for TcpConnection {
    fn capabilities(&self) -> Capabilities {
        self.capabilities
    }

    fn is_responsive(&self) -> bool {
        let silence = self.shared.last_input.lock().elapsed();
        self.silence_limit.is_none_or(|limit| silence < limit)
    }

    fn dead_letter_queue(&self) -> Option<Destination> {
        if self.shared.state().peer.dialect.is_artemis() {
            Destination::queue(ARTEMIS_DLQ).ok()
        } else {
            None
        }
    }

    fn waiting_retries(
        &self,
        request: RetryRequest,
    ) -> Pin<Box<dyn Future<Output = Vec<WaitingRetry>> + Send>> {
        let retries = self.shared.state().waiting_retries(&request);
        if request.change.is_some() {
            self.shared.changed.notify_one();
        }
        Box::pin(ready(retries))
    }

    fn submit(&self, command: Command) -> Receipt {
        self.enqueue(command, true)
    }

    fn submit_oneway(&self, command: Command) {
        drop(self.enqueue(command, false));
    }

    fn resend(&self, mut send: SendMessage) -> Receipt {
        self.shared.state().prepare_resend(&mut send.message);
        self.submit(Command::Send(send))
    }
}

impl Drop for TcpConnection {
    fn drop(&mut self) {
        // After a graceful close, the task finishes the shutdown exchange and exits on its own.
        if !self.shared.state().is_closing {
            self.task.abort();
        }
    }
}
