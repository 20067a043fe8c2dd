//! Benchmarks the broker, compares the results with ActiveMQ and with raw disk performance, and prints a
//! Markdown table.

mod arguments;
mod benchmarks;
mod directory;
mod disk;
mod error;
mod measure;
mod rounds;
mod statistics;
mod subjects;
mod table;

use std::fs::{File, OpenOptions};
use std::process::ExitCode;

use clap::Parser;

use crate::arguments::{Arguments, Task};
use crate::benchmarks::{BENCHMARKS, WIRE_BENCHMARKS};
use crate::error::BenchError;
use crate::rounds::Outcome;
use crate::subjects::Context;

/// Uses mimalloc because messages are allocated on one thread and freed on another, a pattern that is slower
/// with glibc's allocator.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> ExitCode {
    let arguments = Arguments::parse();
    let done = match &arguments.task {
        Some(Task::Measure(args)) => measure::run(args),
        None => run_benchmarks(&arguments),
    };
    match done {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("corriere-bench: {error}");
            ExitCode::FAILURE
        }
    }
}

fn run_benchmarks(arguments: &Arguments) -> Result<(), BenchError> {
    let benchmarks: Vec<_> = match arguments.only.as_slice() {
        [] if arguments.wire => WIRE_BENCHMARKS.iter().collect(),
        [] => BENCHMARKS.iter().collect(),
        only => BENCHMARKS
            .iter()
            .chain(WIRE_BENCHMARKS)
            .filter(|benchmark| only.iter().any(|name| name == benchmark.name))
            .collect(),
    };
    let context = Context::new(arguments)?;
    let mut json = arguments.json.as_deref().map(open).transpose()?;
    let mut outcomes: Vec<Outcome> = Vec::new();
    for benchmark in benchmarks {
        eprintln!("{}: {}", benchmark.name, benchmark.description);
        outcomes.push(rounds::run(benchmark, &context, arguments.rounds, json.as_mut())?);
    }
    print!("{}", table::render(&outcomes));
    Ok(())
}

fn open(path: &std::path::Path) -> Result<File, BenchError> {
    OpenOptions::new().create(true).append(true).open(path).map_err(|source| BenchError::file(path, source))
}
