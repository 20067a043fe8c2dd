//! A restart harness for a journal-backed broker. The harness simulates a graceful stop, a process
//! kill or a power failure, and then restarts the broker from the surviving data.

use std::ops::Deref;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;

use corriere_broker::{BrokerConfig, DestinationStats};
use corriere_broker_journal::{JournalOptions, JournalStore, OpenError};
use corriere_broker_simulation::{CrashMode, SimFileSystem};
use corriere_broker_store::fs::{Disk, FileSystem, OpenMode};
use corriere_core::{AcknowledgeMode, Clock, Destination, Message, Session, Timestamp};
use corriere_tests::random::env_u64;
use tempfile::TempDir;

pub(crate) use corriere_tests::broker_helpers::*;
pub(crate) use corriere_tests::client_helpers::*;

/// How a broker is terminated.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Shutdown {
    /// A graceful stop.
    Stop,
    /// Simulates a process crash. All written data survives, even if it was not fsynced.
    Kill,
    /// A simulated power failure. The value seeds the random choice of which unsynced writes
    /// survive.
    PowerCut(u64),
}

/// The storage, configuration and clock that outlive broker restarts.
pub(crate) struct TestEnv {
    storage: Storage,
    pub(crate) options: JournalOptions,
    pub(crate) config: BrokerConfig,
    pub(crate) clock: Clock,
}

enum Storage {
    Disk { _directory: TempDir },
    Tmpfs { _disk: TmpfsMount },
    Simulated(SimFileSystem),
}

/// A tmpfs that is unmounted on drop.
struct TmpfsMount(TempDir);

impl TmpfsMount {
    /// Mounts a tmpfs with a capacity of `bytes`.
    fn new(bytes: u64) -> Result<Self, String> {
        let directory = tempfile::tempdir().unwrap();
        let size = format!("size={bytes}");
        let mut mount = Command::new("mount");
        mount
            .args(["-t", "tmpfs", "-o", &size, "tmpfs"])
            .arg(directory.path());
        let mounted = mount.output().map_err(|error| error.to_string())?;
        if mounted.status.success() {
            return Ok(Self(directory));
        }
        Err(String::from_utf8_lossy(&mounted.stderr).trim().to_owned())
    }
}

impl Drop for TmpfsMount {
    fn drop(&mut self) {
        // Unmount lazily, because an exiting thread may still have a file open.
        let _ = Command::new("umount")
            .arg("--lazy")
            .arg(self.0.path())
            .status();
    }
}

impl TestEnv {
    /// Creates an environment on the real file system. This environment cannot simulate crashes.
    pub(crate) fn on_disk() -> Self {
        let directory = tempfile::tempdir().unwrap();
        let options = JournalOptions::new(directory.path().join("broker"));
        Self::new(
            Storage::Disk {
                _directory: directory,
            },
            options,
        )
    }

    /// Creates an environment on a tmpfs with a capacity of `bytes`. Panics if it cannot be
    /// mounted.
    pub(crate) fn on_small_disk(bytes: u64) -> Self {
        let disk = TmpfsMount::new(bytes).expect("this test needs root to mount a tmpfs");
        let options = JournalOptions::new(disk.0.path().join("broker"));
        Self::new(Storage::Tmpfs { _disk: disk }, options)
    }

    /// Creates an environment on the simulated file system, which supports crashes and fault
    /// injection.
    pub(crate) fn simulated() -> Self {
        Self::new(
            Storage::Simulated(SimFileSystem::new()),
            JournalOptions::new(PathBuf::from("/data/broker")),
        )
    }

    fn new(storage: Storage, mut options: JournalOptions) -> Self {
        options.max_file_length = 256 * 1024;
        let config = BrokerConfig {
            index_cache_size: 8,
            ..broker_config()
        };
        Self {
            storage,
            options,
            config,
            clock: Clock::manual(Timestamp(1_700_000_000_000)),
        }
    }

    pub(crate) fn files(&self) -> Arc<dyn FileSystem> {
        match &self.storage {
            Storage::Disk { .. } | Storage::Tmpfs { .. } => Arc::new(Disk),
            Storage::Simulated(files) => Arc::new(files.clone()),
        }
    }

    pub(crate) fn sim_fs(&self) -> &SimFileSystem {
        match &self.storage {
            Storage::Simulated(files) => files,
            Storage::Disk { .. } | Storage::Tmpfs { .. } => {
                panic!("this environment uses a real file system")
            }
        }
    }

    pub(crate) fn open(&self) -> Result<JournalStore, OpenError> {
        JournalStore::open(self.files(), self.options.clone())
    }

    pub(crate) fn start(&self) -> RunningBroker {
        let store = self.open().unwrap_or_else(|error| panic!("{error}"));
        self.start_on(store)
    }

    pub(crate) fn start_on(&self, store: JournalStore) -> RunningBroker {
        RunningBroker(TestBroker::crashable(
            self.config.clone(),
            Arc::new(store),
            self.clock.clone(),
        ))
    }

    pub(crate) fn shutdown(&mut self, running: RunningBroker, shutdown: Shutdown) {
        let mode = match shutdown {
            Shutdown::Stop => return running.stop(),
            Shutdown::Kill => CrashMode::Process,
            Shutdown::PowerCut(seed) => CrashMode::PowerCut { seed },
        };
        let survived = self.sim_fs().crash(mode);
        self.storage = Storage::Simulated(survived);
    }

