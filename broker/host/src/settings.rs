//! Translates the `[broker]` table into the settings of the broker and its journal.

use std::path::Path;

use corriere_broker::{
    BrokerConfig, DeadLetterStrategy, DestinationLimits, DestinationPolicy, ForwardRule, FullPolicy,
};
use corriere_broker_journal::JournalOptions;
use corriere_core::virtual_topics::VirtualTopics;

use crate::config::{
    DeadLetterConfig, EmbeddedBrokerConfig, ForwardConfig, FullPolicyConfig, PolicyConfig,
    VirtualTopicConfig,
};

/// Journal segment lengths are rounded down to a multiple of this size.
const PAGE_BYTES: u64 = 4096;

/// Returns the options for a journal in `<data directory>/<broker name>`, or `None` if no data
/// directory is configured.
pub(crate) fn local_journal(table: &EmbeddedBrokerConfig) -> Option<JournalOptions> {
    let configured = &table.data_directory.as_ref()?.value;
    // Use an absolute path so that logs and errors show the actual directory.
    let directory = std::path::absolute(configured).unwrap_or_else(|_| configured.clone());
    Some(journal_options(
        table,
        &directory.join(table.subdirectory()),
    ))
}

/// Returns the options for a journal in `directory`.
#[must_use]
pub fn journal_options(table: &EmbeddedBrokerConfig, directory: &Path) -> JournalOptions {
    let store = &table.store;
    let mut options = JournalOptions::new(directory);
    options.max_file_length = store.max_file_length / PAGE_BYTES * PAGE_BYTES;
    options.sync_on_write = table.sync_on_write;
    options.ack_sync = store.ack_sync;
    options.cleanup_interval = store.cleanup_interval;
    options.scrub_interval = store.scrub_interval;
    options.checkpoint_size = store.checkpoint_size;
    options.store_limit = store.store_limit.or(options.store_limit);
    if store.archive_data_logs {
        options.archive = Some(directory.join(&store.directory_archive));
    }
    options
}

/// Builds the broker configuration from the `[broker]` table.
#[must_use]
pub fn broker_settings(table: &EmbeddedBrokerConfig) -> BrokerConfig {
    BrokerConfig {
        memory_limit: table.memory_limit,
        temp_limit: table.temp_limit,
        send_timeout: table.send_timeout,
        idle_destination_timeout: Some(table.idle_destination_timeout).filter(|it| !it.is_zero()),
        offline_subscription_timeout: table
            .offline_subscription_timeout
            .filter(|it| !it.is_zero()),
        prioritized_messages: table.prioritized_messages,
        redelivery: table.redelivery.clone(),
        dead_letter_strategy: dead_letters(table.dead_letter_strategy),
        dead_letter_non_persistent: table.dead_letter_non_persistent,
        dead_letter_queue: table.dead_letter_queue.clone().map(|name| name.value),
        dead_letter_expiration: table.dead_letter_expiration,
        duplicate_id_cache_size: table.duplicate_id_cache_size,
        duplicate_id_window: table.duplicate_id_window,
        scheduler_time_zone: table.scheduler_time_zone.value.clone(),
        policies: table.policies.values().map(policy).collect(),
        destinations: table.destinations.clone(),
        auto_create: table.auto_create,
        forwards: table
            .forwards
            .iter()
            .map(|(name, rule)| forward_rule(name, rule))
            .collect(),
        virtual_topics: table.virtual_topics.values().map(virtual_topics).collect(),
        has_remote_clients: table.has_remote_clients(),
        ..BrokerConfig::default()
    }
}

fn forward_rule(name: &str, table: &ForwardConfig) -> ForwardRule {
    ForwardRule {
        name: name.to_owned(),
        from: table.pattern.value.clone(),
        to: table.to.clone(),
        selector: table.selector.clone(),
        is_forward_only: table.forward_only,
    }
}

pub(crate) fn virtual_topics(table: &VirtualTopicConfig) -> VirtualTopics {
    VirtualTopics {
        topics: table.topic.clone(),
        prefix: table.prefix.value.clone(),
        is_selector_aware: table.selector_aware,
    }
}

fn policy(table: &PolicyConfig) -> DestinationPolicy {
    DestinationPolicy {
        pattern: table.pattern.value.clone(),
        redelivery: table.redelivery.clone(),
        prefetch: table.prefetch,
        dead_letter_strategy: table.dead_letter_strategy.map(dead_letters),
        dead_letter_non_persistent: table.dead_letter_non_persistent,
        dead_letter_queue: table.dead_letter_queue.clone().map(|name| name.value),
        dead_letter_expiration: table.dead_letter_expiration,
        expiry_queue: table.expiry_queue.clone().map(|name| name.value),
        last_value_key: table.last_value_key.clone(),
        share_duplicate_ids: table.share_duplicate_ids,
        limits: DestinationLimits {
            memory_limit: table.memory_limit,
            max_messages: table.max_messages.map(u64::from),
            full_policy: match table.full_policy {
                FullPolicyConfig::Block => FullPolicy::Block,
                FullPolicyConfig::Fail => FullPolicy::Fail,
                FullPolicyConfig::DropOldest => FullPolicy::DropOldest,
            },
            retained_messages: table.retained_messages,
            pending_limit: table.pending_limit.map(u64::from),
            disconnect_slow_subscribers: table.disconnect_slow_subscribers,
        },
    }
}

fn dead_letters(kind: DeadLetterConfig) -> DeadLetterStrategy {
    match kind {
        DeadLetterConfig::Individual => DeadLetterStrategy::Individual,
        DeadLetterConfig::Shared => DeadLetterStrategy::Shared,
        DeadLetterConfig::Discard => DeadLetterStrategy::Discard,
    }
}
