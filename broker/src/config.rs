//! Broker configuration.

use std::path::PathBuf;
use std::time::Duration;

use corriere_core::virtual_topics::VirtualTopics;
use corriere_core::{Destination, RedeliveryPolicy};

use crate::forwarding::ForwardRule;
use crate::policy::{DeadLetterStrategy, DestinationPolicy};
use crate::schedule_guard::ScheduleGuard;

/// The configuration of a broker.
#[derive(Clone, Debug, PartialEq)]
pub struct BrokerConfig {
    /// Maximum total size of the messages in memory, in bytes. Default: 64 MiB.
    ///
    /// When a send would exceed the limit, the broker first pages out persistent messages and then
    /// spills non-persistent messages to disk. If memory is still full, the broker applies the
    /// target destination's [`FullPolicy`](crate::FullPolicy).
    ///
    /// - At seven eighths of the limit, each user may send one more eighth to nearly empty
    ///   destinations, so that neither a full destination nor another user blocks them. Up to eight
    ///   users have such a share at once. There are no shares if the limit is below 256 KiB.
    /// - If a consumer must complete a send to make progress, that send may use up to twice the
    ///   limit, plus one message.
    /// - A message larger than the limit is accepted once no other messages are in memory, or once
    ///   the consumers of its destination are idle.
    /// - An in-process client can send a body of up to 100 MiB, or up to the limit if that is more.
    /// - Dead-lettering never blocks on the limit.
    pub memory_limit: u64,
    /// Maximum number of index entries cached in memory for paged-out persistent messages. Each
    /// entry takes about 250 bytes. Uncached entries are read from the store on demand. Default:
    /// 32,768.
    pub index_cache_size: usize,
    /// Directory for the spill file, which holds unpersisted messages when memory is full. The
    /// directory must not be shared with another broker. This setting is ignored if the store does
    /// not support loading messages. Default: `None`, which disables spilling.
    pub temp_directory: Option<PathBuf>,
    /// Maximum size of the spill file, in bytes. 0 disables spilling. Default: 1 GiB.
    ///
    /// The broker spills at most one message per 4 KiB of this limit, and counts each further
    /// recipient of a message as two. Each spilled message keeps about 400 bytes in memory, in
    /// addition to `memory_limit`.
    pub temp_limit: u64,
    /// Maximum time a send may block on flow control. Default: 30 s.
    pub send_timeout: Duration,
    /// How long a destination may be idle before the broker removes it and its statistics. A
    /// destination is idle if it has no messages, consumers, subscriptions or open transactions.
    /// `None` disables the timeout. Default: 10 minutes.
    pub idle_destination_timeout: Option<Duration>,
    /// How long a durable subscription may have no consumer before the broker deletes the
    /// subscription and its messages. Broker downtime counts toward the timeout. Default: `None`,
    /// which disables the timeout.
    pub offline_subscription_timeout: Option<Duration>,
    /// Whether queues deliver by message priority instead of in arrival order. Default: `true`.
    pub prioritized_messages: bool,
    /// The default redelivery policy. Destination policies and subscriptions can override it.
    pub redelivery: RedeliveryPolicy,
    /// How undeliverable messages are handled. Default: one dead-letter queue per destination.
    pub dead_letter_strategy: DeadLetterStrategy,
    /// Whether non-persistent messages that fail or expire are dead-lettered instead of discarded.
    /// Default: `None`, which dead-letters only failed messages, except those of MQTT's QoS 0.
    pub dead_letter_non_persistent: Option<bool>,
    /// The name of the dead-letter queue. Overrides the name that `dead_letter_strategy` would
    /// choose. `{name}` expands to the source queue's name, or to `topic.<topic>` for a topic.
    /// Default: `None`.
    pub dead_letter_queue: Option<String>,
    /// How long a message stays in its dead-letter queue before it expires. Default: zero, which
    /// means no expiry.
    pub dead_letter_expiration: Duration,
    /// The number of duplicate ids (`_AMQ_DUPL_ID`) that the broker remembers for each destination.
    /// Each id takes about 100 bytes plus its length, in addition to `memory_limit`. Default:
    /// 20,000.
    pub duplicate_id_cache_size: usize,
    /// How long the broker remembers a duplicate id. Default: 24 hours.
    pub duplicate_id_window: Duration,
    /// The time zone of cron expressions: `UTC`, `system`, or an IANA name such as `Europe/Rome`.
    /// Default: `UTC`.
    pub scheduler_time_zone: String,
    /// The check that suspends the schedules of users who have lost their permission. Default:
    /// `None`, which suspends nothing.
    pub schedule_guard: Option<ScheduleGuard>,
    /// Policies that override these settings for matching destinations. No two policies may have
    /// the same destination pattern.
    pub policies: Vec<DestinationPolicy>,
    /// The queues and topics that exist from startup and cannot be deleted. A wildcard only exempts
    /// its matches from `auto_create`. Default: none.
    pub destinations: Vec<Destination>,
    /// Whether a client's first use creates a destination that the configuration does not name.
    /// Default: `true`.
    pub auto_create: bool,
    /// The forwarding rules. Every rule that matches a message applies. Default: none.
    pub forwards: Vec<ForwardRule>,
    /// The virtual topics, in addition to those with the default names. Default: none.
    pub virtual_topics: Vec<VirtualTopics>,
    /// Whether other processes can send to the broker or consume from it. The host application can
    /// then reach only the queues of its own listeners as an operator. Default: `false`.
    pub has_remote_clients: bool,
}

impl Default for BrokerConfig {
    fn default() -> Self {
        Self {
            memory_limit: 64 * 1024 * 1024,
            index_cache_size: 32_768,
            temp_directory: None,
            temp_limit: 1024 * 1024 * 1024,
            send_timeout: Duration::from_secs(30),
            idle_destination_timeout: Some(Duration::from_secs(600)),
            offline_subscription_timeout: None,
            prioritized_messages: true,
            redelivery: RedeliveryPolicy::default(),
            dead_letter_strategy: DeadLetterStrategy::default(),
            dead_letter_non_persistent: None,
            dead_letter_queue: None,
            dead_letter_expiration: Duration::ZERO,
            duplicate_id_cache_size: 20_000,
            duplicate_id_window: Duration::from_hours(24),
            scheduler_time_zone: "UTC".to_owned(),
            schedule_guard: None,
            policies: Vec::new(),
            destinations: Vec::new(),
            auto_create: true,
            forwards: Vec::new(),
            virtual_topics: Vec::new(),
            has_remote_clients: false,
        }
    }
}
