//! Runs a benchmark in rounds, sampling the disk's fsync rate before and after each measurement.

use std::fs::File;
use std::io::Write;
use std::time::Duration;

use serde_json::{Value, json};

use crate::benchmarks::{Benchmark, Target};
use crate::disk::FsyncProbe;
use crate::error::BenchError;
use crate::measure::FIXED_RATE;
use crate::statistics::median;
use crate::subjects::{Context, Record, Subject};

/// The maximum number of rounds to attempt, as a multiple of the number of valid rounds required.
const MAX_ATTEMPTS_PER_ROUND: u32 = 5;
/// Maximum ratio between the highest and lowest fsync rate in a valid round.
const MAX_FSYNC_RATIO: f64 = 1.3;
const PROBE_DURATION: Duration = Duration::from_secs(1);

/// The results of all rounds of a benchmark.
#[derive(Debug)]
pub(crate) struct Outcome {
    pub(crate) benchmark: &'static Benchmark,
    pub(crate) rounds: Vec<Round>,
    /// The number of valid rounds that the benchmark must complete.
    pub(crate) required: u32,
    /// The error that aborted the benchmark, if any.
    pub(crate) error: Option<BenchError>,
}

#[derive(Debug)]
pub(crate) struct Round {
    pub(crate) score: f64,
    pub(crate) corriere: f64,
    /// The best result among the baselines that Corriere is compared with, if there are any.
    pub(crate) baseline: Option<f64>,
    /// Raw fsyncs per second, sampled before the first measurement and after each one.
    pub(crate) raw: Vec<f64>,
    /// Additional information to print below the table.
    pub(crate) note: Option<String>,
    /// The reason the round is invalid, or `None` if it is valid.
    pub(crate) invalid_reason: Option<&'static str>,
}

impl Outcome {
    /// Returns the rounds from which the score is computed: normally only the valid rounds, but all rounds if
    /// fewer than `required` are valid.
    pub(crate) fn scored_rounds(&self) -> impl Iterator<Item = &Round> {
        let all = self.valid() < self.required as usize;
        self.rounds.iter().filter(move |round| all || round.invalid_reason.is_none())
    }

    pub(crate) fn valid(&self) -> usize {
        self.rounds.iter().filter(|round| round.invalid_reason.is_none()).count()
    }

    pub(crate) fn score(&self) -> Option<f64> {
        median(self.scored_rounds().map(|round| round.score))
    }
}

/// Runs `benchmark` until it has enough valid rounds or reaches the attempt limit. An error is recorded in
/// the outcome, so that the other benchmarks can still run.
pub(crate) fn run(
    benchmark: &'static Benchmark,
    context: &Context,
    required: u32,
    mut json: Option<&mut File>,
) -> Result<Outcome, BenchError> {
    let mut outcome = Outcome { benchmark, rounds: Vec::new(), required, error: None };
    for number in 1..=required.saturating_mul(MAX_ATTEMPTS_PER_ROUND) {
        match round(benchmark, context, number, json.as_deref_mut()) {
            Ok(round) => {
                let validity = round
                    .invalid_reason
                    .map_or_else(|| "valid".to_owned(), |reason| format!("invalid: {reason}"));
                eprintln!("  round {number}: {:.3}, {validity}", round.score);
                outcome.rounds.push(round);
            }
            Err(error) => {
                eprintln!("  round {number}: {error}");
                outcome.error = Some(error);
                break;
            }
        }
        if outcome.valid() >= required as usize {
            break;
        }
    }
    Ok(outcome)
}

