//! Reads what is left of a damaged checkpoint, for a repair.

use std::collections::{BTreeMap, HashSet};
use std::io;
use std::ops::RangeInclusive;

use corriere_broker_store::StoredId;
use corriere_broker_store::fs::DataFile;

use super::extent::PAGE_BYTES;
use super::raw::{RawFile, Row};
use super::rows::{Table, stored_checksum};
use super::{CheckpointPosition, tables, values};
use crate::index::Snapshot;

/// The readable part of a checkpoint. The default is that of a missing one.
#[derive(Debug, Default)]
pub(crate) struct Remains {
    pub(crate) snapshot: Snapshot,
    /// `None` if the position is lost. The snapshot then has no messages, and the whole journal
    /// must be replayed.
    pub(crate) position: Option<CheckpointPosition>,
    /// The ids of the messages that the snapshot may lack.
    pub(crate) doubtful: Vec<RangeInclusive<StoredId>>,
    /// A description of each loss.
    pub(crate) lost: Vec<String>,
}

/// Unreadable rows, between the keys of their readable neighbours.
#[derive(Default)]
struct Gap {
    after: Option<Vec<u8>>,
    before: Option<Vec<u8>>,
}

impl Remains {
    /// Reads the file. A page that the disk cannot read counts as damaged.
    pub(crate) fn read(file: &dyn DataFile) -> io::Result<Self> {
        let mut contents = vec![0; (file.len()? / PAGE_BYTES * PAGE_BYTES) as usize];
        for (number, page) in (0..).zip(contents.chunks_mut(PAGE_BYTES as usize)) {
            if file.read_exact_at(page, number * PAGE_BYTES).is_err() {
                page.fill(0);
            }
        }

        let (file, mut remains) = (RawFile(&contents), Self::default());
        let row = file.rows(Table::Position).into_iter().flatten().next();
        let found = row
            .and_then(|row| values::position(Table::Position.unseal(&row.key, &row.sealed)?).ok());
        match found {
            Some((digests, position, counters)) => {
                (remains.position, remains.snapshot.counters) = (Some(position), counters);
                for (table, digest) in Table::CONTENTS.into_iter().zip(digests) {
                    remains.read_table(&file, table, Some(digest));
                }
            }
            None => {
                for table in [
                    Table::Queues,
                    Table::Subscriptions,
                    Table::Producers,
                    Table::Facts,
                ] {
                    remains.read_table(&file, table, None);
                }
            }
        }
        remains.reconcile_queues();
        Ok(remains)
    }

    fn read_table(&mut self, file: &RawFile<'_>, table: Table, digest: Option<u32>) {
        let found = file.rows(table);
        let mut gaps = find_gaps(&found);
        let mut found: Vec<_> = found.into_iter().flatten().collect();
        let mismatch = digest.map(|digest| {
            found
                .iter()
                .fold(digest, |all, it| all ^ stored_checksum(&it.sealed))
        });

        // One bit differs if a row was replaced while a bit of its checksum was flipped.
        if mismatch.is_some_and(|bits| bits.count_ones() <= 1) {
            gaps.clear();
        } else if gaps.is_empty() && mismatch.is_some() {
            gaps.push(Gap::default());
            // Any row may be outdated, and would hide where its messages are now.
            if matches!(table, Table::References | Table::Pages) {
                found.clear();
            }
        }

        // A change misses a row whose key is damaged, and adds a second one, which is newer.
        found.sort_by_key(|row| !row.is_corrected);
        let mut rows: BTreeMap<_, _> = found.into_iter().map(|row| (row.key, row.sealed)).collect();
        for gap in &gaps {
            self.report_gap(table, gap);
        }

        // The journal may no longer have these, and a backlog is of no use without its subscription
        // or session.
        if !gaps.is_empty() && matches!(table, Table::Queues | Table::Subscriptions | Table::Facts)
        {
            for row in file
                .strays(table)
                .filter(|row| gaps.iter().any(|gap| gap.contains(&row.key)))
            {
                rows.entry(row.key).or_insert(row.sealed);
            }
        }

        let mut orphans = 0;
        for (key, sealed) in rows {
            let value = table.unseal(&key, &sealed).unwrap_or_default();
            if tables::add_row(&mut self.snapshot, table, &key, value).is_err() {
                orphans += 1;
                self.doubt(table, Some(&key), Some(&key));
            }
        }

        if orphans > 0 {
            self.lost.push(format!(
                "{orphans} rows of table `{}` depend on a lost row",
                table.name()
            ));
        }
        self.snapshot
            .queues
            .sort_unstable_by_key(|(number, ..)| *number);
    }

