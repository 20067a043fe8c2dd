//! A bit set of message locations.

use super::message::Location;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct LocationSet(u8);

impl LocationSet {
    pub(super) fn only(location: Location) -> Self {
        Self(1 << location as u8)
    }

    pub(super) fn empty() -> Self {
        Self(0)
    }

    pub(super) fn union(self, other: Self) -> Self {
        Self(self.0 | other.0)
    }

    pub(super) fn contains(self, location: Location) -> bool {
        self.0 & (1 << location as u8) != 0
    }

    /// Returns the locations where a message may be after an attempt to move it from `from` to
    /// `to`. `happened` is the outcome of the move. If the outcome is unknown (`None`), both
    /// locations remain possible.
    pub(super) fn after_move(self, from: Location, to: Location, happened: Option<bool>) -> Self {
        if !self.contains(from) || happened == Some(false) {
            return self;
        }
        let bits = self.0 | (1 << to as u8);
        Self(if happened == Some(true) {
            bits & !(1 << from as u8)
        } else {
            bits
        })
    }

    pub(super) fn to_vec(self) -> Vec<Location> {
        [
            Location::NotEnqueued,
            Location::Queue,
            Location::Prepared,
            Location::Dlq,
            Location::Consumed,
        ]
        .into_iter()
        .filter(|location| self.contains(*location))
        .collect()
    }
}
