//! Publishes each input order exactly once. The position in the input is stored as a message on the
//! `cursor` queue, so that a run can resume after a crash.

use std::path::Path;
use std::{fmt, fs};

use corriere::core::{AcknowledgeMode, with_session};
use corriere::prelude::*;

use super::embedded::QueueStats;
use super::error::RunError;
use crate::input::{Notation, RawOrder};

/// Orders per transaction. Batching spreads the cost of an fsync over many orders.
const BATCH_SIZE: u64 = 64;
/// The file in the data directory that has a copy of the cursor's [`InputId`].
const INPUT_FILE: &str = "input.json";

/// The orders to publish, repeated for the requested number of rounds.
#[derive(Debug)]
pub(crate) struct Input {
    entries: Vec<RawOrder>,
    id: InputId,
    /// The entries that were left out because they are empty, and the index that each had.
    empty_rows: Vec<(usize, RawOrder)>,
}

/// A fingerprint of the input. Used to detect that a data directory was created for different
/// orders.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct InputId {
    /// The path of the orders file, for error messages. The path is ignored when fingerprints are
    /// compared, so the file may be moved between runs.
    orders: String,
    /// The CRC-32C checksum of all orders read from the input files.
    checksum: u32,
    entries: u64,
    rounds: u32,
}

/// The number of orders published so far, stored as the only message on the `cursor` queue.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Cursor {
    input: InputId,
    sent: u64,
}

/// Publishes the orders in batches. Each batch is committed in one transaction with the updated
/// [`Cursor`], which records the progress.
#[derive(Debug)]
pub(crate) struct Reader {
    input: Input,
    sent: u64,
    session: Session,
    orders: JmsTemplate,
    cursor: JmsTemplate,
}

impl Input {
    pub(crate) fn new(orders: &Path, entries: Vec<RawOrder>, rounds: u32) -> Self {
        let (empty_rows, filled): (Vec<_>, Vec<_>) = entries
            .into_iter()
            .enumerate()
            .partition(|(_, entry)| entry.is_empty());
        let entries: Vec<_> = filled.into_iter().map(|(_, entry)| entry).collect();
        Self {
            id: InputId::new(orders.display().to_string(), &entries, rounds),
            entries,
            empty_rows,
        }
    }

    /// Puts the empty rows back among the orders.
    fn restore_empty_rows(&mut self) {
        for (index, entry) in self.empty_rows.drain(..) {
            self.entries.insert(index, entry);
        }
        self.id = InputId::new(self.id.orders.clone(), &self.entries, self.id.rounds);
    }

    /// Returns the total number of orders to publish, including repetitions of the input.
    pub(crate) fn orders(&self) -> u64 {
        self.id.entries * u64::from(self.id.rounds)
    }

    /// Returns the order at zero-based position `sent` in the repeated input.
    pub(crate) fn order(&self, sent: u64) -> RawOrder {
        let round = u32::try_from(sent / self.id.entries)
            .unwrap_or(u32::MAX)
            .saturating_add(1);
        let index = usize::try_from(sent % self.id.entries).unwrap_or(usize::MAX);
        self.entries[index].in_round(round)
    }
}

impl InputId {
    fn new(orders: String, entries: &[RawOrder], rounds: u32) -> Self {
        let checksum = entries.iter().fold(0, |checksum, entry| {
            // The notation follows from the rows, so it is not part of the fingerprint.
            let entry = RawOrder {
                notation: Notation::default(),
                ..entry.clone()
            };
            // Serialization cannot fail: an entry contains only strings and integers.
            crc32c::crc32c_append(checksum, &serde_json::to_vec(&entry).unwrap_or_default())
        });
        Self {
            orders,
            checksum,
            entries: entries.len() as u64,
            rounds,
        }
    }

    /// Returns whether both inputs have the same content, regardless of their file paths.
    fn matches(&self, other: &Self) -> bool {
        (self.checksum, self.entries, self.rounds) == (other.checksum, other.entries, other.rounds)
    }
}

impl fmt::Display for InputId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            orders,
            checksum,
            entries,
            rounds,
        } = self;
        write!(
            f,
            "{entries} orders from {orders} × {rounds} (checksum {checksum:08x})"
        )
    }
}

impl Reader {
    /// Resumes from the previous run's cursor, or starts from the beginning if there is none.
    pub(crate) async fn open(
        app: &Application,
        input: Input,
        data: &Path,
    ) -> Result<Self, RunError> {
        let orders: JmsTemplate = app.bean("order_template")?;
        let cursor: JmsTemplate = app.bean("cursor_template")?;

        let connection = cursor.connection_factory().create_connection().await?;
        connection.start()?;
        let session = connection
            .create_session(AcknowledgeMode::Transacted)
            .await?;
        let mut reader = Self {
            input,
            sent: 0,
            session,
            orders,
            cursor,
        };

        let file = data.join(INPUT_FILE);
        if let Some(Cursor { input, sent }) = reader.stored_cursor(app, &file).await? {
            let expected = reader.input.id.to_string();
            if !input.matches(&reader.input.id) {
                // Earlier versions published empty rows as orders, so their cursors count them.
                reader.input.restore_empty_rows();
            }
            if !input.matches(&reader.input.id) {
                return Err(RunError::InputMismatch {
                    found: input.to_string(),
                    expected,
                });
            }
            reader.sent = sent.min(reader.input.orders());
        }

        serde_json::to_vec(&reader.input.id)
            .map_err(Into::into)
            .and_then(|id| fs::write(&file, id))
            .map_err(|source| RunError::InputFile { file, source })?;
        Ok(reader)
    }

