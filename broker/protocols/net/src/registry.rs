//! Tracks connections by id. A client may reconnect with the same id before the broker notices that
//! the old connection is dead. The new connection then takes over.

use std::collections::HashMap;
use std::sync::Arc;

use corriere_core::ConnectionId;
use corriere_core::internal::ConnectionIdInternals;
use corriere_core::provider::{ConnectOptions, ProviderError};
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};

/// The verified user and the connection id. Clients choose their ids, so each user has a separate
/// namespace.
type Key = (Option<Arc<str>>, ConnectionId);

/// The active connections.
#[derive(Debug, Default)]
pub(crate) struct Registry(Mutex<HashMap<Key, Entry>>);

#[derive(Debug)]
struct Entry {
    options: ConnectOptions,
    eviction: Arc<Notify>,
    /// Signalled when the connection has closed.
    closed: watch::Receiver<()>,
}

/// A guard that reserves a connection id until it is dropped.
#[derive(Debug)]
pub struct Registration {
    registry: Arc<Registry>,
    key: Key,
    closed: watch::Sender<()>,
    /// The reservation of the client id, if the connection has taken it over.
    pub(crate) client_id: Option<Box<Registration>>,
}

impl Registry {
    /// Registers a connection under `client_id`. If an earlier connection of the same user has
    /// registered that client id, closes it and waits for it to terminate.
    pub(crate) async fn take_over(
        self: &Arc<Self>,
        user: Option<&Arc<str>>,
        client_id: &str,
        eviction: &Arc<Notify>,
    ) -> Result<Registration, ProviderError> {
        // No real connection id contains a control character.
        let options = ConnectOptions::new(ConnectionId::from_peer(&format!("\n{client_id}")));
        self.register(user, &options, eviction).await
    }

    /// Registers a connection under its id. If the same user already uses the id, closes that
    /// connection and waits for it to terminate.
    ///
    /// If the two connections have different credentials or client ids, returns an error and leaves
    /// the existing connection open. Without this check, any client could disconnect another client
    /// by reusing its connection id, which is visible in every message id.
    pub(crate) async fn register(
        self: &Arc<Self>,
        user: Option<&Arc<str>>,
        options: &ConnectOptions,
        eviction: &Arc<Notify>,
    ) -> Result<Registration, ProviderError> {
        let id = &options.connection;
        let key = (user.cloned(), id.clone());
        loop {
            let mut earlier = {
                let mut entries = self.0.lock();
                let Some(entry) = entries.get(&key) else {
                    let (sender, closed) = watch::channel(());
                    entries.insert(
                        key.clone(),
                        Entry {
                            options: options.clone(),
                            eviction: Arc::clone(eviction),
                            closed,
                        },
                    );
                    return Ok(Registration {
                        registry: Arc::clone(self),
                        key,
                        closed: sender,
                        client_id: None,
                    });
                };
                if entry.options != *options {
                    let id = id.as_str().escape_debug();
                    let reason = format!(
                        "connection id `{id}` is in use with different credentials or a different client id"
                    );
                    return Err(ProviderError::Security { reason });
                }
                entry.eviction.notify_one();
                entry.closed.clone()
            };
            // Completes when the older `Registration` is dropped.
            let _ = earlier.changed().await;
        }
    }
}

#[cfg(feature = "security")]
impl Registration {
    /// Returns a receiver that changes when this guard is dropped.
    pub(crate) fn closed(&self) -> watch::Receiver<()> {
        self.closed.subscribe()
    }
}

impl Drop for Registration {
    fn drop(&mut self) {
        // Remove the entry first, so that woken tasks find the id free.
        self.registry.0.lock().remove(&self.key);
        let _ = self.closed.send(());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn reconnect_waits_for_old_connection_to_close() {
        let registry = Arc::new(Registry::default());
        let (first, second) = (Arc::new(Notify::new()), Arc::new(Notify::new()));
        let options = |id| ConnectOptions::new(ConnectionId::from_peer(id));
        let older = registry
            .register(None, &options("ID:a"), &first)
            .await
            .unwrap();
        let other = registry
            .register(None, &options("ID:b"), &first)
            .await
            .unwrap();
        let reconnect = tokio::spawn({
            let (registry, second) = (Arc::clone(&registry), Arc::clone(&second));
            async move {
                registry
                    .register(None, &options("ID:a"), &second)
                    .await
                    .unwrap()
            }
        });
        first.notified().await;
        assert!(!reconnect.is_finished());

        drop(older);
        let newer = reconnect.await.unwrap();
        drop((newer, other));
        assert!(registry.0.lock().is_empty());
    }
}
