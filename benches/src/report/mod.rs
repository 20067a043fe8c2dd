//! Generates the Markdown report and its chart.

mod chart;
mod comparison;
mod format;

use std::fmt::Write;
use std::fs;
use std::path::Path;

use anyhow::Result;

use crate::results::{FSYNC_SCENARIO, Results};
use crate::suite::{Row, Suite};
use comparison::{Comparison, Spread, Verdict};
use format::{number, unit};

/// The subdirectory for the chart and the raw results.
pub(crate) const ASSETS: &str = "performance";

/// Writes `performance.md` and its chart to `directory`, and returns the Markdown.
pub(crate) fn write(directory: &Path, suite: &Suite, results: &Results) -> Result<String> {
    let mut text = suite.introduction.replace("{run}", &describe_run(results));
    let mut bars = Vec::new();
    for section in &suite.sections {
        writeln!(
            text,
            "\n## {}\n\n{}\n",
            section.title,
            section.text.trim_end()
        )?;
        writeln!(
            text,
            "| Scenario | Corriere | Compared with | Ratio (range) | Corriere is |"
        )?;
        writeln!(text, "| --- | ---: | --- | --- | --- |")?;
        for row in &section.rows {
            let comparison = Comparison::new(row, results);
            writeln!(
                text,
                "| {} | {} |",
                row.title,
                cells(row, comparison.as_ref(), results).join(" | ")
            )?;
            if section.is_charted {
                bars.extend(comparison.map(|comparison| (row, comparison)));
            }
        }
    }

    write!(text, "\n## Method\n\n{}", suite.method)?;
    chart::draw(&directory.join(ASSETS).join("summary.svg"), &bars)?;
    fs::write(directory.join("performance.md"), &text)?;
    Ok(text)
}

fn describe_run(results: &Results) -> String {
    let machine = results
        .0
        .first()
        .map_or("an unknown machine", |record| &record.machine);
    let mut commits: Vec<_> = results
        .0
        .iter()
        .map(|record| format!("`{}`", record.commit))
        .collect();
    commits.dedup();
    let minutes = results
        .0
        .iter()
        .map(|record| record.wall_seconds)
        .sum::<f64>()
        / 60.0;
    let mut text = format!(
        "All figures come from one run of {minutes:.0} minutes at commit {}, on {machine}.",
        commits.join(" and ")
    );
    if let Some(micros) = results.by_round(FSYNC_SCENARIO, "p50_us").get(&1) {
        text += &format!(" The median fsync took {} µs.", number(*micros));
    }
    text
}

fn cells(row: &Row, comparison: Option<&Comparison>, results: &Results) -> [String; 4] {
    let unit = unit(row.field());
    let Some(comparison) = comparison else {
        let ours = Spread::of(results.by_round(&row.ours, row.field()).into_values());
        let ours = ours.map_or_else(|| "not measured".to_owned(), |ours| with_range(ours, unit));
        let peer = if row.peer.is_empty() {
            String::new()
        } else {
            format!("{}: not measured", row.peer)
        };
        return [ours, peer, String::new(), String::new()];
    };

    let verdict = match comparison.verdict {
        Verdict::Ahead => "ahead",
        Verdict::Level => "level",
        Verdict::Behind => "**behind**",
    };
    [
        number(comparison.ours) + unit,
        format!("{}: {}{unit}", row.peer, number(comparison.baseline)),
        with_range(comparison.ratio, "×"),
        verdict.to_owned(),
    ]
}

fn with_range(spread: Spread, unit: &str) -> String {
    if spread.count == 1 {
        return format!("{}{unit} (one round)", number(spread.median));
    }
    format!(
        "{}{unit} ({} to {})",
        number(spread.median),
        number(spread.min),
        number(spread.max)
    )
}
