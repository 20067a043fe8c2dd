//! Lets a listener's workers handle dead letters in between their ordinary messages.
//!
//! Resending a dead letter would deliver it to every subscriber of a topic, and to every consumer
//! group on Kafka. The dead letter therefore goes straight to a worker, which opens a separate
//! session for it on a [`Loopback`] connection. Like any other message, it then passes through the
//! middleware, the handler and the settlement machine. The ack that would normally go to the broker
//! becomes the result of the retry.
//!
//! Workers learn of a retry through the signal that also announces a pause, so this feature costs
//! nothing while no retry is running.

use std::pin::pin;
use std::sync::Arc;

use corriere_core::internal::{ConsumerInternals, DeliveryInternals};
use corriere_core::provider::AckKind;
use corriere_core::{Delivery, JmsError, Message, with_session};
use tokio::sync::oneshot;

use super::dispatch;
use crate::controls::Admission;
use crate::listener::Shutdown;
use crate::listener_container::retries::loopback::{Attempt, Loopback};
use crate::listener_container::retries::pending::PendingRetry;
use crate::listener_container::settle::settler::{Settler, Source};
use crate::listener_container::state::Shared;
use crate::listener_container::state::chain::Chain;
use crate::listener_container::{ContainerState, ListenerContainer};

/// An ongoing operation that retries one listener's dead letters. A listener must have at most one
/// `Retry` at a time.
#[derive(Debug)]
pub(crate) struct Retry {
    shared: Arc<Shared>,
    loopback: Loopback,
}

impl Retry {
    /// Begins a retry by opening the connection on which the handlers send. The retry does not keep
    /// `container` running.
    pub(crate) async fn begin(container: ListenerContainer) -> Result<Self, JmsError> {
        let shared = Arc::clone(container.shared());
        drop(container);
        let loopback = Loopback::connect(&shared.settings.factory).await?;
        shared.pending_retries.begin(loopback.clone());
        Ok(Self { shared, loopback })
    }

    /// Has a worker handle `message`, and returns the ack that settles it. Returns `None` if
    /// nothing has settled it.
    pub(crate) async fn attempt(
        &self,
        message: &Arc<Message>,
        delivery_count: u32,
        is_last: bool,
    ) -> Option<AckKind> {
        let (ack_sender, settled) = oneshot::channel();
        self.shared.pending_retries.add(Attempt {
            message: Arc::clone(message),
            delivery_count,
            is_last,
            lease: None,
            ack_sender,
        });
        self.wake_workers();
        settled.await.ok()
    }

    /// Makes idle workers look for dead letters to retry. Call this method regularly, because a
    /// waiting dead letter can become ready to start at any time.
    pub(crate) fn wake_workers(&self) {
        if self.shared.pending_retries.has_waiting() {
            self.shared.lifecycle.wake_workers();
            self.shared.grow();
        }
    }

    /// Cancels the attempts that are still waiting for a worker.
    pub(crate) fn withdraw(&self) {
        self.shared.pending_retries.withdraw();
    }

    pub(crate) fn is_listener_running(&self) -> bool {
        self.shared.lifecycle.state() == ContainerState::Running
    }

    /// Returns the connection error, if any, that prevents the workers from taking dead letters or
    /// prevents their handlers from sending.
    pub(crate) fn connection_error(&self) -> Option<String> {
        if !self.loopback.connection.is_open() {
            return Some("the connection to the broker was lost".to_owned());
        }
        self.shared.connector.failure()
    }
}

impl Drop for Retry {
    fn drop(&mut self) {
        self.shared.pending_retries.end();
        self.shared.lifecycle.wake_workers();
    }
}

/// Handles a pending retry on behalf of `worker`, whose own window must be empty.
///
/// The retry's window replaces the worker's window in the pool. The caller must register the
/// worker's window again afterwards.
pub(crate) async fn handle(
    shared: &Arc<Shared>,
    chain: &Chain,
    shutdown: &Shutdown,
    worker: u64,
    PendingRetry {
        loopback,
        attempts,
        is_dead_letter,
    }: PendingRetry,
    admission: Option<Admission>,
) -> Result<(), JmsError> {
    // If the lease is in doubt, another instance may have claimed the stored retries by now.
    if attempts
        .iter()
        .flat_map(|attempt| &attempt.lease)
        .any(|lease| lease.is_in_doubt())
    {
        return Ok(());
    }

    let session = loopback
        .connection
        .create_session(shared.settings.acknowledge.session_mode())
        .await?;
    let consumer = loopback.consumer(&session, attempts).await?;
    let received = std::iter::from_fn(|| consumer.try_receive_unacked());
    let deliveries = Vec::from_iter(received.map(Delivery::with_pipelined_ack));
    let Some(delivery) = deliveries.first().cloned() else {
        return Ok(());
    };
    let batch = (deliveries.len() > 1).then(|| Arc::new(deliveries));

    let settler = Settler::new(shared, chain, worker, &session, Source::PendingRetry);
    let handled = async {
        let mut admitted = dispatch::admit(shared, &settler.window, &delivery, &batch, admission);
        admitted.is_dead_letter = is_dead_letter;
        if shared.pending_retries.has_waiting() {
            shared.grow();
        }
        dispatch::handle(
            shared,
            chain,
            &settler,
            shutdown,
            &mut admitted,
            delivery,
            batch,
        )
        .await;
        settler.window.flush().await;
    };

    let handled = pin!(with_session(session.clone(), handled));
    // The session is not closed here, because a `manual` listener may still have a handle to it.
    // The session ends when its last handle is dropped.
    settler.run_with(handled).await;
    Ok(())
}
