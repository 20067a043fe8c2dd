//! Reading and writing the checkpoint's tables.

use corriere_store::{Sequences, StoredId};
use redb::{
    Database, ReadTransaction, ReadableDatabase, ReadableTable, ReadableTableMetadata, Table,
    TableDefinition, TableError, WriteTransaction,
};

use super::error::unreadable;
use super::{CheckpointError, CheckpointPosition, values};
use crate::format::CHECKPOINT_VERSION;
use crate::format::lsn::Lsn;
use crate::format::record::{put_fact_value, read_fact_value};
use crate::index::{
    Changes, Counters, Operation, Producer, Snapshot, TransactionChange, TransactionSnapshot,
};

pub(super) const META: TableDefinition<'_, &str, u64> = TableDefinition::new("meta");
const REFERENCES: TableDefinition<'_, u64, &[u8]> = TableDefinition::new("references");
const PAGES: TableDefinition<'_, (u32, u64), &[u8]> = TableDefinition::new("pages");
const QUEUES: TableDefinition<'_, u32, &[u8]> = TableDefinition::new("queues");
pub(super) const SUBSCRIPTIONS: TableDefinition<'_, u32, &[u8]> = TableDefinition::new("subscriptions");
const PRODUCERS: TableDefinition<'_, &str, (u64, &[u8])> = TableDefinition::new("producers");
const FACTS: TableDefinition<'_, &str, &[u8]> = TableDefinition::new("records");
const TRANSACTIONS: TableDefinition<'_, u64, &[u8]> = TableDefinition::new("transactions");
const OPERATIONS: TableDefinition<'_, (u64, u64), &[u8]> = TableDefinition::new("operations");

/// Writes the index changes, the ID counters and the journal position to the checkpoint in one redb
/// transaction.
pub(super) fn write(
    database: &Database,
    unwritten: &[(Changes, CheckpointPosition)],
    counters: Counters,
    position: CheckpointPosition,
) -> Result<(), redb::Error> {
    let transaction = database.begin_write()?;
    for (changes, _) in unwritten {
        write_changes(&transaction, changes)?;
    }
    {
        let mut meta = transaction.open_table(META)?;
        for (name, value) in [
            ("version", CHECKPOINT_VERSION),
            ("epoch", position.epoch),
            ("tail", position.tail.0),
            ("durable", position.durable.0),
            ("segment_bytes", position.segment_bytes),
            ("last_id", counters.last_id.0),
            ("transaction", counters.transaction),
            ("prepared", counters.prepared),
            ("queues", counters.queues),
        ] {
            meta.insert(name, value)?;
        }
    }
    transaction.commit()?;
    Ok(())
}

/// Counts the B-tree pages of the `references` table. Scans the whole table.
pub(super) fn reference_pages(database: &Database) -> Result<u64, redb::Error> {
    let stats = database.begin_read()?.open_table(REFERENCES)?.stats()?;
    Ok(stats.leaf_pages() + stats.branch_pages())
}

fn write_changes(transaction: &WriteTransaction, changes: &Changes) -> Result<(), redb::Error> {
    let mut bytes = Vec::new();
    let mut references = transaction.open_table(REFERENCES)?;
    for (stored, reference) in &changes.references {
        match reference {
            Some(reference) => {
                values::put_padded_reference(&mut bytes, *stored, reference);
                references.insert(stored.0, &*bytes)?;
            }
            None => drop(references.remove(stored.0)?),
        }
        bytes.clear();
    }
    if !changes.pages.is_empty() {
        let mut pages = transaction.open_table(PAGES)?;
        for (key, page) in &changes.pages {
            match page {
                Some(page) => drop(pages.insert(key, &*values::encode_page(page))?),
                None => drop(pages.remove(key)?),
            }
        }
    }
    let mut queues = transaction.open_table(QUEUES)?;
    let mut subscriptions = transaction.open_table(SUBSCRIPTIONS)?;
    for (number, owner, stats) in &changes.queues {
        let table =
            if values::put_owner(&mut bytes, owner, stats) { &mut subscriptions } else { &mut queues };
        table.insert(number, &*bytes)?;
        bytes.clear();
    }
    for number in &changes.removed_queues {
        queues.remove(number)?;
        subscriptions.remove(number)?;
    }
    let mut producers = transaction.open_table(PRODUCERS)?;
    for (name, producer) in &changes.producers {
        match producer {
            Some(Producer { sequences, last_used }) => {
                let mut bytes = Vec::new();
                sequences.encode(&mut bytes);
                drop(producers.insert(&**name, (*last_used, &bytes[..]))?);
            }
            None => drop(producers.remove(&**name)?),
        }
    }
    if !changes.facts.is_empty() {
        let mut facts = transaction.open_table(FACTS)?;
        for (key, fact) in &changes.facts {
            match fact {
                Some(fact) => {
                    put_fact_value(&mut bytes, fact);
                    facts.insert(&**key, &*bytes)?;
                }
                None => drop(facts.remove(&**key)?),
            }
            bytes.clear();
        }
    }
    let mut transactions = transaction.open_table(TRANSACTIONS)?;
    let mut operations = transaction.open_table(OPERATIONS)?;
    for change in &changes.transactions {
        write_transaction(&mut transactions, &mut operations, change)?;
    }
    Ok(())
}

