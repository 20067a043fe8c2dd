//! Validates the broker settings that depend on other settings or on the host.

use corriere_core::collections::LookupSet;
use corriere_core::virtual_topics::consumer_queues;
use corriere_core::{Destination, DestinationPattern};

use crate::config::BrokerConfig;
use crate::machine::time_zone;
use crate::policy::{DeadLetterStrategy, SOURCE_PLACEHOLDER};
use crate::reserved_names;
use crate::reserved_names::is_internal;

/// Error returned by [`BrokerConfig::validate`].
#[derive(Clone, Debug, thiserror::Error, PartialEq, Eq)]
#[error("invalid `{setting}` `{value}`: {reason}")]
#[non_exhaustive]
pub struct InvalidSetting {
    /// The name of the setting.
    pub setting: &'static str,
    /// The rejected value.
    pub value: String,
    /// The rule that the value violates.
    pub reason: String,
}

impl BrokerConfig {
    /// Checks the time zone, the routing and the names of dead-letter queues.
    /// `Broker::start` calls this method.
    ///
    /// # Errors
    /// Fails if the time zone is unknown, a name is invalid, or dead-letter queues or forwarding
    /// rules form a cycle.
    pub fn validate(&self) -> Result<(), InvalidSetting> {
        time_zone(&self.scheduler_time_zone).map_err(|error| InvalidSetting {
            setting: "scheduler_time_zone",
            value: self.scheduler_time_zone.clone(),
            reason: error.to_string(),
        })?;
        let policies = self.policies.iter().map(|it| {
            (
                &it.dead_letter_queue,
                it.dead_letter_strategy,
                Some(&it.pattern),
            )
        });
        for (name, strategy, pattern) in policies.chain([(
            &self.dead_letter_queue,
            Some(self.dead_letter_strategy),
            None,
        )]) {
            let Some(name) = name else { continue };
            self.check_dead_letter_queue(name, strategy, pattern)
                .map_err(|reason| InvalidSetting {
                    setting: "dead_letter_queue",
                    value: name.clone(),
                    reason,
                })?;
        }

        for policy in &self.policies {
            let Some(name) = &policy.expiry_queue else {
                continue;
            };
            self.check_dead_letter_queue(name, None, Some(&policy.pattern))
                .map_err(|reason| InvalidSetting {
                    setting: "expiry_queue",
                    value: name.clone(),
                    reason,
                })?;
        }
        self.validate_routing()
    }

    fn check_dead_letter_queue(
        &self,
        name: &str,
        strategy: Option<DeadLetterStrategy>,
        source: Option<&DestinationPattern>,
    ) -> Result<(), String> {
        if strategy == Some(DeadLetterStrategy::Discard) {
            return Err(
                "`dead_letter_strategy` is `discard`; remove one of the two settings".to_owned(),
            );
        }

        let mut queue = Destination::queue(name).map_err(|error| error.to_string())?;
        reserved_names::check(&queue).map_err(|error| error.to_string())?;
        if name
            .replacen(SOURCE_PLACEHOLDER, "", 1)
            .contains(['{', '}', ',', '*', '>', '?'])
        {
            return Err(format!(
                "expected the name of one queue, optionally with one `{SOURCE_PLACEHOLDER}`"
            ));
        }
        if name == SOURCE_PLACEHOLDER
            || DestinationPattern::queue(name).is_ok_and(|it| Some(&it) == source)
        {
            return Err("a queue cannot be its own dead-letter queue".to_owned());
        }

        let mut path = vec![name.to_owned()];
        while let Some(next) = self.dead_letter_queue(&queue) {
            if path.contains(&next) {
                return Err(format!(
                    "dead letters would move in a cycle: {} -> {next}",
                    path.join(" -> ")
                ));
            }
            queue = Destination::queue(&next).map_err(|error| error.to_string())?;
            path.push(next);
        }
        Ok(())
    }

    fn validate_routing(&self) -> Result<(), InvalidSetting> {
        let invalid = |setting, value: &str, reason: &str| InvalidSetting {
            setting,
            value: value.to_owned(),
            reason: reason.to_owned(),
        };
        for declared in &self.destinations {
            if declared.is_temporary() || declared.is_composite() || is_internal(declared) {
                let reason = format!(
                    "`{declared}` is temporary, composite or reserved, and cannot be declared"
                );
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
                && !to
                    .name()
                    .replacen(SOURCE_PLACEHOLDER, "", 1)
                    .contains(['{', '}'])
        };
        let mut acyclic = LookupSet::new();
        for rule in &self.forwards {
            if rule.to.is_empty() || !rule.to.iter().all(is_valid_target) {
                let reason = "`to` must list queues or topics without wildcards, each optionally with one `{name}`";
                return Err(invalid("forwards", &rule.name, reason));
            }
        }

        for rule in &self.forwards {
            let mut path = Vec::new();
            if self.find_cycle(rule.from.as_destination(), false, &mut path, &mut acyclic) {
                let path: Vec<_> = path.iter().map(ToString::to_string).collect();
                let reason = format!(
                    "messages would be forwarded in a cycle: {}",
                    path.join(" -> ")
                );
                return Err(invalid("forwards", &rule.name, &reason));
            }
        }
        Ok(())
    }

    /// Follows every route from `source`, which can be a wildcard, regardless of selectors. Returns
    /// whether it has found a cycle, and then leaves the route in `path`.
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
