//! Emulates credit-based flow control on ActiveMQ by pulling one message at a time.
//!
//! Only one `MessagePull` can be outstanding, because each pull resets the consumer's credit on
//! ActiveMQ to 1 rather than incrementing it. The client requests a response to each pull. The
//! broker dispatches any available message before responding, so when the response arrives, the
//! client knows whether the pull found a message.
//!
//! To drain a consumer, the client first waits for the response to the outstanding pull. The client
//! then sends non-blocking pulls until the consumer's credit is used up or the broker signals an
//! empty queue with an empty `MessageDispatch`.
//!
//! Artemis adds up the credit of all pulls, including those that found nothing. The client
//! therefore revokes that credit after each empty dispatch. Artemis would otherwise send further
//! messages to a worker that is busy with a long job.

use std::collections::VecDeque;

use corriere_core::provider::Confirmer;

use crate::dialect::Dialect;

/// The credit state of a consumer that pulls its messages from ActiveMQ or Artemis.
#[derive(Debug, Default)]
pub(super) struct Pull {
    /// The number of additional messages that the consumer is ready to receive.
    credit: u32,
    /// Whether a pull is outstanding, which means that the broker may still dispatch one message.
    is_outstanding: bool,
    /// Whether the client is waiting for the broker's response to the most recent [`Request`].
    awaits_response: bool,
    /// Whether the broker answered the last pull with an empty `MessageDispatch`, meaning that no
    /// message was available.
    found_nothing: bool,
    /// Whether the broker keeps the credit of a pull that found nothing.
    broker_keeps_unused_credit: bool,
    /// Whether the broker still holds the credit of a pull that found nothing.
    must_revoke: bool,
    drain: Option<Confirmer>,
    /// Credit grants and drain requests that are deferred until the current drain completes.
    queued: VecDeque<Step>,
}

#[derive(Debug)]
enum Step {
    Grant(u32),
    Drain(Confirmer),
}

/// A request that changes the consumer's credit at the broker.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Request {
    /// A blocking pull. ActiveMQ keeps the request open until a message is available.
    Wait,
    /// A blocking pull with a timeout. It follows a blocking pull that ended without a message,
    /// because Artemis answers [`Self::Wait`] at once, and repeating that would be a busy loop.
    WaitAgain,
    /// A non-blocking pull. The broker answers immediately, even if no message is available.
    NoWait,
    /// Sets the credit on Artemis to 0. The next pull waits for the response, because a message may
    /// have used the credit in the meantime.
    Revoke,
}

impl Pull {
    pub(super) fn new(dialect: Dialect) -> Self {
        Self {
            broker_keeps_unused_credit: dialect.is_artemis(),
            ..Self::default()
        }
    }

    pub(super) fn grant(&mut self, credit: u32) {
        if self.drain.is_some() {
            self.queued.push_back(Step::Grant(credit));
        } else {
            self.credit = self.credit.saturating_add(credit);
        }
    }

    pub(super) fn drain(&mut self, confirmer: Confirmer) {
        if self.drain.is_some() {
            self.queued.push_back(Step::Drain(confirmer));
        } else {
            self.drain = Some(confirmer);
        }
    }

    pub(super) fn has_credit(&self) -> bool {
        self.credit > 0
    }

    pub(super) fn use_credit(&mut self) {
        self.credit = self.credit.saturating_sub(1);
        self.found_nothing = false;
    }

    /// Returns whether the latest pull found no message and no request awaits a response.
    pub(super) fn has_found_nothing(&self) -> bool {
        !self.awaits_response && (self.is_outstanding || self.found_nothing)
    }

    /// Returns whether a message may be in transit, or the broker may still dispatch one.
    pub(super) fn expects_dispatch(&self) -> bool {
        self.is_outstanding || self.awaits_response
    }

    pub(super) fn on_message(&mut self) {
        self.is_outstanding = false;
    }

    pub(super) fn on_empty_dispatch(&mut self) {
        // A refused revocation has no outstanding pull, so it is not repeated.
        if self.broker_keeps_unused_credit && self.is_outstanding {
            self.must_revoke = true;
        }
        self.is_outstanding = false;
        self.found_nothing = true;
    }

    pub(super) fn on_response(&mut self) {
        self.awaits_response = false;
    }

    /// Returns the next [`Request`] to send, if any. Must be called after every state change. For
    /// each drain request that has completed, appends its `Confirmer` to `drained` so that the
    /// caller can report the completion.
    ///
    /// `is_blocked` means that a message is waiting for redelivery. No new messages are pulled in
    /// that case.
    pub(super) fn next_request(
        &mut self,
        is_blocked: bool,
        drained: &mut Vec<Confirmer>,
    ) -> Option<Request> {
        if self.must_revoke && !self.awaits_response {
            self.must_revoke = false;
            self.awaits_response = true;
            return Some(Request::Revoke);
        }

        while !self.awaits_response && self.drain.is_some() {
            if self.credit > 0 && !self.found_nothing && !is_blocked {
                return Some(self.request(Request::NoWait));
            }
            self.credit = 0;
            self.is_outstanding = false;
            drained.extend(self.drain.take());
            while self.drain.is_none()
                && let Some(step) = self.queued.pop_front()
            {
                match step {
                    Step::Grant(credit) => self.grant(credit),
                    Step::Drain(confirmer) => self.drain(confirmer),
                }
            }
            self.found_nothing = false;
        }

        let can_pull =
            self.drain.is_none() && !self.is_outstanding && !self.awaits_response && !is_blocked;
        let request = if self.found_nothing {
            Request::WaitAgain
        } else {
            Request::Wait
        };
        (can_pull && self.credit > 0).then(|| self.request(request))
    }

