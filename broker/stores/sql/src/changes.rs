//! Row changes that have not been written to the database yet, and their encoding in the local
//! journal.
//!
//! Changes are grouped into consecutively numbered *revisions*. A write batch is never split across
//! revisions, and a revision is never split across database transactions or journal records.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry as MapEntry;

use bytes::{Buf, BufMut, Bytes};

use super::rows::Entry;
use super::tables::{Row, Table};

const INSERT: u8 = 1;
const REPLACE: u8 = 2;
const DELETE: u8 = 3;
const END_OF_REVISION: u8 = 4;

#[derive(Debug)]
pub(super) enum Change {
    /// Writes a row that is not in the database.
    Insert(Row),
    /// Writes a row, replacing any existing row that has the same key.
    Replace(Row),
    /// Deletes a row. A row of [`Table::Bodies`] is deleted only if no message refers to it.
    Delete,
}

impl Change {
    pub(super) fn row(&self) -> Option<&Row> {
        match self {
            Self::Insert(row) | Self::Replace(row) => Some(row),
            Self::Delete => None,
        }
    }
}

/// The net effect of a sequence of changes. A row that is inserted and then deleted leaves no
/// trace.
#[derive(Debug, Default)]
pub(super) struct Changes([BTreeMap<u64, Change>; Table::ALL.len()]);

impl Changes {
    pub(super) fn of(&self, table: Table) -> &BTreeMap<u64, Change> {
        &self.0[table as usize]
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.iter().all(BTreeMap::is_empty)
    }

    fn merge(&mut self, table: Table, id: u64, change: Change) {
        if table == Table::Bodies && matches!(change, Change::Delete) && self.is_new_body_in_use(id)
        {
            return;
        }
        match self.0[table as usize].entry(id) {
            MapEntry::Vacant(slot) => _ = slot.insert(change),
            MapEntry::Occupied(mut slot) => drop(match (slot.get(), change) {
                (Change::Insert(_), Change::Delete) => slot.remove(),
                (Change::Insert(_), Change::Replace(row)) => slot.insert(Change::Insert(row)),
                (_, change) => slot.insert(change),
            }),
        }
    }

    /// Returns whether the `Bodies` row `id` is waiting to be inserted and a message still refers
    /// to it.
    ///
    /// Only the first pending `Messages` row at or after the body's id needs checking, because all
    /// copies of a message are inserted together with the body and have consecutive ids.
    fn is_new_body_in_use(&self, id: u64) -> bool {
        let Some(Change::Insert(part)) = self.of(Table::Bodies).get(&id) else {
            return false;
        };
        let [body] = part.required();
        let first = self.of(Table::Messages).range(body..).next();
        first.and_then(|(id, change)| Some(Entry::from_row(*id, change.row()?).body)) == Some(body)
    }
}

/// Collects changes for the next database transaction and, if there is a journal, for the next
/// journal record.
#[derive(Debug, Default)]
pub(super) struct ChangeBuffer {
    pub(super) changes: Changes,
    pub(super) record: Option<Vec<u8>>,
    /// The number of the last complete revision (a group of changes that is written atomically).
    pub(super) revision: u64,
}

impl ChangeBuffer {
    pub(super) fn push(&mut self, table: Table, id: u64, change: Change) {
        if let Some(record) = &mut self.record {
            record.put_u8(match change {
                Change::Insert(_) => INSERT,
                Change::Replace(_) => REPLACE,
                Change::Delete => DELETE,
            });
            record.put_u64(id);
            record.put_u8(table as u8);
            if let Some(row) = change.row() {
                put_row(record, row);
            }
        }
        self.changes.merge(table, id, change);
    }

    pub(super) fn end_revision(&mut self) -> u64 {
        self.revision += 1;
        if let Some(record) = &mut self.record {
            record.put_u8(END_OF_REVISION);
            record.put_u64(self.revision);
        }
        self.revision
    }

    /// Applies the revisions in a journal record that are newer than the current revision. Returns
    /// `None` if the record is invalid or a revision is missing.
    pub(super) fn replay(&mut self, mut record: Bytes) -> Option<()> {
        let mut changes = Vec::new();
        while record.has_remaining() {
            let (tag, id) = (record.try_get_u8().ok()?, record.try_get_u64().ok()?);
            if tag != END_OF_REVISION {
                let table = *Table::ALL.get(usize::from(record.try_get_u8().ok()?))?;
                let change = match tag {
                    INSERT => Change::Insert(read_row(&mut record)?),
                    REPLACE => Change::Replace(read_row(&mut record)?),
                    DELETE => Change::Delete,
                    _ => return None,
                };
                changes.push((table, id, change));
            } else if id <= self.revision {
                changes.clear();
            } else if id == self.revision + 1 {
                self.revision = id;
                changes
                    .drain(..)
                    .for_each(|(table, id, change)| self.changes.merge(table, id, change));
            } else {
                return None;
            }
        }
        Some(())
    }
}

fn put_row(record: &mut Vec<u8>, row: &Row) {
    record.push(row.values.len() as u8);
    for value in &row.values {
        record.push(value.is_some().into());
        if let Some(value) = value {
            record.put_u64(*value);
        }
    }
    record.put_u32(row.data.len() as u32);
    record.put_slice(&row.data);
}

fn read_row(record: &mut Bytes) -> Option<Row> {
    let mut values = Vec::new();
    for _ in 0..record.try_get_u8().ok()? {
        values.push(if record.try_get_u8().ok()? == 0 {
            None
        } else {
            Some(record.try_get_u64().ok()?)
        });
    }
    let length = record.try_get_u32().ok()? as usize;
    (length <= record.len()).then(|| Row {
        values,
        data: record.split_to(length),
    })
}
