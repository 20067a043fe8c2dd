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
            if section.is_charted
                && let Some(comparison) = comparison
            {
                keep_fastest_peer(&mut bars, row, comparison);
            }
        }
    }

    write!(text, "\n## Method\n\n{}", suite.method)?;
    chart::draw(&directory.join(ASSETS).join("summary.svg"), &bars)?;
    fs::write(directory.join("performance.md"), &text)?;
    Ok(text)
}

/// Gives each scenario one bar, because a lead over a slower peer would flatter Corriere.
fn keep_fastest_peer<'a>(bars: &mut Vec<(&'a Row, Comparison)>, row: &'a Row, new: Comparison) {
    match bars.iter().position(|(other, _)| other.title == row.title) {
        None => bars.push((row, new)),
        Some(index) if new.baseline > bars[index].1.baseline => bars[index] = (row, new),
        Some(_) => {}
    }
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

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::results::Record;

    const SUITE: &str = r#"
        introduction = ""
        method = ""
        warm_up = []

        [[sections]]
        is_charted = true
        rows = [
            { title = "drain", ours = "4", peer = "peer A", baseline = "1" },
            { title = "insert", ours = "4", peer = "peer B", baseline = "1" },
            { title = "drain", ours = "4", peer = "peer C", baseline = "8" },
            { title = "drain", ours = "4", peer = "peer D", baseline = "2" },
        ]
    "#;

    #[test]
    fn chart_has_the_fastest_peer_of_each_scenario_and_the_table_has_all() {
        let record = |rate: u32| Record {
            scenario: rate.to_string(),
            fields: json!({ "msgs_per_s": rate }),
            ..Record::default()
        };
        let results = Results([1, 2, 4, 8].map(record).into());
        let directory = tempfile::tempdir().unwrap();
        let assets = directory.path().join(ASSETS);
        fs::create_dir(&assets).unwrap();

        let table = write(directory.path(), &toml::from_str(SUITE).unwrap(), &results).unwrap();

        let chart = fs::read_to_string(assets.join("summary.svg")).unwrap();
        let charted = Vec::from_iter(chart.lines().filter(|line| line.starts_with("peer ")));
        assert_eq!(charted, ["peer C", "peer B"]);
        assert_eq!(table.matches("| peer ").count(), 4);
    }
}
