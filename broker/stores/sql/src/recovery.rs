//! Rebuilds the store's state at startup.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use corriere_broker_store::{
    DeliveryState, Fact, PageSummary, PreparedTransaction, Recovered, RecoveredMessage,
    RecoveredQueue, RecoveredSubscription, StoreTransaction, StoredId,
};
use corriere_core::{MessageId, Timestamp};

use super::changes::Change;
use super::error::Result;
use super::index::Index;
use super::pages::{IS_PAGED, Pages};
use super::producers::Producers;
use super::reader::Reader;
use super::rows::{
    Entry, PreparedPart, Queue, QueueState, Staged, deliveries, parse_fact, priority,
};
use super::tables::{Row, Table};

const ALL_ROWS: &str = "1 = 1";
/// The number of pages whose messages one query lists.
const PAGES_PER_QUERY: usize = 64;
/// The number of facts that one query reads, so that none runs into the statement timeout.
const FACTS_PER_QUERY: usize = 10_000;

/// Recovers the store. The writer must already be running, because it commits the changes made
/// during recovery and renews the lease.
pub(super) async fn recover(mut reader: Reader<'_>) -> Result<Recovered> {
    let pipeline = reader.pipeline;
    if let Some(journal) = &pipeline.journal {
        journal
            .replay(|record| pipeline.state.lock().index.buffer.replay(record))
            .await?;
        pipeline.checkpoint().await?;
    }
    restore_index(&mut reader).await?;
    let facts = restore_facts(&mut reader).await?;
    let staged: BTreeSet<_> = pipeline
        .state
        .lock()
        .index
        .transactions
        .values()
        .flat_map(|it| &it.operations)
        .map(Staged::id)
        .collect();
    count_interrupted_deliveries(&mut reader, &staged).await?;

    let in_doubt = reader.entries(Vec::from_iter(staged)).await?;
    let listed = listed_messages(&mut reader).await?;
    reader.session.close().await;
    let recovered = assemble(&mut pipeline.state.lock().index, &listed, &in_doubt);
    pipeline.checkpoint().await?;
    Ok(Recovered { facts, ..recovered })
}

async fn restore_facts(Reader { pipeline, session }: &mut Reader<'_>) -> Result<Vec<Fact>> {
    let (mut facts, mut last) = (Vec::new(), 0);
    loop {
        let condition = format!("id > {last} ORDER BY id LIMIT {FACTS_PER_QUERY}");
        let rows = session.select(Table::Facts, &condition).await?;
        if rows.is_empty() {
            break;
        }
        for (id, row) in rows {
            let fact = parse_fact(&row).ok_or_else(|| {
                session.inconsistent(format!(
                    "has an invalid row with id {id} in table `corriere_records`"
                ))
            })?;
            pipeline
                .state
                .lock()
                .index
                .facts
                .insert(Arc::clone(&fact.key), (id, fact.message));
            facts.push(fact);
            last = id;
        }
    }
    facts.sort_unstable_by(|left, right| left.key.cmp(&right.key));
    Ok(facts)
}

/// Reads the messages that page summaries cannot describe, from only those pages that have any.
async fn listed_messages(
    Reader { pipeline, session }: &mut Reader<'_>,
) -> Result<BTreeMap<u64, Row>> {
    let mut ranges = Vec::new();
    for (key, _) in pipeline
        .state
        .lock()
        .index
        .pages
        .iter()
        .filter(|(_, page)| page.listed > 0)
    {
        let (first, last) = key.sequences().into_inner();
        ranges.push(format!(
            "(queue_id = {} AND seq BETWEEN {first} AND {last})",
            key.queue
        ));
    }

    // The pages of different priorities cover the same range.
    ranges.dedup();
    let mut listed = BTreeMap::new();
    for ranges in ranges.chunks(PAGES_PER_QUERY) {
        let condition = format!("({}) AND NOT ({IS_PAGED})", ranges.join(" OR "));
        listed.extend(session.select(Table::Messages, &condition).await?);
    }
    Ok(listed)
}

