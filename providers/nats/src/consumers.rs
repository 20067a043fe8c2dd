//! Finds, creates and deletes the JetStream consumers of queues and subscriptions.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use async_nats::jetstream::consumer::{AckPolicy, Config, DeliverPolicy, Info};
use async_nats::jetstream::{AckKind, ErrorCode};
use async_nats::{HeaderMap, Subject, Subscriber};
use bytes::Bytes;
use corriere_core::provider::{LagGauge, ProviderError, SubscriptionKind};
use corriere_provider_kit::{Subscription, invalid_destination};
use futures_util::StreamExt;
use serde::de::IgnoredAny;
use serde_json::json;
use tokio::task::JoinSet;

use crate::connection::Connection;
use crate::error::Failure;
use crate::{names, streams};

/// The time without a pull after which NATS deletes a non-durable subscription.
pub(crate) const INACTIVE_THRESHOLD: Duration = Duration::from_secs(60);
const LAG_INTERVAL: Duration = Duration::from_secs(5);
/// The number of stream positions, before the latest delivery, that are searched for abandoned messages.
const MAX_RECLAIMED_POSITIONS: u64 = 100_000;
const NOT_FOUND: &[ErrorCode] = &[ErrorCode::CONSUMER_NOT_FOUND, ErrorCode::STREAM_NOT_FOUND];

/// A JetStream consumer, which need not exist.
#[derive(Clone)]
pub(crate) struct Consumer {
    pub(crate) connection: Arc<Connection>,
    pub(crate) stream: String,
    pub(crate) name: String,
}

impl Consumer {
    /// Returns the subscription's consumer and its configuration. The consumer is created if necessary.
    pub(crate) async fn declare(
        connection: &Arc<Connection>,
        subscription: &Subscription,
    ) -> Result<(Self, Config), Failure> {
        let Subscription { destination, kind, .. } = subscription;
        let context = &connection.context;
        let name = match names::subscription(kind, context.options().client_id.as_deref()) {
            Some(name) => name,
            None if destination.is_topic() => format!("corriere-subscriber-{}", connection.unique_id()),
            None => names::queue(destination),
        };
        let stream = streams::declare(connection, destination).await?;
        let consumer = Self { connection: Arc::clone(connection), stream, name };
        let config = match consumer.info().await? {
            None => consumer.create(subscription).await?,
            Some(_) if kind.durable_name().is_some() && consumer.is_in_use().await? => {
                return Err(context.subscription_in_use(kind, "another connection").into());
            }
            Some(info) if kind.name().is_some() && consumer.has_other_topic(&info.config, subscription) => {
                if consumer.is_in_use().await? {
                    return Err(context
                        .subscription_in_use(kind, "a consumer with a different topic")
                        .into());
                }
                tracing::warn!(
                    consumer = consumer.name,
                    discarded = info.num_pending + info.num_ack_pending as u64,
                    "replacing a NATS subscription whose topic has changed"
                );
                consumer.delete().await?;
                consumer.create(subscription).await?
            }
            Some(info) => info.config,
        };
        if let Some(requirement) = unmet_requirement(&config) {
            let reason =
                format!("consumer `{}` of stream `{}` must {requirement}", consumer.name, consumer.stream);
            return Err(invalid_destination(destination, &reason).into());
        }
        Ok((consumer, config))
    }

    /// Deletes a durable subscription, unless it is in use.
    pub(crate) async fn unsubscribe(
        connection: &Arc<Connection>,
        kind: &SubscriptionKind,
    ) -> Result<(), Failure> {
        let context = &connection.context;
        let name = names::subscription(kind, context.options().client_id.as_deref())
            .ok_or_else(|| context.unknown_subscription(kind))?;
        for stream in streams::find(connection, &connection.endpoint.subjects.all_topics()).await? {
            let consumer = Self { connection: Arc::clone(connection), stream, name: name.clone() };
            if consumer.info().await?.is_none() {
                continue;
            }
            if consumer.is_in_use().await? {
                return Err(context.subscription_in_use(kind, "another connection").into());
            }
            return consumer.delete().await;
        }
        Err(context.unknown_subscription(kind).into())
    }

    /// Returns the name of an API operation on this consumer.
    pub(crate) fn operation(&self, verb: &str) -> String {
        format!("CONSUMER.{verb}.{}.{}", self.stream, self.name)
    }

    async fn info(&self) -> Result<Option<Box<Info>>, Failure> {
        match self.connection.call::<Box<Info>>(&self.operation("INFO"), None).await {
            Ok(info) => Ok(Some(info)),
            Err(failure) if failure.has_code(NOT_FOUND) => Ok(None),
            Err(failure) => Err(failure),
        }
    }

