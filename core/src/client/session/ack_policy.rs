//! Derives a consumer's flow-control and ack-batching settings from its acknowledgement mode,
//! destination type and prefetch size.

use std::time::{Duration, Instant};

use super::AcknowledgeMode;
use crate::client::factory::OptimizeAcknowledge;
use crate::provider::Credit;

/// The longest time that an ack is batched by default, while a listener handles messages without
/// suspending.
const MAX_ACK_DELAY: Duration = Duration::from_millis(1);

/// A consumer's acknowledgement settings. The prefetch size can change at run time, so the methods
/// take it as an argument.
#[derive(Clone, Copy, Debug)]
pub(in crate::client) struct AckPolicy {
    pub(super) mode: AcknowledgeMode,
    pub(super) is_topic: bool,
    /// Whether the extension of the prefetch window is limited to half the prefetch size. The limit
    /// applies in `Client` and `Individual` mode.
    pub(super) is_bounded: bool,
    pub(super) optimize: Option<OptimizeAcknowledge>,
}

/// Conditions for flushing an ack batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct AckBatching {
    /// Number of acks that triggers a flush.
    pub(super) batch_size: u64,
    /// Maximum time between flushes of the ack batch. This limit is checked only when an ack is
    /// added to the batch, not on a timer.
    pub(super) timeout: Option<Duration>,
    pub(super) flush_point: FlushPoint,
}

impl AckBatching {
    /// Returns the time at which a batch that begins at `now` times out.
    pub(super) fn deadline(&self, now: Instant) -> Option<Instant> {
        now.checked_add(self.timeout?)
    }
}

/// The event that flushes an ack batch before it is full or has timed out.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum FlushPoint {
    /// The listener suspends or its prefetch buffer is empty. Acks from outside a listener are not
    /// batched.
    Suspension,
    /// The prefetch buffer is empty.
    Idle,
    Never,
}

impl AckPolicy {
    /// Returns the policy for a browser, which never acknowledges.
    pub(super) fn for_browser() -> Self {
        Self {
            mode: AcknowledgeMode::Auto,
            is_topic: false,
            is_bounded: true,
            optimize: None,
        }
    }

    pub(super) fn credit(self, prefetch: u32) -> Credit {
        if prefetch == 0 {
            return Credit::Explicit;
        }
        Credit::Window {
            prefetch,
            extension: self.extension(prefetch),
        }
    }

    /// Returns the maximum number of messages by which the prefetch window can be extended, or
    /// `None` if there is no limit.
    pub(super) fn extension(self, prefetch: u32) -> Option<u32> {
        match self.mode {
            // Batches are flushed before they fill the window, so no extension is needed.
            AcknowledgeMode::Auto | AcknowledgeMode::DupsOk => Some(0),
            AcknowledgeMode::Client | AcknowledgeMode::Individual => {
                self.is_bounded.then(|| prefetch.div_ceil(2))
            }
            // A transaction acknowledges its messages only when it commits. With a limit, a
            // transaction that needs more messages than the window allows would wait forever.
            AcknowledgeMode::Transacted => None,
        }
    }

    /// Returns how many messages the application receives before the consumer sends `MarkDelivered`
    /// to extend its prefetch window.
    ///
    /// Returns `None` if the window is never extended.
    pub(super) fn report_threshold(self, prefetch: u32) -> Option<u64> {
        match self.mode {
            AcknowledgeMode::Auto | AcknowledgeMode::DupsOk => None,
            AcknowledgeMode::Client | AcknowledgeMode::Individual | AcknowledgeMode::Transacted => {
                (prefetch > 0).then(|| u64::from(prefetch.div_ceil(2)))
            }
        }
    }

