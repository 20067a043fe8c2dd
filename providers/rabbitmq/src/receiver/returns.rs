//! Draws conclusions from how often RabbitMQ has taken a message back.
//!
//! A quorum queue counts a crash, a deployment and a lost connection alike, against every message that the process held.
//! At its delivery limit, which a client cannot read, it drops the message. So a listener starts with one message, and
//! asks for more only when it has one that is not suspected of crashing the process.

use std::time::Duration;

use corriere_core::RedeliveryPolicy;
use corriere_provider_kit::Subscription;
use tokio::time::Instant;

use crate::topology::Origin;

/// The number of returns that makes a message a suspect. Any deployment explains the first.
const SUSPECT_RETURNS: u32 = 2;
/// How long a new suspect runs alone. Each further return doubles it, which finds a late crash too, while a long job that
/// deployments have interrupted does not keep the other workers idle.
const FIRST_ISOLATION: Duration = Duration::from_secs(2);
const MAX_ISOLATION: Duration = Duration::from_secs(600);
/// The number of returns at which a message of a foreign queue is dead-lettered. By default, RabbitMQ 4 drops it after 20.
pub(super) const MAX_FOREIGN_RETURNS: u32 = 15;
/// The further returns that are allowed behind a message that was dead-lettered, because that one explains them.
const BYSTANDER_MARGIN: u32 = 3;
/// How far the returns may exceed the redelivery limit in a queue that has no delivery limit.
const OWN_MARGIN: u32 = 20;

/// How a receiver asks for messages.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Intake {
    /// One at a time.
    Single,
    /// Not at all, while a suspect runs, but at most until this time.
    Isolating(Instant),
    Prefetching,
}

pub(super) struct Returns {
    pub(super) intake: Intake,
    policy: RedeliveryPolicy,
    has_given_up: bool,
}

impl Returns {
    pub(super) fn new(subscription: &Subscription, intake: Intake) -> Self {
        Self {
            intake,
            policy: subscription.redelivery.apply_to(&RedeliveryPolicy::default()),
            has_given_up: false,
        }
    }

    /// Records the arrival of a message that has been returned `count` times.
    pub(super) fn on_arrival(&mut self, count: u32) {
        if self.intake == Intake::Prefetching || count < SUSPECT_RETURNS {
            self.intake = Intake::Prefetching;
            return;
        }
        let time = FIRST_ISOLATION.saturating_mul(2_u32.saturating_pow(count - SUSPECT_RETURNS));
        self.intake = Intake::Isolating(Instant::now() + time.min(MAX_ISOLATION));
    }

    /// Returns the cause if a message that has been returned `count` times is to be dead-lettered without another run.
    pub(super) fn give_up(&mut self, count: u32, origin: Origin) -> Option<String> {
        let blamed = if self.has_given_up { count.saturating_sub(BYSTANDER_MARGIN) } else { count };
        let risk = match origin {
            Origin::Foreign if blamed >= MAX_FOREIGN_RETURNS => {
                "it may be dropped at the queue's delivery limit"
            }
            Origin::Provider if self.policy.is_exhausted(blamed.saturating_sub(OWN_MARGIN)) => {
                "it may crash its consumers"
            }
            _ => return None,
        };
        self.has_given_up = true;
        Some(format!("RabbitMQ requeued the message {count} times; {risk}"))
    }
}
