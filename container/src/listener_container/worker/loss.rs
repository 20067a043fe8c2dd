//! Ends the work on a message that the broker has taken back, and keeps its listener receiving.
//!
//! ```text
//! lost: `Shutdown` is requested ── grace ──┬── must not run twice at once ──→ the handler is cancelled
//!                                          └── otherwise ──→ it may finish, and a new worker takes its place
//! ```
//!
//! A message counts as lost only if the broker will deliver it again. That does not happen if the
//! message is already settled, or if its subscription has ended. The handler of such a message
//! keeps running, but the worker is still replaced if the connection has failed.

use std::future::{pending, poll_fn};
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use corriere_core::Delivery;
use corriere_core::client::LossWatch;
use corriere_core::internal::DestinationInternals;
use tokio::time::Instant;

use crate::controls::Permit;
use crate::internal::ListenerErrorInternals;
use crate::listener::{ListenerError, Outcome};
use crate::listener_container::failure::Cancelled;
use crate::listener_container::settle::settler::Settler;
use crate::listener_container::state::Shared;
use crate::listener_container::state::chain::Chain;

/// How long the handler of a lost message has to stop by itself, in real time.
const GRACE_PERIOD: Duration = Duration::from_secs(1);

/// A running handler call, during which the broker may take the message back.
pub(crate) struct RunningCall<'a> {
    pub(crate) shared: &'a Arc<Shared>,
    pub(crate) chain: &'a Chain,
    pub(crate) settler: &'a Settler<'a>,
    pub(crate) watch: &'a LossWatch,
    pub(crate) permit: Option<&'a Permit>,
    /// Whether the broker delivers the message again after a loss.
    pub(crate) can_return: bool,
    pub(crate) started_at: Instant,
}

impl RunningCall<'_> {
    /// Runs `handler` until it returns or must be cancelled.
    pub(crate) async fn run(
        &self,
        mut handler: Pin<&mut impl Future<Output = Outcome>>,
    ) -> Outcome {
        let mut supervision = pin!(self.supervise());
        let mut has_suspended = false;
        poll_fn(|context| {
            let polled = handler.as_mut().poll(context);
            has_suspended |= polled.is_pending();

            // Most handlers never suspend, and need no supervision. Once a handler has suspended,
            // poll the supervision even if the handler has just returned. The handler may have
            // stopped because the broker took its message back, and that loss must still be
            // counted.
            if has_suspended
                && let Poll::Ready(error) = supervision.as_mut().poll(context)
                && polled.is_pending()
            {
                if error.source().is::<Cancelled>() {
                    self.settler.window.confirm_cancellation();
                }
                return Poll::Ready(Outcome::Failed(error));
            }
            polled
        })
        .await
    }

    /// Waits until the handler must be cancelled, and returns the reason.
    async fn supervise(&self) -> ListenerError {
        let message_lost = async {
            self.watch
                .wait_until(|watch| self.is_lost() || watch.is_disconnected())
                .await;
            Box::pin(self.handle_loss()).await;
        };
        let permit_lost = async {
            match self.permit {
                Some(permit) if !self.shared.listener.blocking => permit.revoked().await,
                _ => pending().await,
            }
        };

        tokio::select! {
            biased;
            () = message_lost => ListenerError::message_lost(),
            () = permit_lost => ListenerError::redeliver("another instance has taken the permit").into_interruption(),
            () = self.settler.window.cancellation() => ListenerError::dead_letter(Cancelled),
        }
    }

    fn is_lost(&self) -> bool {
        self.can_return && self.watch.is_lost()
    }

    async fn handle_loss(&self) {
        let Self {
            shared, settler, ..
        } = self;
        let deliveries = settler
            .window
            .lock()
            .newest()
            .map_or_default(|entry| entry.deliveries().to_vec());
        // A shutdown may have abandoned the worker.
        let Some(first) = deliveries.first() else {
            return pending().await;
        };
        let listener = shared.listener.id;
        let message_id = first.headers().jms_message_id();

        let grace = self.is_lost().then(|| {
            shared
                .statistics
                .losses
                .add(first, self.started_at.elapsed())
        });
        tokio::time::sleep(GRACE_PERIOD).await;
        if self.is_lost() && self.must_cancel(&deliveries) {
            tracing::warn!(
                listener,
                message_id,
                "the broker has taken the message back; cancelling its handler"
            );
            return;
        }

        drop(grace);
        tracing::warn!(
            listener,
            message_id,
            "the message can no longer be acknowledged; its handler may finish"
        );

        // Close the consumer. If the connection still works, the consumer would otherwise keep its
        // prefetched messages, and the new worker could not get them.
        settler.window.flush().await;
        settler.window.session.close_consumer(first);

        // Wait until the pool allows a replacement. Some handlers cannot be cancelled, so without
        // this limit each lost connection would add another worker.
        while !shared.workers.pool().may_replace() {
            tokio::time::sleep(GRACE_PERIOD).await;
        }
        shared.replace(settler.worker);
        pending::<()>().await;
    }

    fn must_cancel(&self, deliveries: &[Delivery]) -> bool {
        if self.shared.listener.blocking {
            // Never cancel a blocking handler. Its thread would keep running anyway, and a shutdown
            // would no longer wait for that thread.
            return false;
        }
        deliveries
            .iter()
            .any(|delivery| delivery.group_id().is_some())
            || self.shared.settings.destination.consumer_exclusive()
            || self.shared.settings.keeps_queue_order()
            || self.permit.is_some()
            || self
                .chain
                .layers
                .iter()
                .any(|layer| layer.excludes_others())
            || !self.shared.workers.pool().may_replace()
    }
}
