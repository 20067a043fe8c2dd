//! Versions of the wire format.

use std::fmt;

/// A supported OpenWire version, from 9 to 12.
///
/// Fields that were added after the negotiated version are omitted on the wire.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Version(u8);

impl Version {
    /// The oldest supported version.
    pub const MINIMUM: Self = Self(9);

    /// The newest supported version.
    pub const MAXIMUM: Self = Self(12);

    /// Returns the highest version supported by both sides, or `None` if `peer_version` is too old.
    #[must_use]
    pub fn negotiate(peer_version: i32) -> Option<Self> {
        let newest = peer_version.min(i32::from(Self::MAXIMUM.0));
        u8::try_from(newest)
            .ok()
            .map(Self)
            .filter(|version| *version >= Self::MINIMUM)
    }

    /// Returns the version number.
    #[must_use]
    pub fn number(self) -> u8 {
        self.0
    }

    #[cfg(test)]
    pub(crate) fn all() -> impl Iterator<Item = Self> {
        (Self::MINIMUM.0..=Self::MAXIMUM.0).map(Self)
    }
}

impl Default for Version {
    /// Returns the newest supported version.
    fn default() -> Self {
        Self::MAXIMUM
    }
}

impl fmt::Display for Version {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn negotiates_highest_common_version() {
        let negotiate = |peer_version| Version::negotiate(peer_version).map(Version::number);
        assert_eq!(
            (
                negotiate(9),
                negotiate(12),
                negotiate(13),
                negotiate(i32::MAX)
            ),
            (Some(9), Some(12), Some(12), Some(12))
        );
        assert_eq!(
            (
                negotiate(8),
                negotiate(1),
                negotiate(0),
                negotiate(-1),
                negotiate(i32::MIN)
            ),
            (None, None, None, None, None)
        );
        assert_eq!(Version::all().count(), 4);
    }
}
