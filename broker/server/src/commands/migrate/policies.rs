//! Destination policies. Like Corriere, ActiveMQ applies one entry to a destination and inherits
//! nothing from others.

use corriere_core::DestinationPattern;

use super::broker::size;
use super::output::quote;
use super::translator::{Translator, everything, intersection};
use super::xml::Element;

/// ActiveMQ's default prefetch for a non-durable subscriber, in messages.
const TOPIC_PREFETCH: i64 = 32_767;

impl Translator {
    pub(super) fn policies(&mut self, broker: &Element) {
        let Some(map) = broker.first("destinationPolicy/policyMap") else {
            return;
        };
        let mut entries: Vec<(DestinationPattern, &Element)> = Vec::new();
        for entry in map.all("policyEntries/policyEntry") {
            entries.extend(
                self.patterns(entry)
                    .into_iter()
                    .map(|pattern| (pattern, entry)),
            );
        }

        if let Some(entry) = map.first("defaultEntry/policyEntry") {
            // The default entry applies wherever no other does, whatever these attributes say.
            entry.attribute("queue");
            entry.attribute("topic");
            for pattern in everything() {
                if entries.iter().all(|(other, _)| *other != pattern) {
                    entries.push((pattern, entry));
                }
            }
        }

        for (index, (pattern, entry)) in entries.iter().enumerate() {
            self.policy(entry, pattern);
            for (other, _) in &entries[..index] {
                if let Some(common) = intersection(pattern, other)
                    && entries.iter().all(|(it, _)| *it != common)
                {
                    let chosen = if pattern.is_more_specific_than(other) {
                        pattern
                    } else {
                        other
                    };
                    let advice = format!(
                        "overlaps `{other}`; `{common}` gets the policy of `{chosen}`, which may not be ActiveMQ's \
                         choice, so give it a policy of its own"
                    );
                    self.change(entry, "", advice);
                }
            }
        }
        self.priorities(&entries);
    }

    fn priorities(&mut self, entries: &[(DestinationPattern, &Element)]) {
        let mut prioritized = Vec::new();
        for (_, entry) in entries {
            if self.is_set(entry, "prioritizedMessages") {
                prioritized.push(*entry);
            }
        }
        let Some(first) = prioritized.first() else {
            return;
        };
        self.set(first, "broker", "prioritized_messages = true");
        let covers_everything = everything()
            .iter()
            .all(|all| entries.iter().any(|(it, _)| it == all));
        if prioritized.len() < entries.len() || !covers_everything {
            self.change(
                first,
                "prioritizedMessages",
                "`broker.prioritized_messages` applies to all destinations",
            );
        }
    }

    fn policy(&mut self, entry: &Element, pattern: &DestinationPattern) {
        let destination = pattern.as_destination();
        let (kind, is_topic) = (destination.kind().scheme(), destination.is_topic());
        let table = self.new_table("policies", &format!("{kind}_{}", destination.name()));
        self.set(
            entry,
            &table,
            format!("{kind} = {}", quote(destination.name())),
        );

        // Without flow control, the limit only decides when ActiveMQ moves messages to disk.
        let has_flow_control = self.flag(entry, "producerFlowControl") != Some(false);
        if let Some(limit) = self.size(entry, "memoryLimit")
            && has_flow_control
        {
            self.set(entry, &table, format!("memory_limit = {}", size(limit)));
        }
        let (for_queues, for_topics) = (
            self.number(entry, "queuePrefetch"),
            self.number(entry, "topicPrefetch"),
        );
        let prefetch = if is_topic { for_topics } else { for_queues };
        if let Some(prefetch) = prefetch {
            self.set(entry, &table, format!("prefetch = {prefetch}"));
        }
        if let Some(strategy) =
            entry.first("pendingMessageLimitStrategy/constantPendingMessageLimitStrategy")
            && let Some(limit) = self.number(strategy, "limit")
            && limit >= 0
            && is_topic
        {
            // Both brokers count beyond the prefetch, which is much smaller here for STOMP and
            // MQTT.
            let total = limit.saturating_add(prefetch.unwrap_or(TOPIC_PREFETCH));
            self.set(strategy, &table, format!("pending_limit = {total}"));
            self.note(
                strategy,
                "limit",
                format!("becomes {total}, to include ActiveMQ's topic prefetch"),
            );
        }
        let recovery = "subscriptionRecoveryPolicy/lastImageSubscriptionRecoveryPolicy|fixedCountSubscriptionRecoveryPolicy";
        for policy in entry.all(recovery) {
            let default = if policy.name.starts_with("lastImage") {
                1
            } else {
                100
            };
            let count = self.positive(policy, "maximumSize").unwrap_or(default);
            if is_topic {
                self.set(policy, &table, format!("retained_messages = {count}"));
            }
        }
        let strategies = "deadLetterStrategy/individualDeadLetterStrategy|sharedDeadLetterStrategy|discarding|discardingDeadLetterStrategy";
        for strategy in entry.all(strategies) {
            self.dead_letters(strategy, &table, is_topic);
        }
    }

    fn dead_letters(&mut self, strategy: &Element, table: &str, is_topic: bool) {
        if strategy.name.starts_with("discarding") {
            strategy.skip();
            self.set(strategy, table, "dead_letter_strategy = \"discard\"");
            return;
        }

        if strategy.name.starts_with("individual") {
            let for_queues = self.individual_name(strategy, "queue", "ActiveMQ.DLQ.Queue.");
            let for_topics = self.individual_name(strategy, "topic", "ActiveMQ.DLQ.Topic.");
            let name = if is_topic { for_topics } else { for_queues };
            self.set(
                strategy,
                table,
                format!("dead_letter_queue = {}", quote(&name)),
            );
            if is_topic {
                let name = name.replace("{name}", "topic.NAME");
                self.change(
                    strategy,
                    "",
                    format!("the dead letters of the topic NAME go to `{name}`"),
                );
            }
        } else if let Some(queue) = self.destinations(strategy, "deadLetterQueue").first() {
            self.set(
                strategy,
                table,
                format!(
                    "dead_letter_queue = {}",
                    quote(queue.as_destination().name())
                ),
            );
            if queue.as_destination().is_topic() {
                self.change(
                    strategy,
                    "",
                    "dead letters go to a queue of that name instead of the topic",
                );
            }
        }

        if self.is_set(strategy, "processNonPersistent") {
            self.set(strategy, table, "dead_letter_non_persistent = true");
        }
        if let Some(expiration) = self.positive(strategy, "expiration") {
            self.set(
                strategy,
                table,
                format!("dead_letter_expiration = \"{expiration}ms\""),
            );
        }
    }

    fn individual_name(&mut self, strategy: &Element, kind: &str, default_prefix: &str) -> String {
        let prefix = self
            .text(strategy, &format!("{kind}Prefix"))
            .unwrap_or_else(|| default_prefix.to_owned());
        let suffix = self
            .text(strategy, &format!("{kind}Suffix"))
            .unwrap_or_default();
        format!("{prefix}{{name}}{suffix}")
    }
}
