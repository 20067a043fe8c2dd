//! Measures how long the steps of an embedded broker hold its lock, in CPU time of the calling
//! thread. A thread that is descheduled during a step therefore does not count.

use std::cell::Cell;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use anyhow::Result;
use nix::time::{ClockId, clock_gettime};
use tracing::span::{Attributes, Id, Record};
use tracing::{Event, Metadata, Subscriber};

thread_local! {
    static STEP_START: Cell<Duration> = const { Cell::new(Duration::ZERO) };
}

/// A subscriber that receives only the spans of the broker's steps.
#[derive(Clone, Debug, Default)]
pub(super) struct StepTimer {
    longest_micros: Arc<AtomicU64>,
}

impl StepTimer {
    /// Starts timing. Fails if the process already has a subscriber.
    pub(super) fn install() -> Result<Self> {
        let timer = Self::default();
        tracing::subscriber::set_global_default(timer.clone())?;
        Ok(timer)
    }

    /// Returns the longest step since the last call, in milliseconds.
    pub(super) fn take_longest_ms(&self) -> f64 {
        self.longest_micros.swap(0, Ordering::Relaxed) as f64 / 1e3
    }
}

impl Subscriber for StepTimer {
    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        metadata.name() == "broker_step"
    }

    fn new_span(&self, _: &Attributes<'_>) -> Id {
        Id::from_u64(1)
    }

    fn record(&self, _: &Id, _: &Record<'_>) {}

    fn record_follows_from(&self, _: &Id, _: &Id) {}

    fn event(&self, _: &Event<'_>) {}

    fn enter(&self, _: &Id) {
        STEP_START.set(thread_cpu_time());
    }

    fn exit(&self, _: &Id) {
        let spent = thread_cpu_time().saturating_sub(STEP_START.get());
        self.longest_micros
            .fetch_max(spent.as_micros() as u64, Ordering::Relaxed);
    }
}

fn thread_cpu_time() -> Duration {
    clock_gettime(ClockId::CLOCK_THREAD_CPUTIME_ID)
        .expect("each thread has a CPU clock")
        .into()
}
