//! Warns once about each destination that this process sends to, and that nobody receives from.
//!
//! Only the embedded broker and PostgreSQL can tell whether a destination has a receiver. A queue
//! counts as having a receiver if it has ever had a consumer. This avoids false warnings about a
//! queue that a template polls, or whose workers are scaled to zero.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use corriere_core::internal::{
    ConnectionFactoryInternals, DestinationInternals, DestinationRoutingInternals,
};
use corriere_core::nearest::nearest;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

use super::{Route, SendTable};
use crate::internal::ListenerContainerInternals;
use crate::listener_container::{ListenerContainer, WeakContainerSet};
use crate::service::messages::CatalogProvider;

/// How long to wait for a receiver to appear after the first send, before logging a warning.
const GRACE_PERIOD: Duration = Duration::from_secs(5);
/// The longest time for which the last check delays a shutdown.
const STOP_TIMEOUT: Duration = Duration::from_secs(1);
/// The maximum number of warnings. Names that a program computes, such as a topic for each order,
/// must not fill the log.
///
/// A name that resembles a listener's destination is probably a typo. Such names have a separate
/// limit, so that the other warnings cannot crowd them out.
const MAX_WARNINGS: usize = 10;

/// The task that checks the destinations. Dropping this value aborts it.
#[derive(Debug)]
pub(crate) struct ReceiverCheck {
    task: AbortOnDropHandle<()>,
    stopping: CancellationToken,
}

impl ReceiverCheck {
    /// Starts the task. `accepts_clients` tells whether other processes can connect to the embedded
    /// broker.
    pub(crate) fn start(
        sends: Arc<SendTable>,
        listeners: WeakContainerSet,
        accepts_clients: bool,
    ) -> Self {
        let stopping = CancellationToken::new();
        let task = tokio::spawn(keep_checking(
            sends,
            listeners,
            accepts_clients,
            stopping.clone(),
        ));
        Self {
            task: AbortOnDropHandle::new(task),
            stopping,
        }
    }

    /// Checks the remaining destinations at once, so that the warning also appears in a program
    /// that exits right after sending.
    pub(crate) async fn stop(self) {
        self.stopping.cancel();
        _ = timeout(STOP_TIMEOUT, self.task).await;
    }
}

async fn keep_checking(
    sends: Arc<SendTable>,
    listeners: WeakContainerSet,
    accepts_clients: bool,
    stopping: CancellationToken,
) {
    let mut checked = HashSet::new();
    let mut warnings = Warnings::default();
    loop {
        stopping
            .run_until_cancelled(sends.route_added.notified())
            .await;
        let is_last_round = stopping.is_cancelled();
        let mut suspects = Vec::new();
        for (_, route) in sends.routes() {
            let is_new = checked.insert((route.factory.url(), &route.destination));
            if is_new && lacks_receiver(route, &listeners, accepts_clients).await {
                suspects.push(route);
            }
        }
        if !suspects.is_empty() {
            stopping.run_until_cancelled(sleep(GRACE_PERIOD)).await;
        }
        for route in suspects {
            if lacks_receiver(route, &listeners, accepts_clients).await {
                warnings.log(route, &listeners.all());
            }
        }
        if is_last_round {
            return;
        }
    }
}

/// Returns whether nobody receives from the destination of `route`. Returns `false` if the broker
/// cannot tell.
async fn lacks_receiver(
    route: &Route,
    listeners: &WeakContainerSet,
    accepts_clients: bool,
) -> bool {
    let Route {
        destination,
        factory,
        ..
    } = route;

    // These destinations need no warning. A reply address was chosen by the requester, and a
    // dead-letter queue is read by an operator.
    if destination.is_reply_address() || destination.name().starts_with("DLQ.") {
        return false;
    }

    for container in listeners.all() {
        let settings = container.settings();
        // If this process only sends, its listeners run in other processes. Such a listener does
        // not count as the receiver of a topic, because it gets nothing until it has subscribed. It
        // also does not count if the broker is embedded and accepts no clients.
        let is_private = factory.is_embedded() && !accepts_clients;
        let will_receive = !(settings.is_send_only && (destination.is_topic() || is_private));
        let is_its_own = (will_receive && settings.destination.overlaps(destination))
            || settings.dead_letter_queue.as_ref() == Some(destination);
        if is_its_own && settings.factory.url() == factory.url() {
            return false;
        }
    }

    let has_receiver = match CatalogProvider::catalog_of(factory) {
        Some(catalog) => catalog.has_receiver(destination).await.ok(),
        None => factory
            .provider()
            .ok()
            .and_then(|provider| provider.has_receiver(destination)),
    };
    has_receiver == Some(false)
}

/// The numbers of warnings that have been logged.
#[derive(Default)]
struct Warnings {
    with_listener: usize,
    without_listener: usize,
}

impl Warnings {
    fn log(&mut self, route: &Route, listeners: &[ListenerContainer]) {
        let destination = &route.destination;
        let names = listeners
            .iter()
            .map(|container| container.settings().destination.name());
        let nearest_name = nearest(destination.name(), names);
        let listener = listeners
            .iter()
            .find(|it| Some(it.settings().destination.name()) == nearest_name);
        let count = if listener.is_some() {
            &mut self.with_listener
        } else {
            &mut self.without_listener
        };
        *count += 1;
        if *count > MAX_WARNINGS {
            return;
        }

        let consequence = if destination.is_topic() {
            "has no subscription, so its messages are discarded"
        } else {
            "has never had a consumer, so its messages will wait there"
        };
        let advice = advice(route, listener);
        let limit = if *count == MAX_WARNINGS {
            " (further ones like it are not reported)"
        } else {
            ""
        };
        tracing::warn!("this process sends to {destination}, which {consequence}; {advice}{limit}");
    }
}

fn advice(route: &Route, nearest: Option<&ListenerContainer>) -> String {
    let Some(container) = nearest else {
        return "if its listener is not disabled, it may be in a crate that the program does not refer to: add \
                `use that_crate as _;`"
            .to_owned();
    };

    let id = container.listener().id;
    let settings = container.settings();
    if settings.destination != route.destination {
        format!(
            "did you mean {}, which listener `{id}` receives from?",
            settings.destination
        )
    } else if settings.factory.url() != route.factory.url() {
        format!("listener `{id}` has another connection factory than the template")
    } else if route.factory.is_embedded() && !route.destination.is_topic() {
        format!(
            "this process only sends, to a broker of its own; if listener `{id}` runs in another process, give both the same \
             `DATABASE_URL` on PostgreSQL, or the same `connection_factories.default.url`"
        )
    } else {
        format!("start a worker with listener `{id}` first, and give it a durable subscription")
    }
}
