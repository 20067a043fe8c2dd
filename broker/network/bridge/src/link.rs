//! A bridge's connections to its source and target brokers. If either connection fails, the bridge
//! reopens both, and the source broker requeues the unacknowledged messages.

use std::collections::BTreeMap;
use std::future::pending;
use std::time::{Duration, Instant};

use corriere_core::advisory::{Advisory, CONSUMER_TOPICS};
use corriere_core::provider::{AckKind, Command, ListedSubscription, ProviderError};
use corriere_core::{JmsError, SessionId, SubscriptionId};
use futures_util::future::BoxFuture;
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};
use tokio_util::sync::CancellationToken;

use crate::counters::Counters;
use crate::demand::{Consumers, Route, dynamic_routes, static_queue_routes};
use crate::durable::{DurableDemand, stored_routes};
use crate::endpoint::{Endpoint, Input, check_event};
use crate::forwarder::Forwarder;
use crate::listing;
use crate::options::{Settings, Side};

/// The subscription that receives advisories. Routes have greater ids.
const ADVISORIES: SubscriptionId = SubscriptionId(1);
/// The maximum number of delivery batches and events that the bridge handles before it updates its
/// routes.
const MAX_INPUT_BATCH: usize = 256;
/// How often the bridge reports its status, retires routes, and checks for consumers that closed at
/// least `REPLAY_DELAY` ago.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// How often the bridge lists the target's subscriptions if no advisory asks for it. Some changes
/// cause no consumer advisory, such as the deletion of a consumer queue.
const LIST_INTERVAL: Duration = Duration::from_secs(30);
/// How long a stopping bridge waits for the target to confirm the sends in flight.
const STOP_TIMEOUT: Duration = Duration::from_secs(2);

pub(crate) struct Link<'a> {
    settings: &'a Settings,
    source: Endpoint,
    target: Endpoint,
    inputs: UnboundedReceiver<Input>,
    demand: DurableDemand<'a>,
    /// The routes whose durable subscriptions exist on the source.
    stored: BTreeMap<SubscriptionId, Route>,
}

impl<'a> Link<'a> {
    /// Connects to both brokers. `attempt` must differ from that of the bridge's earlier links.
    pub(crate) async fn open(settings: &'a Settings, attempt: u64) -> Result<Self, JmsError> {
        let (sender, inputs) = unbounded_channel();
        let (source, demand, stored) = open_source(settings, attempt, sender.clone()).await?;
        let target = Endpoint::connect(settings, Side::Target, sender).await?;
        if !settings.options.destinations.is_empty() {
            // The consumers of the source must be known first, because they restrict the routes.
            source.watch(ADVISORIES, CONSUMER_TOPICS).await?;
            target.watch(ADVISORIES, CONSUMER_TOPICS).await?;
        }
        Ok(Self {
            settings,
            source,
            target,
            inputs,
            demand,
            stored,
        })
    }

    /// Forwards messages until the link fails or `stop` is triggered. Once the source collects
    /// messages for all of the target's subscribers, periodically calls `report` with an error
    /// description if a route is failing, or with `None` if all routes work.
    pub(crate) async fn run(
        self,
        stop: &CancellationToken,
        counters: &Counters,
        report: impl Fn(Option<String>),
    ) -> Result<(), JmsError> {
        let Self {
            settings,
            source,
            target,
            mut inputs,
            mut demand,
            stored,
        } = self;
        let last_route = last_route(&stored);
        let mut forwarder =
            Forwarder::new(settings, counters, [&source, &target], stored, last_route);
        for route in static_queue_routes(settings) {
            forwarder.open(route);
        }

        let (mut source_consumers, mut target_consumers) =
            (Consumers::default(), Consumers::default());
        let mut lister = Lister::new(settings, &target);
        let mut batch = Vec::new();
        let mut checks = tokio::time::interval(CHECK_INTERVAL);
        let mut is_starting = true;
        loop {
            let (mut has_demand_changed, mut has_durable_demand_changed, mut is_report_due) =
                (false, false, false);
            tokio::select! {
                () = stop.cancelled() => break,
                _ = checks.tick() => {
                    let now = Instant::now();
                    forwarder.check(now);
                    lister.request_if_due(&mut demand, now);
                    target_consumers.expire(now);
                    has_demand_changed = source_consumers.expire(now);
                    is_report_due = !is_starting;
                }
                listed = lister.next() => if let Some(listed) = listed {
                    demand.on_listed(&listed);
                    has_durable_demand_changed = true;
                },
                result = forwarder.complete_next() => result?,
                count = inputs.recv_many(&mut batch, MAX_INPUT_BATCH) => if count == 0 {
                    return Err(ProviderError::ConnectionLost.into());
                },
            }
            for input in batch.drain(..) {
                let (endpoint, consumers, deliveries) = match input {
                    Input::Deliveries(Side::Source, deliveries) => {
                        (&source, &mut source_consumers, deliveries)
                    }
                    Input::Deliveries(Side::Target, deliveries) => {
                        (&target, &mut target_consumers, deliveries)
                    }
                    Input::Drained {
                        subscription,
                        is_confirmed,
                    } => {
                        forwarder.on_drained(subscription, is_confirmed);
                        continue;
                    }
                    Input::Event(event) => {
                        check_event(event)?;
                        continue;
                    }
                };
                for dispatch in deliveries {
                    if dispatch.subscription != ADVISORIES {
                        forwarder.on_delivery(dispatch)?;
                        continue;
                    }
                    endpoint.settle(ADVISORIES, dispatch.number, AckKind::Standard);
                    let Some(advisory) = Advisory::from_message(&dispatch.message) else {
                        continue;
                    };
                    has_durable_demand_changed |=
                        endpoint.side == Side::Target && demand.apply(&advisory);
                    consumers.apply(advisory, Instant::now());
                    has_demand_changed = true;
                }
            }
            if has_durable_demand_changed {
                forwarder.set_durable_routes(demand.routes(), demand.is_complete());
            }
            if has_demand_changed {
                forwarder.set_dynamic_routes(dynamic_routes(
                    settings,
                    &source_consumers,
                    &target_consumers,
                ));
            }
            if is_starting
                && (demand.is_complete() || lister.problem.is_some())
                && !forwarder.is_opening()
            {
                (is_starting, is_report_due) = (false, true);
            }
            if is_report_due {
                report(forwarder.problem().or_else(|| lister.problem.clone()));
            }
        }

        let finish = async {
            forwarder.finish().await?;
            // The confirmation of the close proves that the source has received the
            // acknowledgements.
            source.submit(Command::Close).await?;
            Ok(())
        };
        tokio::time::timeout(STOP_TIMEOUT, finish)
            .await
            .unwrap_or(Ok(()))
    }
}

