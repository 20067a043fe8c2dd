//! Applies consumer flow control and passes received messages to the connection's `DeliverySink`.

use std::cell::LazyCell;

use corriere_core::id::SubscriptionId;
use corriere_core::provider::{Confirmation, Event, ProviderError, Receipt};
use tokio::time::Instant;

use super::acks::AckTemplate;
use super::commands::done;
use super::error::RequestContext;
use super::outgoing::Outgoing;
use super::prefetch_window::prefetch_command;
use super::pull::Request;
use super::state::{PendingAction, State};
use super::subscription::{AckRange, Flow, Subscription};
use crate::codec::structures::{AckType, MessageId, MessagePull, ProducerAck};

impl State {
    pub(super) fn mark_delivered(
        &mut self,
        id: SubscriptionId,
        number: u64,
        wants_response: bool,
    ) -> Result<Receipt, ProviderError> {
        let subscription = self.subscription(id)?;
        let count = subscription.mark_delivered(number);
        // A Corriere broker counts delivery attempts, so report each one.
        let last = subscription
            .last_in_progress()
            .filter(|_| count > 0 && subscription.broker_redelivers());
        if let Some(last) = last {
            return Ok(self.send_delivered_ack(id, last, count, wants_response));
        }
        self.refresh_subscription(id);
        // ActiveMQ counts a crash against every unacknowledged message, so earlier acks must reach
        // it first.
        Ok(if wants_response {
            self.round_trip()
        } else {
            done()
        })
    }

    /// Returns a receipt that completes when the broker has read all earlier commands.
    fn round_trip(&mut self) -> Receipt {
        self.request(
            round_trip_command(),
            RequestContext::Other,
            PendingAction::Confirm(Confirmation::Done),
        )
    }

    pub(super) fn grant(
        &mut self,
        id: SubscriptionId,
        granted: u32,
    ) -> Result<Receipt, ProviderError> {
        let subscription = self.subscription(id)?;
        match &mut subscription.flow {
            Flow::Pull(pull) => pull.grant(granted),
            Flow::Browser { credit, .. } => *credit = credit.saturating_add(granted),
            Flow::BrokerManaged { .. } => {
                let pull = pull_command(subscription, i64::from(granted));
                self.send_oneway(pull);
            }
            Flow::Window { .. } => {}
        }
        self.refresh_subscription(id);
        Ok(done())
    }

    /// Extends the prefetch window if needed and delivers any messages that are ready.
    pub(super) fn refresh_subscription(&mut self, id: SubscriptionId) {
        self.extend_window(id);
        self.deliver(id);
    }

    fn extend_window(&mut self, id: SubscriptionId) {
        if let Some((last, count)) = self
            .subscriptions
            .get_mut(&id)
            .and_then(Subscription::extend_window)
        {
            drop(self.send_delivered_ack(id, last, count, false));
        }
    }

    fn send_delivered_ack(
        &mut self,
        id: SubscriptionId,
        last: MessageId,
        count: usize,
        wants_response: bool,
    ) -> Receipt {
        let range = AckRange {
            first: last.clone(),
            last,
            count,
        };
        self.send_acks(
            id,
            &[range],
            &AckTemplate::new(AckType::Delivered),
            wants_response,
        )
    }

    /// Asks the broker to dispatch the messages that are currently available. The returned receipt
    /// completes once they have been delivered.
    ///
    /// For a prefetching consumer on an ActiveMQ broker, this is approximated by a round trip, so
    /// the receipt may complete early.
    pub(super) fn drain(&mut self, id: SubscriptionId) -> Result<Receipt, ProviderError> {
        let subscription = self.subscription(id)?;
        match &mut subscription.flow {
            Flow::Pull(pull) => {
                let (confirmer, receipt) = Receipt::pending();
                pull.drain(confirmer);
                self.deliver(id);
                Ok(receipt)
            }
            Flow::Window { .. } => Ok(self.round_trip()),
            Flow::BrokerManaged {
                is_browser: false,
                drains,
            } => {
                let (confirmer, receipt) = Receipt::pending();
                drains.push_back(confirmer);
                let pull = pull_command(subscription, DRAIN_TIMEOUT);
                self.send_oneway(pull);
                Ok(receipt)
            }
            Flow::Browser { .. } | Flow::BrokerManaged { .. } => Ok(done()),
        }
    }

