//! Reading and writing the checkpoint's tables.

use std::sync::Arc;

use corriere_broker_store::codec::fields::{DecodeError, FieldReader, put_u64};
use corriere_broker_store::{SUBSCRIPTION_PREFIX, Sequences, StoredId};
use redb::{
    Database, ReadTransaction, ReadableDatabase, ReadableTable, ReadableTableMetadata,
    TableDefinition, WriteTransaction,
};

use super::error::unreadable;
use super::rows::{Digests, Table, stored_checksum};
use super::{CheckpointError, CheckpointPosition, values};
use crate::format::record::{put_fact_value, read_fact_value};
use crate::format::{BASE_CHECKPOINT_VERSION, CHECKPOINT_VERSION};
use crate::index::{
    Changes, Counters, Owner, Producer, Snapshot, TransactionChange, TransactionSnapshot,
};

/// Holds only the version, in the way that every version does.
pub(super) const META: TableDefinition<'_, &str, u64> = TableDefinition::new("meta");
const POSITION_KEY: &[u8] = b"position";

/// Begins a transaction that commits in two phases. Otherwise redb would take damage in the last
/// commit for a torn write, and silently return to the previous one, whose segments may have been
/// reclaimed.
pub(super) fn begin_write(database: &Database) -> Result<WriteTransaction, redb::Error> {
    let mut transaction = database.begin_write()?;
    transaction.set_two_phase_commit(true);
    Ok(transaction)
}

/// Writes the index changes, the ID counters and the journal position to the checkpoint in one redb
/// transaction.
pub(super) fn write(
    database: &Database,
    unwritten: &[(Changes, CheckpointPosition)],
    counters: Counters,
    position: CheckpointPosition,
) -> Result<(), redb::Error> {
    let transaction = begin_write(database)?;
    {
        let mut positions = transaction.open_table(Table::Position.definition())?;
        // Damaged digests are carried over, so the next reader reports them.
        let previous = positions
            .get(POSITION_KEY)?
            .map(|row| values::digests(row.value()));
        let mut writer = Writer::open(&transaction, previous.unwrap_or_default())?;
        for (changes, _) in unwritten {
            writer.write_changes(changes)?;
        }
        // The version never falls again, because a segment may still have a newer batch.
        let needed = if writer.has_subscription_change()? {
            CHECKPOINT_VERSION
        } else {
            BASE_CHECKPOINT_VERSION
        };
        let mut meta = transaction.open_table(META)?;
        if meta.get("version")?.is_none_or(|it| it.value() < needed) {
            meta.insert("version", needed)?;
        }
        let mut row = values::encode_position(&writer.digests, position, counters);
        Table::Position.seal(POSITION_KEY, &mut row);
        positions.insert(POSITION_KEY, &*row)?;
    }
    transaction.commit()?;
    Ok(())
}

/// Counts the B-tree pages of the `references` table. Scans the whole table.
pub(super) fn reference_pages(database: &Database) -> Result<u64, redb::Error> {
    let stats = database
        .begin_read()?
        .open_table(Table::References.definition())?
        .stats()?;
    Ok(stats.leaf_pages() + stats.branch_pages())
}

/// Changes rows, and keeps their checksums and the digests up to date.
struct Writer<'a> {
    tables: Vec<redb::Table<'a, &'static [u8], &'static [u8]>>,
    digests: Digests,
    buffer: Vec<u8>,
}

impl<'a> Writer<'a> {
    fn open(transaction: &'a WriteTransaction, digests: Digests) -> Result<Self, redb::Error> {
        let mut tables = Vec::new();
        for table in Table::CONTENTS {
            tables.push(transaction.open_table(table.definition())?);
        }
        Ok(Self {
            tables,
            digests,
            buffer: Vec::new(),
        })
    }

    fn has_subscription_change(&self) -> Result<bool, redb::Error> {
        let prefix = SUBSCRIPTION_PREFIX.as_bytes();
        let mut following = self.tables[Table::Facts as usize].range(prefix..)?;
        let first = following.next().transpose()?;
        Ok(first.is_some_and(|(key, _)| key.value().starts_with(prefix)))
    }

    fn put(
        &mut self,
        table: Table,
        key: &[u8],
        encode: impl FnOnce(&mut Vec<u8>),
    ) -> Result<(), redb::Error> {
        self.buffer.clear();
        encode(&mut self.buffer);
        let checksum = table.seal(key, &mut self.buffer);
        let replaced = self.tables[table as usize].insert(key, &*self.buffer)?;
        self.digests[table as usize] ^=
            checksum ^ replaced.map_or(0, |row| stored_checksum(row.value()));
        Ok(())
    }

