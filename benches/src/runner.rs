//! Runs the benchmark suite repeatedly. Each repetition is called a round.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Result, ensure};

use crate::process::run_for_json;
use crate::report;
use crate::results::{Record, Results};
use crate::suite::Suite;

#[derive(Debug, clap::Args)]
pub(crate) struct Runner {
    /// Run one round of the comparisons with other brokers, which takes about five minutes.
    #[arg(long, conflicts_with_all = ["only", "rounds"])]
    quick: bool,
    /// Run only this section of `suite.toml`; may be repeated.
    #[arg(long, value_name = "SECTION")]
    only: Vec<String>,
    /// Number of times to repeat each measurement.
    #[arg(long, default_value_t = 3)]
    rounds: u32,
    /// Directory for the report, its charts and the raw results.
    #[arg(long, value_name = "DIR", default_value = "target/benches")]
    output: PathBuf,
    /// Resume an earlier run: reuse the results in the output directory and run only the missing
    /// measurements.
    #[arg(long)]
    resume: bool,
}

impl Runner {
    pub(crate) fn run(self, directory: &Path) -> Result<()> {
        let mut sections = Suite::load()?.sections;
        let names: Vec<_> = sections.iter().map(|section| section.name.clone()).collect();
        for name in &self.only {
            ensure!(names.contains(name), "unknown section `{name}`: expected one of {}", names.join(", "));
        }
        sections
            .retain(|it| (it.quick || !self.quick) && (self.only.is_empty() || self.only.contains(&it.name)));

        let path = self.output.join(report::ASSETS).join("results.jsonl");
        if !self.resume {
            fs::create_dir_all(self.output.join(report::ASSETS))?;
            fs::write(&path, "")?;
        }
        let (mut results, mut failures) = (Results::load(&path)?, 0);
        for run in 1..=if self.quick { 1 } else { self.rounds } {
            for scenario in sections.iter().flat_map(crate::suite::Section::commands) {
                if results.contains(&scenario, run) {
                    continue;
                }
                eprint!("round {run}: {scenario}: ");
                let mut command = Command::new(std::env::current_exe()?);
                match run_for_json(command.args(scenario.split(' ')).arg("--directory").arg(directory)) {
                    Ok(fields) => {
                        eprintln!("{fields}");
                        results.append(&path, Record { scenario, run, fields })?;
                    }
                    Err(error) => {
                        eprintln!("{error:#}");
                        failures += 1;
                    }
                }
            }
        }
        print!("{}", report::write(&self.output, &sections, &results)?);
        ensure!(failures == 0, "{failures} measurements failed; use --resume to repeat them");
        Ok(())
    }
}
