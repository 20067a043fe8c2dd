//! Tells a memory that stays full from ordinary back pressure.
//!
//! Under back pressure, sends time out too, but consumers keep making room between the refusals.

use std::time::Duration;

use corriere_core::Timestamp;

use crate::machine::cache::MessageCache;

/// How long sends must be refused without room in between, before memory counts as full.
const FULL_AFTER: Duration = Duration::from_secs(10);
/// Room for `1 / ROOM_DIVISOR` of the limit ends the refusals, even if a larger send was refused.
const ROOM_DIVISOR: u64 = 8;

/// The sends that were refused for lack of memory since it last had room.
#[derive(Debug, Default)]
pub(crate) struct MemoryRefusals(Option<Refusals>);

#[derive(Debug)]
struct Refusals {
    first_at: Timestamp,
    last_at: Timestamp,
    room_bytes: u64,
}

impl MemoryRefusals {
    /// Records that a send of `size` bytes has failed because `cache` is full.
    pub(crate) fn record(&mut self, size: u64, cache: &MessageCache, now: Timestamp) {
        self.0 = Some(Refusals {
            first_at: self.0.as_ref().map_or(now, |earlier| earlier.first_at),
            last_at: now,
            room_bytes: size.min(cache.limit() / ROOM_DIVISOR),
        });
    }

    /// Forgets the refusals if `cache` has room. Call it before waiting sends take that room.
    #[inline]
    pub(crate) fn forget_if_room(&mut self, cache: &MessageCache) {
        self.0.take_if(|refusals| cache.fits(refusals.room_bytes));
    }

    pub(crate) fn is_memory_full(&self) -> bool {
        let has_lasted = |it: &Refusals| it.last_at.since(it.first_at) >= FULL_AFTER;
        self.0.as_ref().is_some_and(has_lasted)
    }
}
