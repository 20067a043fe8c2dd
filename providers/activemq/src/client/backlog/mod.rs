//! Lists and removes the backlog of a running ActiveMQ, for `corriere migrate --drain`.
//!
//! The provider SPI does not suit this task. It hides a message's original destination, and it
//! dead-letters the messages that it cannot decode. This module therefore sends OpenWire commands
//! directly. Each operation has its own connection, so a failure leaves no state behind.

mod reader;
mod scheduler;
mod wire;

use std::sync::Arc;

use corriere_core::provider::{ConnectOptions, ProviderError};
use corriere_core::{ConnectionId, DestinationKind, Message, Timestamp, Xid};

pub use self::reader::{Batch, Reader};
pub use self::scheduler::Scheduler;
use self::wire::{UNLIMITED_PREFETCH, Wire, rejected};
use super::address::Address;
use super::durable::subscription_request;
use crate::codec::Structure;
use crate::codec::structures::{
    BrokerInfo, ConsumerInfo, Destination, DestinationOperation, TransactionInfo,
    TransactionOperation,
};

/// The advisory topics on which ActiveMQ replays its state to a new subscriber.
const SURVEY_TOPICS: &str =
    "ActiveMQ.Advisory.Connection,ActiveMQ.Advisory.Queue,ActiveMQ.Advisory.Consumer.Queue.>";

/// A running ActiveMQ. Every method fails if the broker is unreachable or rejects the request.
#[derive(Debug)]
pub struct Source {
    address: Address,
    options: ConnectOptions,
}

/// What ActiveMQ's advisories report.
#[derive(Debug, Default)]
pub struct Survey {
    /// The time on ActiveMQ's clock.
    pub time: Timestamp,
    /// The names of the queues.
    pub queues: Vec<Arc<str>>,
    /// The queues, composites and wildcards that have a consumer.
    pub consumed: Vec<corriere_core::Destination>,
    /// The client ids of the open connections.
    pub client_ids: Vec<Arc<str>>,
}

/// A durable subscription, exactly as ActiveMQ lists it. ActiveMQ deletes the pending messages if a
/// subscriber states any other settings.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub struct Subscription {
    /// The client id of the subscriber.
    pub client_id: Arc<str>,
    /// The subscription name.
    pub name: Arc<str>,
    /// The topic name, which may be a wildcard or a composite.
    pub topic: Arc<str>,
    /// The message selector.
    pub selector: Option<Arc<str>>,
    /// Whether the subscription excludes the subscriber's own messages.
    pub no_local: bool,
}

/// A message that is still on ActiveMQ.
#[derive(Debug)]
pub struct Transfer {
    /// An id that is the same whenever ActiveMQ hands out this message, even after a restart.
    pub duplicate_id: String,
    /// The message.
    pub message: Message,
}

impl Source {
    /// Checks `url`, which must have no options. Does not connect.
    pub fn new(url: &str, options: ConnectOptions) -> Result<Self, ProviderError> {
        let address = match url.split_once(':') {
            Some(("tcp" | "nio", address)) => super::usable_address("tcp", address)?,
            Some(("ssl" | "nio+ssl", address)) => super::usable_address("ssl", address)?,
            _ => {
                return Err(ProviderError::Address {
                    url: url.to_owned(),
                    expected: "tcp://HOST:PORT",
                });
            }
        };
        Ok(Self { address, options })
    }

    async fn connect(&self, client_id: Option<Arc<str>>) -> Result<Wire, ProviderError> {
        let mut wire = self.log_in(client_id, None).await?;
        wire.settle(drop).await?;
        Ok(wire)
    }

    async fn log_in(
        &self,
        client_id: Option<Arc<str>>,
        greeting: Option<BrokerInfo>,
    ) -> Result<Wire, ProviderError> {
        let options = ConnectOptions {
            connection: ConnectionId::unique(),
            client_id,
            ..self.options.clone()
        };
        Wire::open(&self.address, options, greeting).await
    }

