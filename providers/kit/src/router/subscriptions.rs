//! Assigns each consumer to the `Source` task of its queue or subscription, and tracks temporary
//! destinations.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use corriere_core::internal::RedeliveryOverridesInternals;
use corriere_core::provider::{
    Command, LagGauge, ProviderError, Receipt, Subscribe, SubscriptionKind,
};
use corriere_core::redelivery::RedeliveryPolicy;
use corriere_core::{Destination, SessionId, SubscriptionId};
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;

use crate::checks::invalid_destination;
use crate::context::Context;
use crate::driver::{Link, Receiver};
use crate::health::Health;
use crate::publisher::Publisher;
use crate::source::{Report, Source, SourceConfig, SourceKey};
use crate::subscription::Subscription;
use crate::window::Window;

pub(super) struct Subscriptions<L: Link> {
    context: Arc<Context>,
    link: Arc<L>,
    /// The consumers that are open or have unsettled messages.
    routes: HashMap<SubscriptionId, Route<L::Record>>,
    /// The running sources, each with the request that started it.
    sources: HashMap<SourceKey, (Source<L::Record>, Subscribe)>,
    /// The sources that are closing their receivers, each with the token that signals its end.
    stopping: HashMap<SourceKey, CancellationToken>,
    temporaries: HashSet<Destination>,
    report_sender: mpsc::UnboundedSender<Report>,
    reports: mpsc::UnboundedReceiver<Report>,
}

struct Route<R> {
    session: SessionId,
    destination: Destination,
    key: SourceKey,
    source: Source<R>,
    is_open: bool,
}

impl<L: Link> Subscriptions<L> {
    pub(super) fn new(context: &Arc<Context>, link: &Arc<L>) -> Self {
        let (report_sender, reports) = mpsc::unbounded_channel();
        Self {
            context: Arc::clone(context),
            link: Arc::clone(link),
            routes: HashMap::new(),
            sources: HashMap::new(),
            stopping: HashMap::new(),
            temporaries: HashSet::new(),
            report_sender,
            reports,
        }
    }

    /// Registers a consumer and returns its source. Starts the source if necessary.
    pub(super) async fn open(
        &mut self,
        subscribe: &Subscribe,
        publisher: &Arc<Publisher<L::Record>>,
    ) -> Result<Source<L::Record>, ProviderError> {
        let Subscribe {
            subscription,
            session,
            destination,
            kind,
            ..
        } = subscribe;
        self.check_client_id(kind)?;
        if destination.is_temporary() {
            self.check_owner(destination)?;
        }

        let key = SourceKey::of(subscribe);
        let mut shared = None;
        if let Some((source, first)) = self.sources.get(&key) {
            match self.check_sharing(&key, first, subscribe) {
                Ok(()) => shared = Some(source.clone()),
                Err(conflict) if self.is_used(&key) => return Err(conflict),
                // The existing source has conflicting settings, but no consumer uses it. It only
                // holds delayed messages, so it can be replaced.
                Err(_) => {}
            }
        }
        let source = match shared {
            Some(source) => source,
            None => self.start(&key, subscribe, publisher).await?,
        };

        let route = Route {
            session: *session,
            destination: destination.clone(),
            key,
            source: source.clone(),
            is_open: true,
        };
        self.routes.insert(*subscription, route);
        Ok(source)
    }

    /// Checks that `new` can use the source that was started for `first`.
    fn check_sharing(
        &self,
        key: &SourceKey,
        first: &Subscribe,
        new: &Subscribe,
    ) -> Result<(), ProviderError> {
        let differs = first.destination != new.destination || first.selector != new.selector;
        if new.kind.durable_name().is_some() {
            let has_consumer = self
                .routes
                .values()
                .any(|route| route.key == *key && route.is_open);
            if has_consumer || differs || first.no_local != new.no_local {
                return Err(self
                    .context
                    .subscription_in_use(&new.kind, "another consumer"));
            }
        } else if differs {
            return Err(self
                .context
                .subscription_in_use(&new.kind, "a consumer with a different topic or selector"));
        } else if first.cursor.group != new.cursor.group {
            return Err(self
                .context
                .subscription_in_use(&new.kind, "a consumer with a different `consumer_group`"));
        } else if new.is_exclusive && !first.is_exclusive {
            return Err(invalid_destination(
                &new.destination,
                "the connection already consumes it without `consumer.exclusive`",
            ));
        }
        Ok(())
    }

    async fn start(
        &mut self,
        key: &SourceKey,
        subscribe: &Subscribe,
        publisher: &Arc<Publisher<L::Record>>,
    ) -> Result<Source<L::Record>, ProviderError> {
        self.stop_and_wait(key).await;

        let subscription = Subscription {
            destination: subscribe.destination.clone(),
            kind: subscribe.kind.clone(),
            is_exclusive: subscribe.is_exclusive,
            is_retroactive: subscribe.is_retroactive,
            is_non_blocking: subscribe
                .redelivery
                .as_ref()
                .is_some_and(|policy| policy.non_blocking == Some(true)),
            is_ordered: subscribe.redelivery.as_ref().is_some_and(|policy| {
                policy
                    .apply_to(&RedeliveryPolicy::default())
                    .orders_ungrouped()
            }),
            selector: subscribe.selector.clone(),
            no_local: subscribe.no_local,
            lag: LagGauge::register(&subscribe.destination, &subscribe.kind),
            cursor: subscribe.cursor.clone(),
            options: subscribe.options,
            dead_letter_queue: subscribe.dead_letter_queue().cloned(),
            redelivery: subscribe.redelivery.clone().unwrap_or_default(),
            health: Health::new(
                &self.context,
                &subscribe.destination,
                L::Receiver::CONFIRMS_HEALTH,
            ),
        };
        let receiver = self.link.subscribe(&subscription).await?;

        let config = SourceConfig {
            context: Arc::clone(&self.context),
            link: Arc::clone(&self.link),
            publisher: Arc::clone(publisher),
            reports: self.report_sender.clone(),
            key: key.clone(),
            subscription,
        };
        let window = Window::new(
            self.context.broker,
            &self.context.options().connection,
            subscribe,
        );
        let source = Source::start(config, receiver, window);
        self.sources
            .insert(key.clone(), (source.clone(), subscribe.clone()));
        Ok(source)
    }

