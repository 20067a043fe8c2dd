//! Dumps live messages as JSON lines.

use std::io::Write;
use std::path::Path;
use std::sync::Arc;

use corriere_broker_store::StoredId;
use corriere_broker_store::fs::FileSystem;
use serde_json::json;

use super::view::DirectoryView;
use super::{InspectError, describe};
use crate::index::reader::read_message;
use crate::index::{Operation, Owner, Reference};

/// The message counts that `dump` returns.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct DumpReport {
    /// Number of messages dumped.
    pub messages: u64,
    /// The number of messages that could not be read. The JSON line for such a message has an
    /// `error` field instead of the headers and body.
    pub unreadable: u64,
}

/// Writes each live message to `out` as one line of JSON. Messages in queues come first, followed
/// by messages in durable subscriptions and then in prepared transactions. The facts come last.
///
/// # Errors
/// Fails if the directory cannot be opened or recovered, or if writing to `out` fails.
pub fn dump(
    files: &Arc<dyn FileSystem>,
    directory: &Path,
    out: &mut dyn Write,
) -> Result<DumpReport, InspectError> {
    let view = DirectoryView::open(files, directory)?;
    let (mut snapshot, ..) = view.state()?;
    let mut report = DumpReport::default();
    let mut write = |stored: StoredId,
                     reference: &Reference,
                     owner: Option<&Owner>,
                     transaction: Option<&str>| {
        let mut line = describe::reference_json(stored, owner, reference);
        transaction.map(|transaction| line.insert("transaction".to_owned(), json!(transaction)));
        match read_message(&view.segments, stored, reference) {
            Ok(message) => describe::add_message_json(&mut line, &message),
            Err(error) => {
                report.unreadable += 1;
                line.insert("error".to_owned(), json!(error.to_string()));
            }
        }
        report.messages += 1;
        let line = serde_json::Value::from(line);
        writeln!(out, "{line}").map_err(InspectError::Output)
    };
    let mut queues = snapshot.queues.clone();
    queues.sort_by(|(_, left, _), (_, right, _)| left.cmp(right));
    snapshot
        .references
        .sort_by_key(|(_, reference)| (reference.queue, reference.sequence));
    for (number, owner, _) in queues {
        let begin = snapshot
            .references
            .partition_point(|(_, reference)| reference.queue < number);
        let messages = snapshot.references[begin..]
            .iter()
            .take_while(|(_, reference)| reference.queue == number);
        for (stored, reference) in messages {
            write(*stored, reference, Some(&owner), None)?;
        }
    }

    for transaction in &snapshot.transactions {
        let name = describe::transaction_name(&transaction.id);
        for operation in &transaction.operations {
            if let Operation::Send {
                stored, reference, ..
            } = operation
            {
                write(
                    *stored,
                    reference,
                    snapshot.owner(reference.queue),
                    Some(&name),
                )?;
            }
        }
    }

    for fact in &snapshot.facts {
        writeln!(out, "{}", describe::fact_json(fact)).map_err(InspectError::Output)?;
    }
    Ok(report)
}
