//! Measures how the cost of each client and admin operation grows with the backlog and with the
//! number of destinations.
//!
//! The cost is the CPU time of the whole process, which contains the client, the broker and its
//! store. Unlike the elapsed time, it depends little on the disk and on other load on the machine.

mod fixture;
mod operations;

use std::path::Path;
use std::time::Duration;

use anyhow::Result;
use nix::sys::resource::{UsageWho, getrusage};
use nix::sys::time::TimeValLike;
use serde_json::{Value, json};

/// The state of the broker in one measurement.
#[derive(Clone, Copy, Debug)]
struct Size {
    /// The number of messages that wait in the queue under test.
    messages: u32,
    /// The number of other queues.
    destinations: u32,
    /// The number of messages that a wildcard consumer receives from the other queues.
    wildcard_messages: u32,
}

/// The CPU times of the operations, in the order in which the operations were first measured.
#[derive(Debug, Default)]
struct Costs(Vec<(&'static str, Vec<Duration>)>);

impl Costs {
    /// Runs `operation` and records its CPU time.
    async fn measure<T, E>(
        &mut self,
        name: &'static str,
        operation: impl Future<Output = Result<T, E>>,
    ) -> Result<T>
    where
        anyhow::Error: From<E>,
    {
        let start = cpu_time()?;
        let result = operation
            .await
            .map_err(|error| anyhow::Error::from(error).context(name))?;
        self.record(name, cpu_time()?.saturating_sub(start));
        Ok(result)
    }

    fn record(&mut self, name: &'static str, cost: Duration) {
        match self.0.iter_mut().find(|(known, _)| *known == name) {
            Some((_, samples)) => samples.push(cost),
            None => self.0.push((name, vec![cost])),
        }
    }

    /// Returns each operation's median in microseconds. The median omits background work, such as
    /// checkpoints.
    fn medians(self) -> Vec<(&'static str, f64)> {
        let median = |(name, mut samples): (_, Vec<Duration>)| {
            samples.sort_unstable();
            (name, samples[samples.len() / 2].as_secs_f64() * 1e6)
        };
        self.0.into_iter().map(median).collect()
    }
}

fn cpu_time() -> Result<Duration> {
    let usage = getrusage(UsageWho::RUSAGE_SELF)?;
    Ok(Duration::from_micros(
        (usage.user_time() + usage.system_time())
            .num_microseconds()
            .unsigned_abs(),
    ))
}

/// Measures every operation on a small broker, with a long backlog, and with many destinations.
/// Returns one row for each operation, with its cost on the small broker and the ratios of the
/// other two costs to that cost.
pub(super) async fn measure(directory: &Path, is_small: bool) -> Result<Value> {
    let (messages, destinations) = if is_small {
        (20_000, 1_000)
    } else {
        (1_000_000, 10_000)
    };
    let small = Size {
        messages: 1_000,
        destinations: 10,
        wildcard_messages: 2 * destinations,
    };
    let mut results = Vec::new();
    for size in [
        small,
        Size { messages, ..small },
        Size {
            destinations,
            ..small
        },
    ] {
        let (directory, mut costs) = (tempfile::tempdir_in(directory)?, Costs::default());
        operations::measure_all(&mut costs, directory.path(), size).await?;
        results.push(costs.medians());
    }

    eprintln!(
        "\n{:<52} {:>10} {:>10} {:>12}",
        "operation", "CPU, µs", "backlog", "destinations"
    );
    let mut rows = Vec::new();
    for (index, (name, cost)) in results[0].iter().enumerate() {
        let [backlog, destinations] = [1, 2].map(|size| results[size][index].1 / cost.max(1.0));
        eprintln!("{name:<52} {cost:>10.0} {backlog:>9.1}× {destinations:>11.1}×");
        rows.push(
            json!({ "operation": name, "cpu_us": cost, "backlog": backlog, "destinations": destinations }),
        );
    }
    Ok(json!({ "ratios": rows }))
}