    /// Returns the queues and their users, or `None` if the broker has no `advisorySupport`.
    pub async fn survey(&self) -> Result<Option<Survey>, ProviderError> {
        let mut wire = self.connect(None).await?;
        let topics = Destination::new(DestinationKind::Topic, SURVEY_TOPICS);
        // With synchronous dispatch, the whole replay precedes the response.
        wire.subscribe(ConsumerInfo {
            destination: Some(topics),
            prefetch_size: UNLIMITED_PREFETCH,
            ..ConsumerInfo::default()
        });
        let mut survey = None::<Survey>;
        wire.settle(|structure| {
            let Structure::MessageDispatch(dispatch) = structure else {
                return;
            };
            let Some(advisory) = dispatch.message else {
                return;
            };
            // There is at least the advisory for this connection.
            let survey = survey.get_or_insert_default();
            survey.time = to_timestamp(advisory.broker_in_time);
            match advisory.data_structure {
                Some(Structure::ConnectionInfo(info)) => survey.client_ids.extend(info.client_id),
                Some(Structure::DestinationInfo(info))
                    if info.operation_type == DestinationOperation::Add =>
                {
                    survey
                        .queues
                        .extend(info.destination.map(|queue| queue.physical_name));
                }
                Some(Structure::ConsumerInfo(info)) if !info.browser => {
                    survey
                        .consumed
                        .extend(info.destination.and_then(|queue| queue.to_core().ok()));
                }
                _ => {}
            }
        })
        .await?;
        wire.close().await;
        Ok(survey)
    }

    /// Returns the durable subscriptions of all clients, as ActiveMQ lists them for a network
    /// connector.
    pub async fn subscriptions(&self) -> Result<Vec<Subscription>, ProviderError> {
        // Recent versions answer only if the request precedes the login, and older ones answer at
        // any time.
        let mut wire = self.log_in(None, Some(subscription_request())).await?;
        let mut listed = None;
        wire.settle(|structure| {
            if let Structure::BrokerSubscriptionInfo(list) = structure {
                listed = Some(list.subscription_infos.unwrap_or_default());
            }
        })
        .await?;
        wire.close().await;
        let Some(listed) = listed else {
            return Err(rejected(
                "listing durable subscriptions needs ActiveMQ 5.14 or later",
            ));
        };

        let mut subscriptions = Vec::new();
        for info in listed {
            let ConsumerInfo {
                client_id,
                subscription_name,
                destination,
                selector,
                no_local,
                ..
            } = info;
            let (Some(client_id), Some(name), Some(topic)) =
                (client_id, subscription_name, destination)
            else {
                return Err(rejected(
                    "a listed durable subscription has no client id, name or topic",
                ));
            };
            subscriptions.push(Subscription {
                client_id,
                name,
                topic: topic.physical_name,
                selector,
                no_local,
            });
        }
        Ok(subscriptions)
    }

    /// Returns the prepared XA transactions, whose messages no consumer can receive.
    pub async fn prepared_transactions(&self) -> Result<Vec<Xid>, ProviderError> {
        let mut wire = self.connect(None).await?;
        wire.send(TransactionInfo {
            response_required: true,
            connection_id: Some(wire.id.clone()),
            operation: TransactionOperation::Recover,
            ..TransactionInfo::default()
        });
        let mut branches = Vec::new();
        wire.settle(|structure| {
            let Structure::DataArrayResponse(response) = structure else {
                return;
            };
            for item in response.data.unwrap_or_default() {
                if let Structure::XaTransactionId(id) = item {
                    branches.push(id.to_core());
                }
            }
        })
        .await?;
        wire.close().await;
        Ok(branches)
    }

    /// Connects in order to read the queue `name`.
    pub async fn queue(&self, name: &str) -> Result<Reader, ProviderError> {
        let destination = Some(Destination::new(DestinationKind::Queue, name));
        Ok(Reader::new(
            self.connect(None).await?,
            ConsumerInfo {
                destination,
                ..ConsumerInfo::default()
            },
        ))
    }

    /// Connects under the client id of `subscription` in order to read it.
    pub async fn subscription(&self, subscription: &Subscription) -> Result<Reader, ProviderError> {
        let Subscription {
            client_id,
            name,
            topic,
            selector,
            no_local,
        } = subscription.clone();
        let wire = self.connect(Some(Arc::clone(&client_id))).await?;
        let consumer = ConsumerInfo {
            destination: Some(Destination::new(DestinationKind::Topic, &topic)),
            client_id: Some(client_id),
            subscription_name: Some(name),
            selector,
            no_local,
            ..ConsumerInfo::default()
        };
        Ok(Reader::new(wire, consumer))
    }

    /// Connects in order to read the scheduled messages. Returns `None` if the broker has no
    /// `schedulerSupport`.
    pub async fn scheduler(&self) -> Result<Option<Scheduler>, ProviderError> {
        Scheduler::open(self.connect(None).await?).await
    }
}

fn to_timestamp(milliseconds: i64) -> Timestamp {
    Timestamp(milliseconds.try_into().unwrap_or(0))
}
