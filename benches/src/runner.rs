//! Measures the rows of the suite in several rounds, and writes the report.

use std::io::{BufRead, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Instant;
use std::{env, fs};

use anyhow::{Context, Result, ensure};
use serde_json::Value;

use crate::directory::file_system;
use crate::process::{run, run_for_json};
use crate::report;
use crate::results::{FSYNC_SCENARIO, Record, Results};
use crate::suite::{Row, Suite, shared_broker};

#[derive(Debug, clap::Args)]
pub(crate) struct Options {
    /// The file that lists the rows.
    #[arg(long, value_name = "FILE", default_value = "benches/suite.toml")]
    suite: PathBuf,
    /// Measure only the rows whose title or peer contains this text; may be repeated.
    #[arg(long, value_name = "TEXT")]
    only: Vec<String>,
    /// Number of times to measure each row.
    #[arg(long, default_value_t = 5)]
    rounds: u32,
    /// Directory for the report, its chart and the raw results.
    #[arg(long, value_name = "DIR", default_value = "target/benches")]
    output: PathBuf,
    /// Keep the results in the output directory, and run only the missing measurements.
    #[arg(long)]
    resume: bool,
    /// The time after which a measurement fails. The default suffices to build a Rust peer.
    #[arg(long, value_name = "SECONDS", default_value_t = 900)]
    time_limit: u32,
}

pub(crate) fn run_suite(options: &Options, directory: &Path) -> Result<()> {
    let suite = Suite::load(&options.suite)?;
    let is_selected = |row: &&Row| {
        let matches = |text: &String| row.title.contains(text) || row.peer.contains(text);
        options.only.is_empty() || options.only.iter().any(matches)
    };
    let rows: Vec<_> = suite.rows().filter(is_selected).collect();
    ensure!(
        !rows.is_empty(),
        "--only matches no row of {}",
        options.suite.display()
    );

    let mut runner = Runner::new(options, &suite, directory)?;
    runner.measure_if_missing(FSYNC_SCENARIO, 1)?;
    let mut brokers: Vec<_> = rows.iter().map(|row| row.shared_broker()).collect();
    brokers.sort_unstable();
    brokers.dedup();
    // All rounds on one shared broker end before the next one starts, so that it does not disturb
    // other rows.
    for broker in brokers {
        for round in 1..=options.rounds {
            let rows = rows.iter().filter(|row| row.shared_broker() == broker);
            for row in rows {
                let mut scenarios = Vec::from_iter(row.commands());
                // Whoever runs second meets a warm cache and a busy disk, so the sides take turns.
                if round % 2 == 0 {
                    scenarios.reverse();
                }
                for scenario in scenarios {
                    runner.measure_if_missing(scenario, round)?;
                }
            }
        }
        runner.broker = None;
    }
    print!(
        "{}",
        report::write(&options.output, &suite, &runner.results)?
    );
    ensure!(
        runner.failed.is_empty(),
        "use --resume to repeat what failed:\n{}",
        runner.failed.join("\n")
    );
    Ok(())
}

struct Runner<'a> {
    options: &'a Options,
    suite: &'a Suite,
    directory: &'a Path,
    results: Results,
    results_path: PathBuf,
    machine: String,
    commit: String,
    last_result_at: Instant,
    broker: Option<RunningBroker>,
    /// The scenarios that failed. Their remaining rounds are skipped.
    failed: Vec<&'a str>,
}

impl<'a> Runner<'a> {
    fn new(options: &'a Options, suite: &'a Suite, directory: &'a Path) -> Result<Self> {
        let assets = options.output.join(report::ASSETS);
        let results_path = assets.join("results.jsonl");
        if !options.resume {
            fs::create_dir_all(assets)?;
            fs::write(&results_path, "")?;
        }

        let (results, machine) = (Results::load(&results_path)?, describe_machine(directory)?);
        if let Some(first) = results.0.first() {
            ensure!(
                first.machine == machine,
                "cannot resume a run on another machine: {}",
                first.machine
            );
        }

        let commit = run(Command::new("git").args(["rev-parse", "--short", "HEAD"]));
        Ok(Self {
            options,
            suite,
            directory,
            results,
            results_path,
            machine,
            commit: String::from_utf8(commit.unwrap_or_else(|_| "unknown".into()))?
                .trim()
                .to_owned(),
            last_result_at: Instant::now(),
            broker: None,
            failed: Vec::new(),
        })
    }

