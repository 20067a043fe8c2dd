//! The raw results of a run, stored as one JSON object per line.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::Write;
use std::path::Path;

use anyhow::{Context, Result};
use serde::{Deserialize, Serialize};
use serde_json::Value;

/// The workload that describes the disk. A run measures it once.
pub(crate) const FSYNC_SCENARIO: &str = "fsync";

#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct Record {
    /// The workload's command-line arguments, which identify the scenario.
    pub(crate) scenario: String,
    /// The number of the round, starting at 1.
    pub(crate) round: u32,
    pub(crate) machine: String,
    pub(crate) commit: String,
    /// The time since the previous record, which includes the start of a shared broker.
    pub(crate) wall_seconds: f64,
    #[serde(flatten)]
    pub(crate) fields: Value,
}

#[derive(Debug, Default)]
pub(crate) struct Results(pub(crate) Vec<Record>);

impl Results {
    pub(crate) fn load(path: &Path) -> Result<Self> {
        let text =
            fs::read_to_string(path).with_context(|| format!("cannot read {}", path.display()))?;
        Ok(Self(
            text.lines()
                .map(serde_json::from_str)
                .collect::<Result<_, _>>()?,
        ))
    }

    /// Adds `record` to the in-memory results and appends it to the results file at `path`.
    pub(crate) fn append(&mut self, path: &Path, record: Record) -> Result<()> {
        writeln!(
            File::options().append(true).open(path)?,
            "{}",
            serde_json::to_string(&record)?
        )?;
        self.0.push(record);
        Ok(())
    }

    pub(crate) fn contains(&self, scenario: &str, round: u32) -> bool {
        self.0
            .iter()
            .any(|record| record.scenario == scenario && record.round == round)
    }

    /// Returns the value of `field` in each round of `scenario`.
    pub(crate) fn by_round(&self, scenario: &str, field: &str) -> BTreeMap<u32, f64> {
        let records = self.0.iter().filter(|record| record.scenario == scenario);
        records
            .filter_map(|record| Some((record.round, record.fields[field].as_f64()?)))
            .collect()
    }
}
