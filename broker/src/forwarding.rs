//! The configured routing: forwarding rules, virtual topics and declared destinations.

use corriere_core::collections::LookupSet;
use corriere_core::virtual_topics::{consumer_queues, most_specific, topic_of};
use corriere_core::{Destination, DestinationPattern, Selector};

use crate::config::BrokerConfig;
use crate::internal::is_internal;
use crate::policy::SOURCE_PLACEHOLDER;
use crate::validation::InvalidSetting;

/// A rule that copies the messages sent to some destinations to others. It implements ActiveMQ's composite queues,
/// composite topics and mirrored queues.
#[derive(Clone, Debug, PartialEq)]
pub struct ForwardRule {
    /// The name that identifies the rule in errors.
    pub name: String,
    /// The destinations whose messages are forwarded.
    pub from: DestinationPattern,
    /// The destinations that get a copy. `{name}` expands to the name of the source, and makes the rule a *mirror*.
    /// Mirrors do not apply to the copies that come from a mirror.
    pub to: Vec<Destination>,
    /// The messages to which the rule applies, or `None` for all of them.
    pub selector: Option<Selector>,
    /// Whether the messages to which the rule applies bypass their source.
    pub is_forward_only: bool,
}

impl ForwardRule {
    pub(crate) fn is_mirror(&self) -> bool {
        self.to.iter().any(|to| to.name().contains(SOURCE_PLACEHOLDER))
    }

    /// Returns the destinations for a message from `source`, or `None` if that results in an invalid name.
    pub(crate) fn targets(&self, source: &Destination) -> Option<Vec<Destination>> {
        let mut targets = Vec::with_capacity(self.to.len());
        for to in &self.to {
            if !to.name().contains(SOURCE_PLACEHOLDER) {
                targets.push(to.clone());
                continue;
            }
            let name = to.name().replace(SOURCE_PLACEHOLDER, source.name());
            let target = if to.is_topic() { Destination::topic(&name) } else { Destination::queue(&name) };
            targets.push(target.ok().filter(|it| !is_internal(it))?);
        }
        Some(targets)
    }
}

impl BrokerConfig {
    /// Like [`Destination::virtual_topic`], for both the configured and the default names.
    pub(crate) fn virtual_topic(&self, queue: &Destination) -> Option<Destination> {
        if is_internal(queue) { None } else { topic_of(&self.virtual_topics, queue) }
    }

    pub(crate) fn is_selector_aware(&self, queue: &Destination) -> bool {
        !is_internal(queue)
            && most_specific(&self.virtual_topics, queue).is_some_and(|(it, _)| it.is_selector_aware)
    }

    /// Returns whether a client's first use of the physical `destination` may create it.
    pub(crate) fn may_create(&self, destination: &Destination) -> bool {
        if self.auto_create || destination.is_temporary() || is_internal(destination) {
            return true;
        }
        // The advisory topics and the scheduler's management topic belong to the broker.
        let is_brokers = if destination.is_topic() {
            destination.name().starts_with("ActiveMQ.")
        } else {
            self.is_dlq(destination.name())
        };
        let is_named_by =
            |rule: &ForwardRule| rule.from.as_destination() == destination || rule.to.contains(destination);
        is_brokers
            || self.destinations.iter().any(|it| it.includes(destination))
            || self.forwards.iter().any(is_named_by)
    }

    pub(crate) fn validate_routing(&self) -> Result<(), InvalidSetting> {
        let invalid = |setting, value: &str, reason: &str| InvalidSetting {
            setting,
            value: value.to_owned(),
            reason: reason.to_owned(),
        };
        for declared in &self.destinations {
            if declared.is_temporary() || declared.is_composite() || is_internal(declared) {
                let reason =
                    format!("`{declared}` is temporary, composite or reserved, and cannot be declared");
                return Err(invalid("destinations", declared.name(), &reason));
            }
        }
        for names in &self.virtual_topics {
            if !names.has_valid_prefix() {
                let reason = "expected names or `*`, each followed by a dot, as in `Consumer.*.`";
                return Err(invalid("prefix", &names.prefix, reason));
            }
        }
        let is_valid_target = |to: &Destination| {
            to.is_physical()
                && !to.is_temporary()
                && !is_internal(to)
                && !to.name().replacen(SOURCE_PLACEHOLDER, "", 1).contains(['{', '}'])
        };
        let mut acyclic = LookupSet::new();
        for rule in &self.forwards {
            if rule.to.is_empty() || !rule.to.iter().all(is_valid_target) {
                let reason =
                    "`to` must list queues or topics without wildcards, each optionally with one `{name}`";
                return Err(invalid("forwards", &rule.name, reason));
            }
        }
        for rule in &self.forwards {
            let mut path = Vec::new();
            if self.find_cycle(rule.from.as_destination(), false, &mut path, &mut acyclic) {
                let path: Vec<_> = path.iter().map(ToString::to_string).collect();
                let reason = format!("messages would be forwarded in a cycle: {}", path.join(" -> "));
                return Err(invalid("forwards", &rule.name, &reason));
            }
        }
        Ok(())
    }

    /// Follows every route from `source`, which can be a wildcard, regardless of selectors. Returns whether it has
    /// found a cycle, and then leaves the route in `path`.
    fn find_cycle(
        &self,
        source: &Destination,
        is_mirrored: bool,
        path: &mut Vec<Destination>,
        acyclic: &mut LookupSet<(Destination, bool)>,
    ) -> bool {
        let is_cycle = path.contains(source);
        path.push(source.clone());
        if is_cycle {
            return true;
        }
        if !acyclic.contains(&(source.clone(), is_mirrored)) {
            for rule in &self.forwards {
                if !rule.from.overlaps(source) || (is_mirrored && rule.is_mirror()) {
                    continue;
                }
                for to in rule.targets(source).unwrap_or_default() {
                    if self.find_cycle(&to, is_mirrored || rule.is_mirror(), path, acyclic) {
                        return true;
                    }
                }
            }
            for queues in consumer_queues(&self.virtual_topics, source) {
                if self.find_cycle(&queues, is_mirrored, path, acyclic) {
                    return true;
                }
            }
            acyclic.insert((source.clone(), is_mirrored));
        }
        path.pop();
        false
    }
}
