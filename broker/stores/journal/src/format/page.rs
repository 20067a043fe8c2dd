//! The on-disk format of index pages. An index page is a journal record that holds index entries
//! evicted from memory.

use std::sync::Arc;

use corriere_broker_store::StoredId;
use corriere_broker_store::codec::fields::{DecodeError, FieldReader, put_u32, put_u64};
use corriere_core::Timestamp;
use corriere_core::message::Priority;

use super::lsn::Lsn;

/// The maximum number of consecutive message sequence numbers that one index page can cover.
pub(crate) const MAX_SPAN: u64 = 1_024;
/// Upper bound on the encoded size of one message's row in an index page, including amortized
/// per-page overhead.
pub(crate) const MAX_ROW_BYTES: u64 = 64;

/// The index entries for a range of messages in one queue. The messages have sequence numbers in
/// `first..first + span`.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct IndexPage {
    pub(crate) queue: u32,
    pub(crate) first: u64,
    pub(crate) span: u64,
    /// One row for each message in the page, sorted by message id.
    pub(crate) rows: Arc<[PageRow]>,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) struct PageRow {
    pub(crate) stored: StoredId,
    /// The message's sequence number, stored as an offset from the first sequence number of the
    /// index page.
    pub(crate) slot: u16,
    pub(crate) lsn: Lsn,
    pub(crate) length: u32,
    pub(crate) size: u64,
    pub(crate) priority: Priority,
    pub(crate) expiration: Option<Timestamp>,
    pub(crate) group: Option<u32>,
}

impl IndexPage {
    pub(super) fn put(&self, out: &mut Vec<u8>) {
        put_u32(out, self.queue);
        put_u64(out, self.first);
        put_u64(out, self.span);
        for row in &*self.rows {
            put_u64(out, row.stored.0);
            out.extend(row.slot.to_le_bytes());
            put_u64(out, row.lsn.0);
            put_u32(out, row.length);
            put_u64(out, row.size);
            out.extend([row.priority.level(), row.expiration.is_some().into()]);
            row.expiration.inspect(|time| put_u64(out, time.0));
            out.push(row.group.is_some().into());
            row.group.inspect(|group| put_u32(out, *group));
        }
    }

    pub(super) fn read(fields: &mut FieldReader<'_>) -> Result<Self, DecodeError> {
        let (queue, first, span, mut rows) =
            (fields.u32()?, fields.u64()?, fields.u64()?, Vec::new());
        while !fields.rest().is_empty() {
            rows.push(PageRow {
                stored: StoredId(fields.u64()?),
                slot: u16::from_le_bytes(fields.array()?),
                lsn: Lsn(fields.u64()?),
                length: fields.u32()?,
                size: fields.u64()?,
                priority: Priority::new(fields.u8()?).map_err(|_| "priority is greater than 9")?,
                expiration: fields.option(FieldReader::u64)?.map(Timestamp),
                group: fields.option(FieldReader::u32)?,
            });
        }
        if !(1..=MAX_SPAN).contains(&span) || rows.iter().any(|row| u64::from(row.slot) >= span) {
            return Err("invalid index page range");
        }

        Ok(Self {
            queue,
            first,
            span,
            rows: rows.into(),
        })
    }
}