/// Connects to the source and creates the subscriptions of the static topics. Returns the
/// connection, the demand, and the routes that are stored on the source.
pub(crate) async fn open_source(
    settings: &Settings,
    attempt: u64,
    inputs: UnboundedSender<Input>,
) -> Result<(Endpoint, DurableDemand<'_>, BTreeMap<SubscriptionId, Route>), JmsError> {
    let source = Endpoint::connect_source(settings, SessionId(attempt), inputs).await?;
    let options = &settings.options;
    let forwards_only_static_queues =
        options.destinations.is_empty() && !options.has_static_topics();
    let listed = match Box::pin(listing::list(settings, &source)).await {
        Ok(listed) => listed,
        // Such a bridge lists only to remove the subscriptions of an earlier configuration.
        Err(error) if forwards_only_static_queues => {
            tracing::debug!(%error, "cannot list the durable subscriptions of the bridge's source");
            Vec::new()
        }
        Err(error) => return Err(error),
    };
    let (mut demand, mut stored) = (
        DurableDemand::new(settings, &listed),
        stored_routes(&listed, options),
    );

    // The source must retain the static topics even if the target has never been reachable.
    for route in demand.routes() {
        if !stored.values().any(|it| *it == route) {
            let id = SubscriptionId(last_route(&stored).0 + 1);
            source.create(id, &route).await?;
            stored.insert(id, route);
        }
    }
    Ok((source, demand, stored))
}

fn last_route(stored: &BTreeMap<SubscriptionId, Route>) -> SubscriptionId {
    stored.last_key_value().map_or(ADVISORIES, |(id, _)| *id)
}

/// Lists the target's subscriptions whenever necessary, one request at a time.
struct Lister<'a> {
    settings: &'a Settings,
    target: &'a Endpoint,
    request: Option<BoxFuture<'a, Result<Vec<ListedSubscription>, JmsError>>>,
    due: Instant,
    /// Why the latest request failed.
    problem: Option<String>,
}

impl<'a> Lister<'a> {
    const RETRY_DELAY: Duration = Duration::from_secs(2);

    fn new(settings: &'a Settings, target: &'a Endpoint) -> Self {
        Self {
            settings,
            target,
            request: None,
            due: Instant::now(),
            problem: None,
        }
    }

    fn request_if_due(&mut self, demand: &mut DurableDemand<'_>, now: Instant) {
        if self.request.is_some() || (now < self.due && !demand.is_stale()) {
            return;
        }
        demand.on_list_requested();
        let (settings, target) = (self.settings, self.target);
        self.request = Some(Box::pin(async move {
            // A purely static bridge does not depend on the target's subscribers.
            if settings.options.destinations.is_empty() {
                return Ok(Vec::new());
            }
            listing::list(settings, target).await
        }));
    }

    /// Waits for the pending request. Returns `None` if it fails. Cancel safe.
    async fn next(&mut self) -> Option<Vec<ListedSubscription>> {
        let Some(request) = &mut self.request else {
            return pending().await;
        };
        let outcome = request.await;
        self.request = None;
        match outcome {
            Ok(listed) => {
                (self.due, self.problem) = (Instant::now() + LIST_INTERVAL, None);
                Some(listed)
            }
            Err(error) => {
                self.due = Instant::now() + Self::RETRY_DELAY;
                let problem = format!("cannot list the target's durable subscriptions: {error}");
                if self.problem.replace(problem).is_none() {
                    tracing::warn!(%error, "bridge cannot list the target's durable subscriptions; retrying");
                }
                None
            }
        }
    }
}
