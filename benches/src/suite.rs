//! The schema of `suite.toml`, which lists the measurements and their targets.

use std::fs;
use std::path::Path;

use anyhow::{Context, Result};
use serde::Deserialize;

/// The result field that rows and charts show by default.
pub(crate) const THROUGHPUT: &str = "msgs_per_s";
/// The words that mark a command as a measurement of another broker or client.
const PEERS: &[&str] = &[
    "--peer",
    "activemq",
    "kafka",
    "kafka-backlog",
    "kafka-keys",
    "mosquitto",
    "nats",
    "nats-backlog",
    "rabbitmq",
    "ramqp",
    "ruststream",
    "spring",
];
/// The words that mark a command as needing more than this program.
const NOT_BRIEF: &[&str] = &["cluster", "faults", "instructions", "mqtt", "orders", "stomp", "takeover"];

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Suite {
    pub(crate) sections: Vec<Section>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct Section {
    /// The name by which `--only` selects the section.
    pub(crate) name: String,
    pub(crate) title: String,
    pub(crate) text: String,
    /// Whether `--quick` runs the section.
    pub(crate) quick: bool,
    /// Whether the section's rows form the summary chart, which the README shows.
    pub(crate) summary: bool,
    pub(crate) rows: Vec<Row>,
    pub(crate) charts: Vec<Chart>,
    /// A command whose result is a table of operations and their ratios, which replaces the rows.
    pub(crate) ratios: Option<String>,
}

/// A row of the benchmark report, which compares Corriere with a baseline in one scenario.
///
/// The row's score is Corriere's result divided by the baseline's result from the same round. If the row has
/// no baseline, the score is Corriere's raw result.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct Row {
    pub(crate) title: String,
    pub(crate) ours: String,
    /// The name that the report shows for the baseline that Corriere is compared with.
    pub(crate) peer: String,
    /// The commands that measure the baseline. If there are several, the highest result is used as the
    /// baseline.
    pub(crate) baselines: Vec<String>,
    /// The result field to compare. Default: [`THROUGHPUT`].
    pub(crate) field: Option<String>,
    /// The field of the baseline's result to compare against, if it differs from `field`.
    pub(crate) baseline_field: Option<String>,
    /// If set, the score is `result - subtract * baseline`, where `result` is Corriere's result. If `None`,
    /// the score is the ratio of the two results.
    pub(crate) subtract: Option<f64>,
    pub(crate) at_least: Option<f64>,
    pub(crate) at_most: Option<f64>,
    /// The name under which the report's conclusions quote the score, in braces.
    pub(crate) quoted_as: Option<String>,
}

/// A chart of throughput against one parameter.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Chart {
    /// The file name of the chart, without the extension.
    pub(crate) name: String,
    pub(crate) title: String,
    pub(crate) axis: String,
    pub(crate) values: Vec<u32>,
    pub(crate) lines: Vec<Line>,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Line {
    pub(crate) label: String,
    /// The command template that measures each point of the line. `{}` is replaced with the point's parameter
    /// value.
    command: String,
}

/// Reads a file of this package at run time, so that editing it needs no optimized build.
pub(crate) fn read_source(name: &str) -> Result<String> {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join(name);
    fs::read_to_string(&path).with_context(|| format!("cannot read {}", path.display()))
}

impl Suite {
    pub(crate) fn load() -> Result<Self> {
        Ok(toml::from_str(&read_source("suite.toml")?)?)
    }
}

impl Section {
    /// Returns the section's benchmark commands in execution order. Each Corriere measurement is directly
    /// followed by its baseline measurements.
    pub(crate) fn commands(&self) -> Vec<String> {
        let rows = self.rows.iter().flat_map(Row::commands);
        let charts =
            self.charts.iter().flat_map(|chart| chart.lines.iter().flat_map(|line| chart.commands(line)));
        rows.chain(charts).chain(self.ratios.clone()).collect()
    }

    /// Returns the commands of a round, starting at 1. Only the first round measures the charts and the ratios.
    pub(crate) fn commands_in_round(&self, round: u32) -> Vec<String> {
        if round == 1 {
            return self.commands();
        }
        self.rows.iter().flat_map(Row::commands).collect()
    }

    /// Removes the charts, every measurement of another broker or client, and the rows that need the real
    /// server or another program.
    pub(crate) fn keep_only_corriere(&mut self) {
        let is_peer = |command: &String| command.split(' ').any(|word| PEERS.contains(&word));
        self.charts.clear();
        self.rows.retain(|row| !is_peer(&row.ours));
        self.rows.retain(|row| !row.ours.split(' ').any(|word| NOT_BRIEF.contains(&word)));
        for row in &mut self.rows {
            if row.baselines.iter().any(is_peer) {
                row.baselines.clear();
                // The target is relative to the baseline.
                (row.at_least, row.at_most) = (None, None);
            }
        }
        self.rows.dedup_by(|row, previous| row.baselines.is_empty() && row.title == previous.title);
    }
}

impl Row {
    fn commands(&self) -> impl Iterator<Item = String> {
        [&self.ours].into_iter().chain(&self.baselines).cloned()
    }
}

impl Chart {
    pub(crate) fn commands(&self, line: &Line) -> Vec<String> {
        self.values.iter().map(|value| line.command.replace("{}", &value.to_string())).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn removing_the_peers_keeps_each_scenario_and_its_comparison_with_corriere() {
        let row = |title: &str, ours: &str, baseline: &str| Row {
            title: title.into(),
            ours: ours.into(),
            baselines: vec![baseline.into()],
            at_least: Some(2.0),
            ..Row::default()
        };
        let rows = vec![
            row("a", "load --json", "load"),
            row("a", "load --json", "load --client spring"),
            row("b", "load --persistent", "nats limits"),
            row("c", "load --server activemq", "load"),
        ];
        let mut section = Section { rows, ..Section::default() };
        section.keep_only_corriere();
        assert_eq!(section.commands(), ["load --json", "load", "load --persistent"]);
        assert_eq!(Vec::from_iter(section.rows.iter().map(|row| row.at_least)), [Some(2.0), None]);
    }
}
