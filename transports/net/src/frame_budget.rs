//! Limits the memory held by partially received frames across all connections.

use std::fmt;
use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::Instant;

/// Frames up to this size are exempt from the memory budget, so acks and other small commands never wait.
/// Larger frames reserve memory in steps of this size.
pub const SMALL_FRAME_BYTES: usize = 64 * 1024;

/// The number of bytes that one semaphore permit represents. Permits are coarser than bytes because a single
/// acquire is limited to `u32::MAX` permits.
const BYTES_PER_PERMIT: usize = 1024;

/// Extra time allowed for receiving a large frame, on top of the time that the frame would take at the
/// minimum transfer rate.
const GRACE_PERIOD: Duration = Duration::from_secs(30);

/// The minimum rate at which a peer must send a large frame, so that a slow peer cannot hold on to the memory
/// budget.
const MIN_BYTES_PER_SEC: usize = 8 * 1024;

/// The minimum transfer rate for the one frame that is allowed to exceed the memory budget. The rate is
/// higher than usual because other large frames must wait for this frame. At this rate, a 100 MiB frame must
/// arrive within about four minutes.
const MIN_OVERFLOW_BYTES_PER_SEC: usize = 512 * 1024;

/// Parses the URL option `wireFormat.maxFrameSize`, which is a number of bytes.
///
/// # Errors
/// Returns a description of the valid values unless `value` is a number of at least [`SMALL_FRAME_BYTES`].
pub fn parse_max_frame_size(value: &str) -> Result<usize, &'static str> {
    value.parse().ok().filter(|size| *size >= SMALL_FRAME_BYTES).ok_or("at least 65536 bytes")
}

/// A memory budget for large incoming frames, shared by all connections.
///
/// Memory is reserved as bytes arrive, so a peer cannot exhaust the budget merely by declaring a large frame.
///
/// If partially received frames used up the whole budget, none of them could complete. To prevent this
/// deadlock, one frame at a time may exceed the budget by acquiring a permit called the overflow slot.
#[derive(Clone, Debug)]
pub struct FrameBudget {
    permits: Arc<Semaphore>,
    overflow: Arc<Semaphore>,
}

impl FrameBudget {
    /// Creates a budget of `bytes` bytes.
    pub fn new(bytes: usize) -> Self {
        let permits = (bytes / BYTES_PER_PERMIT).min(Semaphore::MAX_PERMITS);
        Self { permits: Arc::new(Semaphore::new(permits)), overflow: Arc::new(Semaphore::new(1)) }
    }

    /// Waits until `bytes` can be reserved from the budget, or until this frame can become the one frame that
    /// is allowed to exceed the budget.
    async fn acquire(self, bytes: usize) -> Grant {
        let count = u32::try_from(bytes.div_ceil(BYTES_PER_PERMIT)).unwrap_or(u32::MAX);
        tokio::select! {
            biased;
            permits = self.permits.acquire_many_owned(count) => Grant::Permits(permits.ok()),
            overflow = self.overflow.acquire_owned() => Grant::Overflow(overflow.ok()),
        }
    }
}

enum Grant {
    Permits(Option<OwnedSemaphorePermit>),
    Overflow(Option<OwnedSemaphorePermit>),
}

/// The budget reservation for the frame that a connection is receiving.
pub struct FrameReservation {
    budget: FrameBudget,
    allocation: Option<Allocation>,
    /// The pending request for more budget. It is stored here so that a cancelled read keeps its position in
    /// the semaphore queue.
    waiting: Option<PendingGrant>,
}

struct Allocation {
    /// The time from which the frame's transfer rate is measured. It is moved forward after each wait for
    /// memory, so that the wait does not count against the peer.
    since: Instant,
    /// The number of bytes reserved for the frame so far. The reader must not read beyond this point.
    bytes: usize,
    permits: Option<OwnedSemaphorePermit>,
    overflow: Option<Overflow>,
}

/// The overflow slot, which lets one frame complete regardless of the budget.
struct Overflow {
    _permit: Option<OwnedSemaphorePermit>,
    since: Instant,
    /// The number of bytes of the frame that had been received when the frame was allowed to exceed the
    /// budget.
    received: usize,
}

struct PendingGrant {
    since: Instant,
    acquire: Pin<Box<dyn Future<Output = Grant> + Send + Sync>>,
}

