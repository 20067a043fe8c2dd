//! Runs the benchmark suite repeatedly. Each repetition is called a round.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::{env, fs};

use anyhow::{Context, Result, ensure};

use crate::directory::file_system;
use crate::measure::SERVER_VARIABLE;
use crate::process::run_for_json;
use crate::report;
use crate::results::{Record, Results};
use crate::suite::{Section, Suite};

/// The environment variable that sets the duration of a measurement.
const SECONDS_VARIABLE: &str = "BENCH_SECONDS";
const BRIEF_SECONDS: &str = "1.5";
/// The time after which a measurement fails. It must suffice to build a Rust peer.
const TIME_LIMIT: &str = "15m";

#[derive(Debug, clap::Args)]
pub(crate) struct Runner {
    /// Run one round of the comparisons with other brokers, which takes about ten minutes.
    #[arg(long, conflicts_with_all = ["only", "rounds"])]
    quick: bool,
    /// Run only this section of `suite.toml`; may be repeated.
    #[arg(long, value_name = "SECTION")]
    only: Vec<String>,
    /// Measure only Corriere, for 1.5 s each, and print the tables without writing a report. This program stands
    /// in for the server, so nothing else has to be built.
    #[arg(long, conflicts_with_all = ["quick", "output", "resume"])]
    brief: bool,
    /// Run only the rows whose title contains this text; may be repeated.
    #[arg(long, value_name = "TEXT", requires = "brief")]
    matching: Vec<String>,
    /// Number of times to repeat each row.
    #[arg(long, default_value_t = 3)]
    rounds: u32,
    /// Directory for the report, its charts and the raw results.
    #[arg(long, value_name = "DIR", default_value = "target/benches")]
    output: PathBuf,
    /// Also write the comparison with the project's own targets to this Markdown file.
    #[arg(long, value_name = "FILE", conflicts_with = "brief")]
    targets: Option<PathBuf>,
    /// Resume an earlier run: reuse the results in the output directory and run only the missing
    /// measurements.
    #[arg(long)]
    resume: bool,
}

impl Runner {
    pub(crate) fn run(self, directory: &Path) -> Result<()> {
        let sections = self.sections()?;
        let output = if self.brief { directory } else { &self.output };
        let path = output.join(report::ASSETS).join("results.jsonl");
        if !self.resume {
            fs::create_dir_all(output.join(report::ASSETS))?;
            fs::write(&path, "")?;
        }
        let (mut results, mut failures) = (Results::load(&path)?, 0);
        let machine = self.describe_machine(directory)?;
        for run in 1..=if self.quick { 1 } else { self.rounds } {
            for scenario in sections.iter().flat_map(|section| section.commands_in_round(run)) {
                if results.contains(&scenario, run) {
                    continue;
                }
                eprint!("round {run}: {scenario}: ");
                match run_for_json(&mut self.command(&scenario, directory)?) {
                    Ok(fields) => {
                        eprintln!("{fields}");
                        results.append(&path, Record { scenario, run, machine: machine.clone(), fields })?;
                    }
                    Err(error) => {
                        eprintln!("{error:#}");
                        failures += 1;
                    }
                }
            }
        }
        print!("{}", report::write(output, &sections, &results)?);
        let targets = report::targets(&sections, &results)?;
        print!("\n{targets}");
        if let Some(path) = &self.targets {
            fs::write(path, targets)?;
        }
        ensure!(failures == 0, "{failures} measurements failed; use --resume to repeat them");
        Ok(())
    }

    /// Describes the processor, and the disk by its file system and the measured time of an fsync.
    fn describe_machine(&self, directory: &Path) -> Result<String> {
        let cores = std::thread::available_parallelism()?;
        let info = fs::read_to_string("/proc/cpuinfo").unwrap_or_default();
        let model = info.lines().find_map(|line| Some(line.strip_prefix("model name")?.split_once(": ")?.1));
        let model = model.unwrap_or(env::consts::ARCH);
        let file_system = file_system(directory).unwrap_or_else(|| "an unknown file system".to_owned());
        let fsync = run_for_json(&mut self.command("fsync", directory)?)?;
        let micros = fsync["p50_us"].as_f64().context("the fsync workload reported no latency")?;
        Ok(format!(
            "{cores} cores ({model}), and a disk with {file_system} whose median fsync takes {micros:.0} µs"
        ))
    }

    fn sections(&self) -> Result<Vec<Section>> {
        let mut sections = Suite::load()?.sections;
        let names: Vec<_> = sections.iter().map(|section| section.name.clone()).collect();
        for name in &self.only {
            ensure!(names.contains(name), "unknown section `{name}`: expected one of {}", names.join(", "));
        }
        sections
            .retain(|it| (it.quick || !self.quick) && (self.only.is_empty() || self.only.contains(&it.name)));
        for section in &mut sections {
            if self.brief {
                section.keep_only_corriere();
            }
            if !self.matching.is_empty() {
                section.rows.retain(|row| self.matching.iter().any(|text| row.title.contains(text)));
                section.ratios = None;
            }
        }
        sections.retain(|section| !section.commands().is_empty());
        ensure!(!sections.is_empty(), "the options select no measurement");
        Ok(sections)
    }

    fn command(&self, scenario: &str, directory: &Path) -> Result<Command> {
        let program = env::current_exe()?;
        // `timeout` also kills the brokers that the workload has started.
        let mut command = Command::new("timeout");
        command.args(["--verbose", "--signal=KILL", TIME_LIMIT]).arg(&program);
        command.args(scenario.split(' ')).arg("--directory").arg(directory);
        if self.brief {
            command.env(SECONDS_VARIABLE, env::var_os(SECONDS_VARIABLE).unwrap_or(BRIEF_SECONDS.into()));
            command.env(SERVER_VARIABLE, env::var_os(SERVER_VARIABLE).unwrap_or(program.into()));
        }
        Ok(command)
    }
}
