//! Asks a broker for its durable subscriptions and the consumer queues of its virtual topics.

use std::sync::Arc;
use std::time::Duration;

use corriere_core::advisory::Advisory;
use corriere_core::provider::{AckKind, Command, Confirmation, ListedSubscription, ProviderError};
use corriere_core::{JmsError, SubscriptionId};
use tokio::sync::mpsc::{UnboundedReceiver, unbounded_channel};

use crate::endpoint::{Endpoint, Input, check_event};
use crate::options::{Settings, Side};
use crate::provenance;

const TIMEOUT: Duration = Duration::from_secs(30);
const QUEUE_ADVISORIES: &str = "ActiveMQ.Advisory.Queue,ActiveMQ.Advisory.TempQueue";

/// Returns the complete list of the broker that `endpoint` is connected to.
pub(crate) async fn list(
    settings: &Settings,
    endpoint: &Endpoint,
) -> Result<Vec<ListedSubscription>, JmsError> {
    if endpoint.is_corriere() {
        return request(endpoint).await;
    }
    let timed_out = || ProviderError::Remote {
        exception: ProviderError::CLIENT_SIDE.to_owned(),
        reason: format!(
            "no list of subscriptions within {TIMEOUT:?}; ActiveMQ needs `advisorySupport`"
        ),
    };
    tokio::time::timeout(TIMEOUT, list_activemq(settings, endpoint))
        .await
        .map_err(|_| timed_out())?
}

async fn request(endpoint: &Endpoint) -> Result<Vec<ListedSubscription>, JmsError> {
    match endpoint.submit(Command::ListSubscriptions).await? {
        Confirmation::Subscriptions(listed) => Ok(listed),
        _ => Err(ProviderError::NotFound {
            resource: "list of subscriptions".to_owned(),
        }
        .into()),
    }
}

async fn list_activemq(
    settings: &Settings,
    endpoint: &Endpoint,
) -> Result<Vec<ListedSubscription>, JmsError> {
    // Only the source is listed in this case, and it may have no advisories.
    if settings.options.destinations.is_empty() {
        return Box::pin(durable_subscriptions(settings, endpoint.side)).await;
    }
    let (sender, inputs) = unbounded_channel();
    let helper = Endpoint::connect(settings, endpoint.side, sender).await?;
    // A bridge creates a marker before its queue, so the subscriptions must be listed after the
    // queues.
    let mut listed = consumer_queues(&helper, inputs).await?;
    helper.submit(Command::Close).await?;
    listed.extend(Box::pin(durable_subscriptions(settings, endpoint.side)).await?);
    Ok(listed)
}

/// Asks on a new connection, because ActiveMQ lists its subscriptions during the login.
async fn durable_subscriptions(
    settings: &Settings,
    side: Side,
) -> Result<Vec<ListedSubscription>, JmsError> {
    let helper = Endpoint::connect_for_listing(settings, side).await?;
    let mut listed = request(&helper).await?;
    helper.submit(Command::Close).await?;
    if side == Side::Source {
        // The bridge's own subscriptions must look as if its source connection had asked.
        let own = Some(provenance::client_id(
            &settings.source.name,
            &settings.target.name,
        ));
        for subscription in &mut listed {
            if subscription.client_id == own {
                subscription.client_id = None;
            }
        }
    }
    Ok(listed)
}

/// Reads the advisories with which ActiveMQ announces its queues to a new subscriber. They have no
/// end marker, so the advisory for a new temporary queue serves as one.
async fn consumer_queues(
    helper: &Endpoint,
    mut inputs: UnboundedReceiver<Input>,
) -> Result<Vec<ListedSubscription>, JmsError> {
    let subscription = SubscriptionId(1);
    helper.watch(subscription, QUEUE_ADVISORIES).await?;
    let (end, created) = helper.create_temporary_queue(1)?;
    created.await?;
    let mut queues = Vec::new();
    while let Some(input) = inputs.recv().await {
        let deliveries = match input {
            Input::Deliveries(_, deliveries) => deliveries,
            Input::Event(event) => check_event(event).map(|()| Vec::new())?,
            Input::Drained { .. } => continue,
        };
        for dispatch in deliveries {
            helper.settle(subscription, dispatch.number, AckKind::Standard);
            match Advisory::from_message(&dispatch.message) {
                Some(Advisory::DestinationCreated(queue)) if queue == end => return Ok(queues),
                Some(Advisory::DestinationCreated(queue))
                    if queue.is_physical() && helper.options.virtual_topic(&queue).is_some() =>
                {
                    queues.push(ListedSubscription {
                        client_id: None,
                        name: Arc::default(),
                        destination: queue,
                    });
                }
                _ => {}
            }
        }
    }
    Err(ProviderError::ConnectionLost.into())
}
