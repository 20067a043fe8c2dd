//! Connects to the first of a URL's servers that answers.
//!
//! `async-nats` tries one server at a time, and waits five seconds for a silent one. That would
//! delay the first send, and fail the readiness check of a process that has no connection yet.

use std::future::ready;
use std::hash::{BuildHasher, RandomState};
use std::time::Duration;

use async_nats::{
    Client, ConnectError, ConnectErrorKind, ConnectOptions, Event, ReconnectToServer, ServerAddr,
};
use corriere_core::provider::ProviderError;
use futures_util::stream::{FuturesUnordered, StreamExt};
use parking_lot::Mutex;
use tokio::sync::mpsc;
use tokio::time::timeout;

use crate::endpoint::Endpoint;

/// How long one server may take before the next one is tried too.
const NEXT_SERVER_DELAY: Duration = Duration::from_millis(250);

type Events = mpsc::UnboundedReceiver<Event>;

pub(super) async fn connect_to_any(
    endpoint: &Endpoint,
    options: &ConnectOptions,
) -> Result<(Client, Events), ProviderError> {
    // A random order spreads the clients over the cluster.
    let random = RandomState::new();
    let mut untried = endpoint.servers.clone();
    untried.sort_by_key(|server| random.hash_one(server));

    let mut attempts = FuturesUnordered::new();
    loop {
        if let Some(server) = untried.pop() {
            attempts.push(connect_to(server, endpoint, options.clone()));
        }
        let Ok(Some(result)) = timeout(NEXT_SERVER_DELAY, attempts.next()).await else {
            continue;
        };
        let error = match result {
            Ok(connected) => return Ok(connected),
            Err(error) => error,
        };

        let kind = error.kind();
        if matches!(
            kind,
            ConnectErrorKind::Authentication | ConnectErrorKind::AuthorizationViolation
        ) {
            return Err(ProviderError::Security {
                reason: format!("NATS rejected the login: {kind}"),
            });
        }
        if untried.is_empty() && attempts.is_empty() {
            return Err(endpoint.unreachable(error));
        }
    }
}

/// Connects to `server`. The client can later reconnect to any server of the endpoint.
async fn connect_to(
    server: ServerAddr,
    endpoint: &Endpoint,
    options: ConnectOptions,
) -> Result<(Client, Events), ConnectError> {
    // Despite its name, this callback also chooses the server of the first connection.
    let first = Mutex::new(Some(ReconnectToServer {
        addr: server,
        delay: None,
    }));
    let options = options.reconnect_to_server_callback(move |_, _| ready(first.lock().take()));

    let (sender, events) = mpsc::unbounded_channel();
    let options = options.event_callback(move |event| {
        _ = sender.send(event);
        ready(())
    });

    let client = Box::pin(options.connect(endpoint.servers.clone())).await?;
    Ok((client, events))
}
