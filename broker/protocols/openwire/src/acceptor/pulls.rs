//! Tracks delivery credit and pull timeouts for consumers with a prefetch size of zero.

use std::collections::{BTreeSet, HashMap, VecDeque};

use corriere_core::SubscriptionId;
use tokio::time::{Instant, sleep_until};

/// Tracks the outstanding `MessagePull` requests of a consumer that belongs to a non-Corriere
/// client.
#[derive(Debug, Default)]
pub(super) struct Pulls {
    /// Credit that was granted to the provider but has not been used for a delivery. Excludes the
    /// credit in `draining`.
    granted: u32,
    /// Unused credit that is being taken back from the provider by a pending drain request.
    draining: u32,
    /// The number of drain requests that the provider has not completed yet.
    pending_drains: u32,
    /// Whether the latest pull has timed out.
    timed_out: bool,
}

impl Pulls {
    /// Records a new pull request. Returns `true` if the caller must grant credit to the provider,
    /// or `false` if unused credit from an earlier pull is still available.
    pub(super) fn begin(&mut self) -> bool {
        let is_new = self.granted == 0;
        self.granted = self.granted.max(1);
        self.timed_out = false;
        is_new
    }

    /// Marks the latest pull as timed out. Returns `true` if the pull's credit is still unused, in
    /// which case the caller must revoke the credit with a drain request.
    pub(super) fn expire(&mut self) -> bool {
        let is_waiting = self.granted > 0;
        self.pending_drains += u32::from(is_waiting);
        self.draining += self.granted;
        self.granted = 0;
        self.timed_out = true;
        is_waiting
    }

    pub(super) fn on_delivery(&mut self) {
        if self.draining > 0 {
            self.draining -= 1;
        } else {
            self.granted = self.granted.saturating_sub(1);
        }
    }

    /// Restores the credit that was spent on a message that could not be encoded. Returns `true` if
    /// the pull has already timed out, in which case the caller must revoke the credit with a drain
    /// request.
    pub(super) fn on_undeliverable(&mut self) -> bool {
        self.granted += 1;
        self.timed_out
    }

    /// Records that the provider has completed a drain request. Returns `true` if the pull ended
    /// without a message.
    pub(super) fn on_drained(&mut self) -> bool {
        self.pending_drains = self.pending_drains.saturating_sub(1);
        // The client can pull again as soon as it has a message, so unused credit may belong to a
        // later drain.
        let found_nothing = self.draining > self.pending_drains;
        self.draining -= u32::from(found_nothing);
        found_nothing
    }
}

/// Maximum number of credit requests that can be queued during a drain. A well-behaved client
/// queues only one or two.
const MAX_QUEUED_REQUESTS: usize = 1_024;

/// Tracks the credit granted by a consumer that uses the Corriere client. The credit is forwarded
/// to the provider in batches, as earlier deliveries are written to the socket. This bounds memory
/// use if the client grants a lot of credit but stops reading.
#[derive(Debug, Default)]
pub(super) struct Grants {
    /// Credit that the client has granted but that has not been forwarded to the provider yet.
    unforwarded: u64,
    /// Credit that the provider has received but has not yet used for a delivery.
    outstanding: u32,
    /// The number of deliveries waiting to be written to the socket.
    unwritten: u32,
    drain: Drain,
    /// Whether credit was restored during the current drain because a message failed to encode. If
    /// so, the drain must be repeated, because it does not cover the restored credit.
    credit_restored: bool,
    /// Credit requests that are waiting for the current drain to complete.
    queued: VecDeque<Request>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Drain {
    #[default]
    None,
    /// The client has requested a drain. Credit that the client granted earlier is forwarded to the
    /// provider first.
    Requested,
    /// The drain request has been submitted. The provider is using up or revoking the credit that
    /// it has received so far.
    InProgress,
    /// The provider has finished draining, but some deliveries have not been written to the socket
    /// yet. The client is notified only after they are written, because an encoding failure would
    /// restart the drain.
    Writing,
}

/// The action that the connection must take next to process a consumer's credit grant or drain
/// request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum CreditAction {
    /// Submit this request to the provider.
    Submit(Request),
    /// Notify the client that its drain is complete.
    Drained,
}

/// A request to grant or drain credit. The acceptor receives these requests from the client and
/// also submits them to the provider.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Request {
    Grant(u32),
    Drain,
}

