//! The contents of a simulated file, with the history needed to simulate a power failure.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::rng::SeededRng;

/// Sector size in bytes. The simulated disk writes each sector atomically.
pub(super) const SECTOR_BYTES: usize = 512;

/// Maximum number of versions remembered for each sector and for the file length. When a history is
/// full, its oldest unsynced version is evicted.
const MAX_VERSIONS: usize = 16;

const ZEROS: [u8; SECTOR_BYTES] = [0; SECTOR_BYTES];

/// The contents of a sector. An all-zero sector is stored as `None`, so that preallocated journal
/// segments use no memory.
type Sector = Option<Arc<[u8; SECTOR_BYTES]>>;

/// A file's current contents, plus the earlier versions to which a power failure could revert the
/// file.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct Contents {
    length: u64,
    sectors: BTreeMap<u64, Arc<[u8; SECTOR_BYTES]>>,
    /// The version history of each sector that was modified since the last sync. The first version
    /// is the durable one.
    unsynced: BTreeMap<u64, Vec<Sector>>,
    /// The lengths that the file has had since the last sync, starting with the durable length.
    lengths: Vec<u64>,
    /// The version history of each sector whose fsync failed. As in a real kernel, later syncs skip
    /// such a sector until it is written again.
    failed_sync: BTreeMap<u64, Vec<Sector>>,
}

impl Contents {
    pub(super) fn length(&self) -> u64 {
        self.length
    }

    /// Fills `buffer` with the bytes at `offset`. Returns `false` if the file is too short.
    pub(super) fn read(&self, buffer: &mut [u8], offset: u64) -> bool {
        let end = offset.checked_add(buffer.len() as u64);
        if end.is_none_or(|end| end > self.length) {
            return false;
        }
        buffer.fill(0);
        for piece in pieces(buffer.len(), offset) {
            if let Some(sector) = self.sectors.get(&piece.sector) {
                buffer[piece.buffer_range()].copy_from_slice(&sector[piece.sector_range()]);
            }
        }
        true
    }

    pub(super) fn write(&mut self, bytes: &[u8], offset: u64) {
        if !self.changes_only_the_length(bytes, offset) {
            return self.write_sectors(bytes, offset, |_| true);
        }
        // Most bytes that a short test writes preallocate a file, so this path is worth having.
        let end = offset + bytes.len() as u64;
        let mut written = offset;
        while written < end {
            written = end.min((written + 1).next_multiple_of(SECTOR_BYTES as u64));
            self.record_length(self.length.max(written));
        }
    }

    /// Returns whether `bytes` are zeros, and replace only zeros that no fsync has failed on.
    fn changes_only_the_length(&self, bytes: &[u8], offset: u64) -> bool {
        let end = (offset + bytes.len() as u64).div_ceil(SECTOR_BYTES as u64);
        let sectors = offset / SECTOR_BYTES as u64..end;
        // Comparing slices is fast also in a debug build.
        let is_zeros = bytes.first() == Some(&0) && bytes[1..] == bytes[..bytes.len() - 1];
        is_zeros
            && self.sectors.range(sectors.clone()).next().is_none()
            && self.failed_sync.range(sectors).next().is_none()
    }

    /// Simulates a torn write by writing only the sectors for which `keep` returns `true`. The
    /// argument of `keep` is the sector's index relative to the start of the write.
    pub(super) fn write_sectors(
        &mut self,
        bytes: &[u8],
        offset: u64,
        mut keep: impl FnMut(usize) -> bool,
    ) {
        for (number, piece) in pieces(bytes.len(), offset).enumerate() {
            if keep(number) {
                let mut sector = self
                    .sectors
                    .get(&piece.sector)
                    .map_or(ZEROS, |sector| **sector);
                sector[piece.sector_range()].copy_from_slice(&bytes[piece.buffer_range()]);
                self.put(piece.sector, &sector);
                let end = offset + piece.buffer_range().end as u64;
                self.record_length(self.length.max(end));
            }
        }
    }

    pub(super) fn set_length(&mut self, length: u64) {
        if length < self.length {
            let (last, sector_offset) = (
                length / SECTOR_BYTES as u64,
                (length % SECTOR_BYTES as u64) as usize,
            );
            let truncated: Vec<u64> = self
                .sectors
                .range(last..)
                .map(|(sector, _)| *sector)
                .collect();
            for sector in truncated {
                let keep_bytes = if sector == last { sector_offset } else { 0 };
                let mut bytes = self.sectors.get(&sector).map_or(ZEROS, |sector| **sector);
                bytes[keep_bytes..].fill(0);
                self.put(sector, &bytes);
            }
        }
        self.record_length(length);
    }

    pub(super) fn sync(&mut self) {
        for sector in self.unsynced.keys() {
            self.failed_sync.remove(sector);
        }
        self.unsynced.clear();
        self.lengths.clear();
    }

    /// Simulates a failed fsync. Later syncs skip the currently unsynced sectors unless those
    /// sectors are written again.
    pub(super) fn fail_sync(&mut self) {
        for (sector, versions) in std::mem::take(&mut self.unsynced) {
            let failed_sync = self.failed_sync.entry(sector).or_default();
            for version in versions {
                push_bounded(failed_sync, version);
            }
        }
    }

