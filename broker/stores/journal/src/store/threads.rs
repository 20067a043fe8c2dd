//! The journal's background threads. They only call methods of `Core`, so tests can run the same
//! logic deterministically by calling those methods directly.

use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::thread::{self, JoinHandle};
use std::time::Duration;

use parking_lot::Mutex;

use super::Core;
use crate::housekeeper::RETRY_INTERVAL;
use crate::maintenance::PendingWrite;
use crate::segments::Segments;
use crate::write::queue::{ShutdownMode, WriteGroup, WriterTask};

/// Pause after each compaction write. Limits compaction to 25 MiB/s.
const COMPACTION_PAUSE: Duration = Duration::from_millis(10);
/// Maximum number of `COMPACTION_PAUSE` intervals that compaction waits for its write to complete.
/// The wait is bounded because the write may be blocked until the next checkpoint.
const MAX_COMPACTION_PAUSES: usize = 100;
/// How long the write load must stay low before surplus preallocated segments are deleted.
const MIN_IDLE_PERIOD: Duration = Duration::from_secs(5);

#[derive(Debug)]
pub(super) struct Threads {
    writer: Handle,
    acks: Handle,
    indexer: Handle,
    housekeeper: Handle,
    scrubber: Handle,
}

#[derive(Debug)]
struct Handle(Mutex<Option<JoinHandle<()>>>);

impl Threads {
    pub(super) fn start(core: &Arc<Core>) -> io::Result<Self> {
        let started = Self::spawn(core);
        if started.is_err() {
            // Stop the threads that did start.
            core.write_queue.shut_down(ShutdownMode::Crash);
            core.shared_index.stop();
            core.housekeeper.stop();
        }
        started
    }

    fn spawn(core: &Arc<Core>) -> io::Result<Self> {
        let is_restart = !core.segments.live().is_empty();
        Ok(Self {
            writer: Handle::spawn("journal", core, run_writer)?,
            acks: Handle::spawn("journal-acks", core, |core| {
                while core.write_queue.wait_for_acks() {
                    core.write_acks(true);
                }
            })?,
            indexer: Handle::spawn("journal-index", core, |core| {
                core.shared_index.run(|| core.maintenance.page_out());
            })?,
            housekeeper: Handle::spawn("journal-keep", core, move |core| {
                if is_restart {
                    // The reserves for acknowledgements and checkpoints get the free space first.
                    core.housekeep();
                    core.detect_full_disk();
                }
                run_housekeeper(core);
            })?,
            scrubber: Handle::spawn("journal-scrub", core, |core| {
                core.scrubber.run(&core.checkpointer, &core.status);
            })?,
        })
    }

    /// Stops and joins all threads. The write queue must already be shut down.
    pub(super) fn shut_down(&self, core: &Core) {
        core.scrubber.stop();
        self.writer.join();
        self.acks.join();
        core.shared_index.stop();
        self.indexer.join();
        core.housekeeper.stop();
        self.housekeeper.join();
        self.scrubber.join();
    }
}

impl Handle {
    fn spawn(
        name: &str,
        core: &Arc<Core>,
        work: impl FnOnce(&Core) + Send + 'static,
    ) -> io::Result<Self> {
        let core = Arc::clone(core);
        let spawned = thread::Builder::new()
            .name(name.to_owned())
            .spawn(move || core.fail_on_panic(work))?;
        Ok(Self(Mutex::new(Some(spawned))))
    }

    fn join(&self) {
        let Some(handle) = self.0.lock().take() else {
            return;
        };
        // A callback may drop the store on one of these threads, which cannot join itself.
        if handle.thread().id() != thread::current().id() {
            // A panic has already been reported by the panic hook.
            drop(handle.join());
        }
    }
}

fn run_writer(core: &Core) {
    let mut group = WriteGroup::default();
    loop {
        match core.write_queue.next() {
            WriterTask::WriteAcks => core.write_acks(false),
            WriterTask::Write { acks_first } => {
                if acks_first {
                    core.write_acks(false);
                }
                group = core.write_queue.take(group);
                core.commit_group(&mut group, true);
            }
            // A failure is recorded in the status and reported by the next batch.
            WriterTask::Sync => _ = core.write_queue.while_syncing(|| core.sync_all()),
            WriterTask::DrainAndExit => return core.drain(),
            WriterTask::Exit => return,
        }
    }
}

fn run_housekeeper(core: &Core) {
    let checkpoint = || {
        let result = core.checkpoint();
        if let Err(error) = &result {
            if !core.status.has_failed() {
                tracing::warn!(%error, "checkpoint failed; retrying");
            }
            core.housekeeper.pause(RETRY_INTERVAL);
        }
        core.write_queue.retry();
        result.is_ok()
    };
    let pace = |write: &PendingWrite| {
        core.housekeep();
        core.maintenance.page_out();
        let mut pauses =
            (0..MAX_COMPACTION_PAUSES).take_while(|_| core.housekeeper.pause(COMPACTION_PAUSE));
        pauses.find_map(|_| write.try_recv().ok()) == Some(Ok(()))
    };
    let clean_up = || {
        core.maintenance.page_out();
        while checkpoint() && core.compact(pace) {}
        let idle_period = core
            .options
            .cleanup_interval
            .saturating_mul(2)
            .max(MIN_IDLE_PERIOD);
        if core.status.full().is_none()
            && !core.status.has_failed()
            && core.housekeeper.is_idle(idle_period)
        {
            core.housekeeper
                .is_write_heavy
                .store(false, Ordering::Relaxed);
            while let Ok(true) = core.segments.delete_spare(Segments::RESERVED_SPARES + 1) {}
        }
    };
    let housekeep = || {
        if core.should_checkpoint_early() {
            clean_up();
        }
        core.housekeep();
    };

    // Users who have filled their share of the reserve write nothing that would request a
    // checkpoint.
    let interval = || {
        if core.reports_reserve.load(Ordering::Acquire) && core.segments.reserve_in_use().is_some()
        {
            core.options.cleanup_interval.min(RETRY_INTERVAL)
        } else {
            core.options.cleanup_interval
        }
    };
    core.housekeeper
        .run(&core.status, interval, housekeep, clean_up);
}