impl FrameReservation {
    /// Creates an empty reservation that draws on `budget`.
    pub fn new(budget: FrameBudget) -> Self {
        Self { budget, allocation: None, waiting: None }
    }

    /// Reserves memory for the next chunk of a frame, waiting if necessary. The frame is `size` bytes long,
    /// of which `received` bytes have been read. Returns whether the reservation grew.
    ///
    /// This method is cancel safe. A cancelled call keeps its reservation and its place in the wait queue.
    pub async fn reserve(&mut self, size: usize, received: usize) -> bool {
        let target = size.min(received.saturating_add(SMALL_FRAME_BYTES));
        let bytes = self.allocation.as_ref().map_or(0, |allocation| allocation.bytes);
        if bytes >= target {
            return false;
        }
        let waiting = self.waiting.get_or_insert_with(|| PendingGrant {
            since: Instant::now(),
            acquire: Box::pin(self.budget.clone().acquire(target - bytes)),
        });
        let grant = waiting.acquire.as_mut().await;
        let (now, waited) = (Instant::now(), waiting.since.elapsed());
        self.waiting = None;
        let allocation =
            self.allocation.get_or_insert(Allocation { since: now, bytes: 0, permits: None, overflow: None });
        allocation.since = allocation.since.checked_add(waited).unwrap_or(now).min(now);
        match grant {
            Grant::Permits(more) => {
                allocation.bytes = target;
                match (&mut allocation.permits, more) {
                    (Some(permits), Some(more)) => permits.merge(more),
                    (permits, more) => *permits = more,
                }
            }
            Grant::Overflow(permit) => {
                allocation.bytes = size;
                allocation.overflow = Some(Overflow { _permit: permit, since: now, received });
            }
        }
        true
    }

    /// Returns the reserved memory to the budget when the frame is complete.
    pub fn release(&mut self) {
        (self.allocation, self.waiting) = (None, None);
    }

    /// Returns whether the current frame has reserved memory or is waiting to reserve it.
    pub fn is_active(&self) -> bool {
        self.allocation.is_some() || self.waiting.is_some()
    }

    /// Returns how many more bytes of the frame may be read, given that `received` bytes have been read so
    /// far.
    pub fn readable_bytes(&self, received: usize) -> usize {
        self.allocation
            .as_ref()
            .map_or(SMALL_FRAME_BYTES, |allocation| allocation.bytes.saturating_sub(received))
    }

    /// Returns the minimum rate at which the peer must send the current frame, in bytes per second.
    pub fn min_rate(&self) -> usize {
        let is_overflow = self.allocation.as_ref().is_some_and(|allocation| allocation.overflow.is_some());
        if is_overflow { MIN_OVERFLOW_BYTES_PER_SEC } else { MIN_BYTES_PER_SEC }
    }

    /// Returns the time at which the frame will fall below the minimum transfer rate if no more than
    /// `received` bytes arrive. Returns `None` if no memory is reserved.
    pub fn deadline(&self, received: usize) -> Option<Instant> {
        let allocation = self.allocation.as_ref()?;
        let (since, bytes) = match &allocation.overflow {
            Some(overflow) => (overflow.since, received.saturating_sub(overflow.received)),
            None => (allocation.since, received),
        };
        let seconds = u64::try_from(bytes / self.min_rate()).unwrap_or(u64::MAX);
        since.checked_add(GRACE_PERIOD)?.checked_add(Duration::from_secs(seconds))
    }
}

