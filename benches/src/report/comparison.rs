//! Compares Corriere's results with those of a baseline, round by round.

use crate::results::Results;
use crate::suite::Row;

/// The minimum, median and maximum of a measurement across rounds.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) struct Spread {
    pub(super) min: f64,
    pub(super) median: f64,
    pub(super) max: f64,
    pub(super) count: usize,
}

impl Spread {
    /// Returns `None` if `values` is empty.
    pub(super) fn of(values: impl IntoIterator<Item = f64>) -> Option<Self> {
        let mut values = Vec::from_iter(values);
        values.sort_by(f64::total_cmp);
        let last = values.len().checked_sub(1)?;
        Some(Self {
            min: values[0],
            median: values[last / 2].midpoint(values[last.div_ceil(2)]),
            max: values[last],
            count: values.len(),
        })
    }
}

/// Where Corriere stands. It is level if the rounds disagree.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    Ahead,
    Level,
    Behind,
}

#[derive(Debug)]
pub(super) struct Comparison {
    pub(super) ours: f64,
    pub(super) baseline: f64,
    /// Corriere's result divided by the baseline's result of the same round.
    pub(super) ratio: Spread,
    pub(super) verdict: Verdict,
}

impl Comparison {
    /// Returns `None` if the row has no baseline, or if no round has a result for both sides.
    pub(super) fn new(row: &Row, results: &Results) -> Option<Self> {
        if row.peer.is_empty() {
            return None;
        }
        let baselines = results.by_round(
            row.baseline.as_deref().unwrap_or(&row.ours),
            row.baseline_field.as_deref().unwrap_or(row.field()),
        );
        let rounds = results.by_round(&row.ours, row.field()).into_iter();
        let pairs: Vec<_> = rounds
            .filter_map(|(round, ours)| Some((ours, *baselines.get(&round)?)))
            .collect();
        let ratio = Spread::of(pairs.iter().map(|(ours, baseline)| ours / baseline))?;
        let is_more_better = row.field().ends_with("_per_s");
        let verdict = if (ratio.min..=ratio.max).contains(&1.0) {
            Verdict::Level
        } else if (ratio.median > 1.0) == is_more_better {
            Verdict::Ahead
        } else {
            Verdict::Behind
        };
        Some(Self {
            ours: Spread::of(pairs.iter().map(|pair| pair.0))?.median,
            baseline: Spread::of(pairs.iter().map(|pair| pair.1))?.median,
            ratio,
            verdict,
        })
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::results::Record;
    use crate::suite::THROUGHPUT;

    #[test]
    fn ratio_is_relative_to_the_baseline_in_each_complete_round() {
        let values = [
            ("ours", 1, 8),
            ("peer", 1, 4),
            ("ours", 2, 4),
            ("peer", 2, 1),
            ("ours", 3, 99),
        ];
        for (field, verdict) in [(THROUGHPUT, Verdict::Ahead), ("p50_us", Verdict::Behind)] {
            let record = |(name, round, value): (&str, u32, u32)| Record {
                scenario: name.into(),
                round,
                fields: json!({ field: value }),
                ..Record::default()
            };
            let row = Row {
                ours: "ours".into(),
                peer: "peer".into(),
                baseline: Some("peer".into()),
                field: Some(field.into()),
                ..Row::default()
            };
            let comparison = Comparison::new(&row, &Results(values.map(record).into())).unwrap();
            assert_eq!(
                comparison.ratio,
                Spread {
                    min: 2.0,
                    median: 3.0,
                    max: 4.0,
                    count: 2
                }
            );
            assert_eq!(comparison.verdict, verdict);
        }
    }
}