fn round(
    benchmark: &Benchmark,
    context: &Context,
    number: u32,
    mut json: Option<&mut File>,
) -> Result<Round, BenchError> {
    let probe = FsyncProbe::new(context.directory())?;
    let mut raw = vec![probe.rate(PROBE_DURATION)?];
    let mut measured = Vec::new();
    for subject in benchmark.baselines.iter().chain([&benchmark.corriere]) {
        let record = subject.run(context, number)?;
        let before = raw[raw.len() - 1];
        let after = probe.rate(PROBE_DURATION)?;
        raw.push(after);
        let record = annotate(record, *subject, number, before, after)?;
        if let Some(json) = json.as_deref_mut() {
            writeln!(json, "{}", Value::Object(record.clone()))?;
        }
        measured.push(Measurement { subject: *subject, record, raw: f64::midpoint(before, after) });
    }
    let Some(corriere) = measured.pop() else { unreachable!("Corriere is always measured") };
    let values = values(benchmark.target, &corriere, &measured)?;
    let invalid_reason = invalid_reason(benchmark.target, &raw);
    let note = corriere.record.get("note").and_then(Value::as_str).map(str::to_owned);
    Ok(Round {
        score: values.score,
        corriere: values.corriere,
        baseline: values.baseline,
        raw,
        note,
        invalid_reason,
    })
}

/// Adds the round number and the sampled fsync rates to a measurement's JSON record.
fn annotate(
    mut record: Record,
    subject: Subject,
    number: u32,
    before: f64,
    after: f64,
) -> Result<Record, BenchError> {
    record.insert("run".to_owned(), json!(number));
    record.insert("raw_before_per_s".to_owned(), json!(before));
    record.insert("raw_after_per_s".to_owned(), json!(after));
    let raw = f64::midpoint(before, after);
    record.insert("raw_fdatasync_per_s".to_owned(), json!(raw));
    if !matches!(subject, Subject::Restart { .. }) {
        let rate = numeric_field(&record, subject.rate_field())?;
        record.insert("share".to_owned(), json!(rate / raw));
    }
    Ok(record)
}

#[derive(Debug)]
struct Measurement {
    subject: Subject,
    record: Record,
    raw: f64,
}

#[derive(Debug, PartialEq)]
struct Values {
    score: f64,
    corriere: f64,
    baseline: Option<f64>,
}

impl Measurement {
    fn rate(&self) -> Result<f64, BenchError> {
        numeric_field(&self.record, self.subject.rate_field())
    }

    fn normalized_rate(&self) -> Result<f64, BenchError> {
        Ok(self.rate()? / self.raw)
    }

    fn median_latency(&self) -> Result<f64, BenchError> {
        numeric_field(&self.record, "p50_us")
    }
}

fn values(target: Target, corriere: &Measurement, baselines: &[Measurement]) -> Result<Values, BenchError> {
    let best = |value: fn(&Measurement) -> Result<f64, BenchError>| {
        let values: Vec<f64> = baselines.iter().map(value).collect::<Result<_, _>>()?;
        Ok::<_, BenchError>(values.into_iter().fold(f64::NAN, f64::max))
    };
    Ok(match target {
        Target::NormalizedRatio(_) => {
            let (corriere, baseline) = (corriere.normalized_rate()?, best(Measurement::normalized_rate)?);
            Values { score: corriere / baseline, corriere, baseline: Some(baseline) }
        }
        Target::Speedup(_) | Target::None => {
            let (corriere, baseline) = (corriere.rate()?, best(Measurement::rate)?);
            Values { score: corriere / baseline, corriere, baseline: Some(baseline) }
        }
        Target::AddedLatency(_) => {
            let (corriere, baseline) = (corriere.median_latency()?, best(Measurement::median_latency)?);
            Values { score: corriere - baseline, corriere, baseline: Some(baseline) }
        }
        Target::PerFsync(_) => Values {
            score: corriere.normalized_rate()?,
            corriere: corriere.rate()?,
            baseline: Some(corriere.raw),
        },
        Target::Seconds(_) | Target::Mebibytes(_) => {
            Values { score: corriere.rate()?, corriere: corriere.rate()?, baseline: None }
        }
    })
}

