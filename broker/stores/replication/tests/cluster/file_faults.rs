//! Damages, truncates and rolls back the files of one member while others are down. The simulated
//! and the real clusters share these faults.
//!
//! A confirmed message must survive if a majority of the members that stored it keep their files.
//! The only messages that may be lost are therefore those of [`Testbed::send_at_risk`].

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use corriere_broker_replication::ClusterStatus;
use corriere_broker_store::fs::{FileSystem, OpenMode};

use super::history::Id;
use super::random::Random;
use super::workload::{body, wait_until};

/// The time that a damaged member gets to elect the wrong leader. Too short a time could only hide
/// a fault.
const ELECTION_TIME: Duration = Duration::from_millis(2_500);
const SUBDIRECTORIES: [&str; 4] = [
    "journal",
    "kr-store",
    "replication/log/journal",
    "replication/log/kr-store",
];
const PAGE_BYTES: u64 = 4_096;

#[derive(Clone, Copy, Debug)]
pub(crate) enum FileFault {
    /// A message is damaged while the victim is down, and it returns while another member is down.
    CorruptMessage,
    /// A message is damaged while the victim runs and another member is down.
    BitRot,
    /// Any file is overwritten, cut or deleted.
    RandomDamage,
    /// The victim's log is cut, and it meets only the member that never had the lost entries.
    TruncatedLog,
    /// The victim returns with an old copy, and meets a member that knows better.
    KnownRollback,
    /// The victim returns with an old copy, and forms a majority with a member that is just as old.
    UnnoticedRollback,
}

/// A cluster of three with its clients.
pub(crate) trait Testbed {
    fn start(&mut self, index: usize);
    fn kill(&mut self, index: usize);
    /// Starts a member again if it has stopped because of its damage, as a service manager would.
    fn restart_if_stopped(&mut self, index: usize);
    /// Returns the default if the member does not answer.
    fn status(&self, index: usize) -> ClusterStatus;
    fn directory(&self, index: usize) -> Directory;
    fn settle(&mut self);
    /// Waits until the clients have finished some more sends.
    fn serve(&mut self);
    /// Starts two members where the regular clients do not find them, sends some messages, and
    /// kills both.
    fn send_at_risk(&mut self, pair: [usize; 2]);
}

/// Injects the fault, and leaves all members running. `archived` is a message that every member
/// holds.
pub(crate) fn inject(
    bed: &mut dyn Testbed,
    fault: FileFault,
    victim: usize,
    archived: Id,
    random: &mut Random,
) {
    let other = (victim + 1 + random.below(2) as usize) % 3;
    let third = 3 - victim - other;
    match fault {
        FileFault::CorruptMessage => {
            bed.kill(victim);
            bed.kill(other);
            bed.directory(victim).corrupt_message(archived);
            bed.start(victim);
        }
        FileFault::BitRot => {
            bed.kill(other);
            wait_until("the victim notices the damage", || {
                // Compaction may have copied the message just before.
                bed.directory(victim).corrupt_message(archived);
                let status = bed.status(victim);
                status.integrity.damage.is_some() || status.members.is_empty()
            });
        }
        FileFault::RandomDamage => {
            bed.kill(victim);
            // The damage may look like an unfinished write, so both others must have the victim's
            // last entries.
            bed.serve();
            bed.kill(other);
            bed.directory(victim).damage_any_file(random);
            bed.start(victim);
        }
        FileFault::TruncatedLog => {
            bed.kill(third);
            bed.serve();
            bed.kill(victim);
            bed.kill(other);
            bed.directory(victim).truncate_log(random);
            bed.start(victim);
            bed.start(third);
            std::thread::sleep(ELECTION_TIME);
        }
        FileFault::KnownRollback => {
            bed.kill(victim);
            let copy = bed.directory(victim).copy();
            bed.start(victim);
            // The entries of the second round record that the victim has those of the first.
            for _ in 0..2 {
                bed.serve();
                bed.settle();
            }
            bed.kill(victim);
            bed.kill(other);
            bed.directory(victim).restore(&copy);
            bed.start(victim);
        }
        FileFault::UnnoticedRollback => {
            (0..3).for_each(|index| bed.kill(index));
            let copy = bed.directory(victim).copy();
            bed.send_at_risk([victim, other]);
            bed.directory(victim).restore(&copy);
            bed.start(victim);
            bed.start(third);
            bed.serve();
        }
    }

    bed.start(other);
    // On a busy machine, the victim can give up before the others have a leader.
    wait_until("the victim runs on intact files", || {
        bed.restart_if_stopped(victim);
        let status = bed.status(victim);
        status.term > 0 && status.integrity.damage.is_none()
    });
}