async fn restore_index(Reader { pipeline, session }: &mut Reader<'_>) -> Result<()> {
    let counters = session.select(Table::Counters, ALL_ROWS).await?;
    let producers = session.select(Table::Producers, ALL_ROWS).await?;
    let queues = session.select(Table::Queues, ALL_ROWS).await?;
    let prepared = session.select(Table::Prepared, ALL_ROWS).await?;
    let pages = session.select(Table::Pages, ALL_ROWS).await?;
    let invalid = |table: Table, id, error| {
        session.inconsistent(format!(
            "has an invalid row with id {id} in table `{}`: {error}",
            table.name()
        ))
    };
    let index = &mut pipeline.state.lock().index;
    [index.last_message, index.last_row] = counters.values().next().map_or([0; 2], Row::required);
    index.producers = Producers::from_rows(producers).map_err(|id| {
        session.inconsistent(format!(
            "has an invalid row with id {id} in table `corriere_producers`"
        ))
    })?;
    index.pages = Pages::from_rows(&pages);
    for (id, row) in queues {
        index.restore_queue(
            id,
            Queue::from_row(&row).map_err(|error| invalid(Table::Queues, id, error))?,
        );
    }

    for (id, row) in prepared {
        let (xid, operations) =
            PreparedPart::parse(&row).map_err(|error| invalid(Table::Prepared, id, error))?;
        let transaction = index.transaction(&StoreTransaction::Xa(xid));
        transaction.operations.extend(operations);
        transaction.rows.push(id);
    }
    Ok(())
}

/// Updates the delivery state of the messages that were being delivered when the previous broker
/// stopped. `staged` has the messages of the prepared transactions.
async fn count_interrupted_deliveries(
    reader: &mut Reader<'_>,
    staged: &BTreeSet<u64>,
) -> Result<()> {
    let pipeline = reader.pipeline;
    let slots = reader.session.select(Table::Deliveries, ALL_ROWS).await?;
    let mut attempts: Vec<_> = slots.values().flat_map(deliveries).collect();
    attempts.extend(
        pipeline
            .journal
            .iter()
            .flat_map(|journal| &journal.interrupted),
    );

    // A rollback counts such an attempt. The broker clears its slot, but a power cut can undo that.
    attempts.retain(|attempt| attempt.delivery == 0 || !staged.contains(&attempt.stored.0));
    // A message with a counted attempt does not also need the flag for a dispatch.
    attempts.sort_by_key(|attempt| Reverse(attempt.delivery));
    let entries = reader
        .entries(attempts.iter().map(|attempt| attempt.stored.0).collect())
        .await?;
    {
        let index = &mut pipeline.state.lock().index;
        index.cache(entries);
        attempts
            .into_iter()
            .for_each(|attempt| index.interrupt(attempt));
        slots
            .into_keys()
            .for_each(|id| index.buffer.push(Table::Deliveries, id, Change::Delete));
    }
    pipeline.checkpoint().await?;
    pipeline
        .journal
        .iter()
        .try_for_each(|journal| journal.deliveries.clear().map_err(|it| journal.error(it)))
}

#[derive(Default)]
struct Backlog {
    messages: Vec<RecoveredMessage>,
    pages: Vec<PageSummary>,
}

impl Backlog {
    /// Adds `message` to `messages`. If a summary in `pages` already counts the message, decrements
    /// that count so that the message is not counted twice.
    fn list(&mut self, message: RecoveredMessage) {
        if message.state == DeliveryState::default() {
            let pages = self
                .pages
                .iter_mut()
                .filter(|page| page.priority == message.priority);
            pages
                .filter(|page| page.sequences.contains(&message.sequence))
                .for_each(|page| page.count -= 1);
        }
        self.messages.push(message);
    }
}

