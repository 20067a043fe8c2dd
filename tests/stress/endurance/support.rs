//! Helpers for running seeded random test cases, cancelling futures at random and starting brokers.

use std::future::{Future, poll_fn};
use std::pin::pin;
use std::sync::Arc;
use std::task::Poll;
use std::time::{Duration, Instant};

use corriere_broker::{Broker, BrokerConfig};
use corriere_broker_store::MemoryStore;
use corriere_core::{Clock, Connection};

pub(crate) use corriere_tests::broker_helpers::*;
pub(crate) use corriere_tests::client_helpers::or_timeout;
pub(crate) use corriere_tests::random::{Random, env_u64};

/// The result of a future that may have been cancelled.
#[derive(Debug)]
pub(crate) enum Polled<T> {
    Done(T),
    /// The future started running and was then dropped at an await point.
    Dropped,
    /// The future was dropped before it was first polled.
    NotStarted,
}

impl<T> Polled<T> {
    /// Returns whether the future was polled at least once. This matters for an `acknowledge`
    /// future, which takes effect on its first poll even if it is then dropped.
    pub(crate) fn was_polled(&self) -> bool {
        !matches!(self, Self::NotStarted)
    }
}

/// Cancels `future` with a probability of 50% by dropping it after at most three polls. Otherwise,
/// runs it to completion.
pub(crate) async fn maybe_cancel<F: Future>(random: &mut Random, future: F) -> Polled<F::Output> {
    let mut polls = match random.below(8) {
        0 => return Polled::NotStarted,
        polls @ 1..=3 => polls,
        _ => return Polled::Done(future.await),
    };
    let mut future = pin!(future);
    poll_fn(|cx| {
        if let Poll::Ready(output) = future.as_mut().poll(cx) {
            return Poll::Ready(Polled::Done(output));
        }
        polls -= 1;
        if polls == 0 {
            Poll::Ready(Polled::Dropped)
        } else {
            Poll::Pending
        }
    })
    .await
}

/// Runs `case` with up to `cases` consecutive seeds, alternating between single- and multi-threaded
/// runtimes. Starts no new case after `time_limit`.
pub(crate) fn for_seeds<F: Future<Output = ()>>(
    cases: u64,
    time_limit: Duration,
    case: impl Fn(u64) -> F,
) {
    let requested_cases = env_u64("CORRIERE_CASES");
    let first = env_u64("CORRIERE_SEED").unwrap_or(1);
    let start = Instant::now();
    for index in 0..requested_cases.unwrap_or(cases) {
        if index > 0 && requested_cases.is_none() && start.elapsed() > time_limit {
            break;
        }
        let seed = first.wrapping_add(index);
        // Shown when the case fails.
        println!("to run this case again: CORRIERE_SEED={seed} CORRIERE_CASES=1");
        let runtime = if seed % 2 == 0 {
            tokio::runtime::Builder::new_current_thread()
                .enable_time()
                .build()
                .unwrap()
        } else {
            tokio::runtime::Builder::new_multi_thread()
                .worker_threads(2)
                .enable_time()
                .build()
                .unwrap()
        };
        runtime.block_on(or_timeout(case(seed)));
    }
}

/// Starts a broker with unlimited, immediate redelivery.
pub(crate) fn broker(memory_limit: u64) -> Broker {
    let mut config = BrokerConfig {
        memory_limit,
        ..broker_config()
    };
    config.redelivery.maximum_redeliveries = None;
    start_unique_broker(config, Arc::new(MemoryStore), Clock::system())
}

/// Opens and starts a connection.
pub(crate) async fn connect(broker: &Broker) -> Connection {
    vm_connection(broker, "").await
}
