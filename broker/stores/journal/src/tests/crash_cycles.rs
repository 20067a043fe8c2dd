//! Repeatedly crashes and recovers a journal, to check that stale records left in its segment files
//! are never replayed.

use corriere_broker_simulation::CrashMode;

use super::*;

/// A model of the expected journal contents. It tracks which messages were written, which were
/// fsynced and which were checkpointed.
#[derive(Default)]
struct Oracle {
    /// The ids of the checkpointed messages.
    checkpointed: Vec<u64>,
    after_checkpoint: Vec<(u64, bool)>,
    tail: Tail,
    last_id: u64,
}

impl Oracle {
    /// Randomly writes, syncs, checkpoints and recycles segments until the process crashes.
    fn run_until_crash(
        &mut self,
        journal: &mut Journal,
        rng: &mut TestRng,
    ) -> Result<(), WriteError> {
        loop {
            match rng.below(12) {
                0 => {
                    journal.writer.sync()?;
                    self.after_checkpoint
                        .drain(..)
                        .for_each(|(stored, _)| self.checkpointed.push(stored));
                    self.tail = tail_at(journal.writer.end(), self.tail.epoch);
                    for segment in journal.segments.live() {
                        if segment.end() <= self.tail.from
                            && journal.segments.recycle(segment.base, None).is_err()
                        {
                            break;
                        }
                    }
                }
                1..=4 => {
                    journal.writer.sync()?;
                    self.after_checkpoint
                        .iter_mut()
                        .for_each(|(_, confirmed)| *confirmed = true);
                }
                _ => {
                    let parts = (0..1 + rng.below(3)).map(|_| {
                        let records = 1 + if rng.below(9) == 0 { 12 } else { rng.below(3) };
                        let record = |_| {
                            self.last_id += 1;
                            self.after_checkpoint.push((self.last_id, false));
                            append(self.last_id, rng.below(900) as usize)
                        };
                        (0..records).map(record).collect::<Vec<_>>()
                    });
                    let parts = parts.collect::<Vec<_>>();
                    journal.write(&parts)?;
                }
            }
        }
    }

    /// Asserts that the recovered records are a prefix of the written records and include every
    /// fsynced record.
    fn recover(&mut self, entries: &[Entry], scanned: &ScanResult, context: &str) {
        let found = appended_ids(entries);
        let written = self
            .after_checkpoint
            .iter()
            .map(|(stored, _)| *stored)
            .collect::<Vec<_>>();
        let confirmed = self
            .after_checkpoint
            .iter()
            .filter(|(_, confirmed)| *confirmed)
            .count();
        assert!(
            written.starts_with(&found),
            "{context}: {found:?} of {written:?}"
        );
        assert!(
            found.len() >= confirmed,
            "{context}: {found:?}, but {confirmed} of {written:?} were confirmed"
        );
        self.checkpointed.extend(found);
        self.after_checkpoint.clear();
        self.tail = tail_at(scanned.end, scanned.epoch + 1);
    }
}

#[test]
fn recovery_never_replays_stale_records_after_repeated_crashes() {
    let seed: u64 = std::env::var("CORRIERE_SEED").map_or(1, |seed| seed.parse().unwrap());
    for case in 0..60 {
        let mut rng = TestRng(seed.wrapping_mul(1_000).wrapping_add(case));
        let mut oracle = Oracle::default();
        let mut files = SimFileSystem::new();
        for cycle in 0..12 {
            let context = format!("seed {seed}, case {case}, cycle {cycle}");
            let (mut journal, entries, scanned) = Journal::resume(files, 4_096, oracle.tail);
            oracle.recover(&entries, &scanned, &context);
            let operations = journal.files.operations();
            journal
                .files
                .crash_at(operations + 1 + rng.below(60), rng.below(u64::MAX));
            oracle.run_until_crash(&mut journal, &mut rng).unwrap_err();
            files = journal.files.crash(match rng.below(3) {
                0 => CrashMode::Process,
                1 => CrashMode::OnlySynced,
                _ => CrashMode::PowerCut {
                    seed: rng.below(u64::MAX),
                },
            });
        }
    }
}