    /// Returns an error only if the result cannot be saved.
    fn measure_if_missing(&mut self, scenario: &'a str, round: u32) -> Result<()> {
        if self.results.contains(scenario, round) || self.failed.contains(&scenario) {
            return Ok(());
        }
        eprint!("round {round}: {scenario}: ");
        let fields = match self.measure(scenario) {
            Ok(fields) => fields,
            Err(error) => {
                eprintln!("FAILED: {error:#}");
                self.failed.push(scenario);
                // The messages that it left behind would fail the next measurement.
                self.broker = None;
                return Ok(());
            }
        };
        let wall_seconds = self.last_result_at.elapsed().as_secs_f64();
        self.last_result_at = Instant::now();
        eprintln!("{fields} in {wall_seconds:.0} s");
        let (machine, commit) = (self.machine.clone(), self.commit.clone());
        let record = Record {
            scenario: scenario.to_owned(),
            round,
            machine,
            commit,
            wall_seconds,
            fields,
        };
        self.results.append(&self.results_path, record)
    }

    fn measure(&mut self, scenario: &str) -> Result<Value> {
        if let Some(name) = shared_broker(scenario)
            && self.broker.is_none()
        {
            self.broker = Some(RunningBroker::start(name, self.directory)?);
            for command in self
                .suite
                .warm_up
                .iter()
                .filter(|command| shared_broker(command) == Some(name))
            {
                self.run_workload(command)?;
            }
        }
        self.run_workload(scenario)
    }

    fn run_workload(&self, scenario: &str) -> Result<Value> {
        // `timeout` also kills the brokers that the workload has started.
        let mut command = Command::new("timeout");
        command.args([
            "--verbose",
            "--signal=KILL",
            &self.options.time_limit.to_string(),
        ]);
        command.arg(env::current_exe()?);
        for word in scenario.split(' ') {
            match &self.broker {
                Some(broker) if shared_broker(word).is_some() => command.arg(&broker.url),
                _ => command.arg(word),
            };
        }
        run_for_json(command.arg("--directory").arg(self.directory))
    }
}

/// A `serve` command, which stops on drop.
struct RunningBroker {
    process: Child,
    url: String,
}

impl RunningBroker {
    fn start(name: &str, directory: &Path) -> Result<Self> {
        let mut command = Command::new(env::current_exe()?);
        command.args(["serve", name, "--directory"]).arg(directory);
        let process = command
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()?;
        let mut broker = Self {
            process,
            url: String::new(),
        };
        let output = broker
            .process
            .stdout
            .take()
            .context("the process has no output")?;
        broker.url = BufReader::new(output)
            .lines()
            .next()
            .with_context(|| format!("cannot start {name}"))??;
        Ok(broker)
    }
}

impl Drop for RunningBroker {
    fn drop(&mut self) {
        // `wait` closes standard input first.
        _ = self.process.wait();
    }
}

fn describe_machine(directory: &Path) -> Result<String> {
    let cores = std::thread::available_parallelism()?;
    let info = fs::read_to_string("/proc/cpuinfo").unwrap_or_default();
    let model = info
        .lines()
        .find_map(|line| Some(line.strip_prefix("model name")?.split_once(": ")?.1));
    let model = model.unwrap_or(env::consts::ARCH);
    let file_system = file_system(directory).unwrap_or_else(|| "an unknown file system".to_owned());
    Ok(format!(
        "{cores} cores ({model}) and a disk with {file_system}"
    ))
}
