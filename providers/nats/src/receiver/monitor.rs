//! Reports a consumer's lag and health.
//!
//! The monitor runs beside the receiver, which has no pull open while its handlers are busy.

use std::sync::Arc;
use std::time::Duration;

use async_nats::jetstream::consumer::Info;
use corriere_provider_kit::{Subscription, Window};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

use super::Tag;
use crate::consumers::Consumer;

pub(super) const CHECK_INTERVAL: Duration = Duration::from_secs(3);

/// What the receiver knows about the consumer's health, and the server does not.
#[derive(Clone, Default)]
pub(super) struct Monitor(Arc<Mutex<Findings>>);

#[derive(Default)]
struct Findings {
    pulls: Pulls,
    loss: Option<Loss>,
    /// The time at which the last of this process's retries that wait on the server is due.
    retries_until: Option<Instant>,
    /// Whether the listener wants messages, and has none to run.
    is_idle: bool,
    /// Whether this process holds unsettled messages. Postponed messages wait in the process.
    has_messages: bool,
    /// The position of the newest delivered message, at the previous check.
    delivered: u64,
    /// Whether messages that wait have filled the consumer's `max_ack_pending`.
    is_blocked: bool,
}

impl Findings {
    /// Updates `is_blocked`. A full consumer alone is no fault, because any backlog fills it.
    fn check_limit(&mut self, info: &Info) {
        let limit = info.config.max_ack_pending;
        let is_full = limit > 0 && info.num_ack_pending as i64 >= limit && info.num_pending > 0;
        let has_advanced = self.delivered != info.delivered.stream_sequence;
        self.delivered = info.delivered.stream_sequence;

        // Only progress ends the fault, so that health does not flap whenever a retry runs.
        let has_retries = self.retries_until.is_some_and(|due| Instant::now() < due);
        if !is_full || has_advanced {
            self.is_blocked = false;
        } else if self.is_idle && (self.has_messages || has_retries) {
            self.is_blocked = true;
        }
    }
}

/// How the receiver's requests for messages fare.
#[derive(Clone, Copy, Default)]
pub(super) enum Pulls {
    /// They are answered, or none is needed.
    #[default]
    Working,
    Lost,
    /// They wait for the end of a search for a malformed message.
    Suspended,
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
    pub(super) fn set_pulls(&self, pulls: Pulls) {
        self.0.lock().pulls = pulls;
    }

    pub(super) fn note_window(&self, window: &Window<Tag>) {
        let mut findings = self.0.lock();
        findings.is_idle = window.has_demand() && !window.has_runnable_messages();
        findings.has_messages = !window.is_empty();
    }

    pub(super) fn note_retry(&self, due: Instant) {
        let mut findings = self.0.lock();
        findings.retries_until = findings.retries_until.max(Some(due));
    }

    /// Notes that the unacknowledged messages in `info` may include one that breaks the connection.
    /// Returns whether the same was suspected of them before.
    pub(super) fn suspect_messages(&self, info: &Info, reason: String) -> bool {
        let mut findings = self.0.lock();
        let is_repeated = findings.loss.as_ref().is_some_and(|loss| loss.lasts(info));
        let until = Instant::now() + 2 * info.config.ack_wait + CHECK_INTERVAL;
        findings.loss = Some(Loss {
            reason,
            floor: info.ack_floor.stream_sequence,
            is_repeated,
            until,
        });
        is_repeated
    }

    /// Returns whether a suspected message may be about to return.
    pub(super) fn expects_suspect(&self) -> bool {
        self.0
            .lock()
            .loss
            .as_ref()
            .is_some_and(|loss| Instant::now() < loss.until)
    }

    /// Ends the connection if the consumer cannot deliver, so that the application declares it
    /// again.
    pub(super) async fn run(self, consumer: Consumer, subscription: Subscription) {
        let reason = loop {
            match consumer.info().await {
                Ok(Some(info)) => {
                    self.report(&consumer, &info, &subscription);
                    if let Err(failure) = consumer.leave_settled_topics(&info).await {
                        tracing::warn!(%consumer, %failure, "cannot stop selecting a former topic; retrying");
                    }
                }
                Ok(None) => break "it has been deleted".to_owned(),
                Err(failure) => break failure.to_string(),
            }
            sleep(CHECK_INTERVAL).await;
        };
        consumer
            .connection
            .context
            .fail(&format!("{consumer} is unavailable: {reason}"));
    }

    fn report(
        &self,
        consumer: &Consumer,
        info: &Info,
        Subscription { lag, health, .. }: &Subscription,
    ) {
        lag.set(info.num_pending);
        let mut findings = self.0.lock();
        match findings.pulls {
            Pulls::Working => health.confirm(),
            Pulls::Lost => {
                health.doubt(format!("{consumer} does not answer requests for messages"));
            }
            Pulls::Suspended => {
                health.wait(format!(
                    "searching {consumer} for a message with malformed headers"
                ));
            }
        }

        findings.check_limit(info);
        let limit = info.config.max_ack_pending;
        health.set_stuck(match &findings.loss {
            Some(loss) if loss.is_repeated && loss.lasts(info) => Some(loss.reason.clone()),
            // That is the operator's wish, and no reason to take the service out of its load
            // balancer.
            _ if info.paused => Some(format!("{consumer} is paused")),
            _ if findings.is_blocked => Some(format!(
                "messages that are postponed or wait for a retry hold back the others, because \
                 {consumer} has reached its `max_ack_pending` of {limit}"
            )),
            _ => None,
        });
    }
}
