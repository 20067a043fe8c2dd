//! Handles prefetch changes and reports slow consumers.

use corriere_activemq::extensions::{self, ConsumerExtensions};
use corriere_activemq::structures as wire;
use corriere_core::SubscriptionId;
use corriere_core::provider::Command;

use super::{Connection, PendingAction, Rejection, Responder};
use crate::acceptor::consumer_info::prefetch;
use crate::acceptor::deliveries::SlowConsumer;

impl Connection {
    /// Handles a `ConsumerControl` command with which a third-party client changes a consumer's
    /// prefetch.
    ///
    /// After a failover, a client may open a consumer with zero prefetch and raise the prefetch
    /// later. In that case, the acceptor closes the pull consumer and reopens it with the new
    /// prefetch.
    pub(crate) fn handle_consumer_control(
        &mut self,
        control: &wire::ConsumerControl,
        responder: Responder,
    ) -> Result<(), Rejection> {
        let is_prefetch_change = !(control.close || control.flush || control.start || control.stop);
        if !is_prefetch_change || self.dialect.has_consumer_extensions() {
            self.respond_ok(responder);
            return Ok(());
        }
        let Some(id) = &control.consumer_id else {
            self.respond_ok(responder);
            return Ok(());
        };

        self.check_owner(&id.connection_id, "the consumer")?;
        self.resume_timer.cancel();
        let Some(&subscription) = self.consumers.get(&(id.session_id, id.value)) else {
            self.respond_ok(responder);
            return Ok(());
        };

        let state = self.deliveries.lock();
        let consumer = state
            .consumers
            .get(&subscription)
            .filter(|consumer| !consumer.is_browser);
        let Some((is_idle, pull_info)) = consumer.map(|consumer| {
            (
                consumer.unacked.oldest().is_none(),
                consumer.pull_info.clone(),
            )
        }) else {
            drop(state);
            self.respond_ok(responder);
            return Ok(());
        };

        drop(state);
        match (prefetch(control.prefetch), pull_info) {
            (Some(prefetch), None) => {
                let change = Command::SetPrefetch {
                    subscription,
                    prefetch,
                    extension: None,
                };
                self.submit(change, PendingAction::Respond(responder))
            }
            (Some(_), Some(info)) if is_idle => {
                self.close_consumer(id, NONE_DELIVERED, Responder::none())?;
                self.open_consumer(
                    wire::ConsumerInfo {
                        prefetch_size: control.prefetch,
                        ..*info
                    },
                    responder,
                )
            }
            (Some(_), Some(_)) => Err(Rejection::illegal_state(format_args!(
                "cannot enable prefetch for pull consumer {id}: it has unacknowledged messages"
            ))),
            (None, Some(_)) => {
                self.respond_ok(responder);
                Ok(())
            }
            (None, None) => Err(Rejection::illegal_state(format_args!(
                "cannot switch consumer {id} to pull mode: prefetch must be at least 1"
            ))),
        }
    }

    /// Handles a `ConsumerInfo` without a destination, which a Corriere client sends to change the
    /// prefetch. `subscription` is `None` if the consumer has been closed meanwhile.
    pub(crate) fn set_prefetch(
        &mut self,
        subscription: Option<SubscriptionId>,
        info: &wire::ConsumerInfo,
        responder: Responder,
    ) -> Result<(), Rejection> {
        let extensions = ConsumerExtensions::from_structure(info.additional_predicate.as_ref())?;
        let (Some(subscription), Some(prefetch)) = (subscription, prefetch(info.prefetch_size))
        else {
            self.respond_ok(responder);
            return Ok(());
        };
        let change = Command::SetPrefetch {
            subscription,
            prefetch,
            extension: extensions.extension,
        };
        self.submit(change, PendingAction::Respond(responder))
    }

    /// Logs a warning about a slow consumer. A Corriere client also receives a notification.
    pub(crate) fn on_slow_consumer(&self, slow: &SlowConsumer) {
        let SlowConsumer {
            consumer,
            destination,
            unacknowledged,
        } = slow;
        tracing::warn!(
            peer = %self.peer, client_id = self.client_id(), %consumer, %destination, unacknowledged,
            "slow consumer: prefetch window is full of unacknowledged messages"
        );
        if self.dialect.has_slow_consumer_notices() {
            self.deliveries
                .send_notification(extensions::slow_consumer_notice(
                    consumer.clone(),
                    destination,
                    *unacknowledged,
                ));
        }
    }
}

/// The `RemoveInfo.lastDeliveredSequenceId` value that means that no message reached the
/// application.
const NONE_DELIVERED: i64 = -1;