    pub(crate) fn restart(&mut self, running: RunningBroker, shutdown: Shutdown) -> RunningBroker {
        self.shutdown(running, shutdown);
        self.start()
    }

    /// Awaits `future` while advancing the broker's clock at ten times real speed.
    pub(crate) async fn with_clock_running<F: Future>(&self, future: F) -> F::Output {
        with_clock_running(&self.clock, future).await
    }

    fn journal(&self) -> PathBuf {
        self.options.directory.join("journal")
    }

    /// Returns the paths of the journal's segments in order, excluding preallocated spare segments.
    pub(crate) fn segments(&self) -> Vec<PathBuf> {
        self.list_files(|name| name.ends_with(".journal") && !name.starts_with("spare"))
    }

    pub(crate) fn large_files(&self) -> Vec<PathBuf> {
        self.list_files(|name| name.ends_with(".large"))
    }

    fn list_files(&self, predicate: impl Fn(&str) -> bool) -> Vec<PathBuf> {
        let directory = self.journal();
        let entries = self.files().list(&directory).unwrap();
        entries
            .iter()
            .filter(|file| predicate(&file.name))
            .map(|file| directory.join(&file.name))
            .collect()
    }

    pub(crate) fn contents(&self, path: &Path) -> Vec<u8> {
        let file = self.files().open(path, OpenMode::Existing).unwrap();
        let mut bytes = vec![0; usize::try_from(file.len().unwrap()).unwrap()];
        file.read_exact_at(&mut bytes, 0).unwrap();
        bytes
    }

    /// Returns the contents of all segments and large message files.
    pub(crate) fn journal_contents(&self) -> Vec<(PathBuf, Vec<u8>)> {
        let paths = self.list_files(|name| !name.starts_with("spare"));
        paths
            .into_iter()
            .map(|path| (path.clone(), self.contents(&path)))
            .collect()
    }

    /// Searches the journal for `text` and returns the segment path and byte offset. The newest
    /// segment is searched first because recycled segments may contain stale data.
    pub(crate) fn find(&self, text: &str) -> Option<(PathBuf, u64)> {
        self.segments().into_iter().rev().find_map(|path| {
            let contents = self.contents(&path);
            let offset = contents
                .windows(text.len())
                .position(|window| window == text.as_bytes())?;
            Some((path, offset as u64))
        })
    }

    /// Corrupts the journal by flipping a bit in the first byte of the stored `text`. Returns the
    /// segment path and the offset of that byte.
    pub(crate) fn corrupt(&self, text: &str) -> (PathBuf, u64) {
        let (path, offset) = self
            .find(text)
            .unwrap_or_else(|| panic!("{text} not found in the journal"));
        let file = self.files().open(&path, OpenMode::Existing).unwrap();
        let mut byte = [0];
        file.read_exact_at(&mut byte, offset).unwrap();
        file.write_all_at(&[byte[0] ^ 0b100], offset).unwrap();
        (path, offset)
    }
}

/// A [`TestBroker`] that is started by a [`TestEnv`].
#[derive(Debug)]
pub(crate) struct RunningBroker(pub(crate) TestBroker);

impl Deref for RunningBroker {
    type Target = TestBroker;

    fn deref(&self) -> &TestBroker {
        &self.0
    }
}

impl RunningBroker {
    /// Sends one text message per number in `numbers`, with bodies such as `m1` and `m2`.
    pub(crate) async fn send(&self, to: &Destination, numbers: std::ops::RangeInclusive<usize>) {
        let session = self.session(AcknowledgeMode::Auto).await;
        for number in numbers {
            send_text(&session, to, &format!("m{number}")).await;
        }
    }

    pub(crate) fn counts(&self, destination: &Destination) -> DestinationStats {
        self.stats(destination)
    }

    /// Waits until a destination's statistics satisfy `predicate`.
    pub(crate) async fn wait_for_stats(
        &self,
        destination: &Destination,
        predicate: impl Fn(&DestinationStats) -> bool,
    ) {
        wait_for_stats(&self.broker, destination, predicate).await;
    }

    /// Receives and acknowledges all available messages.
    pub(crate) async fn drain(&self, destination: &Destination) -> Vec<DeliverySummary> {
        let session = self.session(AcknowledgeMode::Client).await;
        let consumer = session.create_consumer(destination).await.unwrap();
        let mut seen = Vec::new();
        while let Some(delivery) = or_timeout(consumer.receive_no_wait()).await.unwrap() {
            seen.push(DeliverySummary::of(&delivery));
            or_timeout(delivery.acknowledge()).await.unwrap();
        }
        or_timeout(consumer.close()).await.unwrap();
        seen
    }

    /// Asserts that the message counters of each destination balance, then stops the broker
    /// gracefully.
    pub(crate) fn stop(self) {
        assert_conserved(&self.broker);
        self.broker.stop();
    }
}

pub(crate) fn property(message: &Message, name: &str) -> Option<String> {
    message.property::<String>(name).unwrap()
}

/// Waits until the broker has recorded every delivery that the session has reported. The client
/// does not wait for that, so this function closes another session, whose response follows the
/// connection's pending records.
pub(crate) async fn sync_with_broker(session: &Session) {
    let other = or_timeout(session.connection().create_session(AcknowledgeMode::Auto))
        .await
        .unwrap();
    or_timeout(other.close()).await.unwrap();
}

/// Reads a test size from the environment variable `name`, or returns `default`.
pub(crate) fn size_from_env(name: &str, default: usize) -> usize {
    env_u64(name).map_or(default, |size| size.try_into().unwrap())
}
