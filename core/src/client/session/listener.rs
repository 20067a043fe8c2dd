//! The task that runs a consumer's message listener.

use std::future::Future;
use std::pin::pin;
use std::sync::Weak;

use tokio::task::yield_now;

use super::ack_batch::pipeline_acks;
use super::handler::run_handler;
use super::receiver::{Next, Receiver};
use super::{AcknowledgeMode, Delivery, Release, Session, SessionInner};
use crate::client::buffer::CloseReason;
use crate::internal::DeliveryInternals;
use crate::panic::catch_panic;
use crate::provider::Cause;

const MESSAGES_PER_YIELD: usize = 64;

/// The error type returned by a message listener.
pub type ListenerFailure = Box<dyn std::error::Error + Send + Sync>;

/// Calls `listener` for each message until the consumer is closed or dropped.
pub(super) async fn run<F, R>(session: Weak<SessionInner>, receiver: Receiver, listener: F)
where
    F: Fn(Delivery) -> R + Send + Sync + 'static,
    R: Future<Output = Result<(), ListenerFailure>> + Send + 'static,
{
    loop {
        match receiver.wait_for_message(&session).await {
            Ok(()) => {}
            Err(CloseReason::Closed) => return,
            Err(CloseReason::Failed(error)) => {
                tracing::error!(%error, "message listener stopped");
                return;
            }
        }

        let Some(listener_lock) = session.upgrade().map(|session| session.listener_lock()) else {
            return;
        };
        // The listeners of a session run one at a time.
        let _guard = listener_lock.acquire().await;
        let Some(session) = session
            .upgrade()
            .map(|session| Session::from_inner(&session))
        else {
            return;
        };

        // Register the handler before taking a message, so that a concurrent close waits for it.
        run_handler(
            &session,
            pipeline_acks(&session, pin!(handle_batch(&session, &receiver, &listener))),
        )
        .await;
    }
}

/// Passes up to `MESSAGES_PER_YIELD` buffered messages to `listener`.
///
/// Stops early if another listener on the same session is waiting to run.
async fn handle_batch<F, R>(session: &Session, receiver: &Receiver, listener: &F)
where
    F: Fn(Delivery) -> R,
    R: Future<Output = Result<(), ListenerFailure>>,
{
    for _ in 0..MESSAGES_PER_YIELD {
        // `try_next` also returns no delivery if the session is closing or the connection is
        // stopped.
        let Ok(Next {
            delivery: Some(delivery),
            ..
        }) = receiver.try_next(session.inner(), false, None)
        else {
            return;
        };
        handle(listener, delivery).await;
        if session.inner().listener_lock().has_waiters() {
            return;
        }
    }

    // Keep a handler that never awaits from starving other tasks.
    yield_now().await;
}

async fn handle<F, R>(listener: &F, delivery: Delivery)
where
    F: Fn(Delivery) -> R,
    R: Future<Output = Result<(), ListenerFailure>>,
{
    delivery.attempt_recorded().await;
    let outcome = catch_panic(|| Box::pin(listener(delivery.clone()))).await;
    let failure = match outcome {
        Ok(Ok(())) => None,
        Ok(Err(error)) => Some(error.to_string()),
        Err(panic) => Some(format!("the listener panicked: {panic}")),
    };

    let (ack_on_success, release_on_failure) = match delivery.session().mode() {
        AcknowledgeMode::Auto | AcknowledgeMode::DupsOk => (true, true),
        AcknowledgeMode::Individual => (false, true),
        AcknowledgeMode::Client | AcknowledgeMode::Transacted => (false, false),
    };
    let settled = match failure {
        None if ack_on_success => delivery.acknowledge_pipelined().await,
        None => Ok(()),
        Some(failure) => {
            tracing::error!(
                message_id = delivery.headers().jms_message_id(),
                failure,
                "message listener failed"
            );
            if release_on_failure {
                delivery
                    .release(Release::Redeliver {
                        delay: None,
                        cause: Cause::failure(failure),
                    })
                    .await
            } else {
                Ok(())
            }
        }
    };

    if let Err(error) = settled {
        tracing::warn!(message_id = delivery.headers().jms_message_id(), error = %crate::text::Escaped(&error), "failed to settle message; it will be redelivered");
    }
}