fn numeric_field(record: &Record, field: &'static str) -> Result<f64, BenchError> {
    record.get(field).and_then(Value::as_f64).ok_or_else(|| {
        let scenario = record.get("scenario").or_else(|| record.get("limit")).and_then(Value::as_str);
        BenchError::MissingField { command: scenario.unwrap_or("a measurement").to_owned(), field }
    })
}

/// Returns why a round is invalid, or `None` if the disk was stable and fast enough. `raw` holds the sampled
/// fsync rates.
fn invalid_reason(target: Target, raw: &[f64]) -> Option<&'static str> {
    match target {
        Target::Seconds(_) | Target::Mebibytes(_) | Target::None => None,
        _ if !is_stable(raw) => Some("fsync rate varied by more than 30%"),
        // If the disk cannot sustain the send rate, latency grows without bound.
        Target::AddedLatency(_) if raw.iter().any(|rate| *rate < FIXED_RATE) => {
            Some("fsync rate is below the send rate")
        }
        _ => None,
    }
}

fn is_stable(raw: &[f64]) -> bool {
    let min = raw.iter().copied().fold(f64::INFINITY, f64::min);
    let max = raw.iter().copied().fold(0.0, f64::max);
    max <= min * MAX_FSYNC_RATIO
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::benchmarks::BENCHMARKS;
    use crate::measure::Workload;

    fn measured(workload: Workload, field: &str, value: f64, raw: f64) -> Measurement {
        let mut record = Record::new();
        record.insert(field.to_owned(), json!(value));
        Measurement { subject: Subject::Measure(workload), record, raw }
    }

    fn round(score: f64, invalid_reason: Option<&'static str>) -> Round {
        Round { score, corriere: 0.0, baseline: None, raw: Vec::new(), note: None, invalid_reason }
    }

    #[test]
    fn score_compares_fsync_normalized_throughput_with_the_best_baseline() {
        let corriere = measured(Workload::P1, "msgs_per_s", 800.0, 1_000.0);
        let baselines = [
            measured(Workload::BaselineP1Thread, "per_s", 1_000.0, 2_000.0),
            measured(Workload::BaselineP1Leader, "per_s", 900.0, 900.0),
        ];
        let values = values(Target::NormalizedRatio(0.8), &corriere, &baselines).unwrap();
        assert_eq!(values, Values { score: 0.8, corriere: 0.8, baseline: Some(1.0) });
    }

    #[test]
    fn scoring_fails_if_a_measurement_has_no_throughput_field() {
        let corriere = measured(Workload::P1, "other", 800.0, 1_000.0);
        assert!(matches!(values(Target::Speedup(5.0), &corriere, &[]), Err(BenchError::MissingField { .. })));
    }

    #[test]
    fn round_is_invalid_if_fsync_rate_varies_by_more_than_30_percent() {
        assert!(is_stable(&[1_000.0, 1_300.0, 1_100.0]));
        assert!(!is_stable(&[1_000.0, 1_301.0]));
    }

    #[test]
    fn slow_disk_invalidates_latency_rounds_but_not_rounds_of_other_benchmarks() {
        assert!(invalid_reason(Target::AddedLatency(150.0), &[900.0, 1_100.0]).is_some());
        assert_eq!(invalid_reason(Target::NormalizedRatio(0.8), &[900.0, 1_100.0]), None);
        assert_eq!(invalid_reason(Target::Seconds(2.0), &[900.0, 9_000.0]), None);
    }

    #[test]
    fn score_includes_invalid_rounds_only_if_there_are_too_few_valid_rounds() {
        let mut outcome = Outcome {
            benchmark: &BENCHMARKS[0],
            rounds: vec![round(1.0, None), round(9.0, Some("unstable disk")), round(3.0, None)],
            required: 2,
            error: None,
        };
        assert_eq!(outcome.score(), Some(2.0));
        outcome.required = 3;
        assert_eq!(outcome.score(), Some(3.0));
    }
}
