//! The state that the tasks of a provider connection share.

use std::sync::Arc;

use corriere_core::provider::{ConnectOptions, DeliverySink, Dispatch, Event, ProviderError};
use futures_util::StreamExt;
use lapin::Connection;
use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::endpoint::Endpoint;
use crate::error;

#[derive(Debug)]
pub(crate) struct Context {
    endpoint: Endpoint,
    pub(crate) options: ConnectOptions,
    /// The sink, or `None` after the connection has ended. The lock serialises the calls to the sink.
    sink: Mutex<Option<Arc<dyn DeliverySink>>>,
    /// The token that is cancelled when a graceful close begins.
    pub(crate) closing: CancellationToken,
    /// The token that is cancelled when the connection has ended. Cancellation aborts every task.
    pub(crate) ended: CancellationToken,
    tasks: TaskTracker,
}

impl Context {
    pub(crate) fn new(endpoint: Endpoint, options: ConnectOptions, sink: Arc<dyn DeliverySink>) -> Arc<Self> {
        let (closing, ended, tasks) = Default::default();
        Arc::new(Self { endpoint, options, sink: Mutex::new(Some(sink)), closing, ended, tasks })
    }

    /// Opens an AMQP connection. If it later fails, the whole provider connection fails. `role` becomes part
    /// of the connection name that RabbitMQ displays.
    pub(crate) async fn connect(self: &Arc<Self>, role: &str) -> Result<Connection, ProviderError> {
        let connection = self.endpoint.connect(&self.options, role).await?;
        let (context, mut events) = (Arc::clone(self), connection.events_listener().boxed());
        tokio::spawn(self.ended.clone().run_until_cancelled_owned(async move {
            while let Some(event) = events.next().await {
                match event {
                    // A soft error closes only one channel, and the user of that channel handles it.
                    lapin::Event::Error(error)
                        if !error.is_amqp_soft_error() && !context.closing.is_cancelled() =>
                    {
                        context.fail(&error.to_string());
                    }
                    lapin::Event::ConnectionBlocked(reason) => {
                        tracing::warn!(reason, "RabbitMQ is blocking sends");
                    }
                    _ => {}
                }
            }
        }));
        Ok(connection)
    }

    /// Spawns a task that a graceful close waits for.
    pub(crate) fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        self.tasks.spawn(self.ended.clone().run_until_cancelled_owned(task));
    }

    /// Begins a graceful close and waits until the spawned tasks have finished.
    pub(crate) async fn finish_tasks(&self) {
        self.closing.cancel();
        self.tasks.close();
        self.tasks.wait().await;
    }

    pub(crate) fn deliver(&self, batch: Vec<Dispatch>) {
        if !batch.is_empty()
            && let Some(sink) = &*self.sink.lock()
        {
            sink.deliver(batch);
        }
    }

    pub(crate) fn notify(&self, event: Event) {
        if let Some(sink) = &*self.sink.lock() {
            sink.notify(event);
        }
    }

    /// Converts `error` to a `ProviderError`. Also closes the connection, unless RabbitMQ only rejected a
    /// single request.
    pub(crate) fn report(&self, error: &lapin::Error) -> ProviderError {
        let converted = error::convert(error);
        if converted.ends_connection() {
            self.fail(&error.to_string());
        }
        converted
    }

    /// Terminates the connection and notifies the client that it was lost. The tasks that run pending
    /// commands are aborted, so the receipts of those commands fail.
    pub(crate) fn fail(&self, reason: &str) {
        let mut sink = self.sink.lock();
        if let Some(sink) = sink.take().filter(|_| !self.ended.is_cancelled()) {
            tracing::warn!(reason, "connection to RabbitMQ lost");
            sink.notify(Event::ConnectionLost { error: ProviderError::ConnectionLost });
        }
        self.ended.cancel();
    }
}
