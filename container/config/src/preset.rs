//! The values of `broker.preset`.

/// An alternative set of defaults for the embedded broker and its connection factories. Explicitly
/// configured values take precedence over the preset.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Preset {
    /// Uses ActiveMQ's default settings.
    ActiveMq,
}

impl Preset {
    /// Returns the value of `broker.preset` that selects this preset.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::ActiveMq => "activemq",
        }
    }

    /// Returns the preset's prefetch settings as URL options. They apply to connection factories
    /// that connect to the embedded broker.
    #[must_use]
    pub const fn prefetch(self) -> [(&'static str, &'static str); 3] {
        match self {
            Self::ActiveMq => [
                ("jms.prefetchPolicy.queuePrefetch", "1000"),
                ("jms.prefetchPolicy.topicPrefetch", "32766"),
                ("jms.prefetchPolicy.boundedExtension", "false"),
            ],
        }
    }
}
