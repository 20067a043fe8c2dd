//! Stands in for a temporary queue with RabbitMQ's direct reply-to, for a user who may not create
//! one.
//!
//! RabbitMQ delivers a direct reply to the channel that has published the request. Any connection
//! of the process can send one, so its publisher looks the queue up here and passes the replies on.

use std::collections::BTreeMap;
use std::sync::Arc;

use corriere_core::Destination;
use corriere_provider_kit::Context;
use futures_util::StreamExt;
use lapin::Channel;
use lapin::message::Delivery;
use lapin::options::BasicConsumeOptions;
use lapin::types::FieldTable;
use parking_lot::Mutex;
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};

use crate::error::REPLY_SUCCESS;
use crate::names::DIRECT_REPLY_TO;

static QUEUES: Mutex<BTreeMap<Destination, UnboundedSender<Delivery>>> =
    Mutex::new(BTreeMap::new());

/// The direct replies that have not been consumed. Dropping the last clone deletes the queue.
pub(crate) type Replies = Arc<tokio::sync::Mutex<UnboundedReceiver<Delivery>>>;

pub(crate) fn create(queue: &Destination) -> Replies {
    let (sender, replies) = unbounded_channel();
    let mut queues = QUEUES.lock();
    queues.retain(|_, sender| !sender.is_closed());
    queues.insert(queue.clone(), sender);
    Arc::new(replies.into())
}

pub(crate) fn exists(queue: &Destination) -> bool {
    queue.is_temporary()
        && QUEUES
            .lock()
            .get(queue)
            .is_some_and(|sender| !sender.is_closed())
}

/// Passes the replies that arrive on `channel` to `queue`, and closes the channel when the queue is
/// deleted.
pub(crate) async fn forward(
    context: &Arc<Context>,
    channel: Arc<Channel>,
    queue: &Destination,
) -> lapin::Result<()> {
    let options = BasicConsumeOptions {
        no_ack: true,
        ..BasicConsumeOptions::default()
    };
    let mut consumer = channel
        .basic_consume(
            DIRECT_REPLY_TO.into(),
            "".into(),
            options,
            FieldTable::default(),
        )
        .await?;
    let sender = QUEUES.lock().get(queue).cloned();
    context.spawn(async move {
        while let Some(sender) = &sender {
            let reply = tokio::select! {
                reply = consumer.next() => reply,
                () = sender.closed() => None,
            };
            let Some(Ok(reply)) = reply else { break };
            // The next round notices that the queue has been deleted.
            let _ = sender.send(reply);
        }
        // An error means that the channel is already closed.
        let _ = channel.close(REPLY_SUCCESS, "OK".into()).await;
    });
    Ok(())
}
