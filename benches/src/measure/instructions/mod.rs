//! Counts the instructions and the allocations per message of each layer, with callgrind.
//!
//! The `load` workload runs twice, with different numbers of messages. Startup and shutdown cancel
//! out in the difference.

mod profile;

use std::path::{Path, PathBuf};
use std::process::Command;
use std::{env, fs};

use anyhow::{Context, Result};
use clap::ValueEnum;
use serde_json::{Value, json};

use super::programs::{free_address, launch};
use crate::process::run;
use profile::{Cost, JSON, Profile, VERIFICATION};

const SHORT_RUN_MESSAGES: u32 = 4_000;
const LONG_RUN_MESSAGES: u32 = 24_000;
/// The limit on messages in flight. It is so low that the buffers reach their full size in the
/// short run too.
const WINDOW_MESSAGES: u32 = 1_000;
/// How many of a function's callers are searched for its layer.
const CALLERS: u32 = 8;

#[derive(Clone, Copy, Debug, ValueEnum)]
pub(crate) enum Scenario {
    /// An order as JSON through an embedded broker.
    Embedded,
    /// 1 KiB of text through a broker in another process.
    Tcp,
}

#[derive(Debug, clap::Args)]
pub(crate) struct Options {
    #[arg(default_values = ["embedded", "tcp"])]
    scenarios: Vec<Scenario>,
    /// Keep the profiles in this directory, for `callgrind_annotate`.
    #[arg(long, value_name = "DIR")]
    profiles: Option<PathBuf>,
}

/// Prints a table for each process to standard error, and returns the totals.
pub(super) fn measure(options: &Options, directory: &Path) -> Result<Value> {
    let callgrind = Callgrind::new(directory, options.profiles.as_deref().unwrap_or(directory))?;
    let mut result = json!({});
    for scenario in &options.scenarios {
        for messages in [SHORT_RUN_MESSAGES, LONG_RUN_MESSAGES] {
            callgrind.record(*scenario, messages)?;
        }
        match scenario {
            Scenario::Embedded => {
                let mut layers = callgrind.per_message("embedded")?;
                print_table("Embedded, JSON", &layers);
                result["embedded"] = total(&layers).instructions.round().into();
                layers.remove(JSON);
                layers.remove(VERIFICATION);
                print_row("without JSON and verification", total(&layers));
                result["embedded_without_json"] = total(&layers).instructions.round().into();
            }
            Scenario::Tcp => {
                let (client, server) = (
                    callgrind.per_message("client")?,
                    callgrind.per_message("server")?,
                );
                print_table("TCP, client", &client);
                print_table("TCP, server", &server);
                result["tcp"] = (total(&client).instructions + total(&server).instructions)
                    .round()
                    .into();
            }
        }
    }
    Ok(result)
}

/// Runs this program under callgrind. A profile is named after its process and the length of the
/// run.
struct Callgrind<'a> {
    directory: &'a Path,
    profiles: &'a Path,
    slow_clock: PathBuf,
}

impl<'a> Callgrind<'a> {
    fn new(directory: &'a Path, profiles: &'a Path) -> Result<Self> {
        fs::create_dir_all(profiles)
            .with_context(|| format!("cannot create {}", profiles.display()))?;
        let (source, slow_clock) = (
            directory.join("slow_clock.c"),
            directory.join("slow_clock.so"),
        );
        fs::write(&source, include_str!("slow_clock.c"))?;
        run(Command::new("cc")
            .args(["-std=gnu23", "-O2", "-shared", "-fPIC", "-o"])
            .arg(&slow_clock)
            .arg(source))?;
        Ok(Self {
            directory,
            profiles,
            slow_clock,
        })
    }

    fn record(&self, scenario: Scenario, messages: u32) -> Result<()> {
        match scenario {
            Scenario::Embedded => self.load("embedded", messages, "--json"),
            Scenario::Tcp => {
                // The stand-in uses the system allocator, whose calls the profile counts.
                let (address, data) = (free_address()?, tempfile::tempdir_in(self.directory)?);
                let mut command = self.command("server", messages)?;
                command.args([
                    "broker",
                    &format!("--listen=tcp://{address}"),
                    "--admin=127.0.0.1:0",
                ]);
                let (server, _) = launch(command.arg("--data").arg(data.path()), address)?;
                self.load("client", messages, &format!("--url=tcp://{address}"))?;
                server.terminate()
            }
        }
    }

    fn load(&self, process: &str, messages: u32, option: &str) -> Result<()> {
        run(self
            .command(process, messages)?
            .args(["load", option, "--warm-up=0"])
            .arg(format!("--messages={messages}"))
            .arg(format!("--window={WINDOW_MESSAGES}"))
            .arg("--directory")
            .arg(self.directory))?;
        Ok(())
    }

    fn command(&self, process: &str, messages: u32) -> Result<Command> {
        let mut command = Command::new("valgrind");
        command
            .args([
                "--quiet",
                "--tool=callgrind",
                "--fair-sched=yes",
                "--compress-pos=no",
            ])
            .arg(format!("--separate-callers={CALLERS}"))
            .arg(format!(
                "--callgrind-out-file={}",
                self.path(process, messages).display()
            ))
            .arg(env::current_exe()?)
            .env("LD_PRELOAD", &self.slow_clock)
            // With one thread, the order of the tasks does not depend on the kernel or on the
            // number of cores.
            .env("TOKIO_WORKER_THREADS", "1");
        Ok(command)
    }

    fn path(&self, process: &str, messages: u32) -> PathBuf {
        self.profiles
            .join(format!("callgrind.out.{process}-{messages}"))
    }

    fn read(&self, process: &str, messages: u32) -> Result<Profile> {
        let path = self.path(process, messages);
        let error = || format!("cannot read {}", path.display());
        profile::parse(&fs::read_to_string(&path).with_context(error)?).with_context(error)
    }

    fn per_message(&self, process: &str) -> Result<Profile> {
        let short = self.read(process, SHORT_RUN_MESSAGES)?;
        let mut layers = self.read(process, LONG_RUN_MESSAGES)?;
        let messages = f64::from(LONG_RUN_MESSAGES - SHORT_RUN_MESSAGES);
        for (layer, cost) in &mut layers {
            let base = short.get(layer).copied().unwrap_or_default();
            cost.instructions = (cost.instructions - base.instructions) / messages;
            cost.allocations = (cost.allocations - base.allocations) / messages;
        }
        Ok(layers)
    }
}

fn total(layers: &Profile) -> Cost {
    Cost {
        instructions: layers.values().map(|cost| cost.instructions).sum(),
        allocations: layers.values().map(|cost| cost.allocations).sum(),
    }
}

fn print_table(title: &str, layers: &Profile) {
    eprintln!("\n{title:<32} {:>12} {:>12}", "instructions", "allocations");
    // Some layers take part only in startup.
    let mut rows: Vec<_> = layers
        .iter()
        .filter(|(_, cost)| cost.instructions >= 1.0)
        .collect();
    rows.sort_by(|(_, left), (_, right)| right.instructions.total_cmp(&left.instructions));
    for (layer, cost) in rows {
        print_row(layer, *cost);
    }
    print_row("total", total(layers));
}

fn print_row(name: &str, cost: Cost) {
    eprintln!(
        "  {name:<30} {:>12.0} {:>12.1}",
        cost.instructions,
        cost.allocations.max(0.0)
    );
}
