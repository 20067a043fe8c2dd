//! The schema of `suite.toml`, which has the report's text and lists its rows.

use std::fs;
use std::path::Path;

use anyhow::{Context, Result};
use serde::Deserialize;

/// The result field that a row shows by default.
pub(crate) const THROUGHPUT: &str = "msgs_per_s";

/// A command is a list of arguments for this program. A broker's name in braces, such as `{kafka}`,
/// stands for the URL of a broker that all such commands share.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Suite {
    /// The Markdown before the sections. The report fills in `{run}`.
    pub(crate) introduction: String,
    /// The Markdown after the sections.
    pub(crate) method: String,
    /// The commands that run once after their shared broker has started. Their results are
    /// discarded.
    pub(crate) warm_up: Vec<String>,
    pub(crate) sections: Vec<Section>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct Section {
    pub(crate) title: String,
    pub(crate) text: String,
    /// Whether the section's rows form the chart. They must measure throughput. Among rows with
    /// the same title, the chart shows the row with the fastest peer.
    pub(crate) is_charted: bool,
    pub(crate) rows: Vec<Row>,
}

/// A row of the report, which compares Corriere with a baseline in one scenario.
#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct Row {
    pub(crate) title: String,
    /// The command that measures Corriere.
    pub(crate) ours: String,
    /// The name of the baseline. It is empty if the row has none.
    pub(crate) peer: String,
    /// The command that measures the baseline. Default: `ours`, which then measures both.
    pub(crate) baseline: Option<String>,
    /// The result field to compare. Default: [`THROUGHPUT`].
    pub(crate) field: Option<String>,
    /// The field of the baseline's result. Default: `field`.
    pub(crate) baseline_field: Option<String>,
}

impl Suite {
    pub(crate) fn load(path: &Path) -> Result<Self> {
        let error = || format!("cannot read {}", path.display());
        toml::from_str(&fs::read_to_string(path).with_context(error)?).with_context(error)
    }

    pub(crate) fn rows(&self) -> impl Iterator<Item = &Row> {
        self.sections.iter().flat_map(|section| &section.rows)
    }
}

impl Row {
    pub(crate) fn commands(&self) -> impl Iterator<Item = &str> {
        [self.ours.as_str()]
            .into_iter()
            .chain(self.baseline.as_deref())
    }

    pub(crate) fn field(&self) -> &str {
        self.field.as_deref().unwrap_or(THROUGHPUT)
    }

    /// Returns the name of the shared broker that either side needs.
    pub(crate) fn shared_broker(&self) -> Option<&str> {
        self.commands().find_map(shared_broker)
    }
}

/// Returns the name of the shared broker that `command` needs.
pub(crate) fn shared_broker(command: &str) -> Option<&str> {
    command
        .split(' ')
        .find_map(|word| word.strip_prefix('{')?.strip_suffix('}'))
}