impl fmt::Debug for FrameReservation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("FrameReservation")
            .field("bytes", &self.allocation.as_ref().map(|allocation| allocation.bytes))
            .field("is_waiting", &self.waiting.is_some())
            .finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    const FRAME_BYTES: usize = 100 * 1024 * 1024;

    #[test]
    fn memory_is_reserved_for_received_bytes_rather_than_the_declared_frame_size() {
        let budget = FrameBudget::new(FRAME_BYTES);
        let mut reservations: Vec<_> = (0..500).map(|_| FrameReservation::new(budget.clone())).collect();
        for reservation in &mut reservations {
            assert_eq!(reservation.reserve(FRAME_BYTES, SMALL_FRAME_BYTES).now_or_never(), Some(true));
            assert_eq!(
                reservation.reserve(FRAME_BYTES, SMALL_FRAME_BYTES).now_or_never(),
                Some(false),
                "no new bytes have arrived"
            );
            assert_eq!(reservation.readable_bytes(SMALL_FRAME_BYTES), SMALL_FRAME_BYTES);
        }
        assert_eq!(
            budget.permits.available_permits() * BYTES_PER_PERMIT,
            FRAME_BYTES - 500 * 2 * SMALL_FRAME_BYTES
        );
        // A frame that does arrive reserves its full size, then releases it.
        let mut reservation = FrameReservation::new(budget.clone());
        let before = budget.permits.available_permits();
        for received in (SMALL_FRAME_BYTES..FRAME_BYTES / 4).step_by(SMALL_FRAME_BYTES) {
            assert_eq!(reservation.reserve(FRAME_BYTES / 4, received).now_or_never(), Some(true));
        }
        assert_eq!((before - budget.permits.available_permits()) * BYTES_PER_PERMIT, FRAME_BYTES / 4);
        assert_eq!(budget.overflow.available_permits(), 1, "overflow slot should be unused");
        reservation.release();
        assert_eq!(budget.permits.available_permits(), before);
    }

    #[test]
    fn frames_are_read_one_at_a_time_when_the_memory_budget_is_exhausted() {
        let budget = FrameBudget::new(4 * SMALL_FRAME_BYTES);
        let mut reservations: Vec<_> = (0..2).map(|_| FrameReservation::new(budget.clone())).collect();
        for reservation in &mut reservations {
            assert_eq!(reservation.reserve(FRAME_BYTES, SMALL_FRAME_BYTES).now_or_never(), Some(true));
        }
        let [first, second] = reservations.as_mut_slice() else { unreachable!() };
        assert_eq!(first.reserve(FRAME_BYTES, 2 * SMALL_FRAME_BYTES).now_or_never(), Some(true));
        assert_eq!(
            first.readable_bytes(2 * SMALL_FRAME_BYTES),
            FRAME_BYTES - 2 * SMALL_FRAME_BYTES,
            "overflow frame may be read to its end"
        );
        for _ in 0..3 {
            assert_eq!(second.reserve(FRAME_BYTES, 2 * SMALL_FRAME_BYTES).now_or_never(), None);
        }
        assert_eq!(second.readable_bytes(2 * SMALL_FRAME_BYTES), 0);
        first.release();
        assert_eq!(second.reserve(FRAME_BYTES, 2 * SMALL_FRAME_BYTES).now_or_never(), Some(true));
        drop(reservations);
        assert_eq!(
            (budget.permits.available_permits() * BYTES_PER_PERMIT, budget.overflow.available_permits()),
            (4 * SMALL_FRAME_BYTES, 1)
        );
    }

    #[tokio::test(start_paused = true)]
    async fn frame_that_exceeds_the_memory_budget_gets_a_shorter_read_timeout() {
        let mut within_budget = FrameReservation::new(FrameBudget::new(FRAME_BYTES));
        let mut overflow = FrameReservation::new(FrameBudget::new(0));
        for reservation in [&mut within_budget, &mut overflow] {
            assert!(reservation.reserve(FRAME_BYTES, SMALL_FRAME_BYTES).await);
        }
        let start = Instant::now();
        let time = |reservation: &FrameReservation| reservation.deadline(FRAME_BYTES).unwrap() - start;
        assert!(time(&overflow) < Duration::from_secs(5 * 60), "{:?}", time(&overflow));
        assert!(time(&within_budget) > Duration::from_secs(60 * 60), "{:?}", time(&within_budget));
        // Time spent waiting for budget extends the deadline.
        let budget = FrameBudget::new(4 * SMALL_FRAME_BYTES);
        let mut reservations: Vec<_> = (0..3).map(|_| FrameReservation::new(budget.clone())).collect();
        for reservation in &mut reservations {
            assert!(reservation.reserve(FRAME_BYTES, SMALL_FRAME_BYTES).await);
        }
        let [first, second, _overflow] = reservations.as_mut_slice() else { unreachable!() };
        let before = first.deadline(2 * SMALL_FRAME_BYTES).unwrap();
        assert!(first.reserve(FRAME_BYTES, 2 * SMALL_FRAME_BYTES).now_or_never().is_none());
        tokio::time::advance(Duration::from_secs(600)).await;
        second.release();
        assert!(first.reserve(FRAME_BYTES, 2 * SMALL_FRAME_BYTES).await);
        assert_eq!(first.deadline(2 * SMALL_FRAME_BYTES).unwrap() - before, Duration::from_secs(600));
    }
}
