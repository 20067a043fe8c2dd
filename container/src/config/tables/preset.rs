//! The `broker.preset` setting, which replaces Corriere's defaults with those of another broker, such as
//! ActiveMQ.

use super::broker::DeadLetterConfig;
use crate::config::reader::TableReader;
use crate::config::{unknown_name, value};

/// An alternative set of defaults for the embedded broker and its connection factories. Explicitly configured
/// values take precedence over the preset.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Preset {
    /// Uses ActiveMQ's default settings.
    ActiveMq,
}

impl Preset {
    const ALL: [Self; 1] = [Self::ActiveMq];

    /// Returns the value of `broker.preset` that selects this preset.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::ActiveMq => "activemq",
        }
    }

    /// Returns the memory limit in bytes.
    #[must_use]
    pub const fn memory_limit(self) -> u64 {
        match self {
            Self::ActiveMq => 1 << 30,
        }
    }

    /// Returns the dead-letter strategy that this preset selects.
    #[must_use]
    pub const fn dead_letter_strategy(self) -> DeadLetterConfig {
        match self {
            Self::ActiveMq => DeadLetterConfig::Shared,
        }
    }

    /// Returns whether queues deliver higher-priority messages first.
    #[must_use]
    pub const fn prioritized_messages(self) -> bool {
        match self {
            Self::ActiveMq => false,
        }
    }

    /// Returns the preset's prefetch settings as URL options. They apply to connection factories that connect
    /// to the embedded broker.
    pub(crate) const fn prefetch(self) -> [(&'static str, &'static str); 3] {
        match self {
            Self::ActiveMq => [
                ("jms.prefetchPolicy.queuePrefetch", "1000"),
                ("jms.prefetchPolicy.topicPrefetch", "32766"),
                ("jms.prefetchPolicy.boundedExtension", "false"),
            ],
        }
    }
}

pub(super) fn read(table: &TableReader<'_>) -> Option<Preset> {
    let named = table.setting("preset", value::string)?;
    let found = Preset::ALL.into_iter().find(|preset| preset.name() == named.value);
    if found.is_none() {
        let known = Preset::ALL.map(|preset| preset.name().to_owned());
        table.report(unknown_name("preset", &named, known.to_vec()));
    }
    found
}
