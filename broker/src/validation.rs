//! Validates the broker settings that depend on other settings or on the host.

use corriere_core::{Destination, DestinationPattern};

use crate::config::BrokerConfig;
use crate::internal;
use crate::machine::time_zone;
use crate::policy::{DeadLetterStrategy, SOURCE_PLACEHOLDER};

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
    /// [`Broker::start`](crate::Broker::start) calls this method.
    ///
    /// # Errors
    /// Fails if the time zone is unknown, a name is invalid, or dead-letter queues or forwarding rules form a cycle.
    pub fn validate(&self) -> Result<(), InvalidSetting> {
        time_zone(&self.scheduler_time_zone).map_err(|error| InvalidSetting {
            setting: "scheduler_time_zone",
            value: self.scheduler_time_zone.clone(),
            reason: error.to_string(),
        })?;
        let policies = self
            .policies
            .iter()
            .map(|it| (&it.dead_letter_queue, it.dead_letter_strategy, Some(&it.pattern)));
        for (name, strategy, pattern) in
            policies.chain([(&self.dead_letter_queue, Some(self.dead_letter_strategy), None)])
        {
            let Some(name) = name else { continue };
            self.check_dead_letter_queue(name, strategy, pattern).map_err(|reason| InvalidSetting {
                setting: "dead_letter_queue",
                value: name.clone(),
                reason,
            })?;
        }
        for policy in &self.policies {
            let Some(name) = &policy.expiry_queue else { continue };
            self.check_dead_letter_queue(name, None, Some(&policy.pattern))
                .map_err(|reason| InvalidSetting { setting: "expiry_queue", value: name.clone(), reason })?;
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
            return Err("`dead_letter_strategy` is `discard`; remove one of the two settings".to_owned());
        }
        let mut queue = Destination::queue(name).map_err(|error| error.to_string())?;
        internal::check(&queue).map_err(|error| error.to_string())?;
        if name.replacen(SOURCE_PLACEHOLDER, "", 1).contains(['{', '}', ',', '*', '>', '?']) {
            return Err(format!(
                "expected the name of one queue, optionally with one `{SOURCE_PLACEHOLDER}`"
            ));
        }
        if name == SOURCE_PLACEHOLDER || DestinationPattern::queue(name).is_ok_and(|it| Some(&it) == source) {
            return Err("a queue cannot be its own dead-letter queue".to_owned());
        }
        let mut path = vec![name.to_owned()];
        while let Some(next) = self.dead_letter_queue(&queue) {
            if path.contains(&next) {
                return Err(format!("dead letters would move in a cycle: {} -> {next}", path.join(" -> ")));
            }
            queue = Destination::queue(&next).map_err(|error| error.to_string())?;
            path.push(next);
        }
        Ok(())
    }
}
