//! Publishes batches in order and waits for their confirms. Any number of batches can await confirms at once.

use std::future::ready;
use std::sync::Arc;
use std::time::Duration;

use corriere_core::Destination;
use corriere_core::provider::ProviderError;
use futures_util::StreamExt;
use futures_util::stream::FuturesOrdered;
use tokio::sync::mpsc;
use tokio::time::{Instant, timeout_at};

use crate::context::Context;
use crate::driver::{Batch, Confirm, Link};

/// The default for `jms.sendTimeout`.
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(30);
/// The minimum time to wait for a publisher confirm. Without this minimum, a short send timeout would also
/// fail sends that the broker is not blocking.
const MIN_TIMEOUT: Duration = Duration::from_secs(5);
/// The maximum timeout for a confirm, which keeps the deadline from overflowing.
const MAX_TIMEOUT: Duration = Duration::from_secs(365 * 24 * 3_600);
/// The time after a deadline in which the link can report a more specific error than the kit.
const GRACE_PERIOD: Duration = Duration::from_secs(1);

type Callback = Box<dyn FnOnce(Result<(), ProviderError>) + Send + Sync>;

/// An encoded message.
pub(crate) struct Outgoing<R> {
    pub(crate) record: R,
    pub(crate) destination: Destination,
}

/// The sender of a batch, who waits for its result.
struct Waiter {
    /// The destination of the first message.
    destination: Destination,
    deadline: Instant,
    on_result: Callback,
}

/// A handle to the publishing task. The task ends when the handle is dropped and no confirm is outstanding.
pub(crate) struct Publisher<R>(mpsc::UnboundedSender<(Batch<R>, Waiter)>);

impl<R: Send + 'static> Publisher<R> {
    pub(crate) fn start<L: Link<Record = R>>(context: &Arc<Context>, link: &Arc<L>) -> Self {
        let (sender, batches) = mpsc::unbounded_channel();
        let (started, confirms) = mpsc::unbounded_channel();
        let publishing = publish_in_order(context.broker, Arc::clone(link), batches, started);
        let confirming = confirm_in_order(Arc::clone(context), confirms);
        context.spawn_tracked(async move {
            tokio::join!(publishing, confirming);
        });
        Self(sender)
    }

    /// Queues a batch. If the connection ends first, `on_result` is dropped without being called.
    pub(crate) fn publish(
        &self,
        messages: Vec<Outgoing<R>>,
        timeout: Option<Duration>,
        is_transaction: bool,
        on_result: impl FnOnce(Result<(), ProviderError>) + Send + Sync + 'static,
    ) {
        let Some(first) = messages.first() else { return on_result(Ok(())) };
        let deadline = Instant::now() + timeout.unwrap_or(DEFAULT_TIMEOUT).clamp(MIN_TIMEOUT, MAX_TIMEOUT);
        let waiter = Waiter {
            destination: first.destination.clone(),
            deadline: deadline + GRACE_PERIOD,
            on_result: Box::new(on_result),
        };
        let records = messages.into_iter().map(|message| message.record).collect();
        let _ = self.0.send((Batch { records, deadline, is_transaction }, waiter));
    }
}

async fn publish_in_order<L: Link>(
    broker: &'static str,
    link: Arc<L>,
    mut batches: mpsc::UnboundedReceiver<(Batch<L::Record>, Waiter)>,
    started: mpsc::UnboundedSender<(Confirm, Waiter)>,
) {
    while let Some((batch, waiter)) = batches.recv().await {
        let confirm: Confirm = match timeout_at(waiter.deadline, link.publish(batch)).await {
            Ok(Ok(confirm)) => confirm,
            Ok(Err(error)) => Box::pin(ready(Err(error))),
            Err(_) => Box::pin(ready(Err(timed_out(broker, &waiter.destination)))),
        };
        let _ = started.send((confirm, waiter));
    }
}

async fn confirm_in_order(context: Arc<Context>, mut confirms: mpsc::UnboundedReceiver<(Confirm, Waiter)>) {
    let mut in_flight = FuturesOrdered::new();
    loop {
        tokio::select! {
            Some((confirm, waiter)) = confirms.recv() => in_flight.push_back(wait(context.broker, confirm, waiter)),
            Some((result, waiter)) = in_flight.next() => complete(&context, result, waiter),
            else => return,
        }
    }
}

async fn wait(broker: &'static str, confirm: Confirm, waiter: Waiter) -> (Result<(), ProviderError>, Waiter) {
    match timeout_at(waiter.deadline, confirm).await {
        Ok(result) => (result, waiter),
        Err(_) => (Err(timed_out(broker, &waiter.destination)), waiter),
    }
}

fn complete(context: &Context, result: Result<(), ProviderError>, waiter: Waiter) {
    if let Err(error) = &result {
        context.observe(error);
    }
    (waiter.on_result)(result);
}

fn timed_out(broker: &str, destination: &Destination) -> ProviderError {
    ProviderError::ResourceExhausted {
        message_id: "a message".to_owned(),
        destination: destination.to_string(),
        reason: format!(
            "{broker} did not confirm the message within the send timeout, but may still deliver it"
        ),
    }
}
