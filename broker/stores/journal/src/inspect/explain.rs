//! Reports why each journal segment cannot be reclaimed yet.

use std::collections::BTreeMap;
use std::io::{self, Write};
use std::path::Path;
use std::sync::Arc;

use corriere_broker_store::StoredId;
use corriere_broker_store::fs::FileSystem;
use corriere_core::collections::LookupMap;

use super::InspectError;
use super::describe::format_size;
use super::verify::torn_tail_finding;
use super::view::DirectoryView;
use crate::checkpoint::CheckpointPosition;
use crate::format::lsn::Lsn;
use crate::index::{Operation, Owner, Reference, Snapshot};
use crate::recovery::scan::ScanResult;
use crate::segments::Segment;

/// Writes a report to `out` that lists each journal segment, its LSN range and the reasons why it
/// has not been reclaimed.
///
/// # Errors
/// Fails if the directory cannot be opened or recovered, or if writing to `out` fails.
pub fn explain(
    files: &Arc<dyn FileSystem>,
    directory: &Path,
    out: &mut dyn Write,
) -> Result<(), InspectError> {
    let view = DirectoryView::open(files, directory)?;
    let (snapshot, position, scanned) = view.state()?;
    let report = SegmentReport {
        view: &view,
        usages: segment_usages(&snapshot, &view.segments.live()),
        snapshot,
        position,
        scanned,
    };
    report.write(out).map_err(InspectError::Output)
}

struct SegmentReport<'a> {
    view: &'a DirectoryView,
    snapshot: Snapshot,
    position: CheckpointPosition,
    scanned: ScanResult,
    /// The live messages in each segment, keyed by the segment's base LSN.
    usages: LookupMap<Lsn, SegmentUsage>,
}

/// The live messages that prevent a segment from being reclaimed.
#[derive(Default)]
struct SegmentUsage {
    /// Number of live messages per queue.
    queues: BTreeMap<u32, u64>,
    /// Number of messages in prepared transactions.
    prepared: u64,
    /// The LSN and id of the oldest live message in the segment.
    first: Option<(Lsn, StoredId)>,
}

fn segment_usages(snapshot: &Snapshot, segments: &[Segment]) -> LookupMap<Lsn, SegmentUsage> {
    let mut usages = LookupMap::<Lsn, SegmentUsage>::new();
    let mut record = |stored: StoredId, reference: &Reference, is_prepared: bool| {
        let next = segments.partition_point(|segment| segment.base <= reference.lsn);
        let Some(segment) = next.checked_sub(1).map(|index| &segments[index]) else {
            return;
        };
        let usage = usages.entry(segment.base).or_default();
        if is_prepared {
            usage.prepared += 1;
        } else {
            *usage.queues.entry(reference.queue).or_default() += 1;
        }
        let candidate = (reference.lsn, stored);
        usage.first = Some(usage.first.map_or(candidate, |first| first.min(candidate)));
    };
    snapshot
        .references
        .iter()
        .for_each(|(stored, reference)| record(*stored, reference, false));
    for operation in snapshot
        .transactions
        .iter()
        .flat_map(|transaction| &transaction.operations)
    {
        if let Operation::Send {
            stored, reference, ..
        } = operation
        {
            record(*stored, reference, true);
        }
    }
    usages
}

impl SegmentReport<'_> {
    fn write(&self, out: &mut dyn Write) -> io::Result<()> {
        let segments = &self.view.segments;
        let live = segments.live();
        let CheckpointPosition { epoch, tail, .. } = self.position;
        writeln!(out, "{}", self.view.directory.root().display())?;
        writeln!(out, "checkpoint: up to {tail}, epoch {epoch}")?;
        let bytes = live.iter().map(|segment| segment.length).sum();
        writeln!(
            out,
            "journal: {}, up to {}",
            format_count(live.len() as u64, "segment", bytes),
            self.scanned.end
        )?;
        writeln!(
            out,
            "         {} live messages on queues",
            self.snapshot.references.len()
        )?;
        let is_subscription = |owner: &Owner| matches!(owner, Owner::Subscription { .. });
        let subscriptions = self
            .snapshot
            .queues
            .iter()
            .filter(|(_, owner, _)| is_subscription(owner))
            .count();
        if subscriptions > 0 {
            writeln!(out, "         {subscriptions} durable subscriptions")?;
        }

        if !self.snapshot.facts.is_empty() {
            writeln!(out, "         {} facts", self.snapshot.facts.len())?;
        }
        let spares = segments.spares() as u64;
        writeln!(
            out,
            "         {}",
            format_count(spares, "spare", spares * segments.max_file_length())
        )?;
        let large = segments.large_files();
        let bytes = large.iter().map(|(_, length)| length).sum();
        writeln!(
            out,
            "         {}",
            format_count(large.len() as u64, "large message", bytes)
        )?;
        if let Some(tail_write) = self.scanned.torn_tail.clone() {
            writeln!(
                out,
                "unconfirmed data will be discarded at the next startup: {}",
                torn_tail_finding(tail_write)
            )?;
        }

        for (number, segment) in live.iter().enumerate() {
            let name = segment
                .path
                .file_name()
                .unwrap_or_default()
                .to_string_lossy();
            writeln!(
                out,
                "\n{name}  {} to {}, {}",
                segment.base,
                segment.end(),
                format_size(segment.length)
            )?;
            self.write_reasons(out, segment, number + 1 == live.len())?;
        }
        Ok(())
    }

    fn write_reasons(
        &self,
        out: &mut dyn Write,
        segment: &Segment,
        is_last: bool,
    ) -> io::Result<()> {
        let usage = self.usages.get(&segment.base);
        if let Some(usage) = usage {
            for (queue, messages) in &usage.queues {
                writeln!(
                    out,
                    "  kept: {messages} live messages of {}",
                    self.snapshot.queue_name(*queue)
                )?;
            }
            if usage.prepared > 0 {
                writeln!(
                    out,
                    "  kept: {} messages of prepared transactions",
                    usage.prepared
                )?;
            }
            if let Some((lsn, stored)) = usage.first {
                writeln!(out, "        the first is message {} at {lsn}", stored.0)?;
            }
        }

        if segment.end() > self.position.tail {
            writeln!(out, "  kept: extends past the checkpoint")?;
        }
        if is_last {
            writeln!(out, "  kept: active segment")?;
        }

        if usage.is_none() && segment.end() <= self.position.tail && !is_last {
            writeln!(out, "  obsolete: will be reclaimed at the next checkpoint")?;
        }
        Ok(())
    }
}

fn format_count(count: u64, noun: &str, bytes: u64) -> String {
    let plural = if count == 1 { "" } else { "s" };
    format!("{count} {noun}{plural}, {}", format_size(bytes))
}