impl Grants {
    /// Handles a client's request to grant or drain credit. While a drain is in progress, the
    /// request is queued instead. Returns `false` if too many requests are already queued.
    pub(super) fn request(&mut self, request: Request) -> bool {
        if self.drain == Drain::None {
            self.apply(request);
            return true;
        }
        if let (Some(Request::Grant(granted)), Request::Grant(more)) =
            (self.queued.back_mut(), request)
        {
            *granted = granted.saturating_add(more);
            return true;
        }
        let has_capacity = self.queued.len() < MAX_QUEUED_REQUESTS;
        if has_capacity {
            self.queued.push_back(request);
        }
        has_capacity
    }

    fn apply(&mut self, request: Request) {
        match request {
            Request::Grant(credit) => {
                self.unforwarded = self.unforwarded.saturating_add(u64::from(credit));
            }
            Request::Drain => self.drain = Drain::Requested,
        }
    }

    pub(super) fn on_delivery(&mut self) {
        self.outstanding = self.outstanding.saturating_sub(1);
        self.unwritten += 1;
    }

    /// Restores the credit that an undeliverable message consumed. If a drain is in progress, it
    /// will be repeated so that the restored credit is used.
    pub(super) fn on_undeliverable(&mut self) {
        self.unwritten = self.unwritten.saturating_sub(1);
        self.outstanding += 1;
        match self.drain {
            Drain::None | Drain::Requested => {}
            Drain::InProgress => self.credit_restored = true,
            Drain::Writing => self.drain = Drain::Requested,
        }
    }

    /// Records that a delivery was written to the socket. Returns whether [`Self::next`] now has an
    /// action to return. `slice` is the maximum number of messages in flight to this consumer.
    pub(super) fn on_written(&mut self, slice: u32) -> bool {
        self.unwritten = self.unwritten.saturating_sub(1);
        match self.drain {
            Drain::None | Drain::Requested => {
                self.unforwarded > 0 && self.available_credit(slice) > 0
            }
            Drain::InProgress => false,
            Drain::Writing => self.unwritten == 0,
        }
    }

    /// Returns the next flow control action. After each state change, call this until it returns
    /// `None`. `slice` is the maximum number of messages in flight to this consumer.
    pub(super) fn next(&mut self, slice: u32) -> Option<CreditAction> {
        match self.drain {
            Drain::None | Drain::Requested => self.next_request(slice).map(CreditAction::Submit),
            Drain::InProgress => None,
            Drain::Writing => (self.unwritten == 0).then(|| {
                self.end_drain();
                CreditAction::Drained
            }),
        }
    }

    fn next_request(&mut self, slice: u32) -> Option<Request> {
        let credit = u32::try_from(self.unforwarded)
            .unwrap_or(u32::MAX)
            .min(self.available_credit(slice));
        if credit > 0 {
            self.unforwarded -= u64::from(credit);
            self.outstanding += credit;
            return Some(Request::Grant(credit));
        }
        let may_drain =
            self.drain == Drain::Requested && (self.unforwarded == 0 || self.outstanding > 0);
        may_drain.then(|| {
            self.drain = Drain::InProgress;
            Request::Drain
        })
    }

    /// Records that the provider has completed a drain. Unused credit means that the provider has
    /// run out of messages. In that case, the credit that has not been forwarded yet is discarded
    /// too.
    pub(super) fn on_drained(&mut self) {
        if std::mem::take(&mut self.credit_restored) {
            self.drain = Drain::Requested;
            return;
        }
        let is_exhausted = std::mem::take(&mut self.outstanding) > 0;
        if is_exhausted {
            self.unforwarded = 0;
        }
        self.drain = if self.unforwarded > 0 {
            Drain::Requested
        } else {
            Drain::Writing
        };
    }

    fn end_drain(&mut self) {
        self.drain = Drain::None;
        while self.drain == Drain::None
            && let Some(request) = self.queued.pop_front()
        {
            self.apply(request);
        }
    }

    /// Returns how much credit can be forwarded to the provider now. `slice` is the maximum number
    /// of messages that may be in flight to this consumer. To avoid many small grants, returns 0
    /// until at most half that many are in flight.
    fn available_credit(&self, slice: u32) -> u32 {
        let used = self.outstanding.saturating_add(self.unwritten);
        if used <= slice / 2 { slice - used } else { 0 }
    }
}

