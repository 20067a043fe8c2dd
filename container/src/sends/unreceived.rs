//! Warns once about each destination that this process sends to, and that nobody receives from.
//!
//! Only the embedded broker and PostgreSQL can tell. A queue counts as received if it has ever had a consumer, so that a
//! template that polls it, or workers that are scaled to zero, cause no warning.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use corriere_core::Destination;
use corriere_core::nearest::nearest;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

use super::{Route, SendTable};
use crate::listener_container::{ListenerContainer, WeakContainerSet};
use crate::messages::CatalogProvider;

/// The time that a receiver has to appear after the first send.
const GRACE_PERIOD: Duration = Duration::from_secs(5);
/// The longest time for which the last check delays a shutdown.
const STOP_TIMEOUT: Duration = Duration::from_secs(1);
/// Names that a program computes, such as a topic for each order, must not fill the log.
const MAX_WARNINGS: usize = 20;

/// The task that checks the destinations. Dropping this value aborts it.
#[derive(Debug)]
pub(crate) struct ReceiverCheck {
    task: AbortOnDropHandle<()>,
    stopping: CancellationToken,
}

impl ReceiverCheck {
    pub(crate) fn start(sends: Arc<SendTable>, listeners: WeakContainerSet) -> Self {
        let stopping = CancellationToken::new();
        let task = tokio::spawn(keep_checking(sends, listeners, stopping.clone()));
        Self { task: AbortOnDropHandle::new(task), stopping }
    }

    /// Checks the remaining destinations at once, so that a command that sends and exits is warned too.
    pub(crate) async fn stop(self) {
        self.stopping.cancel();
        _ = timeout(STOP_TIMEOUT, self.task).await;
    }
}

async fn keep_checking(sends: Arc<SendTable>, listeners: WeakContainerSet, stopping: CancellationToken) {
    let mut checked = HashSet::new();
    let mut warnings = 0;
    loop {
        stopping.run_until_cancelled(sends.route_added.notified()).await;
        let is_last_round = stopping.is_cancelled();
        let mut suspects = Vec::new();
        for (_, route) in sends.routes() {
            if checked.insert(&route.destination) && lacks_receiver(route, &listeners).await {
                suspects.push(route);
            }
        }
        if !suspects.is_empty() {
            stopping.run_until_cancelled(sleep(GRACE_PERIOD)).await;
        }
        for route in suspects {
            if warnings < MAX_WARNINGS && lacks_receiver(route, &listeners).await {
                warn(&route.destination, &listeners.all());
                warnings += 1;
            }
        }
        if is_last_round || warnings == MAX_WARNINGS {
            return;
        }
    }
}

/// Returns `false` if the broker cannot tell.
async fn lacks_receiver(route: &Route, listeners: &WeakContainerSet) -> bool {
    let Route { destination, factory, .. } = route;
    // Somebody else has chosen a reply address, and an operator reads a dead-letter queue.
    if destination.is_reply_address() || destination.name().starts_with("DLQ.") {
        return false;
    }
    for container in listeners.all() {
        let settings = container.settings();
        let is_its_own = settings.destination.overlaps(destination)
            || settings.dead_letter_queue.as_ref() == Some(destination);
        if is_its_own && settings.factory.url() == factory.url() {
            return false;
        }
    }
    let has_receiver = match CatalogProvider::catalog_of(factory) {
        Some(catalog) => catalog.has_receiver(destination).await.ok(),
        None => factory.provider().ok().and_then(|provider| provider.has_receiver(destination)),
    };
    has_receiver == Some(false)
}

fn warn(destination: &Destination, listeners: &[ListenerContainer]) {
    let consequence = if destination.is_topic() {
        "has no subscription, so its messages are discarded"
    } else {
        "has never had a consumer, so its messages will wait there"
    };
    let names = listeners.iter().map(|container| container.settings().destination.name());
    let nearest_name = nearest(destination.name(), names);
    let nearest_listener =
        listeners.iter().find(|container| Some(container.settings().destination.name()) == nearest_name);
    let advice = match nearest_listener {
        Some(container) => format!(
            "did you mean {}, which listener `{}` receives from?",
            container.settings().destination,
            container.listener().id
        ),
        None => {
            "if its listener is in a crate that the program does not refer to, add `use that_crate as _;`"
                .to_owned()
        }
    };
    tracing::warn!("this process sends to {destination}, which {consequence}; {advice}");
}
