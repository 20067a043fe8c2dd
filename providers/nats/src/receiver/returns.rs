//! Counts the deliveries that were not attempts, in the metadata of their JetStream consumer.
//!
//! NATS counts each delivery, whether the message failed, was interrupted by a graceful stop or was
//! only prefetched. A receiver that returns a message without a failure therefore records that
//! first, and the next one subtracts it.
//!
//! The count is negative if retries within a process have made the attempts exceed the deliveries.

use std::collections::BTreeMap;

use super::metadata::ConsumerMetadata;
use crate::consumers::Consumer;
use crate::error::Failure;

const KEY: &str = "corriere.returns";
/// The maximum number of ranges, which keeps the metadata entry well below the 128 KiB that NATS
/// allows for metadata. The oldest ranges are dropped first.
const MAX_RANGES: usize = 2_000;
/// The most positions in one range, which bounds the work of reading a damaged entry.
const MAX_RANGE_POSITIONS: u64 = 1_000;
/// How often a write is repeated that another process has undone, as when all of them stop at once.
const MAX_WRITES: usize = 4;

/// Each unacknowledged message's deliveries minus its attempts, by position in the stream.
#[derive(Debug, Default, PartialEq)]
pub(super) struct Returns(BTreeMap<u64, i32>);

impl Returns {
    pub(super) async fn read(consumer: &Consumer) -> Result<Self, Failure> {
        Ok(Self::take_from(
            &mut ConsumerMetadata::read(consumer).await?,
        ))
    }

    fn take_from(metadata: &mut ConsumerMetadata) -> Self {
        let mut returns = Self::parse(&metadata.entries().remove(KEY).unwrap_or_default());
        returns
            .0
            .retain(|position, _| *position > metadata.ack_floor());
        returns
    }

    pub(super) fn get(&self, position: u64) -> i32 {
        self.0.get(&position).copied().unwrap_or(0)
    }

    pub(super) fn set(&mut self, position: u64, count: i32) {
        self.0.insert(position, count);
    }

    /// Adds these counts to those of the other messages of `consumer`.
    pub(super) async fn store(&self, consumer: &Consumer) -> Result<(), Failure> {
        for _ in 0..MAX_WRITES {
            let mut metadata = ConsumerMetadata::read(consumer).await?;
            let mut stored = Self::take_from(&mut metadata);
            let mut unacknowledged = self.0.range(metadata.ack_floor() + 1..);
            if unacknowledged.all(|(position, count)| stored.get(*position) == *count) {
                break;
            }
            stored.0.extend(&self.0);
            metadata.entries().insert(KEY.to_owned(), stored.format());
            metadata.write(consumer).await?;
        }
        Ok(())
    }

    /// Parses ranges such as `7-9:1,12-12:-3`.
    fn parse(text: &str) -> Self {
        let parse_range = |range: &str| {
            let (positions, count) = range.split_once(':')?;
            let (first, last) = positions.split_once('-')?;
            Some((
                first.parse::<u64>().ok()?,
                last.parse::<u64>().ok()?,
                count.parse::<i32>().ok()?,
            ))
        };
        let mut returns = Self::default();
        for (first, last, count) in text.split(',').filter_map(parse_range) {
            for position in first..=last.min(first.saturating_add(MAX_RANGE_POSITIONS - 1)) {
                returns.set(position, count);
            }
        }
        returns
    }

    fn format(&self) -> String {
        let mut ranges: Vec<(u64, u64, i32)> = Vec::new();
        for (&position, &count) in self.0.iter().filter(|(_, count)| **count != 0) {
            match ranges.last_mut() {
                Some((first, last, same))
                    if *last + 1 == position
                        && *same == count
                        && position - *first < MAX_RANGE_POSITIONS =>
                {
                    *last = position;
                }
                _ => ranges.push((position, position, count)),
            }
        }
        let kept = &ranges[ranges.len().saturating_sub(MAX_RANGES)..];
        Vec::from_iter(
            kept.iter()
                .map(|(first, last, count)| format!("{first}-{last}:{count}")),
        )
        .join(",")
    }
}
