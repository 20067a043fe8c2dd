//! The raw results of a run, stored as one JSON object per line.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::Write;
use std::path::Path;

use anyhow::{Context, Result};
use serde::{Deserialize, Serialize};
use serde_json::Value;

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Record {
    /// The workload's command-line arguments, which identify the scenario.
    pub(crate) scenario: String,
    /// The number of the round, starting at 1.
    pub(crate) run: u32,
    /// A description of the processor and the disk. A resumed run can mix machines.
    pub(crate) machine: String,
    #[serde(flatten)]
    pub(crate) fields: Value,
}

#[derive(Debug, Default)]
pub(crate) struct Results(pub(crate) Vec<Record>);

impl Results {
    pub(crate) fn load(path: &Path) -> Result<Self> {
        let text = fs::read_to_string(path).with_context(|| format!("cannot read {}", path.display()))?;
        Ok(Self(text.lines().map(serde_json::from_str).collect::<Result<_, _>>()?))
    }

    /// Adds `record` to the in-memory results and appends it to the results file at `path`.
    pub(crate) fn append(&mut self, path: &Path, record: Record) -> Result<()> {
        writeln!(File::options().append(true).open(path)?, "{}", serde_json::to_string(&record)?)?;
        self.0.push(record);
        Ok(())
    }

    pub(crate) fn contains(&self, scenario: &str, run: u32) -> bool {
        self.0.iter().any(|record| record.scenario == scenario && record.run == run)
    }

    /// Returns the machines in the order of their first result.
    pub(crate) fn machines(&self) -> Vec<&str> {
        let mut machines = Vec::new();
        for record in &self.0 {
            if !machines.contains(&record.machine.as_str()) {
                machines.push(record.machine.as_str());
            }
        }
        machines
    }

    /// Returns the value of `field` in each round of `scenario`.
    pub(crate) fn by_round(&self, scenario: &str, field: &str) -> BTreeMap<u32, f64> {
        let records = self.0.iter().filter(|record| record.scenario == scenario);
        records.filter_map(|record| Some((record.run, record.fields[field].as_f64()?))).collect()
    }
}
