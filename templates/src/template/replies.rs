//! The consumer that receives the replies to all of a template's requests.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use corriere_core::internal::{ConnectionFactoryInternals, ConsumerInternals, JmsErrorInternals};
use corriere_core::{
    Clock, Connection, ConnectionFactory, Destination, JmsError, Message, Selector, Session,
};
use parking_lot::Mutex;
use tokio::sync::{Notify, oneshot, watch};

use super::session_pool::SessionPool;
use super::waiters::{Registration, Waiters};

/// The pause between attempts to resume consuming from a fixed reply queue.
const RECONNECT_INTERVAL: Duration = Duration::from_millis(250);

/// Routes each reply to the caller that sent the request.
///
/// A caller first [registers](Self::register) to get a correlation id and obtains the reply
/// [consumer](Self::consumer). The caller then sends the request and waits until the reply arrives
/// or the reply queue is [lost](Self::lost).
///
/// A background task creates and runs the consumer, so cancelling a request cannot leak a temporary
/// queue. The task exits when its connection is lost or the router is dropped.
pub(super) struct ReplyRouter {
    sessions: Arc<SessionPool>,
    /// The fixed reply queue or topic, or `None` to use a temporary queue.
    fixed_queue: Option<Destination>,
    waiters: Arc<Waiters>,
    consumer: Mutex<Option<ReplyConsumer>>,
    closing: Notify,
}

/// A handle to the background task that consumes replies.
#[derive(Clone, Debug)]
pub(super) struct ReplyConsumer(watch::Receiver<Status>);

#[derive(Debug)]
enum Status {
    Starting,
    Consuming(Destination, Connection),
    Failed(JmsError),
}

impl ReplyRouter {
    pub(super) fn new(sessions: Arc<SessionPool>, fixed_queue: Option<Destination>) -> Self {
        Self {
            fixed_queue: fixed_queue.map(|queue| shareable(sessions.factory(), queue)),
            sessions,
            waiters: Arc::new(Waiters::new()),
            consumer: Mutex::default(),
            closing: Notify::new(),
        }
    }

    pub(super) fn register(&self) -> (Registration<'_>, oneshot::Receiver<Message>) {
        self.waiters.register()
    }

    pub(super) fn pending(&self) -> usize {
        self.waiters.pending()
    }

    /// Fails all requests that are waiting for a reply. Without this, requests that use a fixed
    /// reply queue would reopen the connection after the template is closed.
    pub(super) fn close(&self) {
        *self.consumer.lock() = None;
        self.closing.notify_waiters();
    }

    /// Returns a future that completes when [`close`](Self::close) is next called. The future also
    /// detects a call that happens before its first poll.
    pub(super) fn closed(&self) -> impl Future<Output = JmsError> {
        let notified = self.closing.notified();
        async move {
            notified.await;
            consumer_closed()
        }
    }

    /// Returns a handle to the reply consumer, and starts the consumer if it is not running.
    pub(super) fn consumer(&self) -> ReplyConsumer {
        let mut current = self.consumer.lock();
        if let Some(consumer) = current.as_ref().filter(|consumer| consumer.is_running()) {
            return consumer.clone();
        }

        let (status, receiver) = watch::channel(Status::Starting);
        let task = ConsumerTask {
            waiters: Arc::clone(&self.waiters),
            status,
        };
        let sessions = Arc::clone(&self.sessions);
        let fixed_queue = self.fixed_queue.clone();
        self.sessions.factory().runtime().spawn(async move {
            tokio::select! {
                () = task.status.closed() => {}
                result = task.run(&sessions, fixed_queue) => {
                    task.status.send_replace(Status::Failed(result.err().unwrap_or_else(consumer_closed)));
                }
            }
        });

        current.insert(ReplyConsumer(receiver)).clone()
    }

    /// Waits until the temporary reply queue of `consumer` is lost, and returns the error that
    /// caused the loss.
    ///
    /// A fixed reply queue survives connection failures. With a fixed queue, this method therefore
    /// reconnects after each failure and never returns. A fixed reply topic does not keep the
    /// replies that arrive during a failure, so it counts as lost, like a temporary queue.
    pub(super) async fn lost(&self, mut consumer: ReplyConsumer) -> JmsError {
        loop {
            let error = consumer.failure().await;
            if self.fixed_queue.as_ref().is_none_or(Destination::is_topic) {
                return error;
            }
            tokio::time::sleep(RECONNECT_INTERVAL).await;
            consumer = self.consumer();
        }
    }
}

