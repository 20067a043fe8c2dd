//! Assertions on a listener's delivery outcomes.

use std::fmt;

/// A listener's delivery statistics since the test application started.
///
/// In a `#[corriere::test(faults)]`, a delivery that fails because of the injected fault is not
/// counted.
#[derive(Clone, Debug)]
pub struct ListenerStats {
    pub(super) listener: &'static str,
    pub(super) acked: u64,
    pub(super) failed: u64,
    pub(super) dead_lettered: u64,
    pub(super) delayed: u64,
    pub(super) failures: Vec<String>,
    /// Whether a fault may have duplicated a message.
    pub(super) may_have_duplicates: bool,
    /// Whether the fault was injected into this listener. The fault must not make this listener
    /// fail a good message.
    pub(super) had_fault: bool,
}

/// One counter of [`ListenerStats`]. Call [`CountAssertion::times`] to assert its value.
#[derive(Clone, Copy, Debug)]
#[must_use = "call `times` to assert the expected count"]
pub struct CountAssertion<'a> {
    stats: &'a ListenerStats,
    label: &'static str,
    count: u64,
    may_be_higher: bool,
}

impl ListenerStats {
    /// Starts an assertion on the number of messages that were handled successfully and
    /// acknowledged.
    pub fn acked(&self) -> CountAssertion<'_> {
        CountAssertion {
            may_be_higher: self.may_have_duplicates,
            ..self.assertion("acknowledged", self.acked)
        }
    }

    /// Starts an assertion on the number of failed handler invocations, including failures that
    /// were retried.
    pub fn failed(&self) -> CountAssertion<'_> {
        self.assertion("failed", self.failed)
    }

    /// Starts an assertion on the number of dead-lettered messages.
    pub fn dead_lettered(&self) -> CountAssertion<'_> {
        self.assertion("dead-lettered", self.dead_lettered)
    }

    /// Starts an assertion on the number of messages whose redelivery delay has not yet elapsed.
    /// Use [`RunningTestApp::advance`](super::RunningTestApp::advance) to move the clock past the
    /// delay.
    pub fn delayed(&self) -> CountAssertion<'_> {
        self.assertion("delayed", self.delayed)
    }

    /// Returns the error text of each failed handler invocation, oldest first.
    #[must_use]
    pub fn failures(&self) -> &[String] {
        &self.failures
    }

    fn assertion(&self, label: &'static str, count: u64) -> CountAssertion<'_> {
        CountAssertion {
            stats: self,
            label,
            count,
            may_be_higher: self.may_have_duplicates && !self.had_fault,
        }
    }
}

impl<'a> CountAssertion<'a> {
    /// Asserts that the count equals `expected`.
    ///
    /// In a `#[corriere::test(faults)]`, the injected fault can duplicate a message, which is not
    /// an error in itself. After the fault, this method therefore also accepts a count above
    /// `expected`, unless `expected` is 0.
    ///
    /// For the listener that got the fault, only [`acked`](ListenerStats::acked) may be higher. Its
    /// other counts must match exactly.
    ///
    /// # Panics
    /// Panics with the listener's full statistics if the count differs.
    #[track_caller]
    pub fn times(self, expected: u64) -> &'a ListenerStats {
        let Self {
            stats,
            label,
            count,
            may_be_higher,
        } = self;
        let has_duplicates = may_be_higher && expected > 0 && count > expected;
        assert!(
            count == expected || has_duplicates,
            "listener `{}`: expected {expected} {label}, got {stats}",
            stats.listener
        );
        stats
    }

    /// Returns the number of deliveries with the selected outcome, without making an assertion.
    #[must_use]
    pub fn count(self) -> u64 {
        self.count
    }
}

impl fmt::Display for ListenerStats {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            acked,
            failed,
            dead_lettered,
            delayed,
            ..
        } = self;
        write!(
            f,
            "{acked} acknowledged, {failed} failed, {dead_lettered} dead-lettered, {delayed} delayed"
        )?;
        for failure in &self.failures {
            write!(f, "\n  failure: {failure}")?;
        }
        Ok(())
    }
}
