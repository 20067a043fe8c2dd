//! The provider for `discovery:` URLs. It makes one attempt to connect. The client wraps it in a
//! failover connection, which retries and reconnects.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use corriere_core::provider::{
    ConnectOptions, DeliverySink, Provider, ProviderConnection, ProviderError, ProviderScheme,
    provider_for,
};

use crate::group::Group;
use crate::watcher::Watcher;

const ROUND_TIME: Duration = Duration::from_millis(100);
/// An attempt listens for 2 s. An ActiveMQ broker can be silent for 1 s.
const ROUNDS: usize = 20;
/// The maximum number of addresses that one attempt connects to.
const MAX_CANDIDATES: usize = 16;

inventory::submit! { ProviderScheme { scheme: "discovery", open } }

fn open(address: &str) -> Result<Arc<dyn Provider>, ProviderError> {
    let url = format!("discovery:{address}");
    match Group::of_discovery_url(address) {
        Ok(group) => Ok(Arc::new(DiscoveryProvider { url, group })),
        Err(reason) => Err(ProviderError::Unreachable { url, reason }),
    }
}

#[derive(Debug)]
struct DiscoveryProvider {
    url: String,
    group: Group,
}

#[async_trait]
impl Provider for DiscoveryProvider {
    async fn connect(
        &self,
        options: ConnectOptions,
        sink: Arc<dyn DeliverySink>,
    ) -> Result<Arc<dyn ProviderConnection>, ProviderError> {
        let is_verified = options.tls.ca.is_some();
        if options.has_credentials() && !is_verified {
            let reason = format!(
                "`{}` requires `tls.ca`, because the connection has credentials",
                self.url
            );
            return Err(ProviderError::Security { reason });
        }

        let unreachable = |reason: String| ProviderError::Unreachable {
            url: self.url.clone(),
            reason,
        };
        let mut watcher = Watcher::join(&self.group)
            .map_err(|error| unreachable(format!("cannot join the multicast group: {error}")))?;
        let (mut tried, mut errors) = (HashSet::new(), Vec::new());
        let mut silence = "no broker has announced itself";
        for _ in 0..ROUNDS {
            for broker in watcher.listen(ROUND_TIME).await {
                if !options.trusts_unlisted(&broker.url) {
                    silence =
                        "no broker has announced an `ssl://` address, which `tls.ca` requires";
                    continue;
                }
                if tried.len() >= MAX_CANDIDATES || !tried.insert(broker.url.clone()) {
                    continue;
                }
                match connect_to(&broker.url, options.clone(), Arc::clone(&sink)).await {
                    Ok(connection) => return Ok(connection),
                    // These errors end the retries, which an unverified broker must not be able to
                    // do.
                    Err(
                        error @ (ProviderError::Security { .. }
                        | ProviderError::ClientIdInUse { .. }),
                    ) if is_verified => {
                        return Err(error);
                    }
                    Err(error) => errors.push(error.to_string()),
                }
            }
        }

        Err(unreachable(if errors.is_empty() {
            silence.to_owned()
        } else {
            errors.join("; ")
        }))
    }
}

async fn connect_to(
    url: &str,
    options: ConnectOptions,
    sink: Arc<dyn DeliverySink>,
) -> Result<Arc<dyn ProviderConnection>, ProviderError> {
    let (scheme, target) = url.split_once("://").unwrap_or_default();
    provider_for(scheme, target)?.connect(options, sink).await
}