    /// Returns the position of the previous run, or `None` if no run has published anything.
    async fn stored_cursor(
        &self,
        app: &Application,
        file: &Path,
    ) -> Result<Option<Cursor>, RunError> {
        let cursors = QueueStats::now(app, "cursor")?;
        if cursors.counts.pending > 0 {
            return self
                .receive_cursor()
                .await?
                .ok_or(RunError::MissingCursor)
                .map(Some);
        }
        if cursors.totals.enqueued == 0 {
            return Ok(None);
        }

        // An operator has deleted the cursor. The broker still knows that each batch has sent one.
        let input = fs::read(file).map_err(|_| RunError::MissingCursor)?;
        Ok(Some(Cursor {
            input: serde_json::from_slice(&input).map_err(|_| RunError::MissingCursor)?,
            sent: cursors.totals.enqueued * BATCH_SIZE,
        }))
    }

    /// Returns the number of orders that all runs publish together.
    pub(crate) fn orders(&self) -> u64 {
        self.input.orders()
    }

    /// Publishes the remaining orders.
    ///
    /// Each transaction receives the cursor message, sends a batch of orders and sends an updated
    /// cursor message. These steps commit atomically, so a crash cannot skip or duplicate an order.
    /// Dropping the future rolls back the current transaction.
    pub(crate) async fn publish(mut self) -> Result<(), RunError> {
        loop {
            with_session(self.session.clone(), self.send_batch()).await?;
            self.session.commit().await?;

            if self.sent == self.input.orders() {
                return Ok(());
            }
            self.receive_cursor().await?;
        }
    }

    async fn send_batch(&mut self) -> Result<(), RunError> {
        let end = self.input.orders().min(self.sent + BATCH_SIZE);
        while self.sent < end {
            self.orders
                .convert_and_send(&self.input.order(self.sent))
                .await?;
            self.sent += 1;
        }

        self.cursor
            .convert_and_send(&Cursor {
                input: self.input.id.clone(),
                sent: end,
            })
            .await?;
        Ok(())
    }

    async fn receive_cursor(&self) -> Result<Option<Cursor>, RunError> {
        Ok(with_session(self.session.clone(), self.cursor.receive_and_convert()).await?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::input::OrderRecord;

    fn entry(id: &str) -> RawOrder {
        RawOrder {
            order_id: id.to_owned(),
            round: 1,
            record: Some(OrderRecord {
                order_id: id.to_owned(),
                ..OrderRecord::default()
            }),
            ..RawOrder::default()
        }
    }

    fn input(ids: &[&str], rounds: u32) -> Input {
        Input::new(
            Path::new("orders.csv"),
            ids.iter().copied().map(entry).collect(),
            rounds,
        )
    }

    #[test]
    fn each_round_publishes_the_whole_input_before_the_next_round_starts() {
        let input = input(&["1", "2"], 3);
        let orders: Vec<_> = (0..input.orders()).map(|sent| input.order(sent)).collect();
        let orders: Vec<_> = orders
            .iter()
            .map(|order| (order.order_id.as_str(), order.round))
            .collect();
        assert_eq!(
            orders,
            [("1", 1), ("2", 1), ("1", 2), ("2", 2), ("1", 3), ("2", 3)]
        );
    }

    #[test]
    fn input_file_is_identified_by_its_content_rather_than_its_path() {
        let id = input(&["1", "2"], 3).id;
        let moved = InputId {
            orders: "elsewhere.csv".to_owned(),
            ..id.clone()
        };
        assert!(id.matches(&moved));
        for other in [
            input(&["1", "3"], 3),
            input(&["2", "1"], 3),
            input(&["1"], 3),
            input(&["1", "2"], 2),
        ] {
            assert!(!id.matches(&other.id), "{}", other.id);
        }
    }

    #[test]
    fn empty_input_has_no_orders() {
        assert_eq!(input(&[], 5).orders(), 0);
    }

    #[test]
    fn stored_fingerprints_stay_valid() {
        let sample = Path::new(env!("CARGO_MANIFEST_DIR")).join("order_pipeline/sample");
        let orders = sample.join("orders.csv");
        let mut entries = crate::input::read(&orders, &sample.join("order_lines.csv")).unwrap();
        assert_eq!(
            Input::new(&orders, entries.clone(), 1).id.checksum,
            0x0845_ff99
        );

        entries.insert(1, RawOrder::default());
        let mut input = Input::new(&orders, entries.clone(), 1);
        assert_eq!(input.orders(), 320);
        input.restore_empty_rows();
        assert_eq!(input.id, InputId::new(input.id.orders.clone(), &entries, 1));
    }
}
