//! Compares Corriere's benchmark results with the baseline results to compute the scores shown in the report.

use crate::results::Results;
use crate::suite::{Row, THROUGHPUT};

/// The minimum, median and maximum of a measurement across benchmark rounds.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) struct Spread {
    pub(super) min: f64,
    pub(super) median: f64,
    pub(super) max: f64,
}

impl Spread {
    /// Computes the minimum, median and maximum of `values`. Returns `None` if `values` is empty.
    pub(super) fn of(values: impl IntoIterator<Item = f64>) -> Option<Self> {
        let mut values = Vec::from_iter(values);
        values.sort_by(f64::total_cmp);
        let last = values.len().checked_sub(1)?;
        Some(Self {
            min: values[0],
            median: values[last / 2].midpoint(values[last.div_ceil(2)]),
            max: values[last],
        })
    }
}

#[derive(Debug)]
pub(super) struct Comparison {
    pub(super) ours: f64,
    pub(super) baseline: Option<f64>,
    pub(super) score: Spread,
    pub(super) rounds: usize,
}

impl Comparison {
    /// Compares Corriere with the baselines of `row`. Benchmark rounds with a missing result are skipped.
    /// Returns `None` if no round is complete.
    pub(super) fn new(row: &Row, results: &Results) -> Option<Self> {
        let field = row.field.as_deref().unwrap_or(THROUGHPUT);
        let baseline_field = row.baseline_field.as_deref().unwrap_or(field);
        let with_baseline = |(round, ours)| {
            let baselines =
                row.baselines.iter().map(|it| results.by_round(it, baseline_field).remove(&round));
            Some((ours, baselines.collect::<Option<Vec<_>>>()?.into_iter().reduce(f64::max)))
        };
        let pairs: Vec<_> =
            results.by_round(&row.ours, field).into_iter().filter_map(with_baseline).collect();
        let score = |&(ours, baseline): &(f64, Option<f64>)| match (baseline, row.subtract) {
            (Some(baseline), Some(factor)) => ours - factor * baseline,
            (Some(baseline), None) => ours / baseline,
            (None, _) => ours,
        };
        Some(Self {
            ours: Spread::of(pairs.iter().map(|pair| pair.0))?.median,
            baseline: Spread::of(pairs.iter().filter_map(|pair| pair.1)).map(|spread| spread.median),
            score: Spread::of(pairs.iter().map(score))?,
            rounds: pairs.len(),
        })
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::results::Record;

    #[test]
    fn score_is_relative_to_the_fastest_baseline_in_each_complete_round() {
        let rates = [
            ("ours", 1, 8),
            ("a", 1, 4),
            ("b", 1, 2),
            ("ours", 2, 4),
            ("a", 2, 1),
            ("b", 2, 1),
            ("ours", 3, 99),
        ];
        let record = |(name, run, rate): (&str, _, _)| Record {
            scenario: name.into(),
            run,
            machine: String::new(),
            fields: json!({ THROUGHPUT: rate }),
        };
        let row = Row { ours: "ours".into(), baselines: vec!["a".into(), "b".into()], ..Row::default() };
        let comparison = Comparison::new(&row, &Results(rates.map(record).into())).unwrap();
        assert_eq!(comparison.score, Spread { min: 2.0, median: 3.0, max: 4.0 });
    }
}