/// Tracks when each consumer's most recent `MessagePull` request times out.
#[derive(Debug, Default)]
pub(super) struct PullTimers {
    by_deadline: BTreeSet<(Instant, SubscriptionId)>,
    by_subscription: HashMap<SubscriptionId, Instant>,
}

impl PullTimers {
    /// Sets the time at which a consumer's `MessagePull` times out, or cancels the timeout if `at`
    /// is `None`.
    pub(super) fn set(&mut self, subscription: SubscriptionId, at: Option<Instant>) {
        if let Some(earlier) = self.by_subscription.remove(&subscription) {
            self.by_deadline.remove(&(earlier, subscription));
        }
        if let Some(at) = at {
            self.by_subscription.insert(subscription, at);
            self.by_deadline.insert((at, subscription));
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.by_deadline.is_empty()
    }

    /// Waits for the earliest pull timer to expire, removes the timer and returns its subscription
    /// id. This method is cancel safe.
    pub(super) async fn next(&mut self) -> Option<SubscriptionId> {
        let (at, subscription) = *self.by_deadline.first()?;
        sleep_until(at).await;
        self.set(subscription, None);
        Some(subscription)
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn late_drain_completion_does_not_end_the_next_pull_request() {
        let mut pulls = Pulls::default();
        assert!(pulls.begin() && pulls.expire());
        pulls.on_delivery();
        assert!(pulls.begin() && pulls.expire());
        assert_eq!([pulls.on_drained(), pulls.on_drained()], [false, true]);
    }

    #[test]
    fn pull_is_answered_with_a_message_or_an_empty_dispatch() {
        let mut pulls = Pulls::default();
        assert!(pulls.begin());
        pulls.on_delivery();
        assert!(!pulls.expire(), "pull was already satisfied");
        assert!(pulls.begin() && pulls.expire() && pulls.on_drained());
        assert!(pulls.begin() && pulls.expire());
        pulls.on_delivery();
        assert!(!pulls.on_drained(), "a message arrived during the drain");
    }

    #[test]
    fn new_pull_reuses_the_credit_of_an_abandoned_pull() {
        let mut pulls = Pulls::default();
        assert!(pulls.begin());
        assert!(!pulls.begin() && pulls.expire());
        // A pull that starts during a drain needs its own credit.
        assert!(pulls.begin());
        pulls.on_delivery();
        assert!(!pulls.on_drained());
    }

    #[test]
    fn pull_request_stays_pending_if_the_dispatched_message_is_undeliverable() {
        let mut pulls = Pulls::default();
        pulls.begin();
        pulls.on_delivery();
        assert!(!pulls.on_undeliverable());
        pulls.on_delivery();
        assert!(pulls.begin(), "previous pull used its credit");
        // The message arrives just as the pull times out.
        assert!(pulls.expire());
        pulls.on_delivery();
        assert!(!pulls.on_drained());
        assert!(
            pulls.on_undeliverable() && pulls.expire() && pulls.on_drained(),
            "pull should end empty"
        );
    }

    const DRAIN: CreditAction = CreditAction::Submit(Request::Drain);

    fn grant(credit: u32) -> CreditAction {
        CreditAction::Submit(Request::Grant(credit))
    }

    fn actions(grants: &mut Grants, slice: u32) -> Vec<CreditAction> {
        std::iter::from_fn(|| grants.next(slice)).collect()
    }

    #[test]
    fn large_credit_grant_is_forwarded_to_the_provider_in_batches() {
        let mut grants = Grants::default();
        assert!(
            grants.request(Request::Grant(u32::MAX)) && grants.request(Request::Grant(u32::MAX))
        );
        assert_eq!(actions(&mut grants, 4), [grant(4)]);
        (0..4).for_each(|_| grants.on_delivery());
        assert_eq!(actions(&mut grants, 4), []);
        assert!(!grants.on_written(4) && actions(&mut grants, 4).is_empty());
        assert!(grants.on_written(4), "half of the slice is written");
        assert_eq!(actions(&mut grants, 4), [grant(2)]);
        // With more consumers, each consumer gets a smaller share of the credit limit.
        (0..4).for_each(|_| assert!(!grants.on_written(1)));
        assert_eq!(actions(&mut grants, 1), []);
    }

    #[test]
    fn drain_also_applies_to_credit_not_yet_forwarded_to_the_provider() {
        let mut grants = Grants::default();
        assert!(grants.request(Request::Grant(6)) && grants.request(Request::Drain));
        assert_eq!(actions(&mut grants, 4), [grant(4), DRAIN]);
        // Later requests queue behind the drain.
        assert!(
            grants.request(Request::Grant(1))
                && grants.request(Request::Grant(1))
                && grants.request(Request::Drain)
        );
        assert_eq!(actions(&mut grants, 4), []);

        (0..4).for_each(|_| grants.on_delivery());
        grants.on_drained();
        assert_eq!(actions(&mut grants, 4), [], "no delivery is written yet");
        (0..4).for_each(|_| _ = grants.on_written(4));
        assert_eq!(actions(&mut grants, 4), [grant(2), DRAIN]);

        grants.on_delivery();
        grants.on_drained();
        assert_eq!(
            actions(&mut grants, 4),
            [],
            "fifth delivery is not written yet"
        );
        assert!(grants.on_written(4));
        assert_eq!(
            actions(&mut grants, 4),
            [CreditAction::Drained, grant(2), DRAIN],
            "there was no sixth message"
        );
        grants.on_drained();
        assert_eq!(actions(&mut grants, 4), [CreditAction::Drained]);
    }

    #[test]
    fn drain_ends_as_soon_as_the_provider_runs_out_of_messages() {
        let mut grants = Grants::default();
        assert!(grants.request(Request::Grant(u32::MAX)) && grants.request(Request::Drain));
        assert_eq!(actions(&mut grants, 4), [grant(4), DRAIN]);
        grants.on_delivery();
        grants.on_drained();
        assert!(grants.on_written(4));
        assert_eq!(
            actions(&mut grants, 4),
            [CreditAction::Drained],
            "unforwarded credit should be revoked too"
        );
    }

    #[test]
    fn drain_request_is_reissued_if_a_dispatched_message_is_undeliverable() {
        // Encoding can fail either before or after the provider completes the drain.
        for fails_before_drain in [false, true] {
            let mut grants = Grants::default();
            assert!(grants.request(Request::Grant(1)) && grants.request(Request::Drain));
            assert_eq!(actions(&mut grants, 4), [grant(1), DRAIN]);
            grants.on_delivery();
            if fails_before_drain {
                grants.on_undeliverable();
                assert_eq!(actions(&mut grants, 4), []);
                grants.on_drained();
            } else {
                grants.on_drained();
                assert_eq!(actions(&mut grants, 4), [], "delivery is not written yet");
                grants.on_undeliverable();
            }
            // The provider sends a replacement message.
            assert_eq!(actions(&mut grants, 4), [DRAIN]);
            grants.on_delivery();
            grants.on_drained();
            assert_eq!(actions(&mut grants, 4), []);
            assert!(grants.on_written(4));
            assert_eq!(actions(&mut grants, 4), [CreditAction::Drained]);
        }
    }

    #[test]
    fn drain_revokes_all_credit_if_the_only_message_is_undeliverable() {
        let mut grants = Grants::default();
        assert!(grants.request(Request::Grant(2)) && grants.request(Request::Drain));
        assert_eq!(actions(&mut grants, 4), [grant(2), DRAIN]);
        grants.on_delivery();
        grants.on_drained();
        grants.on_undeliverable();
        assert_eq!(actions(&mut grants, 4), [DRAIN]);
        grants.on_drained();
        assert_eq!(actions(&mut grants, 4), [CreditAction::Drained]);
        assert_eq!(
            (grants.outstanding, grants.unforwarded, grants.unwritten),
            (0, 0, 0)
        );
    }

    #[test]
    fn drain_request_is_rejected_if_the_request_queue_is_full() {
        let mut grants = Grants::default();
        assert!((0..=MAX_QUEUED_REQUESTS).all(|_| grants.request(Request::Drain)));
        assert!(!grants.request(Request::Drain));
    }

    #[tokio::test(start_paused = true)]
    async fn setting_a_pull_timer_replaces_the_previous_timer_of_the_same_subscription() {
        let mut timers = PullTimers::default();
        let at = |seconds| Some(Instant::now() + Duration::from_secs(seconds));
        timers.set(SubscriptionId(1), at(1));
        timers.set(SubscriptionId(2), at(2));
        timers.set(SubscriptionId(1), at(3));
        assert_eq!(timers.next().await, Some(SubscriptionId(2)));
        assert_eq!(timers.next().await, Some(SubscriptionId(1)));
        assert!(timers.is_empty());
    }
}