    /// Returns the contents that survive a simulated power failure. Each unsynced sector takes a
    /// random version from its history. If `rng` is `None`, all unsynced changes are lost.
    pub(super) fn after_power_cut(&self, rng: Option<&mut SeededRng>) -> Self {
        let mut survivor = Self {
            length: self.length,
            sectors: self.sectors.clone(),
            ..Self::default()
        };
        // Sometimes keep all of the unsynced sectors, or none of them. If each sector were always
        // chosen independently, a large batch would never survive intact.
        match rng.map(|rng| (rng.below(4), rng)) {
            None | Some((0, _)) => survivor.revert(self, |_| 0),
            Some((1, _)) => {}
            Some((_, rng)) => survivor.revert(self, |versions| rng.below(versions)),
        }
        survivor
    }

    /// Flips one bit of the byte at `offset`. The change survives a simulated crash.
    pub(super) fn flip(&mut self, offset: u64, bit: u8) {
        let (sector, sector_offset) = (
            offset / SECTOR_BYTES as u64,
            (offset % SECTOR_BYTES as u64) as usize,
        );
        let mut bytes = self.sectors.get(&sector).map_or(ZEROS, |sector| **sector);
        bytes[sector_offset] ^= 1 << (bit % 8);
        self.put(sector, &bytes);
        self.unsynced.remove(&sector);
        self.failed_sync.remove(&sector);
    }

    /// Sets the file length. The change survives a simulated crash.
    pub(super) fn truncate(&mut self, length: u64) {
        self.set_length(length);
        let full_sectors = length / SECTOR_BYTES as u64;
        self.unsynced.retain(|sector, _| *sector < full_sectors);
        self.failed_sync.retain(|sector, _| *sector < full_sectors);
        self.lengths.clear();
    }

    #[cfg(test)]
    pub(super) fn sectors_in_memory(&self) -> usize {
        self.sectors.len()
    }

    /// Sets each sector that is unsynced in `source` to one of the versions that could survive a
    /// crash. `choose` receives the number of versions and returns an index (0 is the oldest).
    fn revert(&mut self, source: &Self, mut choose: impl FnMut(usize) -> usize) {
        let mut versions: BTreeMap<u64, Vec<&Sector>> = BTreeMap::new();
        for (sector, previous) in source.failed_sync.iter().chain(&source.unsynced) {
            versions.entry(*sector).or_default().extend(previous);
        }
        for (sector, previous) in versions {
            let chosen = choose(previous.len() + 1);
            match previous.get(chosen) {
                Some(Some(bytes)) => drop(self.sectors.insert(sector, Arc::clone(bytes))),
                Some(None) => drop(self.sectors.remove(&sector)),
                None => {}
            }
        }

        let length = source
            .lengths
            .get(choose(source.lengths.len() + 1))
            .copied()
            .unwrap_or(source.length);

        // Force a truncation, because an older sector version may extend past the chosen length.
        self.length = u64::MAX;
        self.set_length(length);
        self.unsynced.clear();
        self.lengths.clear();
    }

    fn put(&mut self, sector: u64, bytes: &[u8; SECTOR_BYTES]) {
        let previous = self.sectors.get(&sector);
        // Rewriting identical bytes has no effect unless the sector's sync failed.
        let is_same = previous.map_or(&ZEROS, |previous| &**previous) == bytes;
        if is_same && !self.failed_sync.contains_key(&sector) {
            return;
        }
        push_bounded(self.unsynced.entry(sector).or_default(), previous.cloned());
        if *bytes == ZEROS {
            self.sectors.remove(&sector);
        } else {
            self.sectors.insert(sector, Arc::new(*bytes));
        }
    }

    fn record_length(&mut self, length: u64) {
        if length != self.length {
            push_bounded(&mut self.lengths, self.length);
            self.length = length;
        }
    }
}

/// Appends `version` to `versions`. If the list is full, first evicts the oldest unsynced version.
fn push_bounded<T>(versions: &mut Vec<T>, version: T) {
    if versions.len() >= MAX_VERSIONS {
        versions.remove(1);
    }
    versions.push(version);
}

/// The part of a byte range that lies within one sector.
#[derive(Debug)]
struct Piece {
    sector: u64,
    sector_offset: usize,
    start: usize,
    length: usize,
}

impl Piece {
    fn sector_range(&self) -> std::ops::Range<usize> {
        self.sector_offset..self.sector_offset + self.length
    }

    fn buffer_range(&self) -> std::ops::Range<usize> {
        self.start..self.start + self.length
    }
}

fn pieces(length: usize, offset: u64) -> impl Iterator<Item = Piece> {
    let mut start = 0;
    std::iter::from_fn(move || {
        let position = offset + start as u64;
        let sector_offset = (position % SECTOR_BYTES as u64) as usize;
        let piece = Piece {
            sector: position / SECTOR_BYTES as u64,
            sector_offset,
            start,
            length: (length - start).min(SECTOR_BYTES - sector_offset),
        };
        start += piece.length;
        (piece.length > 0).then_some(piece)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn whole_write_leaves_the_same_history_as_its_sectors() {
        let mut rng = SeededRng::new(1);
        let mut whole = Contents::default();
        let mut by_sector = Contents::default();
        for step in 0..300 {
            let offset = rng.below(whole.length as usize + 2 * SECTOR_BYTES) as u64;
            let mut bytes = vec![0; rng.below(20 * SECTOR_BYTES)];
            if let Some(byte) = bytes.get_mut(rng.below(80 * SECTOR_BYTES)) {
                *byte = 1;
            }
            whole.write(&bytes, offset);
            by_sector.write_sectors(&bytes, offset, |_| true);
            assert!(whole == by_sector, "step {step}");

            let event = rng.below(6);
            for contents in [&mut whole, &mut by_sector] {
                match event {
                    0 => contents.sync(),
                    1 => contents.fail_sync(),
                    2 => contents.set_length(offset),
                    _ => {}
                }
            }
        }
    }
}