    /// Queues a subscription's ready messages for the delivery sink. If a pull consumer still has
    /// credit, requests more messages from the broker.
    pub(super) fn deliver(&mut self, id: SubscriptionId) {
        // Only a delayed redelivery needs the time.
        let now = LazyCell::new(Instant::now);
        let Some(subscription) = self.subscriptions.get_mut(&id) else {
            return;
        };

        let mut browsed = Vec::new();
        while let Some(dispatch) = subscription.next(|| *now) {
            // The application never acknowledges browsed messages, so stop tracking them now.
            if subscription.is_browser() {
                browsed.extend(subscription.settle(dispatch.number, dispatch.number));
            }
            self.effects.deliveries.push(dispatch);
        }

        if let Some(is_full) = subscription.take_overflow_change() {
            self.effects.events.push(Event::RetryWindowChanged {
                subscription: id,
                is_full,
            });
        }

        if subscription.waiting() > 0 {
            self.extend_window(id);
        }
        // ActiveMQ sends more messages only after an ack. Corriere uses explicit credit instead.
        if !browsed.is_empty() && !self.peer.dialect.has_explicit_credit() {
            drop(self.send_acks(id, &browsed, &AckTemplate::new(AckType::Standard), false));
        }
        let Some(subscription) = self.subscriptions.get_mut(&id) else {
            return;
        };

        let has_delivered_all = subscription.has_delivered_all();
        let is_blocked = subscription.is_blocked();
        match &mut subscription.flow {
            Flow::Window { .. } | Flow::BrokerManaged { .. } => {}
            Flow::Browser {
                is_finished,
                is_reported,
                ..
            } => {
                if *is_finished && has_delivered_all && !std::mem::replace(is_reported, true) {
                    self.effects
                        .events
                        .push(Event::BrowseEnded { subscription: id });
                }
            }
            Flow::Pull(pull) => {
                let mut drained = Vec::new();
                let request = pull.next_request(is_blocked, &mut drained);
                let command = request.map(|request| credit_command(subscription, request));
                let drained = drained
                    .into_iter()
                    .map(|confirmer| (confirmer, Ok(Confirmation::Done)));
                self.effects.confirmations.extend(drained);
                if let Some(command) = command {
                    self.request_with(
                        command,
                        None,
                        RequestContext::Other,
                        PendingAction::CreditRequestCompleted(id),
                    );
                }
            }
        }
    }
}

/// The special value of `MessagePull.timeout` that a Corriere broker interprets as a drain request.
pub(super) const DRAIN_TIMEOUT: i64 = -1;

pub(super) fn pull_command(subscription: &Subscription, timeout: i64) -> MessagePull {
    MessagePull {
        consumer_id: subscription.consumer.clone(),
        destination: Some(subscription.destination.clone()),
        timeout,
        ..MessagePull::default()
    }
}

/// Returns the command that sends `request` to ActiveMQ or Artemis.
fn credit_command(subscription: &Subscription, request: Request) -> Outgoing {
    // The timeout is in milliseconds. It is 0 to wait indefinitely, or -1 not to wait.
    let pull = |timeout| MessagePull {
        response_required: true,
        ..pull_command(subscription, timeout)
    };
    match request {
        Request::Wait => pull(0).into(),
        Request::WaitAgain => pull(60_000).into(),
        Request::NoWait => pull(-1).into(),
        Request::Revoke => prefetch_command(subscription, 0).into(),
    }
}

/// Returns a command that ActiveMQ and Artemis both confirm and ignore. Artemis rejects a
/// `FlushCommand`.
pub(super) fn round_trip_command() -> ProducerAck {
    ProducerAck {
        response_required: true,
        ..ProducerAck::default()
    }
}