impl fmt::Debug for ReplyRouter {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ReplyRouter")
            .field("fixed_queue", &self.fixed_queue)
            .finish_non_exhaustive()
    }
}

impl ReplyConsumer {
    /// Waits until the consumer has started. Returns the reply queue and the connection's clock.
    pub(super) async fn started(&mut self) -> Result<(Destination, Clock), JmsError> {
        match self
            .0
            .wait_for(|status| !matches!(status, Status::Starting))
            .await
            .as_deref()
        {
            Ok(Status::Consuming(queue, connection)) => {
                Ok((queue.clone(), connection.clock().clone()))
            }
            Ok(Status::Failed(error)) => Err(error.clone()),
            Ok(Status::Starting) | Err(_) => Err(consumer_closed()),
        }
    }

    async fn failure(&mut self) -> JmsError {
        match self
            .0
            .wait_for(|status| matches!(status, Status::Failed(_)))
            .await
            .as_deref()
        {
            Ok(Status::Failed(error)) => error.clone(),
            _ => consumer_closed(),
        }
    }

    fn is_running(&self) -> bool {
        // If the task's runtime shuts down, the channel closes without a final status.
        self.0.has_changed().is_ok()
            && match &*self.0.borrow() {
                Status::Starting => true,
                Status::Consuming(_, connection) => connection.is_open(),
                Status::Failed(_) => false,
            }
    }
}

struct ConsumerTask {
    waiters: Arc<Waiters>,
    status: watch::Sender<Status>,
}

impl ConsumerTask {
    async fn run(
        &self,
        sessions: &SessionPool,
        fixed_queue: Option<Destination>,
    ) -> Result<(), JmsError> {
        let session = sessions.dedicated_session().await?;
        if let Some(queue) = fixed_queue {
            // With this selector, the template receives only its own replies. The replies for other
            // templates and application instances stay in the queue.
            return self
                .consume(&session, &queue, &selector(&self.waiters.prefix))
                .await;
        }

        let queue = session.create_temporary_queue().await?;
        let result = self.consume(&session, &queue, "").await;
        // The deletion fails if the connection is lost, but then the broker deletes the queue.
        let _ = queue.delete().await;
        result
    }

    async fn consume(
        &self,
        session: &Session,
        queue: &Destination,
        selector: &str,
    ) -> Result<(), JmsError> {
        let consumer = session
            .create_consumer_with_selector(queue, selector)
            .await?;
        self.status
            .send_replace(Status::Consuming(queue.clone(), session.connection()));

        // Take the buffered replies together, because `receive` would need an acknowledgement and a
        // response from the broker for each reply.
        while let Some(replies) = consumer.receive_buffered().await? {
            for reply in replies {
                self.waiters.route(reply.into_message());
            }
        }
        Ok(())
    }
}

/// Returns the selector for the replies whose correlation id begins with `prefix`.
fn selector(prefix: &str) -> String {
    format!("JMSCorrelationID LIKE '{prefix}%'")
}

/// Returns a reply destination that several templates can share.
///
/// Each template uses a selector to receive only its own replies. Some brokers can apply that
/// selector to a topic, but not to `queue`. On such a broker, the result is the topic of the same
/// name. Otherwise the result is `queue`.
fn shareable(factory: &ConnectionFactory, queue: Destination) -> Destination {
    let (Ok(provider), Ok(selector)) = (factory.provider(), Selector::parse(&selector("prefix")))
    else {
        return queue;
    };
    let can_filter = |destination: &Destination| {
        provider
            .check_destination(destination, Some(&selector))
            .is_ok()
    };
    match Destination::topic(queue.name()) {
        Ok(topic) if !can_filter(&queue) && can_filter(&topic) => topic,
        _ => queue,
    }
}

fn consumer_closed() -> JmsError {
    JmsError::illegal_state(
        "send_and_receive",
        "the reply consumer is closed".to_owned(),
    )
}