    /// Stops pulling and returns the `Confirmer` (completion handle) of every unfinished `Drain`
    /// command, so that the caller can complete those commands with an error.
    pub(super) fn close(&mut self) -> Vec<Confirmer> {
        self.credit = 0;
        let queued = self.queued.drain(..).filter_map(|step| match step {
            Step::Grant(_) => None,
            Step::Drain(confirmer) => Some(confirmer),
        });
        self.drain.take().into_iter().chain(queued).collect()
    }

    fn request(&mut self, request: Request) -> Request {
        self.is_outstanding = true;
        self.awaits_response = true;
        self.found_nothing = false;
        request
    }
}

#[cfg(test)]
mod tests {
    use corriere_core::provider::Receipt;

    use super::*;

    fn next(pull: &mut Pull) -> (Option<Request>, usize) {
        let mut drained = Vec::new();
        let request = pull.next_request(false, &mut drained);
        (request, drained.len())
    }

    fn drain(pull: &mut Pull) {
        let (confirmer, receipt) = Receipt::pending();
        drop(receipt);
        pull.drain(confirmer);
    }

    fn arrive(pull: &mut Pull) {
        pull.on_message();
        pull.use_credit();
    }

    #[test]
    fn consumer_pulls_one_message_at_a_time() {
        let mut pull = Pull::default();
        assert_eq!(next(&mut pull), (None, 0));
        pull.grant(2);
        assert_eq!(next(&mut pull), (Some(Request::Wait), 0));
        assert_eq!(next(&mut pull), (None, 0));
        pull.on_response();
        assert_eq!(next(&mut pull), (None, 0), "the peer still has the credit");
        arrive(&mut pull);
        assert_eq!(next(&mut pull), (Some(Request::Wait), 0));
    }

    #[test]
    fn blocking_pull_that_finds_nothing_is_repeated_with_a_timeout() {
        let mut pull = Pull::default();
        pull.grant(1);
        assert_eq!(next(&mut pull).0, Some(Request::Wait));
        pull.on_empty_dispatch();
        pull.on_response();
        assert_eq!(next(&mut pull).0, Some(Request::WaitAgain));
    }

    #[test]
    fn message_that_arrives_during_a_revocation_makes_another_pull_unnecessary() {
        let mut pull = Pull {
            broker_keeps_unused_credit: true,
            ..Pull::default()
        };
        pull.grant(1);
        assert_eq!(next(&mut pull).0, Some(Request::Wait));
        pull.on_empty_dispatch();
        pull.on_response();
        assert_eq!(next(&mut pull).0, Some(Request::Revoke));
        assert_eq!(next(&mut pull).0, None);
        arrive(&mut pull);
        pull.on_response();
        assert_eq!(next(&mut pull).0, None);
    }

    #[test]
    fn drain_waits_for_the_response_to_an_outstanding_pull_request() {
        let mut pull = Pull::default();
        pull.grant(1);
        assert_eq!(next(&mut pull).0, Some(Request::Wait));
        drain(&mut pull);
        assert_eq!(next(&mut pull), (None, 0));
        arrive(&mut pull);
        pull.on_response();
        assert_eq!(
            next(&mut pull),
            (None, 1),
            "credit is used up, so no further pull is needed"
        );

        pull.grant(1);
        assert_eq!(next(&mut pull).0, Some(Request::Wait));
        pull.on_response();
        drain(&mut pull);
        assert_eq!(next(&mut pull), (Some(Request::NoWait), 0));
        pull.on_empty_dispatch();
        assert_eq!(next(&mut pull), (None, 0));
        pull.on_response();
        assert_eq!(next(&mut pull), (None, 1));
        assert!(!pull.has_credit());
    }

    #[test]
    fn drain_sends_pull_requests_until_the_queue_is_empty() {
        let mut pull = Pull::default();
        pull.grant(3);
        assert_eq!(next(&mut pull).0, Some(Request::Wait));
        arrive(&mut pull);
        pull.on_response();
        drain(&mut pull);
        assert_eq!(next(&mut pull).0, Some(Request::NoWait));
        arrive(&mut pull);
        pull.on_response();
        assert_eq!(next(&mut pull).0, Some(Request::NoWait));
        pull.on_empty_dispatch();
        pull.on_response();
        assert_eq!(next(&mut pull), (None, 1));
    }

    #[test]
    fn consumer_does_not_pull_while_a_redelivery_is_pending() {
        let mut pull = Pull::default();
        let mut drained = Vec::new();
        pull.grant(1);
        assert_eq!(pull.next_request(true, &mut drained), None);
        drain(&mut pull);
        assert_eq!(pull.next_request(true, &mut drained), None);
        assert_eq!((drained.len(), pull.has_credit()), (1, false));
    }

    #[test]
    fn credit_granted_during_a_drain_is_deferred_until_the_drain_completes() {
        let mut pull = Pull::default();
        pull.grant(1);
        assert_eq!(next(&mut pull).0, Some(Request::Wait));
        drain(&mut pull);
        pull.grant(1);
        drain(&mut pull);
        pull.on_response();
        assert_eq!(next(&mut pull).0, Some(Request::NoWait));
        pull.on_empty_dispatch();
        pull.on_response();
        assert_eq!(next(&mut pull), (Some(Request::NoWait), 1));
        pull.on_empty_dispatch();
        pull.on_response();
        assert_eq!(next(&mut pull), (None, 1));
    }
}
