//! Elias's gamma code, which encodes a positive number of `n` bits in `2n - 1` bits.
//!
//! A commit has 4 KiB for thousands of small numbers. A compressor would pack them too, but could
//! not promise their size in advance.

/// Returns the length of the code for `number`, which is at least 1.
pub(super) fn length(number: u64) -> usize {
    2 * number.ilog2() as usize + 1
}

#[derive(Default)]
pub(super) struct BitWriter {
    bytes: Vec<u8>,
    bits: usize,
}

impl BitWriter {
    /// Appends `number`, which is at least 1.
    pub(super) fn put(&mut self, number: u64) {
        for position in (0..length(number)).rev() {
            if self.bits.is_multiple_of(8) {
                self.bytes.push(0);
            }
            if number.unbounded_shr(position as u32) & 1 == 1 {
                self.bytes[self.bits / 8] |= 1 << (self.bits % 8);
            }
            self.bits += 1;
        }
    }

    /// Appends a number of either sign. Numbers near 0 have the shortest codes.
    pub(super) fn put_signed(&mut self, number: i64) {
        self.put(
            number
                .unsigned_abs()
                .saturating_mul(2)
                .saturating_add(u64::from(number <= 0)),
        );
    }

    pub(super) fn into_bytes(self) -> Vec<u8> {
        self.bytes
    }
}

/// Reads what a [`BitWriter`] has written. Each method returns `None` at the end, also within a
/// number.
pub(super) struct BitReader {
    bytes: Vec<u8>,
    position: usize,
}

impl BitReader {
    pub(super) fn new(bytes: Vec<u8>) -> Self {
        Self { bytes, position: 0 }
    }

    pub(super) fn take(&mut self) -> Option<i64> {
        let mut zeros = 0;
        while self.bit()? == 0 {
            zeros += 1;
        }
        let mut number = 1_i64;
        for _ in 0..zeros {
            number = number.checked_mul(2)? + self.bit()?;
        }
        Some(number)
    }

    pub(super) fn take_signed(&mut self) -> Option<i64> {
        let code = self.take()?;
        Some(if code % 2 == 0 { code / 2 } else { -(code / 2) })
    }

    fn bit(&mut self) -> Option<i64> {
        let bit = (self.bytes.get(self.position / 8)? >> (self.position % 8)) & 1;
        self.position += 1;
        Some(bit.into())
    }
}