fn write_transaction(
    transactions: &mut Table<'_, u64, &[u8]>,
    operations: &mut Table<'_, (u64, u64), &[u8]>,
    change: &TransactionChange,
) -> Result<(), redb::Error> {
    let mut bytes = Vec::new();
    match change {
        TransactionChange::Open { number, id, prepared, from, operations: added } => {
            values::put_transaction(&mut bytes, id, *prepared);
            transactions.insert(number, &*bytes)?;
            for (position, operation) in (*from as u64..).zip(added) {
                bytes.clear();
                values::put_operation(&mut bytes, operation);
                operations.insert((*number, position), &*bytes)?;
            }
        }
        TransactionChange::Ended { number, operations: count } => {
            transactions.remove(number)?;
            for position in 0..*count as u64 {
                operations.remove((*number, position))?;
            }
        }
    }
    Ok(())
}

pub(super) fn read(transaction: &ReadTransaction) -> Result<(Snapshot, CheckpointPosition), CheckpointError> {
    let meta = transaction.open_table(META).map_err(unreadable)?;
    let get = |name: &str| -> Result<u64, CheckpointError> {
        let value = meta.get(name).map_err(unreadable)?;
        value
            .map(|value| value.value())
            .ok_or_else(|| CheckpointError::Unreadable(format!("missing metadata key `{name}`")))
    };
    // Check the version first, because it determines how to read everything else.
    let version = get("version")?;
    if version < CHECKPOINT_VERSION {
        return Err(CheckpointError::OlderFormat);
    }
    if version > CHECKPOINT_VERSION {
        return Err(CheckpointError::NewerFormat { found: version });
    }
    let position = CheckpointPosition {
        epoch: get("epoch")?,
        tail: Lsn(get("tail")?),
        durable: Lsn(get("durable")?),
        segment_bytes: meta.get("segment_bytes").map_err(unreadable)?.map_or(0, |it| it.value()),
    };
    let counters = Counters {
        last_id: StoredId(get("last_id")?),
        transaction: get("transaction")?,
        prepared: get("prepared")?,
        queues: get("queues")?,
    };
    let mut snapshot = Snapshot { counters, ..Snapshot::default() };
    for_each_row(transaction, QUEUES, |number, bytes| {
        let (owner, stats) = values::queue(bytes)?;
        snapshot.queues.push((number, owner, stats));
        Ok(())
    })?;
    for_each_row(transaction, SUBSCRIPTIONS, |number, bytes| {
        let (owner, stats) = values::subscription(bytes)?;
        snapshot.queues.push((number, owner, stats));
        Ok(())
    })?;
    snapshot.queues.sort_unstable_by_key(|(number, ..)| *number);
    for_each_row(transaction, REFERENCES, |stored, bytes| {
        let stored = StoredId(stored);
        let reference = values::padded_reference(stored, bytes)?;
        if snapshot.queues.binary_search_by_key(&reference.queue, |(number, ..)| *number).is_err() {
            return Err("message refers to an unknown queue");
        }
        snapshot.references.push((stored, reference));
        Ok(())
    })?;
    for_each_row(transaction, PAGES, |key, bytes| {
        snapshot.pages.push((key, values::page(bytes)?));
        Ok(())
    })?;
    for_each_row(transaction, PRODUCERS, |name: &str, (last_used, bytes)| {
        let sequences = Sequences::decode(bytes).ok_or("invalid sequence numbers")?;
        snapshot.producers.push((name.into(), Producer { sequences, last_used }));
        Ok(())
    })?;
    for_each_row(transaction, FACTS, |key: &str, bytes| {
        snapshot.facts.push(read_fact_value(key.into(), bytes)?);
        Ok(())
    })?;
    for_each_row(transaction, TRANSACTIONS, |number, bytes| {
        let (id, prepared) = values::transaction(bytes)?;
        snapshot.transactions.push(TransactionSnapshot { number, id, prepared, operations: Vec::new() });
        Ok(())
    })?;
    for_each_row(transaction, OPERATIONS, |(number, position), bytes| {
        let operations = operations_of(&mut snapshot.transactions, number)
            .ok_or("operation refers to an unknown transaction")?;
        if position != operations.len() as u64 {
            return Err("gap in a transaction's operations");
        }
        operations.push(values::operation(bytes)?);
        Ok(())
    })?;
    Ok((snapshot, position))
}

fn operations_of(transactions: &mut [TransactionSnapshot], number: u64) -> Option<&mut Vec<Operation>> {
    let index = transactions.binary_search_by_key(&number, |transaction| transaction.number).ok()?;
    Some(&mut transactions[index].operations)
}

/// Visits a table's rows in key order. A missing table is treated as empty.
fn for_each_row<K: redb::Key + 'static, V: redb::Value + 'static>(
    transaction: &ReadTransaction,
    definition: TableDefinition<'_, K, V>,
    mut visit: impl for<'a> FnMut(K::SelfType<'a>, V::SelfType<'a>) -> Result<(), &'static str>,
) -> Result<(), CheckpointError> {
    let table = match transaction.open_table(definition) {
        Ok(table) => table,
        Err(TableError::TableDoesNotExist(_)) => return Ok(()),
        Err(error) => return Err(unreadable(error)),
    };
    for row in table.iter().map_err(unreadable)? {
        let (key, value) = row.map_err(unreadable)?;
        visit(key.value(), value.value()).map_err(|error| {
            CheckpointError::Unreadable(format!("table `{}`: {error}", redb::TableHandle::name(&definition)))
        })?;
    }
    Ok(())
}
