//! Tells a failover client about the other brokers of the network, like ActiveMQ's
//! `updateClusterClients`.

use std::future::pending;

use corriere_activemq::structures::ConnectionControl;
use tokio::sync::watch;

/// The changes of the broker list that one client has yet to receive.
#[derive(Debug)]
pub(super) struct ClusterUpdates {
    /// `None` unless the broker publishes a list and the client has asked for it.
    urls: Option<watch::Receiver<Vec<String>>>,
    is_tls: bool,
}

impl ClusterUpdates {
    pub(super) fn new(is_tls: bool) -> Self {
        Self { urls: None, is_tls }
    }

    /// Makes [`next`](Self::next) return the current list, and then each change.
    pub(super) fn start(&mut self, urls: Option<watch::Receiver<Vec<String>>>) {
        self.urls = urls;
        if let Some(urls) = &mut self.urls {
            urls.mark_changed();
        }
    }

    /// Waits for a list to send. Cancel safe.
    pub(super) async fn next(&mut self) -> ConnectionControl {
        // The Java client would follow a `tcp:` URL even if it was configured for TLS.
        let scheme = if self.is_tls { "ssl:" } else { "tcp:" };
        while let Some(urls) = &mut self.urls
            && urls.changed().await.is_ok()
        {
            let usable: Vec<String> = urls
                .borrow_and_update()
                .iter()
                .filter(|url| url.starts_with(scheme))
                .cloned()
                .collect();
            if !usable.is_empty() {
                let connected_brokers = Some(usable.join(",").into());
                return ConnectionControl {
                    connected_brokers,
                    ..ConnectionControl::default()
                };
            }
        }
        pending().await
    }
}