    fn remove(&mut self, table: Table, key: &[u8]) -> Result<(), redb::Error> {
        let removed = self.tables[table as usize].remove(key)?;
        self.digests[table as usize] ^= removed.map_or(0, |row| stored_checksum(row.value()));
        Ok(())
    }

    /// Writes the row, or removes it if there is no `value`.
    fn set<T>(
        &mut self,
        table: Table,
        key: &[u8],
        value: Option<&T>,
        encode: impl FnOnce(&mut Vec<u8>, &T),
    ) -> Result<(), redb::Error> {
        match value {
            Some(value) => self.put(table, key, |out| encode(out, value)),
            None => self.remove(table, key),
        }
    }

    fn write_changes(&mut self, changes: &Changes) -> Result<(), redb::Error> {
        for (stored, reference) in &changes.references {
            self.set(
                Table::References,
                &stored.0.to_be_bytes(),
                reference.as_ref(),
                |out, reference| {
                    values::put_padded_reference(out, *stored, reference);
                },
            )?;
        }

        for ((queue, first), page) in &changes.pages {
            let key = [&queue.to_be_bytes()[..], &first.to_be_bytes()[..]].concat();
            self.set(Table::Pages, &key, page.as_ref(), |out, page| {
                out.extend(values::encode_page(page));
            })?;
        }

        for (number, owner, state) in &changes.queues {
            let table = match owner {
                Owner::Queue(_) => Table::Queues,
                Owner::Subscription { .. } => Table::Subscriptions,
            };
            self.put(table, &number.to_be_bytes(), |out| {
                values::put_owner(out, owner, state);
            })?;
        }

        for number in &changes.removed_queues {
            self.remove(Table::Queues, &number.to_be_bytes())?;
            self.remove(Table::Subscriptions, &number.to_be_bytes())?;
        }
        for (name, producer) in &changes.producers {
            self.set(
                Table::Producers,
                name.as_bytes(),
                producer.as_ref(),
                |out, producer| {
                    put_u64(out, producer.last_used);
                    producer.sequences.encode(out);
                },
            )?;
        }

        for (key, fact) in &changes.facts {
            self.set(Table::Facts, key.as_bytes(), fact.as_ref(), put_fact_value)?;
        }
        changes
            .transactions
            .iter()
            .try_for_each(|change| self.write_transaction(change))
    }

    fn write_transaction(&mut self, change: &TransactionChange) -> Result<(), redb::Error> {
        let key = |number: u64, position: u64| [number.to_be_bytes(), position.to_be_bytes()];
        match change {
            TransactionChange::Open {
                number,
                id,
                prepared,
                from,
                operations,
            } => {
                self.put(Table::Transactions, &number.to_be_bytes(), |out| {
                    values::put_transaction(out, id, *prepared);
                })?;
                for (position, operation) in (*from as u64..).zip(operations) {
                    self.put(
                        Table::Operations,
                        key(*number, position).as_flattened(),
                        |out| {
                            values::put_operation(out, operation);
                        },
                    )?;
                }
            }
            TransactionChange::Ended {
                number,
                operations: count,
            } => {
                self.remove(Table::Transactions, &number.to_be_bytes())?;
                for position in 0..*count as u64 {
                    self.remove(Table::Operations, key(*number, position).as_flattened())?;
                }
            }
        }
        Ok(())
    }
}

/// Reads and verifies every row.
pub(super) fn read(
    transaction: &ReadTransaction,
) -> Result<(Snapshot, CheckpointPosition), CheckpointError> {
    // Check the version first, because it determines how to read everything else.
    let meta = transaction.open_table(META).map_err(unreadable)?;
    match meta
        .get("version")
        .map_err(unreadable)?
        .map(|version| version.value())
    {
        Some(BASE_CHECKPOINT_VERSION..=CHECKPOINT_VERSION) => {}
        Some(found) => return Err(CheckpointError::UnsupportedFormat { found }),
        None => {
            return Err(CheckpointError::Unreadable(
                "the version is missing".to_owned(),
            ));
        }
    }

    let mut found = None;
    for_each_row(transaction, Table::Position, |_, value| {
        found = Some(values::position(value)?);
        Ok(())
    })?;
    let (digests, position, counters) =
        found.ok_or_else(|| damaged(Table::Position, "the row is missing"))?;
    let mut snapshot = Snapshot {
        counters,
        ..Snapshot::default()
    };
    for (table, expected) in Table::CONTENTS.into_iter().zip(digests) {
        let digest = for_each_row(transaction, table, |key, value| {
            add_row(&mut snapshot, table, key, value)
        })?;
        if digest != expected {
            return Err(damaged(table, "a row is missing or outdated"));
        }
        snapshot.queues.sort_unstable_by_key(|(number, ..)| *number);
    }
    Ok((snapshot, position))
}

