//! Uses the number of times that RabbitMQ has taken a message back to find the messages that crash
//! the process.
//!
//! A quorum queue counts a crash, a deployment and a lost connection alike, against every message
//! that the process held. At its delivery limit, which a policy can hide, it drops the message. So
//! a listener starts with one message, and asks for more only when it has one that is not suspected
//! of crashing the process.

use std::mem::take;
use std::time::Duration;

use corriere_core::internal::RedeliveryOverridesInternals;
use corriere_core::{Destination, RedeliveryPolicy};
use corriere_provider_kit::Subscription;
use tokio::time::Instant;

use crate::queue_settings::{Kind, Origin, QueueSettings};

/// The number of returns that makes a message a suspect, that is, a possible cause of crashes. Any
/// deployment explains the first return.
const SUSPECT_RETURNS: u32 = 2;
/// How long a new suspect runs alone. Each further return doubles it, which finds a late crash too,
/// while a long job that deployments have interrupted does not keep the other workers idle.
const FIRST_ISOLATION: Duration = Duration::from_secs(2);
const MAX_ISOLATION: Duration = Duration::from_secs(600);
/// How long a listener runs suspected messages one at a time, provided that it has run one for each
/// worker by then. A crash has one of the oldest messages as its cause, whereas restarts during an
/// outage make the whole backlog suspect.
const ISOLATION_PHASE: Duration = Duration::from_secs(5);
/// The number of returns at which a message of a foreign queue is dead-lettered. By default,
/// RabbitMQ 4 drops it after 20.
const MAX_FOREIGN_RETURNS: u32 = 15;
/// The further returns that are allowed behind a message that was dead-lettered, because that
/// message has probably caused them.
const FOLLOWER_MARGIN: u32 = 3;
/// How far the returns may exceed the redelivery limit in a queue that has no delivery limit.
const OWN_MARGIN: u32 = 20;
/// The delivery limit that is assumed if a foreign queue does not reveal its own. The returns that
/// keep messages in order must stay below it.
const ASSUMED_LIMIT: u32 = 5;

/// How a receiver asks for messages.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum FetchMode {
    /// The receiver asks for one message at a time.
    Single,
    /// The receiver asks for no messages while a suspected message runs, but at most until this
    /// time.
    Isolating(Instant),
    Prefetching,
}

pub(super) struct Returns {
    pub(super) fetch_mode: FetchMode,
    policy: RedeliveryPolicy,
    queue: QueueSettings,
    /// The number of returns at which a message of a foreign queue is considered to be the cause of
    /// those returns.
    dead_letter_threshold: u32,
    has_given_up: bool,
    /// The minimum number of further suspected messages that must run alone.
    suspects_to_isolate: u32,
    /// The end of the [`ISOLATION_PHASE`], once a suspect has arrived.
    isolation_phase_end: Option<Instant>,
    /// Whether the warning about a delivery limit that only a policy reveals is still to be given.
    may_warn: bool,
}

impl Returns {
    /// Creates the state for one receiver. `policy_limit` is the delivery limit that the URL names.
    pub(super) fn new(
        subscription: &Subscription,
        mut queue: QueueSettings,
        policy_limit: Option<u32>,
        is_fixed: bool,
    ) -> Self {
        let is_listener = subscription.redelivery.listener.is_some();
        // Another consumer may be looking at dead letters, which must stay where they are.
        queue.delivery_limit = if is_listener {
            [queue.delivery_limit, policy_limit]
                .into_iter()
                .flatten()
                .min()
        } else {
            None
        };

        // A fixed window could not grow after the isolation.
        let isolates = is_listener && queue.kind == Kind::Quorum && !is_fixed;
        let dead_letter_threshold = match queue.delivery_limit {
            // The whole window returns with a crash, and needs one more delivery.
            Some(limit) if !isolates => limit
                .saturating_sub(1)
                .clamp(SUSPECT_RETURNS, MAX_FOREIGN_RETURNS),
            _ => MAX_FOREIGN_RETURNS,
        };
        Self {
            fetch_mode: if isolates {
                FetchMode::Single
            } else {
                FetchMode::Prefetching
            },
            policy: subscription
                .redelivery
                .apply_to(&RedeliveryPolicy::default()),
            queue,
            dead_letter_threshold,
            has_given_up: false,
            suspects_to_isolate: subscription.options.max_workers,
            isolation_phase_end: None,
            may_warn: is_listener
                && policy_limit.is_none()
                && queue.has_dead_letter_exchange != Some(true),
        }
    }

