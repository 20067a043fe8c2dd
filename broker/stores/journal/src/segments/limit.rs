//! Enforces the configured limit on the store's disk usage.

use std::io;

use corriere_broker_store::fs::{OpenMode, is_out_of_handles};

use super::{Segments, State};
use crate::options::JournalOptions;

/// The broker limits each user's share of the reserve, so most of a larger reserve could never be
/// used.
const MAX_RESERVE_BYTES: u64 = 1 << 30;

#[derive(Clone, Copy, Debug)]
pub(super) struct Limit {
    bytes: u64,
    /// The part of the store limit that is reserved for internal use and unavailable to sends, in
    /// bytes. Includes `checkpoint_allowance`.
    overhead: u64,
    checkpoint_allowance: u64,
}

impl State {
    fn data_bytes(&self) -> u64 {
        self.live.values().chain(self.large.values()).sum()
    }
}

impl Segments {
    pub(crate) fn set_limit(&mut self, options: &JournalOptions) {
        let (overhead, checkpoint_allowance) =
            (options.store_overhead(), options.checkpoint_allowance());
        self.limit = options.store_limit.map(|bytes| Limit {
            bytes,
            overhead,
            checkpoint_allowance,
        });
    }

    pub(crate) fn set_checkpoint_bytes(&self, bytes: u64) {
        self.state.lock().checkpoint_bytes = bytes;
    }

    /// Returns an error if growing the checkpoint file to `bytes` for a send would exceed the store
    /// limit. Deletes preallocated, unused segments if necessary to make room.
    pub(crate) fn admit_checkpoint(&self, bytes: u64) -> io::Result<()> {
        if self
            .limit
            .is_some_and(|limit| bytes > limit.checkpoint_allowance)
        {
            self.check_growth(0, bytes)?;
        }
        let growth = bytes.saturating_sub(self.state.lock().checkpoint_bytes);
        self.trim_spares(growth)
    }

    /// Returns `true` if the store's files can grow by `added` bytes without exceeding the store
    /// limit.
    pub(crate) fn fits(&self, added: u64) -> bool {
        self.limit.is_none_or(|limit| {
            let state = self.state.lock();
            let spares = state.spares.len() as u64 * self.max_file_length;
            state.data_bytes()
                + spares
                + state.checkpoint_bytes.max(limit.checkpoint_allowance)
                + added
                <= limit.bytes
        })
    }

    /// Deletes spare segments until the store can grow by `added` bytes without exceeding its
    /// limit. Reserved spare segments are never deleted.
    pub(crate) fn trim_spares(&self, added: u64) -> io::Result<()> {
        while !self.fits(added) && self.delete_spare(Self::RESERVED_SPARES)? {}
        Ok(())
    }

    /// Checks whether a write fits within the store limit. `segments` is the number of new
    /// segments. `large` is the total size, in bytes, of the new files for large messages.
    ///
    /// # Errors
    /// Returns [`io::ErrorKind::StorageFull`] with the current size and the limit.
    pub(crate) fn check_limit(&self, segments: usize, large: u64) -> io::Result<()> {
        match segments as u64 * self.max_file_length + large {
            0 => Ok(()),
            added => self.check_growth(added, 0),
        }
    }

    /// Returns the bytes that count towards the store limit, or the size of the data if there is no
    /// limit.
    pub(crate) fn used_bytes(&self) -> u64 {
        let state = self.state.lock();
        let other = match self.limit {
            Some(limit) => {
                limit.overhead
                    + state
                        .checkpoint_bytes
                        .saturating_sub(limit.checkpoint_allowance)
            }
            None => state.checkpoint_bytes,
        };
        state.data_bytes() + other
    }

    /// Returns the size of the reserve if it is in use.
    pub(crate) fn reserve_in_use(&self) -> Option<u64> {
        let limit = self.limit?;
        let capacity = limit.bytes.saturating_sub(limit.overhead);
        let reserve = reserve_bytes(capacity, self.max_file_length);
        self.check_growth(reserve, 0).is_err().then_some(reserve)
    }

    fn check_growth(&self, added: u64, checkpoint_bytes: u64) -> io::Result<()> {
        let Some(Limit {
            bytes: limit,
            overhead,
            checkpoint_allowance,
        }) = self.limit
        else {
            return Ok(());
        };

        let state = self.state.lock();
        let reserved = overhead
            + checkpoint_bytes
                .max(state.checkpoint_bytes)
                .saturating_sub(checkpoint_allowance);
        let bytes = state.data_bytes();
        if bytes + reserved + added <= limit {
            return Ok(());
        }

        let reason = format!(
            "{bytes} bytes in use and {reserved} reserved; the store limit is {limit} (`store_limit`)"
        );
        Err(io::Error::new(io::ErrorKind::StorageFull, reason))
    }

    /// Checks that a write fits within the store limit. See [`Segments::check_limit`] for the
    /// parameters.
    ///
    /// Remembers the size of a rejected write for `has_space`. May delete spare segments to make
    /// room for a large message.
    pub(crate) fn admit(&self, segments: usize, large: u64) -> io::Result<()> {
        self.check_limit(segments, large)
            .inspect_err(|_| self.state.lock().last_rejected = Some((segments, large)))?;
        if large > 0 {
            self.trim_spares(large)
        } else {
            Ok(())
        }
    }

    /// Returns `true` if a store that was full can accept sends again. All of the following must
    /// hold:
    /// - The store limit leaves room for a new segment or for the most recently rejected write.
    /// - A spare segment is available in addition to the reserved spares.
    /// - A file descriptor is available.
    pub(crate) fn has_space(&self) -> bool {
        let last_rejected = self.state.lock().last_rejected;
        let fits = |(segments, large)| self.check_limit(segments, large).is_ok();
        let is_allowed = fits((1, 0)) || last_rejected.is_some_and(fits);
        self.spares() > Self::RESERVED_SPARES && is_allowed && self.can_open()
    }

    /// Tests whether a file descriptor is available by opening a spare segment. The descriptor is
    /// not reserved, so a later open can still fail.
    fn can_open(&self) -> bool {
        let spare = self.state.lock().spares.last().cloned();
        let opened = spare.map(|spare| self.files.open(&spare, OpenMode::ReadOnly));
        !opened.is_some_and(|opened| opened.is_err_and(|error| is_out_of_handles(&error)))
    }
}

/// Returns the size of the reserve, which is the last part of the `capacity` for sends.
fn reserve_bytes(capacity: u64, segment_bytes: u64) -> u64 {
    let eighth = (capacity / 8).min(MAX_RESERVE_BYTES);
    // The active segment is never reclaimed, so sends that are consumed need two segments to
    // alternate between.
    eighth.max(2 * segment_bytes).min(capacity / 2)
}

#[cfg(test)]
mod tests {
    use super::reserve_bytes;

    #[test]
    fn reserve_of_a_large_store_is_no_larger_than_its_users_can_fill() {
        assert_eq!(reserve_bytes(4 << 30, 32 << 20), 512 << 20);
        assert_eq!(reserve_bytes(50 << 30, 32 << 20), 1 << 30);
    }
}
