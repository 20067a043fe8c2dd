//! Benchmarks Corriere beside other brokers and frameworks. See `benches/README.md`.

mod directory;
mod disk;
mod driver;
mod measure;
mod process;

use std::path::PathBuf;

use anyhow::Result;
use clap::Parser;

use crate::measure::Workload;

/// Run the benchmark suite, or a single workload if one is given.
#[derive(Debug, Parser)]
#[command(name = "corriere-bench")]
struct Arguments {
    /// Directory for temporary files. It must be on the disk under test.
    #[arg(long, global = true, value_name = "DIR", default_value = "target/benches")]
    directory: PathBuf,
    #[command(subcommand)]
    workload: Workload,
}

fn main() -> Result<()> {
    let arguments = Arguments::parse();
    let directory = directory::create_temp(&arguments.directory)?;
    println!("{}", arguments.workload.run(directory.path())?);
    Ok(())
}
