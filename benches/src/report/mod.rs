//! Generates the Markdown report and its charts.

mod charts;
mod format;
mod score;

use std::fmt::Write;
use std::fs;
use std::path::Path;

use anyhow::Result;

use crate::results::Results;
use crate::suite::{Chart, Row, Section, THROUGHPUT};
use format::{number, unit};
use score::{Comparison, Spread};

/// The subdirectory for the charts and the raw results.
pub(crate) const ASSETS: &str = "performance";

/// Writes the report (`performance.md`) and its charts to `directory`. Returns the report's Markdown without
/// the introduction.
pub(crate) fn write(directory: &Path, sections: &[Section], results: &Results) -> Result<String> {
    charts::summary(&directory.join(ASSETS).join("summary.svg"), &headlines(sections, results))?;

    let mut text = String::new();
    for section in sections {
        writeln!(text, "\n## {}\n\n{}\n", section.title, section.text)?;
        if let Some(command) = &section.ratios {
            text += &ratio_table(command, results)?;
            continue;
        }
        writeln!(
            text,
            "| Scenario | Corriere | Baseline | Score (range) | Rounds | Target |\n|{}",
            " --- |".repeat(6)
        )?;
        for row in &section.rows {
            writeln!(text, "| {} | {} |", row.title, cells(row, results).join(" | "))?;
        }
        for chart in &section.charts {
            text += &chart_with_table(directory, chart, results)?;
        }
    }
    let introduction = include_str!("introduction.md").replace("{machine}", &machine()?);
    fs::write(directory.join("performance.md"), introduction + &text)?;
    Ok(text)
}

/// Returns the rows of the summary chart that have been measured, each compared with the peer's best configuration.
fn headlines<'a>(sections: &'a [Section], results: &Results) -> Vec<(&'a Row, Comparison)> {
    let rows = sections.iter().flat_map(|section| &section.rows).filter(|row| row.headline);
    rows.filter_map(|row| {
        let mut widened = row.clone();
        widened.baselines.extend_from_slice(&row.headline_baselines);
        Some((row, Comparison::new(&widened, results)?))
    })
    .collect()
}

fn cells(row: &Row, results: &Results) -> Vec<String> {
    let Some(Comparison { ours, baseline, score, rounds }) = Comparison::new(row, results) else {
        return vec!["not measured".to_owned()];
    };
    let unit = unit(row.field.as_deref().unwrap_or(THROUGHPUT));
    let score_unit = if baseline.is_some() && row.subtract.is_none() { "×" } else { unit };
    let verdict = |is_met| if is_met { "met" } else { "**missed**" };
    let range =
        if rounds > 1 { format!(" ({} to {})", number(score.min), number(score.max)) } else { String::new() };
    vec![
        number(ours) + unit,
        baseline.map(|value| format!("{}: {}{unit}", row.peer, number(value))).unwrap_or_default(),
        number(score.median) + score_unit + &range,
        rounds.to_string(),
        match (row.at_least, row.at_most) {
            (Some(min), _) => format!("≥ {min}{score_unit}, {}", verdict(score.median >= min)),
            (_, Some(max)) => format!("≤ {max}{score_unit}, {}", verdict(score.median <= max)),
            _ => String::new(),
        },
    ]
}

/// Formats the result of the scaling benchmark. Each cell is the median over the rounds.
fn ratio_table(command: &str, results: &Results) -> Result<String> {
    let records = results.0.iter().filter(|record| record.scenario == command);
    let rounds: Vec<_> = records.filter_map(|record| record.fields["ratios"].as_array()).collect();
    let Some(first) = rounds.first() else { return Ok("Not measured.\n".to_owned()) };
    let mut text =
        "| Operation | CPU time | Long backlog | Many destinations |\n| --- | ---: | ---: | ---: |\n"
            .to_owned();
    for (index, row) in first.iter().enumerate() {
        let [cpu, backlog, destinations] = ["cpu_us", "backlog", "destinations"].map(|field| {
            let values = rounds.iter().filter_map(|round| round.get(index)?[field].as_f64());
            Spread::of(values).map(|spread| number(spread.median)).unwrap_or_default()
        });
        let operation = row["operation"].as_str().unwrap_or_default();
        writeln!(text, "| {operation} | {cpu} µs | {backlog}× | {destinations}× |")?;
    }
    Ok(text)
}

fn chart_with_table(directory: &Path, chart: &Chart, results: &Results) -> Result<String> {
    let median =
        |command: &String| Some(Spread::of(results.by_round(command, THROUGHPUT).into_values())?.median);
    let rates: Option<Vec<Vec<_>>> =
        chart.lines.iter().map(|line| chart.commands(line).iter().map(median).collect()).collect();
    let Some(rates) = rates else { return Ok(format!("\n{} was not measured.\n", chart.title)) };
    let file = format!("{ASSETS}/{}.svg", chart.name);
    charts::lines(&directory.join(&file), chart, &rates)?;

    let values: Vec<_> = chart.values.iter().map(u32::to_string).collect();
    let mut text = format!("\n![{}]({file})\n\n| {} | {} |\n", chart.title, chart.axis, values.join(" | "));
    writeln!(text, "| --- |{}", " ---: |".repeat(values.len()))?;
    for (line, points) in chart.lines.iter().zip(rates) {
        writeln!(
            text,
            "| {} | {} |",
            line.label,
            Vec::from_iter(points.into_iter().map(number)).join(" | ")
        )?;
    }
    Ok(text)
}

fn machine() -> Result<String> {
    let info = fs::read_to_string("/proc/cpuinfo").unwrap_or_default();
    let model = info.lines().find_map(|line| Some(line.strip_prefix("model name")?.split_once(": ")?.1));
    Ok(format!(
        "{} cores ({})",
        std::thread::available_parallelism()?,
        model.unwrap_or(std::env::consts::ARCH)
    ))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::results::Record;
    use crate::suite::Suite;

    #[test]
    fn summary_leads_with_forwarding_and_shows_the_better_configuration_of_activemq() {
        let sections = Suite::load().unwrap().sections;
        let record = |scenario: String| {
            let rate = if scenario.contains("--connections 64") { 2 } else { 1 };
            Record { scenario, run: 1, fields: json!({ THROUGHPUT: rate }) }
        };
        let results = Results(sections.iter().flat_map(Section::commands).map(record).collect());
        let headlines = headlines(&sections, &results);
        assert!(headlines[0].0.ours.contains("--pipeline forward"));
        for (row, comparison) in headlines {
            let is_shared_fsync = row.ours.contains("--persistent") && row.ours.contains("--producers 64");
            assert_eq!(comparison.baseline, Some(if is_shared_fsync { 2.0 } else { 1.0 }), "{}", row.title);
        }
    }

    #[test]
    fn published_results_produce_a_report_even_if_they_lack_newer_rows() {
        let published = Path::new(env!("CARGO_MANIFEST_DIR")).join("../docs/performance/results.jsonl");
        let directory = tempfile::tempdir().unwrap();
        fs::create_dir(directory.path().join(ASSETS)).unwrap();
        let sections = Suite::load().unwrap().sections;
        write(directory.path(), &sections, &Results::load(&published).unwrap()).unwrap();
        let summary = fs::read_to_string(directory.path().join(ASSETS).join("summary.svg")).unwrap();
        assert!(summary.contains("Embedded, non-persistent"), "{summary}");
    }
}
