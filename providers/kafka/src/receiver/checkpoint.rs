//! What the owner of a partition commits: an offset, and metadata for the next owner.

use std::ops::Range;

use serde::{Deserialize, Serialize};

/// The default of a broker's `offset.metadata.max.bytes`.
const MAX_METADATA_BYTES: usize = 4_096;
/// No more entries fit, because each takes at least as many bytes as `[1,1],`.
const MAX_ENTRIES: usize = MAX_METADATA_BYTES / 6;
const METADATA_PREFIX: &str = "corriere:";

/// Checkpoints by partition.
pub(super) type Commit = Vec<(i32, Checkpoint)>;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Checkpoint {
    /// The offset below which every record is settled.
    pub(super) offset: i64,
    /// The settled ranges above `offset`, each as its distance from the end of the previous one, and its length.
    pub(super) settled: Vec<(i64, i64)>,
    /// The number of failed attempts of unsettled records, by ascending offset.
    pub(super) failures: Vec<(i64, u32)>,
    /// The offset below which the owner may deliver without another commit. `None` after a clean release.
    pub(super) claim: Option<i64>,
    /// The record that the owner is delivering alone.
    pub(super) attempt: Option<i64>,
    /// The number of owners that vanished before `offset` reached `suspect_end`.
    pub(super) crashes: u32,
    /// The offset below which a record may have caused the crashes.
    pub(super) suspect_end: i64,
    /// The offset below which an earlier owner may have delivered a record.
    pub(super) delivered_end: i64,
}

impl Checkpoint {
    /// Reads a commit. Ignores the metadata if another client has written it, or if a tool has moved the offset.
    pub(super) fn parse(offset: i64, metadata: &str) -> Self {
        match metadata.strip_prefix(METADATA_PREFIX).map(serde_json::from_str::<Self>) {
            Some(Ok(checkpoint)) if checkpoint.offset == offset => checkpoint,
            _ => Self { offset, ..Self::default() },
        }
    }

    /// Returns `true` if this provider has written the metadata of a commit.
    pub(super) fn is_own(metadata: &str) -> bool {
        metadata.starts_with(METADATA_PREFIX)
    }

    /// Returns the settled ranges above `offset`, in ascending order.
    pub(super) fn settled_ranges(&self) -> impl Iterator<Item = Range<i64>> {
        let mut end = self.offset;
        self.settled.iter().map(move |&(distance, length)| {
            let start = end.saturating_add(distance);
            end = start.saturating_add(length);
            start..end
        })
    }

    /// Returns how many of the offsets in `log` are not settled.
    pub(super) fn count_open(&self, log: Range<i64>) -> u64 {
        let start = log.start.max(self.offset);
        let length =
            |range: Range<i64>| (range.end.min(log.end) - range.start.max(start)).max(0).cast_unsigned();
        length(start..log.end).saturating_sub(self.settled_ranges().map(length).sum())
    }

    /// Returns `true` if the next owner would skip the record at `offset`.
    pub(super) fn covers(&self, offset: i64) -> bool {
        let stored = Self::parse(self.offset, &self.to_metadata());
        offset < stored.offset || stored.settled_ranges().any(|range| range.contains(&offset))
    }

    /// Returns the commit's metadata. The highest entries are omitted if it is too long, which can only repeat work.
    pub(super) fn to_metadata(&self) -> String {
        let mut fitted = self.clone();
        loop {
            let json = serde_json::to_string(&fitted).expect("a checkpoint contains only numbers");
            if METADATA_PREFIX.len() + json.len() <= MAX_METADATA_BYTES {
                return format!("{METADATA_PREFIX}{json}");
            }
            // The next owner must flag the records that it repeats.
            let settled_end = fitted.settled_ranges().last().map_or(0, |range| range.end);
            fitted.delivered_end = fitted.delivered_end.max(settled_end);
            let entries = (fitted.settled.len().max(fitted.failures.len()) * 3 / 4).min(MAX_ENTRIES);
            fitted.settled.truncate(entries);
            fitted.failures.truncate(entries);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_metadata_is_shortened_and_applies_only_to_its_own_offset() {
        let long = Checkpoint {
            offset: 7,
            settled: vec![(1, 1); 5_000],
            failures: vec![(7, 2)],
            ..Checkpoint::default()
        };
        let metadata = long.to_metadata();
        assert!(metadata.len() <= MAX_METADATA_BYTES);
        assert_eq!(Checkpoint::parse(7, &metadata).failures, long.failures);
        assert_eq!(Checkpoint::parse(0, &metadata), Checkpoint::default());
        assert_eq!([6, 7, 8, 10_000].map(|offset| long.covers(offset)), [true, false, true, false]);
    }
}
