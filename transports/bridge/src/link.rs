//! A bridge's connections to its source and target brokers. If either connection fails, the bridge reopens
//! both, and the source broker requeues the unacknowledged messages.

use std::time::{Duration, Instant};

use corriere_core::advisory::Advisory;
use corriere_core::provider::{AckKind, Command, Credit, Event, ProviderError};
use corriere_core::{Destination, Error, SubscriptionId};
use tokio::sync::mpsc::{UnboundedReceiver, unbounded_channel};
use tokio_util::sync::CancellationToken;

use crate::demand::{Consumers, Route, RouteKind, dynamic_routes, static_routes};
use crate::endpoint::{Endpoint, Input, Side};
use crate::forwarder::Forwarder;
use crate::options::Settings;

/// The subscription id that the bridge uses when it briefly opens a consumer to create a durable
/// subscription.
const SETUP: SubscriptionId = SubscriptionId(1);
const ADVISORIES: SubscriptionId = SubscriptionId(2);
const ADVISORY_TOPIC: &str = "ActiveMQ.Advisory.Consumer.>";
const ADVISORY_CREDIT: Credit = Credit::Window { prefetch: 1_000, extension: None };
/// The maximum number of delivery batches and events that the bridge handles before it updates its routes.
const MAX_INPUT_BATCH: usize = 256;
/// How often the bridge reports its status and checks for consumers that closed at least `REPLAY_DELAY` ago.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// How long a stopping bridge waits for the target to confirm the sends in flight.
const STOP_TIMEOUT: Duration = Duration::from_secs(2);

pub(crate) struct Link<'a> {
    settings: &'a Settings,
    source: Endpoint,
    target: Endpoint,
    inputs: UnboundedReceiver<Input>,
}

impl<'a> Link<'a> {
    pub(crate) async fn open(settings: &'a Settings) -> Result<Self, Error> {
        let (sender, inputs) = unbounded_channel();
        let source = Endpoint::connect(settings, Side::Source, sender.clone()).await?;
        // The source must retain topic messages even if the target has never been reachable.
        for route in static_routes(settings).filter(Route::is_durable).collect::<Vec<_>>() {
            source.subscribe(SETUP, &route, Credit::Explicit)?.await?;
            source.submit(Command::CloseSubscription { subscription: SETUP, last_delivered: 0 }).await?;
        }
        let target = Endpoint::connect(settings, Side::Target, sender).await?;
        if !settings.options.destinations.is_empty() {
            let destination = Destination::topic(ADVISORY_TOPIC)?;
            let route = Route { destination, selector: None, distance: 0, kind: RouteKind::Dynamic };
            // The consumers of the source must be known first, because they restrict the routes.
            source.subscribe(ADVISORIES, &route, ADVISORY_CREDIT)?.await?;
            target.subscribe(ADVISORIES, &route, ADVISORY_CREDIT)?.await?;
        }
        Ok(Self { settings, source, target, inputs })
    }

    /// Forwards messages until the link fails or `stop` is triggered. Periodically calls `report` with an
    /// error description if a route is failing, or with `None` if all routes work.
    pub(crate) async fn run(
        self,
        stop: &CancellationToken,
        report: impl Fn(Option<String>),
    ) -> Result<(), Error> {
        let Self { settings, source, target, mut inputs } = self;
        let mut forwarder = Forwarder::new(settings, &source, &target, ADVISORIES);
        for route in static_routes(settings) {
            forwarder.open(route);
        }
        let (mut source_consumers, mut target_consumers) = (Consumers::default(), Consumers::default());
        let mut batch = Vec::new();
        let mut checks = tokio::time::interval(CHECK_INTERVAL);
        loop {
            let mut has_demand_changed = false;
            tokio::select! {
                () = stop.cancelled() => break,
                _ = checks.tick() => {
                    report(forwarder.problem());
                    target_consumers.expire(Instant::now());
                    has_demand_changed = source_consumers.expire(Instant::now());
                }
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
                    Input::Event(event) => {
                        check_event(event)?;
                        continue;
                    }
                };
                for dispatch in deliveries {
                    if dispatch.subscription != ADVISORIES {
                        forwarder.forward(dispatch)?;
                        continue;
                    }
                    endpoint.settle(ADVISORIES, dispatch.number, AckKind::Standard);
                    Advisory::from_message(&dispatch.message)
                        .into_iter()
                        .for_each(|it| consumers.apply(it, Instant::now()));
                    has_demand_changed = true;
                }
            }
            if has_demand_changed {
                forwarder.set_dynamic_routes(dynamic_routes(settings, &source_consumers, &target_consumers));
            }
        }
        let finish = async {
            forwarder.finish().await?;
            // The confirmation of the close proves that the source has received the acknowledgements.
            source.submit(Command::Close).await?;
            Ok(())
        };
        tokio::time::timeout(STOP_TIMEOUT, finish).await.unwrap_or(Ok(()))
    }
}

/// Returns an error if `event` means that the bridge must discard both of its connections and reconnect.
fn check_event(event: Event) -> Result<(), ProviderError> {
    match event {
        Event::ConnectionLost { error }
        | Event::SubscriptionEnded { error, .. }
        | Event::CommandFailed { error } => Err(error),
        // A failover connection would resume, but it misses the advisories of the outage.
        Event::Interrupted { .. } => Err(ProviderError::ConnectionLost),
        _ => Ok(()),
    }
}
