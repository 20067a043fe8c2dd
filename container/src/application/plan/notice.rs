//! Notices about configuration settings that deserve attention but do not prevent startup.

use std::fmt;

use crate::config::{IgnoredKey, Location};

/// A notice about a configuration that is valid but may not behave as expected.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum ConfigNotice {
    /// A listener is disabled.
    #[non_exhaustive]
    ListenerDisabled {
        /// The listener id.
        listener: &'static str,
        /// The location of the configuration key that disables the listener.
        location: Location,
    },
    /// An acknowledge mode is ignored because the listener is transacted.
    #[non_exhaustive]
    AckModeIgnored {
        /// The listener id.
        listener: &'static str,
        /// Where `transacted` is set.
        transacted: Location,
        /// Where the acknowledge mode is set.
        acknowledge: Location,
    },
    /// No broker is configured, so the application uses an embedded broker without a data directory.
    InMemoryBroker,
    /// A configuration key is accepted but has no effect.
    IgnoredKey(IgnoredKey),
}

impl ConfigNotice {
    pub(in super::super) fn log(&self) {
        match self {
            Self::ListenerDisabled { .. } | Self::IgnoredKey(_) => tracing::info!("{self}"),
            Self::AckModeIgnored { .. } | Self::InMemoryBroker => tracing::warn!("{self}"),
        }
    }
}

impl fmt::Display for ConfigNotice {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::ListenerDisabled { listener, location } => {
                write!(f, "listener `{listener}` is disabled by {location}")
            }
            Self::AckModeIgnored { listener, transacted, acknowledge } => write!(
                f,
                "listener `{listener}` is transacted because of {transacted}; {acknowledge} has no \
                 effect"
            ),
            Self::InMemoryBroker => f.write_str(
                "no broker is configured, so messages are kept in memory and are lost on exit; set \
                 `broker.data_directory` to store them, or `connection_factories.default.url` to use a remote broker",
            ),
            Self::IgnoredKey(key) => key.fmt(f),
        }
    }
}
