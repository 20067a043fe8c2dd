//! Reports a consumer's lag and health.
//!
//! The monitor runs beside the receiver, which has no pull open while its handlers are busy.

use std::sync::Arc;
use std::time::Duration;

use async_nats::jetstream::consumer::Info;
use corriere_provider_kit::Subscription;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

use crate::consumers::Consumer;

pub(super) const CHECK_INTERVAL: Duration = Duration::from_secs(3);

/// What the receiver knows about the consumer's health, and the server does not.
#[derive(Clone, Default)]
pub(super) struct Monitor(Arc<Mutex<Findings>>);

#[derive(Default)]
struct Findings {
    /// Whether the receiver wants messages, and its last pull was lost.
    is_pull_lost: bool,
    loss: Option<Loss>,
}

/// Messages that were lost with a connection, which one of them may have broken.
struct Loss {
    reason: String,
    /// The position up to which everything was acknowledged.
    floor: u64,
    /// Whether the same happened to the same messages before.
    is_repeated: bool,
    /// The time by which NATS has delivered the messages again.
    until: Instant,
}

impl Loss {
    fn lasts(&self, info: &Info) -> bool {
        self.floor == info.ack_floor.stream_sequence
            && info.num_ack_pending > 0
            && Instant::now() < self.until
    }
}

impl Monitor {
    pub(super) fn set_pull_lost(&self, is_lost: bool) {
        self.0.lock().is_pull_lost = is_lost;
    }

    /// Notes that the unacknowledged messages in `info` may include one that breaks the connection.
    pub(super) fn suspect_messages(&self, info: &Info, reason: String) {
        let mut findings = self.0.lock();
        findings.loss = Some(Loss {
            reason,
            floor: info.ack_floor.stream_sequence,
            is_repeated: findings.loss.as_ref().is_some_and(|loss| loss.lasts(info)),
            until: Instant::now() + 2 * info.config.ack_wait + CHECK_INTERVAL,
        });
    }

    /// Ends the connection if the consumer cannot deliver, so that the application declares it again.
    pub(super) async fn run(self, consumer: Consumer, subscription: Subscription) {
        let reason = loop {
            match consumer.info().await {
                Ok(Some(info)) => self.report(&consumer, &info, &subscription),
                Ok(None) => break "it has been deleted".to_owned(),
                Err(failure) => break failure.to_string(),
            }
            sleep(CHECK_INTERVAL).await;
        };
        consumer.connection.context.fail(&format!("{consumer} is unavailable: {reason}"));
    }

    fn report(&self, consumer: &Consumer, info: &Info, Subscription { lag, health, .. }: &Subscription) {
        lag.set(info.num_pending);
        let findings = self.0.lock();
        if findings.is_pull_lost {
            health.doubt(format!("{consumer} does not answer requests for messages"));
        } else {
            health.confirm();
        }
        let (blocked, stuck) = match &findings.loss {
            Some(loss) if loss.lasts(info) && loss.is_repeated => (Some(loss.reason.clone()), None),
            Some(loss) if loss.lasts(info) => (None, Some(loss.reason.clone())),
            // That is the operator's wish, and no reason to take the service out of its load balancer.
            _ if info.paused => (None, Some(format!("{consumer} is paused"))),
            _ => (None, None),
        };
        health.set_blocked(blocked);
        health.set_stuck(stuck);
    }
}
