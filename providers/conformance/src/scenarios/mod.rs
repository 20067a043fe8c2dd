//! The list of scenarios. The scenario of a feature must fail without a timeout if the broker lacks
//! the feature.

mod failures;
mod optional;
mod postponements;
mod queues;
mod topics;

use std::pin::Pin;

use crate::feature::Feature;
use crate::fixture::{Fixture, Outcome};

type Steps<'a> = Pin<Box<dyn Future<Output = Outcome> + Send + 'a>>;

pub(crate) struct Scenario {
    pub(crate) name: &'static str,
    /// The feature that the scenario verifies, or `None` if every provider must pass it.
    pub(crate) feature: Option<Feature>,
    pub(crate) run: fn(&Fixture) -> Steps<'_>,
}

macro_rules! scenario {
    ($function:path) => {
        scenario!($function, None)
    };
    ($function:path, $feature:expr) => {
        Scenario {
            name: stringify!($function),
            feature: $feature,
            run: |fixture| Box::pin($function(fixture)),
        }
    };
}

pub(crate) const SCENARIOS: &[Scenario] = &[
    scenario!(queues::backlog_larger_than_the_prefetch_arrives_in_order),
    scenario!(queues::headers_properties_and_bodies_are_preserved),
    scenario!(queues::auto_mode_removes_only_the_received_messages),
    scenario!(queues::close_sends_lazy_acknowledgements),
    scenario!(queues::client_acknowledgement_covers_only_earlier_messages),
    scenario!(queues::individual_acknowledgement_does_not_remove_an_earlier_message),
    scenario!(queues::receive_without_waiting_reports_whether_there_is_a_message),
    scenario!(queues::successive_pull_consumers_continue_in_order),
    scenario!(queues::busy_worker_does_not_block_another),
    scenario!(failures::delayed_redelivery_keeps_the_order),
    scenario!(failures::non_blocking_redelivery_lets_later_messages_pass),
    scenario!(failures::last_failure_moves_the_message_to_the_dead_letter_queue),
    scenario!(failures::dead_letter_has_the_properties_and_the_cause),
    scenario!(failures::consumer_can_name_its_dead_letter_queue),
    scenario!(failures::only_the_committed_attempt_takes_effect),
    scenario!(failures::close_rolls_back_a_transaction_larger_than_the_prefetch),
    scenario!(postponements::due_and_untried_messages_take_turns),
    scenario!(
        postponements::groups_take_turns_and_keep_their_order,
        Some(Feature::MessageGroups)
    ),
    scenario!(postponements::another_message_follows_a_postponed_one),
    scenario!(
        topics::each_subscriber_receives_what_is_sent_after_it_subscribed,
        Some(Feature::Topics)
    ),
    scenario!(
        topics::durable_subscription_keeps_messages_until_it_is_deleted,
        Some(Feature::DurableSubscriptions)
    ),
    scenario!(
        topics::shared_subscription_divides_its_messages,
        Some(Feature::SharedSubscriptions)
    ),
    scenario!(
        topics::wildcard_matches_several_topics,
        Some(Feature::TopicWildcards)
    ),
    scenario!(
        topics::selector_filters_a_subscription,
        Some(Feature::TopicSelectors)
    ),
    scenario!(
        topics::no_local_skips_the_messages_of_its_connection,
        Some(Feature::NoLocal)
    ),
    scenario!(
        topics::temporary_topic_reaches_each_subscriber,
        Some(Feature::TemporaryTopics)
    ),
    scenario!(
        optional::selector_leaves_other_messages_in_the_queue,
        Some(Feature::QueueSelectors)
    ),
    scenario!(
        optional::reply_reaches_a_temporary_queue,
        Some(Feature::TemporaryQueues)
    ),
    scenario!(
        optional::unsettled_group_stays_with_one_consumer,
        Some(Feature::MessageGroups)
    ),
    scenario!(
        optional::delayed_message_arrives_when_it_is_due,
        Some(Feature::Scheduling)
    ),
    scenario!(
        optional::repeated_duplicate_id_is_discarded,
        Some(Feature::DuplicateIds)
    ),
    scenario!(
        optional::send_replaces_only_the_waiting_message_with_its_key,
        Some(Feature::ReplaceKeys)
    ),
    scenario!(
        optional::expired_message_is_not_delivered,
        Some(Feature::Expiry)
    ),
    scenario!(
        optional::message_that_expires_during_its_delay_holds_back_nothing,
        Some(Feature::Expiry)
    ),
    scenario!(
        optional::standby_takes_over_from_the_exclusive_consumer,
        Some(Feature::ExclusiveConsumers)
    ),
    scenario!(
        optional::durable_acknowledgement_removes_only_its_message,
        Some(Feature::DurableAcks)
    ),
    scenario!(optional::browser_does_not_consume, Some(Feature::Browsers)),
    scenario!(optional::values_keep_their_types, Some(Feature::JmsTypes)),
    scenario!(optional::prepared_branch_commits, Some(Feature::Xa)),
];