    fn report_gap(&mut self, table: Table, gap: &Gap) {
        self.doubt(table, gap.after.as_deref(), gap.before.as_deref());
        let consequence = match table {
            Table::Queues | Table::Subscriptions => {
                "older copies are used, so a deleted one may reappear"
            }
            Table::Facts => {
                "facts, such as duplicate ids, pauses and MQTT filters, may be missing or outdated"
            }
            Table::Producers => {
                "a message that its producer sends again may not be detected as a duplicate"
            }
            _ => "their messages are searched in the journal",
        };
        let mut place = String::new();
        if matches!(table, Table::Facts | Table::Producers) {
            for (word, key) in [("after", &gap.after), ("before", &gap.before)] {
                if let Some(key) = key {
                    place += &format!(" {word} {:?}", String::from_utf8_lossy(key));
                }
            }
        }

        self.lost.push(format!(
            "rows of table `{}`{place} are unreadable; {consequence}",
            table.name()
        ));
    }

    /// Notes the messages that the rows between two keys may have listed.
    fn doubt(&mut self, table: Table, from: Option<&[u8]>, to: Option<&[u8]>) {
        let id = |key: Option<&[u8]>, default| {
            StoredId(
                key.and_then(<[u8]>::first_chunk)
                    .map_or(default, |id| u64::from_be_bytes(*id)),
            )
        };
        match table {
            Table::References => self.doubtful.push(id(from, 0)..=id(to, u64::MAX)),
            Table::Pages | Table::Transactions | Table::Operations => {
                self.doubtful.push(StoredId(0)..=StoredId(u64::MAX));
            }
            Table::Queues
            | Table::Subscriptions
            | Table::Producers
            | Table::Facts
            | Table::Position => {}
        }
    }

    /// Makes the queues agree with the messages, although some rows are older copies or are
    /// missing.
    fn reconcile_queues(&mut self) {
        let Snapshot {
            queues,
            references,
            pages,
            ..
        } = &mut self.snapshot;

        // A name that was deleted and created again has a higher number.
        let mut names = HashSet::new();
        queues.reverse();
        queues.retain(|(_, owner, _)| names.insert(owner.recipient()));
        queues.reverse();
        let mut adopt = |queue: u32, sequence: u64, ids: RangeInclusive<StoredId>| {
            let Ok(index) = queues.binary_search_by_key(&queue, |(number, ..)| *number) else {
                self.doubtful.push(ids);
                return false;
            };
            let state = &mut queues[index].2;
            state.last_sequence = state.last_sequence.max(sequence);
            true
        };
        references.retain(|(stored, it)| adopt(it.queue, it.sequence, *stored..=*stored));
        pages.retain(|((queue, first), page)| {
            adopt(*queue, first + page.last_slot(), page.min_id..=page.max_id)
        });
    }
}

impl Gap {
    fn contains(&self, key: &[u8]) -> bool {
        self.after.as_deref().is_none_or(|after| after < key)
            && self.before.as_deref().is_none_or(|before| key < before)
    }
}

fn find_gaps(rows: &[Option<Row>]) -> Vec<Gap> {
    let (mut gaps, mut previous, mut is_open) = (Vec::new(), None::<&Vec<u8>>, false);
    for row in rows {
        let Some(row) = row else {
            is_open = true;
            continue;
        };
        if std::mem::take(&mut is_open) {
            gaps.push(Gap {
                after: previous.cloned(),
                before: Some(row.key.clone()),
            });
        }
        previous = Some(&row.key);
    }

    if is_open {
        gaps.push(Gap {
            after: previous.cloned(),
            before: None,
        });
    }

    // A damaged branch can lead anywhere, and then the neighbours mean nothing.
    if !gaps.is_empty() && !rows.iter().flatten().is_sorted_by_key(|row| &row.key) {
        return vec![Gap::default()];
    }
    gaps
}
