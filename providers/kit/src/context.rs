//! The state that the tasks of a provider connection share.

use std::collections::HashMap;
use std::sync::Arc;

use corriere_core::panic::catch_panic;
use corriere_core::provider::{
    ConnectOptions, DeliverySink, Dispatch, Event, ProviderError, SHARED_CLIENT_ID,
    SubscriptionKind,
};
use corriere_core::{Destination, SubscriptionId};
use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

/// A provider's view of the connection that it serves.
#[derive(Debug)]
pub struct Context {
    /// The broker's name in errors and logs.
    pub(crate) broker: &'static str,
    options: ConnectOptions,
    /// The sink, or `None` after the connection has ended. The lock serialises the calls to the
    /// sink.
    sink: Mutex<Option<Arc<dyn DeliverySink>>>,
    /// The token that is cancelled when a graceful close begins.
    closing: CancellationToken,
    /// The token that is cancelled when the connection has ended. Cancellation aborts every task.
    pub(crate) ended: CancellationToken,
    tasks: TaskTracker,
    /// For each destination, the error with which the broker ended a receiver after the receiver
    /// had opened successfully.
    refusals: Mutex<HashMap<Destination, String>>,
}

impl Context {
    pub(crate) fn new(
        broker: &'static str,
        options: ConnectOptions,
        sink: Arc<dyn DeliverySink>,
    ) -> Arc<Self> {
        let closing = Default::default();
        let ended = Default::default();
        let tasks = Default::default();
        let refusals = Default::default();
        Arc::new(Self {
            broker,
            options,
            sink: Mutex::new(Some(sink)),
            closing,
            ended,
            tasks,
            refusals,
        })
    }

    /// Returns the connection's id, client id, credentials and TLS files.
    #[must_use]
    pub fn options(&self) -> &ConnectOptions {
        &self.options
    }

    /// Returns `true` once the application has begun to close the connection.
    #[must_use]
    pub fn is_closing(&self) -> bool {
        self.closing.is_cancelled()
    }

    /// Returns `true` once the connection has been closed, dropped or lost.
    #[must_use]
    pub fn has_ended(&self) -> bool {
        // Check the sink as well as the token. The application is told of a failure under the
        // sink's lock, before the token is cancelled.
        self.sink.lock().is_none() || self.ended.is_cancelled()
    }

    /// Spawns a background task that is aborted when the connection ends.
    ///
    /// If the task panics, the connection fails.
    pub fn spawn(self: &Arc<Self>, task: impl Future<Output = ()> + Send + 'static) {
        let context = Arc::clone(self);
        let task = Box::pin(task);
        tokio::spawn(async move {
            if let Some(Err(panic)) = context
                .ended
                .run_until_cancelled(catch_panic(|| task))
                .await
            {
                context.fail(&format!("the provider panicked: {panic}"));
            }
        });
    }

    /// Spawns a task that a graceful close waits for.
    pub(crate) fn spawn_tracked(self: &Arc<Self>, task: impl Future<Output = ()> + Send + 'static) {
        self.spawn(self.tasks.track_future(task));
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

    /// See [`DeliverySink::withdraw`].
    pub(crate) fn withdraw(&self, subscription: SubscriptionId, numbers: &[u64]) -> Vec<u64> {
        match &*self.sink.lock() {
            Some(sink) if !numbers.is_empty() => sink.withdraw(subscription, numbers),
            _ => Vec::new(),
        }
    }

    pub(crate) fn notify(&self, event: Event) {
        if let Some(sink) = &*self.sink.lock() {
            sink.notify(event);
        }
    }

    /// Records that the broker has refused a receiver of `destination`.
    ///
    /// Without this record, the next receiver would look healthy until the broker refused it too.
    pub(crate) fn remember_refusal(&self, destination: &Destination, error: &ProviderError) {
        if !destination.is_temporary() {
            self.refusals
                .lock()
                .insert(destination.clone(), error.to_string());
        }
    }

    pub(crate) fn take_refusal(&self, destination: &Destination) -> Option<String> {
        self.refusals.lock().remove(destination)
    }

    /// Ends the connection if `error` means that the connection is lost.
    pub(crate) fn observe(&self, error: &ProviderError) {
        if error.ends_connection() {
            self.fail(&error.to_string());
        }
    }

    /// Ends the connection, logs `reason` and fails the pending operations.
    ///
    /// The application's listeners are not ready until they have opened a new connection.
    pub fn fail(&self, reason: &str) {
        let mut sink = self.sink.lock();
        if let Some(sink) = sink.take()
            && !self.ended.is_cancelled()
        {
            tracing::warn!(reason, "connection to {} lost", self.broker);
            sink.notify(Event::ConnectionLost {
                error: ProviderError::ConnectionLost,
            });
        }
        self.ended.cancel();
    }

    /// Creates the error for a subscription that is already in use.
    ///
    /// `holder` describes who uses the subscription, for example `a consumer`.
    #[must_use]
    pub fn subscription_in_use(&self, kind: &SubscriptionKind, holder: &str) -> ProviderError {
        let (name, client_id) = self.describe(kind);
        ProviderError::SubscriptionInUse {
            name,
            client_id,
            holder: holder.to_owned(),
        }
    }

    /// Creates the error for a subscription that does not exist.
    #[must_use]
    pub fn unknown_subscription(&self, kind: &SubscriptionKind) -> ProviderError {
        let (name, client_id) = self.describe(kind);
        ProviderError::UnknownSubscription {
            name,
            client_id,
            nearest: None,
        }
    }

    pub(crate) fn rejected(&self, reason: impl Into<String>) -> ProviderError {
        ProviderError::Remote {
            exception: self.broker.to_owned(),
            reason: reason.into(),
        }
    }

    /// Returns the name and the client id of a subscription, for error messages.
    fn describe(&self, kind: &SubscriptionKind) -> (String, String) {
        let client_id = match self.options.client_id.as_deref() {
            Some(client_id) if !kind.is_shared() => client_id,
            _ => SHARED_CLIENT_ID,
        };
        (
            kind.name().map_or_default(ToString::to_string),
            client_id.to_owned(),
        )
    }
}