    /// Returns whether a few deployments are known to use up the queue's delivery limit.
    pub(super) fn has_low_limit(&self) -> bool {
        self.queue
            .delivery_limit
            .is_some_and(|limit| limit <= MAX_FOREIGN_RETURNS)
    }

    /// Returns whether the queue has been declared without a delivery limit, and no policy is known
    /// to set one.
    pub(super) fn are_free(&self) -> bool {
        self.queue.origin == Origin::Provider && !self.has_low_limit()
    }

    /// Returns how many returns a healthy message can have without being dropped or dead-lettered.
    pub(super) fn affordable(&self) -> u32 {
        let assumed = if self.queue.origin == Origin::Foreign {
            ASSUMED_LIMIT
        } else {
            u32::MAX
        };
        self.queue
            .delivery_limit
            .unwrap_or(assumed)
            .min(self.dead_letter_threshold)
            .saturating_sub(1)
    }

    /// Records the arrival of a message from `source` that has been returned `count` times.
    pub(super) fn on_arrival(&mut self, source: &Destination, count: u32) {
        if count < SUSPECT_RETURNS {
            self.fetch_mode = FetchMode::Prefetching;
            return;
        }
        if take(&mut self.may_warn) && !self.has_low_limit() {
            tracing::warn!(
                destination = %source,
                returns = count,
                "messages keep returning to RabbitMQ, which drops them at a policy's `delivery-limit`; if there is one, \
                 set `rabbitmq.deliveryLimit` in the URL, or give the queue a dead-letter exchange"
            );
        }

        let isolation_phase_end = *self
            .isolation_phase_end
            .get_or_insert_with(|| Instant::now() + ISOLATION_PHASE);
        if self.fetch_mode == FetchMode::Prefetching
            || (self.suspects_to_isolate == 0 && isolation_phase_end <= Instant::now())
        {
            self.fetch_mode = FetchMode::Prefetching;
            return;
        }
        self.suspects_to_isolate = self.suspects_to_isolate.saturating_sub(1);
        let time = FIRST_ISOLATION.saturating_mul(2_u32.saturating_pow(count - SUSPECT_RETURNS));
        self.fetch_mode = FetchMode::Isolating(Instant::now() + time.min(MAX_ISOLATION));
    }

    /// Returns the cause if a message that has been returned `count` times is to be dead-lettered
    /// without another run.
    pub(super) fn give_up(&mut self, count: u32) -> Option<String> {
        let blamed = if self.has_given_up {
            count.saturating_sub(FOLLOWER_MARGIN)
        } else {
            count
        };
        let is_last_delivery = self
            .queue
            .delivery_limit
            .is_some_and(|limit| count >= limit.max(SUSPECT_RETURNS));
        let risk = match self.queue.origin {
            _ if is_last_delivery && self.queue.has_dead_letter_exchange != Some(true) => {
                "one more would exceed the queue's delivery limit"
            }
            Origin::Foreign if blamed >= self.dead_letter_threshold => {
                "it may be dropped at the queue's delivery limit"
            }
            Origin::Provider if self.policy.is_exhausted(blamed.saturating_sub(OWN_MARGIN)) => {
                "it may crash its consumers"
            }
            _ => return None,
        };
        self.has_given_up = true;
        Some(format!(
            "RabbitMQ requeued the message {count} times; {risk}"
        ))
    }
}
