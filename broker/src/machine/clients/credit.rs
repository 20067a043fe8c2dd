//! Credit-based flow control, an alternative to a prefetch window. The client explicitly tells the
//! broker how many messages to dispatch.

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct ExplicitCredit {
    available: u64,
    /// The unused credit that was granted before the client's current drain request. This credit is
    /// revoked when the drain ends.
    draining: u64,
}

impl ExplicitCredit {
    pub(super) fn available(self) -> u64 {
        self.available
    }

    pub(super) fn grant(&mut self, credit: u32) {
        self.available = self.available.saturating_add(u64::from(credit));
    }

    pub(super) fn consume(&mut self) {
        self.available -= 1;
        self.draining = self.draining.saturating_sub(1);
    }

    /// Starts a drain. During a drain, the broker dispatches as many available messages as the
    /// credit allows. `end_drain` then revokes any unused credit.
    pub(super) fn begin_drain(&mut self) {
        self.draining = self.available;
    }

    pub(super) fn is_drained(self) -> bool {
        self.draining == 0
    }

    /// Revokes the unused credit that was granted before the drain began.
    pub(super) fn end_drain(&mut self) {
        self.available -= std::mem::take(&mut self.draining);
    }
}