    /// Returns the batching settings. `DupsOk` and `jms.optimizeAcknowledge` do not apply to pull
    /// consumers.
    pub(super) fn batching(self, prefetch: u32) -> AckBatching {
        let half = u64::from(prefetch.div_ceil(2));
        match (self.mode, self.optimize) {
            (AcknowledgeMode::DupsOk, _) if prefetch > 0 && self.is_topic => AckBatching {
                batch_size: half,
                timeout: None,
                flush_point: FlushPoint::Idle,
            },
            (AcknowledgeMode::Auto | AcknowledgeMode::DupsOk, Some(optimize)) if prefetch > 0 => {
                let batch_size = (u64::from(prefetch) * 65).div_ceil(100);
                AckBatching {
                    batch_size,
                    timeout: optimize.timeout,
                    flush_point: FlushPoint::Never,
                }
            }
            _ => AckBatching {
                batch_size: half,
                timeout: Some(MAX_ACK_DELAY),
                flush_point: FlushPoint::Suspension,
            },
        }
    }

    /// Returns the interval at which a timer flushes the batched acks, or `None` if the consumer
    /// needs no timer.
    pub(super) fn interval(self, prefetch: u32) -> Option<Duration> {
        match self.batching(prefetch).flush_point {
            FlushPoint::Never => self.optimize?.interval,
            FlushPoint::Suspension | FlushPoint::Idle => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use AcknowledgeMode::{Auto, Client, DupsOk, Individual, Transacted};

    use super::*;

    const OPTIMIZED: Option<OptimizeAcknowledge> = Some(OptimizeAcknowledge {
        timeout: Some(Duration::from_millis(300)),
        interval: None,
    });

    fn policy(
        mode: AcknowledgeMode,
        is_topic: bool,
        optimize: Option<OptimizeAcknowledge>,
    ) -> AckPolicy {
        AckPolicy {
            mode,
            is_topic,
            is_bounded: true,
            optimize,
        }
    }

    #[test]
    fn ack_thresholds_are_half_the_prefetch_limit_rounded_up() {
        for (prefetch, half) in [(1, 1), (2, 1), (3, 2), (5, 3), (10, 5), (32_767, 16_384)] {
            for mode in [Client, Individual] {
                let policy = policy(mode, false, None);
                let extension = Some(u32::try_from(half).unwrap());
                assert_eq!(
                    policy.credit(prefetch),
                    Credit::Window {
                        prefetch,
                        extension
                    }
                );
                assert_eq!(policy.report_threshold(prefetch), Some(half));
            }
            assert_eq!(
                policy(Transacted, false, None).report_threshold(prefetch),
                Some(half)
            );
            assert_eq!(
                policy(DupsOk, true, None).batching(prefetch).batch_size,
                half
            );
        }
    }

    #[test]
    fn ack_batch_size_never_exceeds_the_prefetch_limit() {
        for prefetch in (1..=100).chain([32_767, u32::MAX]) {
            for policy in [policy(Auto, false, OPTIMIZED), policy(DupsOk, true, None)] {
                let batch_size = policy.batching(prefetch).batch_size;
                assert!(
                    (1..=u64::from(prefetch)).contains(&batch_size),
                    "{batch_size} of {prefetch}"
                );
            }
        }
    }

    #[test]
    fn acks_stay_batched_across_a_suspension_only_when_configured() {
        for (mode, is_topic, optimize, is_batched) in [
            (Auto, false, None, false),
            (Auto, true, None, false),
            (Auto, false, OPTIMIZED, true),
            (Auto, true, OPTIMIZED, true),
            (DupsOk, false, None, false),
            (DupsOk, false, OPTIMIZED, true),
            (DupsOk, true, None, true),
            (Client, true, OPTIMIZED, false),
            (Individual, true, OPTIMIZED, false),
            (Transacted, true, OPTIMIZED, false),
        ] {
            let policy = policy(mode, is_topic, optimize);
            assert_eq!(
                policy.batching(10).flush_point != FlushPoint::Suspension,
                is_batched,
                "{policy:?}"
            );
            assert_eq!(
                policy.batching(0).batch_size,
                0,
                "{policy:?}: pull consumers must not batch"
            );
        }
    }
}
