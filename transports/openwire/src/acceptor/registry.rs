//! Tracks connections by id. A client may reconnect with the same id before the broker notices that the old
//! connection is dead. The new connection then takes over.

use std::collections::HashMap;
use std::sync::Arc;

use corriere_core::provider::ConnectOptions;
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};

/// The active connections, keyed by connection id.
#[derive(Debug, Default)]
pub(super) struct Registry(Mutex<HashMap<Arc<str>, Entry>>);

#[derive(Debug)]
struct Entry {
    options: ConnectOptions,
    takeover: Arc<Notify>,
    /// Signalled when the connection has closed.
    closed: watch::Receiver<()>,
}

/// A guard that reserves a connection id until it is dropped.
#[derive(Debug)]
pub(super) struct Registration {
    registry: Arc<Registry>,
    id: Arc<str>,
    closed: watch::Sender<()>,
}

impl Registry {
    /// Registers a connection under `id`. If another connection already uses the id, closes that connection
    /// and waits for it to terminate.
    ///
    /// If the two connections have different credentials or client ids, returns `None` and leaves the
    /// existing connection open. Without this check, any client could disconnect another client by reusing
    /// its connection id, which is visible in every message id.
    pub(super) async fn register(
        self: &Arc<Self>,
        id: &Arc<str>,
        options: &ConnectOptions,
        takeover: &Arc<Notify>,
    ) -> Option<Registration> {
        loop {
            let mut earlier = {
                let mut entries = self.0.lock();
                let Some(entry) = entries.get(id) else {
                    let (sender, closed) = watch::channel(());
                    entries.insert(
                        Arc::clone(id),
                        Entry { options: options.clone(), takeover: Arc::clone(takeover), closed },
                    );
                    return Some(Registration {
                        registry: Arc::clone(self),
                        id: Arc::clone(id),
                        closed: sender,
                    });
                };
                if entry.options != *options {
                    return None;
                }
                entry.takeover.notify_one();
                entry.closed.clone()
            };
            // Completes when the older `Registration` is dropped.
            let _ = earlier.changed().await;
        }
    }
}

impl Drop for Registration {
    fn drop(&mut self) {
        // Remove the entry first, so that woken tasks find the id free.
        self.registry.0.lock().remove(&self.id);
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
        let id: Arc<str> = "ID:a".into();
        let connection = corriere_core::ConnectionId::from_peer("ID:a");
        let options = ConnectOptions { connection, client_id: None, user: None, password: None };
        let older = registry.register(&id, &options, &first).await.unwrap();
        let other = registry.register(&"ID:b".into(), &options, &first).await.unwrap();
        let reconnect = tokio::spawn({
            let (registry, id, second) = (Arc::clone(&registry), Arc::clone(&id), Arc::clone(&second));
            async move { registry.register(&id, &options, &second).await.unwrap() }
        });
        first.notified().await;
        assert!(!reconnect.is_finished());
        drop(older);
        let newer = reconnect.await.unwrap();
        drop((newer, other));
        assert!(registry.0.lock().is_empty());
    }
}