/// Builds the recovered state that the store returns to the broker. Also deletes the messages of
/// deleted queues and of transactions that were neither committed nor prepared.
fn assemble(
    index: &mut Index,
    listed: &BTreeMap<u64, Row>,
    in_doubt: &BTreeMap<u64, Entry>,
) -> Recovered {
    let mut backlogs = BTreeMap::<u64, Backlog>::new();
    for (key, page) in index.pages.iter().filter(|(key, _)| key.first > 0) {
        let last = index
            .queues()
            .get(&key.queue)
            .map_or(0, |queue| queue.state.last_sequence);
        backlogs
            .entry(key.queue)
            .or_default()
            .pages
            .push(PageSummary {
                priority: priority(key.priority),
                sequences: key.first..=last.min(*key.sequences().end()),
                count: page.paged as u32,
                earliest_expiration: page.expiration.map(Timestamp),
            });
    }

    let settled = listed.iter().filter(|(id, _)| !in_doubt.contains_key(id));
    for entry in settled
        .map(|(id, row)| Entry::from_row(*id, row))
        .chain(in_doubt.values().cloned())
    {
        if entry.message.sequence > 0 {
            backlogs.entry(entry.queue).or_default().list(entry.message);
        } else if !in_doubt.contains_key(&entry.id()) {
            index.delete(&entry);
        }
    }

    let mut recovered = Recovered {
        prepared: prepared(index, in_doubt),
        producers: index.producers.sequences(),
        last_id: StoredId(index.last_message),
        ..Recovered::default()
    };
    for (id, queue) in index.queues() {
        add_queue(
            &mut recovered,
            queue,
            backlogs.remove(id).unwrap_or_default(),
        );
    }

    recovered
        .queues
        .sort_by(|left, right| left.destination.cmp(&right.destination));
    index.removed_queues.extend(backlogs.into_keys());
    recovered
}

fn add_queue(
    recovered: &mut Recovered,
    queue: &Queue,
    Backlog {
        mut messages,
        mut pages,
    }: Backlog,
) {
    messages.sort_by_key(|message| message.sequence);
    pages.retain(|page| page.count > 0);
    let (
        destination,
        QueueState {
            last_sequence,
            totals,
            offline_since,
        },
    ) = (queue.destination.clone(), queue.state);
    match &queue.subscription {
        None => recovered.queues.push(RecoveredQueue {
            destination,
            totals,
            last_sequence,
            messages,
            pages,
        }),
        Some(subscription) => recovered.subscriptions.push(RecoveredSubscription {
            subscription: subscription.name(),
            topic: destination,
            no_local: subscription.no_local,
            selector: subscription.selector.as_deref().map(Into::into),
            shared: subscription.shared,
            is_rescued: false,
            offline_since,
            totals,
            last_sequence,
            messages,
            pages,
        }),
    }
}

fn prepared(index: &Index, entries: &BTreeMap<u64, Entry>) -> Vec<PreparedTransaction> {
    let mut in_order = BTreeMap::new();
    for (id, transaction) in &index.transactions {
        let StoreTransaction::Xa(xid) = id else {
            continue;
        };
        let (mut sends, mut ids, mut acknowledged) = (Vec::new(), Vec::new(), Vec::new());
        for operation in transaction.operations.iter().cloned() {
            let Some(entry) = entries.get(&operation.id()) else {
                continue;
            };
            let Some(queue) = index.queues().get(&entry.queue) else {
                continue;
            };
            match operation {
                Staged::Enqueue { message_id, .. } => {
                    sends.push((queue.recipient(), entry.message.clone()));
                    ids.push(
                        message_id.map(|(name, sequence)| MessageId::new(name.into(), sequence)),
                    );
                }
                Staged::Remove { id, .. } => acknowledged.push(StoredId(id)),
            }
        }
        in_order.insert(
            &transaction.rows,
            PreparedTransaction {
                xid: xid.clone(),
                sends,
                ids,
                acknowledged,
            },
        );
    }
    in_order.into_values().collect()
}
