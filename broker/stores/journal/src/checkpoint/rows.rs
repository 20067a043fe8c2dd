//! The checkpoint's tables, and the checksum of a row.
//!
//! redb verifies its pages only when it opens the file. If it later reads a damaged page in order
//! to change another row, it gives the damage a valid page checksum. Each row therefore ends with a
//! checksum of its own.

use redb::TableDefinition;

const CHECKSUM_BYTES: usize = 4;

/// A table of rows. The numbers are part of the format.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Table {
    Queues = 0,
    Subscriptions = 1,
    References = 2,
    Pages = 3,
    Producers = 4,
    Facts = 5,
    Transactions = 6,
    Operations = 7,
    /// A single row with the journal position, the counters and the [`Digests`].
    Position = 8,
}

/// The XOR of the checksums of each table in [`Table::CONTENTS`], which reveals a missing or
/// outdated row.
pub(super) type Digests = [u32; Table::CONTENTS.len()];

impl Table {
    /// The tables of the index, in the order of their numbers. A row refers only to earlier tables.
    pub(super) const CONTENTS: [Self; 8] = [
        Self::Queues,
        Self::Subscriptions,
        Self::References,
        Self::Pages,
        Self::Producers,
        Self::Facts,
        Self::Transactions,
        Self::Operations,
    ];

    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Queues => "queues",
            Self::Subscriptions => "subscriptions",
            Self::References => "references",
            Self::Pages => "pages",
            Self::Producers => "producers",
            Self::Facts => "records",
            Self::Transactions => "transactions",
            Self::Operations => "operations",
            Self::Position => "position",
        }
    }

    /// Keys are bytes, because redb panics on a damaged string. Numbers are big-endian, so that
    /// they keep their order.
    pub(super) fn definition(self) -> TableDefinition<'static, &'static [u8], &'static [u8]> {
        TableDefinition::new(self.name())
    }

    /// Appends the checksum to `value`, and returns it.
    pub(super) fn seal(self, key: &[u8], value: &mut Vec<u8>) -> u32 {
        let checksum = self.checksum(key, value);
        value.extend(checksum.to_le_bytes());
        checksum
    }

    /// Returns the value without its checksum, or `None` if the row is damaged.
    pub(super) fn unseal<'a>(self, key: &[u8], sealed: &'a [u8]) -> Option<&'a [u8]> {
        let (value, checksum) = sealed.split_last_chunk::<CHECKSUM_BYTES>()?;
        (self.checksum(key, value) == u32::from_le_bytes(*checksum)).then_some(value)
    }

    fn checksum(self, key: &[u8], value: &[u8]) -> u32 {
        let prefix = [
            (self as u32).to_le_bytes(),
            (key.len() as u32).to_le_bytes(),
        ];
        [prefix.as_flattened(), key, value]
            .into_iter()
            .fold(0, crc32c::crc32c_append)
    }
}

/// Returns the checksum at the end of a value, without verifying it.
pub(super) fn stored_checksum(sealed: &[u8]) -> u32 {
    sealed
        .last_chunk()
        .map_or(0, |checksum| u32::from_le_bytes(*checksum))
}