/// The directory of a member.
pub(crate) struct Directory {
    pub(crate) files: Arc<dyn FileSystem>,
    pub(crate) root: PathBuf,
}

impl Directory {
    /// Flips a bit in every intact copy of a message in the message journal. The member may be
    /// running.
    pub(crate) fn corrupt_message(&self, id: Id) {
        self.corrupt("journal", body(id).as_bytes());
    }

    /// Flips a bit wherever the files in a subdirectory contain `bytes`. Returns whether any do.
    pub(crate) fn corrupt(&self, directory: &str, bytes: &[u8]) -> bool {
        let mut is_found = false;
        for path in self.list(directory) {
            let Ok(file) = self.files.open(&path, OpenMode::Existing) else {
                continue;
            };
            for (offset, window) in self
                .read(&path)
                .unwrap_or_default()
                .windows(bytes.len())
                .enumerate()
            {
                if window[0] == bytes[0] && window == bytes {
                    file.write_all_at(&[bytes[0] ^ 1], offset as u64).unwrap();
                    file.sync_data().unwrap();
                    is_found = true;
                }
            }
        }
        is_found
    }

    fn damage_any_file(&self, random: &mut Random) {
        let directory = *random.pick(&SUBDIRECTORIES);
        let mut paths = self.list(directory);
        // Recovery has the hardest decisions to make in the last segment.
        let path = if random.one_in(2) {
            paths.pop().unwrap()
        } else {
            random.pick(&paths).clone()
        };
        let (mut contents, offset, kind) = (
            self.read(&path).unwrap(),
            self.used_offset(&path, random),
            random.below(4),
        );
        eprintln!(
            "damage of kind {kind} at offset {offset} of {}",
            path.display()
        );
        match kind {
            0 => contents[offset] ^= 1 << random.below(8),
            1 => contents[offset..].fill(0),
            2 => contents.truncate(offset),
            _ => return self.remove(&path),
        }
        self.write(&path, &contents);
    }

    fn truncate_log(&self, random: &mut Random) {
        let mut segments = self.list("replication/log/journal");
        segments.retain(|path| path.extension().is_some_and(|it| it == "journal"));
        let path = segments.pop().unwrap();
        let length = self.used_offset(&path, random) as u64 / PAGE_BYTES * PAGE_BYTES;
        self.write(&path, &self.read(&path).unwrap()[..length as usize]);
    }

    pub(crate) fn copy(&self) -> Vec<(PathBuf, Vec<u8>)> {
        let paths = SUBDIRECTORIES
            .iter()
            .flat_map(|directory| self.list(directory));
        paths
            .map(|path| (path.clone(), self.read(&path).unwrap()))
            .collect()
    }

    pub(crate) fn restore(&self, copy: &[(PathBuf, Vec<u8>)]) {
        for directory in SUBDIRECTORIES.map(|it| self.root.join(it)) {
            for file in self.files.list(&directory).unwrap() {
                self.remove(&directory.join(file.name));
            }
        }
        for (path, contents) in copy {
            self.write(path, contents);
        }
    }

    /// Returns the files in a subdirectory, except for the preallocated ones.
    fn list(&self, directory: &str) -> Vec<PathBuf> {
        let directory = self.root.join(directory);
        let files = self.files.list(&directory).unwrap_or_default().into_iter();
        files
            .filter(|it| it.length > 0 && !it.name.starts_with("spare-"))
            .map(|it| directory.join(it.name))
            .collect()
    }

    /// Returns an offset before the zeros at the end of a file.
    fn used_offset(&self, path: &Path, random: &mut Random) -> usize {
        let last = self
            .read(path)
            .unwrap()
            .iter()
            .rposition(|byte| *byte != 0)
            .unwrap_or(0);
        random.below(last as u64 + 1) as usize
    }

    fn read(&self, path: &Path) -> std::io::Result<Vec<u8>> {
        let file = self.files.open(path, OpenMode::ReadOnly)?;
        let mut contents = vec![0; file.len()? as usize];
        file.read_exact_at(&mut contents, 0).map(|()| contents)
    }

    fn write(&self, path: &Path, contents: &[u8]) {
        let file = self.files.open(path, OpenMode::OpenOrCreate).unwrap();
        file.set_len(contents.len() as u64).unwrap();
        file.write_all_at(contents, 0).unwrap();
        file.sync_data().unwrap();
        self.files.sync_directory(path.parent().unwrap()).unwrap();
    }

    fn remove(&self, path: &Path) {
        self.files.remove(path).unwrap();
        self.files.sync_directory(path.parent().unwrap()).unwrap();
    }
}