    async fn create(&self, subscription: &Subscription) -> Result<Config, Failure> {
        let (endpoint, destination) = (&self.connection.endpoint, &subscription.destination);
        let is_durable = !destination.is_topic() || subscription.kind.is_durable();
        let config = Config {
            durable_name: Some(self.name.clone()),
            filter_subjects: endpoint.subjects.filters(destination),
            deliver_policy: if destination.is_topic() { DeliverPolicy::New } else { DeliverPolicy::All },
            ack_policy: AckPolicy::Explicit,
            ack_wait: endpoint.ack_wait,
            // The pulls limit what each process holds. Messages that await a retry would use up a limit here.
            max_ack_pending: -1,
            inactive_threshold: if is_durable { Duration::ZERO } else { INACTIVE_THRESHOLD },
            ..Config::default()
        };
        let request = json!({ "stream_name": self.stream, "action": "create", "config": config });
        match self.connection.call::<Box<Info>>(&self.operation("CREATE"), Some(request)).await {
            Ok(info) => Ok(info.config),
            // Another process may have created the consumer in the meantime.
            Err(failure) if failure.has_code(&[ErrorCode::CONSUMER_ALREADY_EXISTS]) => {
                match self.info().await? {
                    Some(info) if !self.has_other_topic(&info.config, subscription) => Ok(info.config),
                    _ => Err(failure),
                }
            }
            Err(failure) => Err(failure),
        }
    }

    pub(crate) async fn delete(&self) -> Result<(), Failure> {
        match self.connection.call::<IgnoredAny>(&self.operation("DELETE"), None).await {
            Err(failure) if !failure.has_code(NOT_FOUND) => Err(failure),
            _ => Ok(()),
        }
    }

    /// Returns whether the consumer was created for another topic. One that an operator has created with a single
    /// `filter_subject`, or with none, is used as it is.
    fn has_other_topic(&self, config: &Config, subscription: &Subscription) -> bool {
        let subject = self.connection.endpoint.subjects.of(&subscription.destination);
        config.filter_subjects.iter().max().is_some_and(|filter| *filter != subject)
    }

    /// Asks whether another connection is using the consumer. JetStream knows only of those that are pulling at this moment.
    async fn is_in_use(&self) -> Result<bool, Failure> {
        let subject = names::presence(&self.stream, &self.name);
        match self.connection.request(subject.into(), HeaderMap::new(), Bytes::new()).await?.wait().await {
            Ok(_) => Ok(true),
            Err(Failure::NoResponders | Failure::TimedOut) => Ok(false),
            Err(failure) => Err(failure),
        }
    }

    /// Has NATS redeliver the unacknowledged messages at once, except for the positions that the caller has `held`.
    /// They were lost in a crash or on their way, and later messages would overtake them until `ack_wait` ends. Does
    /// nothing if another connection uses the consumer, because it may have them.
    pub(crate) async fn reclaim(&self, held: &HashSet<u64>) -> Result<(), Failure> {
        let Some(info) = self.info().await? else { return Ok(()) };
        if info.num_ack_pending <= held.len() || self.is_in_use().await? {
            return Ok(());
        }
        let (last, delivery) = (info.delivered.stream_sequence, info.delivered.consumer_sequence);
        let floor = info.ack_floor.stream_sequence.max(last.saturating_sub(MAX_RECLAIMED_POSITIONS));
        let subject = |position: u64| {
            Subject::from(format!("$JS.ACK.{}.{}.1.{position}.{delivery}.0.0", self.stream, self.name))
        };
        // NATS cannot list the unacknowledged messages, but ignores the release of any other.
        for position in floor + 1..=last {
            if !held.contains(&position) {
                self.connection.notify(subject(position), AckKind::Nak(None).into()).await?;
            }
        }
        // A pull could overtake the releases, because the server queues them separately.
        self.connection
            .request(subject(last), HeaderMap::new(), AckKind::Progress.into())
            .await?
            .wait()
            .await?;
        Ok(())
    }

    /// Starts the tasks that run while this process uses the consumer. Dropping the set stops them.
    pub(crate) async fn attend(&self, subscription: &Subscription) -> Result<JoinSet<()>, ProviderError> {
        let mut tasks = JoinSet::new();
        if !subscription.is_private() {
            let questions = self.connection.subscribe(names::presence(&self.stream, &self.name)).await?;
            tasks.spawn(self.clone().answer(questions));
            self.connection
                .round_trip()
                .await
                .map_err(|failure| self.connection.error(&self.name, failure))?;
        }
        tasks.spawn(self.clone().monitor(subscription.lag.clone()));
        Ok(tasks)
    }

    async fn answer(self, mut questions: Subscriber) {
        while let Some(question) = questions.next().await {
            if let Some(reply_to) = question.reply
                && names::is_inbox(&reply_to)
                && !self.connection.is_own_inbox(&reply_to)
            {
                _ = self.connection.notify(reply_to, Bytes::new()).await;
            }
        }
    }

    /// Reports the lag. Ends the connection if the consumer cannot deliver, so that the application stops being ready
    /// and declares the consumer again.
    async fn monitor(self, lag: LagGauge) {
        let reason = loop {
            match self.info().await {
                Ok(Some(info)) => lag.set(info.num_pending),
                Ok(None) => break "it has been deleted".to_owned(),
                Err(failure) => break failure.to_string(),
            }
            tokio::time::sleep(LAG_INTERVAL).await;
        };
        self.connection.context.fail(&format!("consumer `{}` is unavailable: {reason}", self.name));
    }
}

/// Returns what has to change in a consumer that would lose or strand messages.
fn unmet_requirement(config: &Config) -> Option<&'static str> {
    if config.deliver_subject.is_some() {
        Some("be a pull consumer")
    } else if config.ack_policy != AckPolicy::Explicit {
        Some("have the `ack_policy` `explicit`")
    } else if config.max_deliver > 0 {
        Some("not set `max_deliver`; set the listener's `redelivery.maximum_redeliveries` instead")
    } else {
        None
    }
}