    /// Tells a source without consumers to close its receiver.
    fn stop(&mut self, key: &SourceKey) {
        self.stopping.retain(|_, ended| !ended.is_cancelled());
        if let Some((source, _)) = self.sources.remove(key) {
            self.stopping.insert(key.clone(), source.stop());
        }
    }

    async fn stop_and_wait(&mut self, key: &SourceKey) {
        self.stop(key);
        if let Some(ended) = self.stopping.remove(key) {
            ended.cancelled().await;
        }
    }

    fn is_used(&self, key: &SourceKey) -> bool {
        self.routes.values().any(|route| route.key == *key)
    }

    pub(super) fn source(&self, subscription: SubscriptionId) -> Option<&Source<L::Record>> {
        self.routes.get(&subscription).map(|route| &route.source)
    }

    pub(super) fn sources_of(&self, session: SessionId) -> impl Iterator<Item = Source<L::Record>> {
        self.routes
            .values()
            .filter(move |route| route.session == session)
            .map(|route| route.source.clone())
    }

    /// Returns the sources that were started for `listener`, including those that only hold delayed
    /// messages.
    pub(super) fn sources_of_listener(
        &self,
        listener: &str,
    ) -> impl Iterator<Item = &Source<L::Record>> {
        let is_its_own = move |first: &Subscribe| {
            first
                .redelivery
                .as_ref()
                .is_some_and(|policy| policy.listener.as_deref() == Some(listener))
        };
        self.sources
            .values()
            .filter(move |(_, first)| is_its_own(first))
            .map(|(source, _)| source)
    }

    pub(super) fn mark_closed(&mut self, subscription: SubscriptionId) {
        self.routes
            .entry(subscription)
            .and_modify(|route| route.is_open = false);
    }

    /// Waits until a source reports a consumer or itself as finished, and removes it. Cancel safe.
    pub(super) async fn apply_next_report(&mut self) {
        match self.reports.recv().await {
            Some(Report::Finished(subscription)) => {
                self.routes.remove(&subscription);
            }
            // A consumer may have been opened since the report was sent.
            Some(Report::Idle(key)) if !self.is_used(&key) => self.stop(&key),
            Some(Report::Idle(_)) | None => {}
        }
    }

    pub(super) async fn unsubscribe(
        &mut self,
        kind: &SubscriptionKind,
    ) -> Result<(), ProviderError> {
        self.check_client_id(kind)?;
        let key = SourceKey::Named(kind.clone());
        if self.is_used(&key) {
            return Err(self.context.subscription_in_use(kind, "a consumer"));
        }
        self.stop_and_wait(&key).await;
        self.link.unsubscribe(kind).await
    }

    pub(super) async fn create_temporary(
        &mut self,
        proposed: Destination,
    ) -> Result<Destination, ProviderError> {
        let destination = self.link.create_temporary(proposed).await?;
        self.temporaries.insert(destination.clone());
        Ok(destination)
    }

    pub(super) async fn delete_temporary(
        &mut self,
        destination: &Destination,
    ) -> Result<(), ProviderError> {
        self.check_owner(destination)?;
        if self
            .routes
            .values()
            .any(|route| route.is_open && route.destination == *destination)
        {
            return Err(invalid_destination(destination, "it still has consumers"));
        }

        // A consumer that is still closing would mistake the deletion of its queue for a failure.
        let closing = self
            .routes
            .iter()
            .find(|(_, route)| route.destination == *destination);
        if let Some((&subscription, route)) = closing {
            let (confirmer, receipt) = Receipt::pending();
            route
                .source
                .submit(Command::Drain { subscription }, confirmer);
            // An error means that the source has stopped consuming.
            let _ = receipt.await;
        } else {
            self.stop_and_wait(&SourceKey::Queue(destination.clone(), None))
                .await;
        }

        self.link.delete_temporary(destination).await?;
        self.temporaries.remove(destination);
        Ok(())
    }

    fn check_client_id(&self, kind: &SubscriptionKind) -> Result<(), ProviderError> {
        match kind.durable_name() {
            Some(name) if self.context.options().client_id.is_none() => {
                Err(ProviderError::NoClientId {
                    name: name.to_string(),
                })
            }
            _ => Ok(()),
        }
    }

    pub(super) fn check_owner(&self, temporary: &Destination) -> Result<(), ProviderError> {
        if self.temporaries.contains(temporary) {
            Ok(())
        } else {
            Err(invalid_destination(
                temporary,
                "it has been deleted or belongs to another connection",
            ))
        }
    }
}
