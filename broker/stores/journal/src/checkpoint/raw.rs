//! Finds the rows in a damaged checkpoint file, which redb refuses as a whole.
//!
//! This follows version 3 of redb's file format, and trusts nothing but the checksums of the rows.

use std::collections::HashSet;
use std::ops::Range;

use super::extent::PAGE_BYTES;
use super::rows::Table;

const PAGE: usize = PAGE_BYTES as usize;
/// The byte whose lowest bit selects the current commit.
const FLAGS_OFFSET: usize = 9;
/// Where each of the two commits has the page number of its list of tables.
const ROOT_OFFSETS: [usize; 2] = [72, 200];
/// Where a table's definition has the page number of its root. The byte before it is 0 if the table
/// is empty.
const TABLE_ROOT_OFFSET: usize = 10;
const BRANCH: u8 = 2;
/// The largest page in which a flipped bit is searched. The search takes quadratic time.
const MAX_CORRECTED_BYTES: usize = 4 * PAGE;

/// A row with a valid checksum.
#[derive(Debug)]
pub(super) struct Row {
    pub(super) key: Vec<u8>,
    /// The value and the checksum.
    pub(super) sealed: Vec<u8>,
    /// Whether the row is valid only after a bit has been flipped back.
    pub(super) is_corrected: bool,
}

/// The contents of a checkpoint file.
pub(super) struct RawFile<'a>(pub(super) &'a [u8]);

impl RawFile<'_> {
    /// Returns the rows of the last commit in the order of the tree. `None` stands for any number
    /// of unreadable rows.
    pub(super) fn rows(&self, table: Table) -> Vec<Option<Row>> {
        let Some(definition) = self.definition(table) else {
            return vec![None];
        };
        if definition.get(TABLE_ROOT_OFFSET - 1) == Some(&0) {
            return Vec::new();
        }

        let (mut rows, mut visited) = (Vec::new(), HashSet::new());
        let mut pending = vec![page_at(definition, TABLE_ROOT_OFFSET)];
        while let Some(range) = pending.pop() {
            let page = match range {
                Some(range) if visited.insert(range.start) => self.0.get(range),
                _ => None,
            };
            match page {
                Some(page) if page[0] == BRANCH => {
                    // A header of 8 bytes and a checksum of 16 bytes for each child precede the
                    // page numbers.
                    let children = count(page) + 1;
                    pending.extend(
                        (0..children)
                            .rev()
                            .map(|child| page_at(page, 8 + 16 * children + 8 * child)),
                    );
                }
                Some(page) => rows.extend(read_leaf(table, page)),
                None => rows.push(None),
            }
        }
        rows
    }

    /// Returns the rows of every page, including free pages, whose rows may have been changed or
    /// deleted since.
    pub(super) fn strays(&self, table: Table) -> impl Iterator<Item = Row> {
        (PAGE..self.0.len()).step_by(PAGE).flat_map(move |start| {
            let page = &self.0[start..];
            (0..count(page).min(PAGE)).filter_map(move |index| read_row(table, page, index))
        })
    }

    fn definition(&self, table: Table) -> Option<&[u8]> {
        let commit = usize::from(self.0.get(FLAGS_OFFSET)? & 1);
        // The few tables fit in one leaf.
        let tables = self.0.get(page_at(self.0, ROOT_OFFSETS[commit])?)?;
        let mut entries = (0..count(tables)).filter_map(|index| entry(tables, index));
        entries
            .find(|(name, _)| *name == table.name().as_bytes())
            .map(|(_, definition)| definition)
    }
}

/// Decodes the page number at `offset`, and returns the page's place in the file.
fn page_at(bytes: &[u8], offset: usize) -> Option<Range<usize>> {
    const INDEX_BITS: u32 = 20;
    const MASK: u64 = (1 << INDEX_BITS) - 1;
    let number = u64::from_le_bytes(*bytes.get(offset..)?.first_chunk()?);
    let (order, region) = (number >> 59, (number >> INDEX_BITS) & MASK);
    let first = 1 + (region << INDEX_BITS) + ((number & (MASK >> order)) << order);
    let in_bytes = |pages: u64| usize::try_from(pages * PAGE_BYTES).ok();
    Some(in_bytes(first)?..in_bytes(first + (1 << order))?)
}

/// Returns the number of keys in a page.
fn count(page: &[u8]) -> usize {
    page.get(2..)
        .and_then(<[u8]>::first_chunk)
        .map_or(0, |count| u16::from_le_bytes(*count).into())
}

/// Returns a key and its value. A leaf has the end of each key, the end of each value, the keys and
/// the values.
fn entry(leaf: &[u8], index: usize) -> Option<(&[u8], &[u8])> {
    let count = count(leaf);
    let end = |field: usize| {
        Some(u32::from_le_bytes(*leaf.get(4 + 4 * field..)?.first_chunk()?) as usize)
    };
    let field = |field: usize| {
        let start = if field == 0 {
            4 + 8 * count
        } else {
            end(field - 1)?
        };
        leaf.get(start..end(field)?)
    };
    Some((field(index)?, field(count + index)?))
}

fn is_valid(table: Table, leaf: &[u8], index: usize) -> bool {
    entry(leaf, index).is_some_and(|(key, sealed)| table.unseal(key, sealed).is_some())
}

fn read_row(table: Table, leaf: &[u8], index: usize) -> Option<Row> {
    let (key, sealed) = entry(leaf, index)?;
    table.unseal(key, sealed)?;
    Some(Row {
        key: key.to_vec(),
        sealed: sealed.to_vec(),
        is_corrected: false,
    })
}

fn read_leaf(table: Table, leaf: &[u8]) -> Vec<Option<Row>> {
    // No leaf is empty.
    let indexes = |leaf: &[u8]| 0..count(leaf).max(1);
    let rows: Vec<_> = indexes(leaf)
        .map(|index| read_row(table, leaf, index))
        .collect();
    let Some(damaged) = rows.iter().position(Option::is_none) else {
        return rows;
    };
    if leaf.len() > MAX_CORRECTED_BYTES {
        return rows;
    }

    let mut copy = leaf.to_vec();
    for bit in 0..8 * copy.len() {
        copy[bit / 8] ^= 1 << (bit % 8);
        if is_valid(table, &copy, damaged)
            && indexes(&copy).all(|index| is_valid(table, &copy, index))
        {
            let corrected = |index| {
                let is_corrected = !is_valid(table, leaf, index);
                read_row(table, &copy, index).map(|row| Row {
                    is_corrected,
                    ..row
                })
            };
            return indexes(&copy).map(corrected).collect();
        }
        copy[bit / 8] ^= 1 << (bit % 8);
    }
    rows
}
