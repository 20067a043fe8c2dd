//! The schema of `suite.toml`, which lists the measurements and their targets.

use anyhow::Result;
use serde::Deserialize;

/// The result field that rows and charts show by default.
pub(crate) const THROUGHPUT: &str = "msgs_per_s";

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
    pub(crate) rows: Vec<Row>,
    pub(crate) charts: Vec<Chart>,
    /// A command whose result is a table of operations and their ratios, which replaces the rows.
    pub(crate) ratios: Option<String>,
}

/// A row of the benchmark report, which compares Corriere with a baseline in one scenario.
///
/// The row's score is Corriere's result divided by the baseline's result from the same round. If the row has
/// no baseline, the score is Corriere's raw result.
#[derive(Debug, Default, Deserialize)]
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
    /// Whether the row appears in the summary chart.
    pub(crate) headline: bool,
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

impl Suite {
    pub(crate) fn load() -> Result<Self> {
        Ok(toml::from_str(include_str!("../suite.toml"))?)
    }
}

impl Section {
    /// Returns the section's benchmark commands in execution order. Each Corriere measurement is directly
    /// followed by its baseline measurements.
    pub(crate) fn commands(&self) -> Vec<String> {
        let rows = self.rows.iter().flat_map(|row| [&row.ours].into_iter().chain(&row.baselines)).cloned();
        let charts =
            self.charts.iter().flat_map(|chart| chart.lines.iter().flat_map(|line| chart.commands(line)));
        rows.chain(charts).chain(self.ratios.clone()).collect()
    }
}

impl Chart {
    pub(crate) fn commands(&self, line: &Line) -> Vec<String> {
        self.values.iter().map(|value| line.command.replace("{}", &value.to_string())).collect()
    }
}
