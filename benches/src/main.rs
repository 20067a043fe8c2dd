//! Benchmarks Corriere against other brokers and frameworks. See `benches/README.md`.

#[expect(
    dead_code,
    unreachable_pub,
    reason = "the tests use the rest of this fixture"
)]
#[path = "../../tests/src/databases.rs"]
mod databases;
mod directory;
mod disk;
mod driver;
mod measure;
mod process;
mod report;
mod results;
mod runner;
mod stand_in;
mod suite;

use std::path::PathBuf;

use anyhow::Result;
use clap::{Parser, Subcommand};

use crate::measure::{SharedBroker, Workload};
use crate::stand_in::StandIn;

/// Run the benchmark suite, or a single workload if one is given.
#[derive(Debug, Parser)]
#[command(name = "corriere-bench", args_conflicts_with_subcommands = true)]
struct Arguments {
    /// Directory for temporary files. It must be on the disk under test.
    #[arg(
        long,
        global = true,
        value_name = "DIR",
        default_value = "target/benches"
    )]
    directory: PathBuf,
    #[command(subcommand)]
    command: Option<Command>,
    #[command(flatten)]
    runner: runner::Options,
}

#[derive(Debug, Subcommand)]
enum Command {
    #[command(flatten)]
    Workload(Box<Workload>),
    /// Start a broker for the option `--url` of the workloads, print its URL, and stop when
    /// standard input closes.
    Serve { broker: SharedBroker },
    /// Run a broker in place of `corriere broker`.
    #[command(hide = true)]
    Broker(StandIn),
}

fn main() -> Result<()> {
    let arguments = Arguments::parse();
    let directory = || directory::create_temp(&arguments.directory);
    match arguments.command {
        None => runner::run_suite(&arguments.runner, directory()?.path()),
        Some(Command::Workload(workload)) => {
            println!("{}", workload.run(directory()?.path())?);
            Ok(())
        }
        Some(Command::Serve { broker }) => broker.serve(directory()?.path()),
        Some(Command::Broker(broker)) => broker.run(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::suite::{Row, Suite};

    #[test]
    fn every_command_in_the_suite_has_valid_arguments() {
        let suite = Suite::load("suite.toml".as_ref()).unwrap();
        for command in suite
            .rows()
            .flat_map(Row::commands)
            .chain(suite.warm_up.iter().map(String::as_str))
        {
            let parsed = Arguments::try_parse_from(["bench"].into_iter().chain(command.split(' ')));
            assert!(
                parsed.is_ok_and(|arguments| arguments.command.is_some()),
                "{command}"
            );
        }
    }
}
