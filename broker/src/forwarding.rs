//! Forwarding rules.

use corriere_core::{Destination, DestinationPattern, Selector};

use crate::policy::SOURCE_PLACEHOLDER;
use crate::reserved_names::is_internal;

/// A rule that copies the messages sent to some destinations to others. It implements ActiveMQ's
/// composite queues, composite topics and mirrored queues.
#[derive(Clone, Debug, PartialEq)]
pub struct ForwardRule {
    /// The name that identifies the rule in errors.
    pub name: String,
    /// The destinations whose messages are forwarded.
    pub from: DestinationPattern,
    /// The destinations that get a copy. `{name}` expands to the name of the source, and makes the
    /// rule a *mirror*. Mirrors do not apply to the copies that come from a mirror.
    pub to: Vec<Destination>,
    /// The messages to which the rule applies, or `None` for all of them.
    pub selector: Option<Selector>,
    /// Whether the messages to which the rule applies bypass their source.
    pub is_forward_only: bool,
}

impl ForwardRule {
    pub(crate) fn is_mirror(&self) -> bool {
        self.to
            .iter()
            .any(|to| to.name().contains(SOURCE_PLACEHOLDER))
    }

    /// Returns the destinations for a message from `source`, or `None` if that results in an
    /// invalid name.
    pub(crate) fn targets(&self, source: &Destination) -> Option<Vec<Destination>> {
        let mut targets = Vec::with_capacity(self.to.len());
        for to in &self.to {
            if !to.name().contains(SOURCE_PLACEHOLDER) {
                targets.push(to.clone());
                continue;
            }
            let name = to.name().replace(SOURCE_PLACEHOLDER, source.name());
            let target = if to.is_topic() {
                Destination::topic(&name)
            } else {
                Destination::queue(&name)
            };
            targets.push(target.ok().filter(|it| !is_internal(it))?);
        }
        Some(targets)
    }
}
