//! The broker under test, which is repeatedly stopped and restarted on the same store.

mod child_process;
mod in_process;

use std::sync::Arc;

pub(crate) use child_process::ChildProcess;
pub(crate) use in_process::InProcess;

use corriere_tests::fault_proxy::BrokerAddress;

use crate::chaos::broker_stats::QueueStats;
use crate::chaos::oracle::Oracle;
use crate::chaos::plan::Transport;

/// A way to stop the broker.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Shutdown {
    Graceful,
    /// `kill -9`: all written data survives.
    Kill,
    /// A power failure: data that was not fsynced may be partly or completely lost.
    PowerCut {
        /// The random seed that decides which unsynced writes survive the power failure.
        seed: u64,
    },
}

#[derive(Debug)]
pub(crate) enum Deployment {
    ChildProcess(Box<ChildProcess>),
    InProcess(Box<InProcess>),
}

impl Deployment {
    /// Returns the transports that clients can use.
    pub(crate) fn transports(&self) -> &'static [Transport] {
        match self {
            Self::ChildProcess(_) => &[Transport::Tcp],
            Self::InProcess(_) => &[Transport::Vm, Transport::Tcp],
        }
    }

    /// Returns the ways in which this deployment's broker can be shut down. `seed` is the random
    /// seed for a simulated power cut.
    pub(crate) fn shutdowns(&self, seed: u64) -> Vec<Shutdown> {
        match self {
            Self::ChildProcess(_) => vec![Shutdown::Graceful, Shutdown::Kill],
            Self::InProcess(_) => vec![
                Shutdown::Graceful,
                Shutdown::Kill,
                Shutdown::PowerCut { seed },
            ],
        }
    }

    pub(crate) fn vm_url(&self) -> String {
        format!("vm://{}", in_process::NAME)
    }

    pub(crate) fn address(&self) -> BrokerAddress {
        match self {
            Self::ChildProcess(process) => process.address.clone(),
            Self::InProcess(embedded) => embedded.address.clone(),
        }
    }

    /// Returns the broker's current statistics.
    pub(crate) async fn stats(&self) -> Vec<QueueStats> {
        match self {
            Self::ChildProcess(process) => process.stats().await,
            Self::InProcess(embedded) => embedded.stats().await,
        }
    }

    /// Restarts the broker. `shutdown` determines how the running instance is stopped.
    pub(crate) async fn restart(&self, shutdown: Shutdown, oracle: &Arc<Oracle>) {
        match self {
            Self::ChildProcess(process) => process.restart(shutdown, oracle).await,
            Self::InProcess(embedded) => embedded.restart(shutdown, oracle).await,
        }
    }

    /// Checks that the broker's counters account for every message since the last restart.
    pub(crate) async fn check_conserved(&self, oracle: &Oracle) {
        check_conserved(&self.stats().await, oracle);
    }
}

fn check_conserved(stats: &[QueueStats], oracle: &Oracle) {
    for item in stats.iter().filter(|item| !item.is_conserved) {
        oracle.violation(format!(
            "statistics of {} are not conserved in generation {:?}: {}",
            item.name,
            oracle.generation(),
            item.counts
        ));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unbalanced_message_counters_are_reported_as_a_violation() {
        let oracle = Oracle::new(Vec::new(), 0);
        let stats = |is_conserved| QueueStats {
            name: "orders".to_owned(),
            pending: 0,
            is_conserved,
            counts: "one enqueued".to_owned(),
        };
        check_conserved(&[stats(true)], &oracle);
        assert!(oracle.check().is_empty());
        check_conserved(&[stats(false)], &oracle);
        let violations = oracle.check();
        assert_eq!(
            violations,
            ["statistics of orders are not conserved in generation Some(1): one enqueued"]
        );
    }
}