/// Decodes a verified row into `snapshot`, whose queues and transactions must be sorted by their
/// numbers.
pub(super) fn add_row(
    snapshot: &mut Snapshot,
    table: Table,
    key: &[u8],
    value: &[u8],
) -> Result<(), DecodeError> {
    let text = || {
        str::from_utf8(key)
            .map(Arc::<str>::from)
            .map_err(|_| "key is not valid UTF-8")
    };
    let mut key = FieldReader::new(key);
    match table {
        Table::Queues | Table::Subscriptions => {
            let (owner, state) = if table == Table::Queues {
                values::queue(value)?
            } else {
                values::subscription(value)?
            };
            snapshot
                .queues
                .push((u32::from_be_bytes(key.array()?), owner, state));
        }
        Table::References => {
            let stored = StoredId(u64::from_be_bytes(key.array()?));
            let reference = values::padded_reference(stored, value)?;
            if snapshot
                .queues
                .binary_search_by_key(&reference.queue, |(number, ..)| *number)
                .is_err()
            {
                return Err("message refers to an unknown queue");
            }
            snapshot.references.push((stored, reference));
        }
        Table::Pages => {
            let key = (
                u32::from_be_bytes(key.array()?),
                u64::from_be_bytes(key.array()?),
            );
            snapshot.pages.push((key, values::page(value)?));
        }
        Table::Producers => {
            let mut fields = FieldReader::new(value);
            let last_used = fields.u64()?;
            let sequences = Sequences::decode(fields.rest()).ok_or("invalid sequence numbers")?;
            snapshot.producers.push((
                text()?,
                Producer {
                    sequences,
                    last_used,
                },
            ));
        }
        Table::Facts => snapshot.facts.push(read_fact_value(text()?, value)?),
        Table::Transactions => {
            let (number, (id, prepared)) = (
                u64::from_be_bytes(key.array()?),
                values::transaction(value)?,
            );
            snapshot.transactions.push(TransactionSnapshot {
                number,
                id,
                prepared,
                operations: Vec::new(),
            });
        }
        Table::Operations => {
            let number = u64::from_be_bytes(key.array()?);
            let index = snapshot
                .transactions
                .binary_search_by_key(&number, |transaction| transaction.number);
            let index = index.map_err(|_| "operation refers to an unknown transaction")?;
            snapshot.transactions[index]
                .operations
                .push(values::operation(value)?);
        }
        Table::Position => return Err("the position is not part of the index"),
    }
    Ok(())
}

/// Verifies and visits a table's rows in key order, and returns their digest.
fn for_each_row(
    transaction: &ReadTransaction,
    table: Table,
    mut visit: impl FnMut(&[u8], &[u8]) -> Result<(), DecodeError>,
) -> Result<u32, CheckpointError> {
    let (rows, mut digest) = (
        transaction
            .open_table(table.definition())
            .map_err(unreadable)?,
        0,
    );
    for row in rows.iter().map_err(unreadable)? {
        let (key, sealed) = row.map_err(unreadable)?;
        let (key, sealed) = (key.value(), sealed.value());
        let value = table
            .unseal(key, sealed)
            .ok_or_else(|| damaged(table, "row checksum mismatch"))?;
        // A damaged key in a branch of the tree makes changes miss their row.
        if rows
            .get(key)
            .map_err(unreadable)?
            .is_none_or(|found| found.value() != sealed)
        {
            return Err(damaged(table, "a row cannot be found by its key"));
        }
        visit(key, value).map_err(|reason| damaged(table, reason))?;
        digest ^= stored_checksum(sealed);
    }
    Ok(digest)
}

fn damaged(table: Table, reason: &str) -> CheckpointError {
    CheckpointError::Unreadable(format!("table `{}`: {reason}", table.name()))
}
