//! The deadline of a partly received frame.

use std::time::Duration;

use tokio::time::Instant;

/// How far a peer may fall behind the minimum transfer rate.
const GRACE_PERIOD: Duration = Duration::from_secs(30);

/// The time at which a partly received frame has fallen 30 s behind a minimum transfer rate.
///
/// A peer cannot get ahead of the rate. Otherwise, it could send most of a frame quickly and then
/// hold its memory for hours.
#[derive(Debug, Default)]
pub struct TransferDeadline(Option<Instant>);

impl TransferDeadline {
    /// Returns the deadline. The first call for a frame starts the grace period.
    pub fn get(&mut self) -> Instant {
        *self.0.get_or_insert_with(|| Instant::now() + GRACE_PERIOD)
    }

    /// Extends the deadline by the time that `bytes` take at `rate` bytes per second.
    pub fn extend(&mut self, bytes: usize, rate: usize) {
        if let Some(deadline) = &mut self.0 {
            let earned = Duration::from_secs_f64(bytes as f64 / rate as f64);
            *deadline = (*deadline + earned).min(Instant::now() + GRACE_PERIOD);
        }
    }

    /// Forgets the deadline, because the frame is complete or because the broker has kept the peer
    /// waiting.
    pub fn clear(&mut self) {
        self.0 = None;
    }
}
