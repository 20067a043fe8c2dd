//! The recent history of the message counters, from which the API derives rates and charts.

use std::collections::{HashMap, VecDeque};
use std::time::Duration;

use corriere_broker::DestinationStats;
use corriere_core::time::Moment;
use corriere_core::{Destination, Timestamp};

use crate::model::{Rates, Sample};

pub(crate) const SAMPLE_INTERVAL: Duration = Duration::from_secs(2);
/// The maximum number of samples retained per destination, equivalent to 15 minutes of history.
const MAX_SAMPLES: usize = 450;
/// The maximum number of samples retained across all destinations. Because of this limit, a broker
/// with many destinations keeps a shorter history for each destination.
const MAX_TOTAL_SAMPLES: usize = 100_000;
/// The number of samples over which the current rates are averaged.
const RATE_SAMPLES: usize = 3;

#[derive(Debug, Default)]
pub(crate) struct History {
    /// The steady time of the newest sample.
    sampled_at: Option<Timestamp>,
    total: VecDeque<Sample>,
    destinations: HashMap<Destination, Series>,
}

#[derive(Debug, Default)]
struct Series {
    /// The destination statistics at the time of the newest sample.
    last: DestinationStats,
    samples: VecDeque<Sample>,
}

impl History {
    /// Adds a sample for each existing destination and discards the history of deleted
    /// destinations.
    pub(crate) fn record(
        &mut self,
        now: impl Into<Moment>,
        current: Vec<(Destination, DestinationStats)>,
    ) {
        let now = now.into();
        let elapsed = self
            .sampled_at
            .replace(now.steady)
            .map(|last| now.steady.since(last));
        if elapsed.is_some_and(|elapsed| elapsed.is_zero()) {
            return;
        }

        // A counter restarts from zero if its destination is deleted and recreated.
        let rate = |new: u64, old: u64| {
            elapsed.map_or(0.0, |it| {
                new.checked_sub(old).unwrap_or(new) as f64 / it.as_secs_f64()
            })
        };
        let capacity = (MAX_TOTAL_SAMPLES / current.len().max(1)).clamp(RATE_SAMPLES, MAX_SAMPLES);
        let mut previous = std::mem::take(&mut self.destinations);
        let mut total = Sample {
            time: now.wall().0,
            ..Sample::default()
        };
        for (destination, stats) in current {
            let Series { last, mut samples } = previous.remove(&destination).unwrap_or_default();
            let rates = Rates {
                enqueued: rate(stats.total_in(), last.total_in()),
                acknowledged: rate(stats.acknowledged, last.acknowledged),
            };
            total.pending += stats.pending;
            total.in_flight += stats.in_flight;
            total.rates.enqueued += rates.enqueued;
            total.rates.acknowledged += rates.acknowledged;
            let sample = Sample {
                time: now.wall().0,
                pending: stats.pending,
                in_flight: stats.in_flight,
                rates,
            };
            push(&mut samples, sample, capacity);
            self.destinations.insert(
                destination,
                Series {
                    last: stats,
                    samples,
                },
            );
        }
        push(&mut self.total, total, MAX_SAMPLES);
    }

    /// Returns the samples of a destination or of the whole broker, oldest first.
    pub(crate) fn samples(
        &self,
        destination: Option<&Destination>,
    ) -> impl DoubleEndedIterator<Item = &Sample> {
        let samples = destination.map_or(Some(&self.total), |it| {
            Some(&self.destinations.get(it)?.samples)
        });
        samples.into_iter().flatten()
    }

    pub(crate) fn rates(&self, destination: &Destination) -> Rates {
        let recent = || self.samples(Some(destination)).rev().take(RATE_SAMPLES);
        let count = recent().count().max(1) as f64;
        recent().fold(Rates::default(), |sum, sample| Rates {
            enqueued: sum.enqueued + sample.rates.enqueued / count,
            acknowledged: sum.acknowledged + sample.rates.acknowledged / count,
        })
    }

    /// Returns whether a consumer has acknowledged a message from `destination` in the last few
    /// seconds.
    pub(crate) fn is_progressing(
        &self,
        destination: &Destination,
        current: &DestinationStats,
    ) -> bool {
        let sampled = self
            .destinations
            .get(destination)
            .map_or(0, |series| series.last.acknowledged);
        current.acknowledged > sampled || self.rates(destination).acknowledged > 0.0
    }
}

fn push(samples: &mut VecDeque<Sample>, sample: Sample, capacity: usize) {
    samples.drain(..(samples.len() + 1).saturating_sub(capacity));
    samples.push_back(sample);
    samples.shrink_to(capacity);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rates_are_computed_from_counters_and_old_samples_are_dropped() {
        let (mut history, queue) = (History::default(), Destination::queue("orders").unwrap());
        let stats = |step: u64| {
            let mut stats = DestinationStats::default();
            stats.enqueued = step * 10;
            stats.acknowledged = step * 4;
            stats
        };
        for step in 0..500 {
            history.record(Timestamp(step * 2000), vec![(queue.clone(), stats(step))]);
        }
        let rates = history.rates(&queue);
        assert_eq!(
            (rates.enqueued.round(), rates.acknowledged.round()),
            (5.0, 2.0)
        );
        assert_eq!(history.samples(Some(&queue)).count(), MAX_SAMPLES);

        for step in 500..503 {
            assert!(history.is_progressing(&queue, &stats(499)));
            history.record(Timestamp(step * 2000), vec![(queue.clone(), stats(499))]);
        }
        assert!(!history.is_progressing(&queue, &stats(499)));

        history.record(Timestamp(503 * 2000), Vec::new());
        assert_eq!(history.samples(Some(&queue)).count(), 0);
        assert_eq!(
            history.samples(None).next_back().unwrap().rates,
            Rates::default()
        );
    }
}
