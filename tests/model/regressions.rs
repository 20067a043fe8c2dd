//! Regression tests. Each replays a minimised operation sequence that once made the broker violate
//! an invariant.

use std::time::Duration;

use corriere_broker::{BrokerConfig, DeadLetterStrategy};
use corriere_core::provider::Credit;

use crate::harness::Harness;
use crate::histories::{assert_no_violation, assert_no_violation_on};
use crate::operations::{AckAction, AdminKind, Operation, Pick, Policy, Target};

const FIRST: Pick = Pick(0);

fn subscribe(credit: Credit) -> Operation {
    let (session, target, policy) = (FIRST, Target::A, Policy::Default);
    Operation::Subscribe {
        session,
        target,
        credit,
        default_prefetch: false,
        policy,
        no_local: false,
    }
}

fn send(persistent: bool, size: u16, transacted: bool) -> Operation {
    let (session, target) = (FIRST, Target::A);
    Operation::Send {
        session,
        target,
        priority: 4,
        persistent,
        size,
        ttl_ms: None,
        transacted,
    }
}

fn small_memory() -> BrokerConfig {
    BrokerConfig {
        memory_limit: 4_000,
        ..BrokerConfig::default()
    }
}

#[test]
fn credit_granted_while_the_queue_is_empty_is_kept_for_the_next_message() {
    let history = [
        subscribe(Credit::Explicit),
        Operation::GrantCredit {
            subscription: FIRST,
            credit: 1,
        },
        send(false, 10, false),
    ];
    assert_no_violation(BrokerConfig::default(), &history);
}

#[test]
fn next_message_is_dispatched_as_soon_as_the_prefetch_window_is_extended() {
    let history = [
        subscribe(Credit::Window {
            prefetch: 1,
            extension: None,
        }),
        send(false, 10, false),
        send(false, 10, false),
        Operation::MarkDelivered {
            subscription: FIRST,
            count: 1,
        },
    ];
    assert_no_violation(BrokerConfig::default(), &history);
}

#[test]
fn blocked_commit_fails_if_an_earlier_send_in_its_transaction_fails() {
    let history = [
        Operation::PauseStore,
        send(true, 10, true),
        send(false, 3_500, false),
        send(false, 10, true),
        Operation::Commit { session: FIRST },
        Operation::FailBatches,
    ];
    assert_no_violation(small_memory(), &history);
}

#[test]
fn message_that_expires_in_the_dead_letter_queue_is_not_counted_twice() {
    let history = [
        subscribe(Credit::Window {
            prefetch: 1,
            extension: None,
        }),
        send(true, 10, false),
        Operation::Subscribe {
            session: FIRST,
            target: Target::Dlq,
            credit: Credit::Window {
                prefetch: 1,
                extension: None,
            },
            default_prefetch: false,
            policy: Policy::Default,
            no_local: false,
        },
        Operation::Acknowledge {
            subscription: FIRST,
            skip: 0,
            count: 1,
            ack: AckAction::Poison,
            transacted: false,
        },
        Operation::Acknowledge {
            subscription: FIRST,
            skip: 0,
            count: 1,
            ack: AckAction::Expired,
            transacted: false,
        },
    ];
    assert_no_violation(BrokerConfig::default(), &history);
}

#[test]
fn non_blocking_redelivery_requeues_prefetched_messages() {
    let history = [
        Operation::Subscribe {
            session: FIRST,
            target: Target::A,
            credit: Credit::Window {
                prefetch: 2,
                extension: None,
            },
            default_prefetch: false,
            policy: Policy::NonBlocking,
            no_local: false,
        },
        send(false, 10, false),
        send(false, 10, false),
        Operation::Acknowledge {
            subscription: FIRST,
            skip: 0,
            count: 1,
            ack: AckAction::Redelivered,
            transacted: false,
        },
    ];
    assert_no_violation(BrokerConfig::default(), &history);
}

#[test]
fn closing_a_connection_discards_its_blocked_send() {
    let history = [
        send(false, 3_500, false),
        send(false, 1_000, false),
        Operation::Close { connection: FIRST },
    ];
    assert_no_violation(small_memory(), &history);
}

#[test]
fn pending_commit_fails_if_an_earlier_write_of_its_transaction_fails() {
    let history = [
        Operation::PauseStore,
        send(true, 1_000, false),
        send(true, 10, true),
        send(false, 2_500, true),
        Operation::Commit { session: FIRST },
        Operation::FailBatches,
        Operation::CompleteBatches { count: 255 },
    ];
    assert_no_violation(small_memory(), &history);
}

fn acknowledge(ack: AckAction, transacted: bool) -> Operation {
    Operation::Acknowledge {
        subscription: FIRST,
        skip: 0,
        count: 1,
        ack,
        transacted,
    }
}

/// Builds an operation that opens a consumer on the first client's first durable subscription, with
/// a prefetch of 1.
fn subscribe_durable(no_local: bool) -> Operation {
    let credit = Credit::Window {
        prefetch: 1,
        extension: None,
    };
    let (session, policy) = (FIRST, Policy::Default);
    Operation::SubscribeDurable {
        session,
        name: 0,
        other_topic: false,
        credit,
        policy,
        no_local,
    }
}

fn publish(ttl_ms: Option<u16>) -> Operation {
    let (session, target) = (FIRST, Target::Topic);
    Operation::Send {
        session,
        target,
        priority: 4,
        persistent: true,
        size: 10,
        ttl_ms,
        transacted: false,
    }
}

#[test]
fn xa_rollback_preserves_the_delivery_count_of_an_expired_paged_out_message() {
    let (session, target, ttl_ms) = (FIRST, Target::A, Some(1_900));
    let history = [
        Operation::Send {
            session,
            target,
            priority: 4,
            persistent: true,
            size: 10,
            ttl_ms,
            transacted: false,
        },
        subscribe(Credit::Window {
            prefetch: 1,
            extension: None,
        }),
        Operation::BeginXa { session },
        acknowledge(AckAction::Standard, true),
        Operation::Prepare {
            session,
            xa_end_first: false,
        },
        Operation::Advance { millis: 2_000 },
        Operation::Restart {
            surviving_batches: 0,
            clock_rewind: 0,
        },
        Operation::ResolvePrepared {
            connection: FIRST,
            transaction: FIRST,
            commits: false,
        },
    ];
    assert_no_violation_on(
        Harness::with_paging(BrokerConfig::default(), true),
        &history,
    );
}

#[test]
fn deferred_dead_lettering_does_not_double_count_the_memory_of_a_shared_body() {
    let credit = Credit::Window {
        prefetch: 1,
        extension: None,
    };
    let (session, policy) = (Pick(1), Policy::Default);
    let history = [
        subscribe_durable(false),
        Operation::SubscribeDurable {
            session,
            name: 0,
            other_topic: false,
            credit,
            policy,
            no_local: false,
        },
        publish(None),
        Operation::PauseStore,
        acknowledge(AckAction::Poison, false),
        Operation::RejectAppends,
    ];
    assert_no_violation(BrokerConfig::default(), &history);
}

#[test]
fn recreating_a_durable_subscription_discards_its_pending_dead_letters() {
    for (ttl_ms, ack) in [
        (None, AckAction::Poison),
        (Some(1_000), AckAction::Delivered),
    ] {
        let history = [
            subscribe_durable(false),
            Operation::CloseSubscription {
                subscription: FIRST,
                delivered: 0,
            },
            publish(ttl_ms),
            subscribe_durable(false),
            Operation::PauseStore,
            acknowledge(ack, false),
            Operation::RejectAppends,
            Operation::CloseSubscription {
                subscription: FIRST,
                delivered: 0,
            },
            subscribe_durable(true),
            Operation::SetStoreFull { is_full: false },
            Operation::Advance { millis: 6_000 },
            Operation::CompleteBatches { count: 255 },
        ];
        assert_no_violation(BrokerConfig::default(), &history);
    }
}

#[test]
fn deleting_a_temporary_queue_does_not_wait_for_a_pending_commit() {
    let to_temporary = |transacted| {
        let (session, target) = (Pick(1), Target::Temporary(FIRST));
        Operation::Send {
            session,
            target,
            priority: 4,
            persistent: false,
            size: 10,
            ttl_ms: None,
            transacted,
        }
    };
    let (session, target) = (Pick(1), Target::A);
    let history = [
        Operation::CreateTemporary {
            connection: FIRST,
            is_topic: false,
        },
        Operation::Send {
            session,
            target,
            priority: 4,
            persistent: true,
            size: 10,
            ttl_ms: None,
            transacted: true,
        },
        send(false, 3_300, false),
        to_temporary(true),
        Operation::PauseStore,
        Operation::Commit { session },
        Operation::DeleteTemporary {
            connection: FIRST,
            temporary: FIRST,
        },
        Operation::CompleteBatches { count: 255 },
    ];
    assert_no_violation(small_memory(), &history);
}

#[test]
fn slow_consumer_is_reported_again_if_it_stalls_after_a_redelivery() {
    let credit = Credit::Window {
        prefetch: 1,
        extension: Some(1),
    };
    let (session, target, policy) = (FIRST, Target::A, Policy::Once);
    let mark_delivered = || Operation::MarkDelivered {
        subscription: FIRST,
        count: 1,
    };
    let (subscription, ack) = (FIRST, AckAction::Redelivered);
    let history = [
        Operation::Subscribe {
            session,
            target,
            credit,
            default_prefetch: false,
            policy,
            no_local: false,
        },
        send(false, 10, false),
        send(false, 10, false),
        send(false, 10, false),
        mark_delivered(),
        mark_delivered(),
        Operation::Acknowledge {
            subscription,
            skip: 1,
            count: 1,
            ack,
            transacted: false,
        },
        mark_delivered(),
    ];
    assert_no_violation(BrokerConfig::default(), &history);
}

#[test]
fn delivery_count_of_an_undeliverable_message_is_unchanged_if_the_store_is_full() {
    let history = [
        send(true, 10, false),
        subscribe(Credit::Window {
            prefetch: 1,
            extension: None,
        }),
        Operation::MarkDelivered {
            subscription: FIRST,
            count: 1,
        },
        Operation::PauseStore,
        acknowledge(AckAction::Undeliverable, false),
        Operation::RejectAppends,
        Operation::Restart {
            surviving_batches: 0,
            clock_rewind: 0,
        },
    ];
    assert_no_violation_on(
        Harness::with_paging(BrokerConfig::default(), true),
        &history,
    );
}

#[test]
fn transaction_can_be_written_and_rejected_as_too_large_in_one_step() {
    let history = [
        Operation::RejectAppends,
        send(true, 10, true),
        send(false, 3_479, true),
        Operation::Commit { session: FIRST },
    ];
    assert_no_violation(
        BrokerConfig {
            memory_limit: 4_000,
            ..BrokerConfig::default()
        },
        &history,
    );
}

#[test]
fn messages_of_different_queues_that_expire_together_reach_a_shared_dead_letter_queue_in_any_order()
{
    let send_to = |target, ttl_ms| Operation::Send {
        session: FIRST,
        target,
        priority: 4,
        persistent: false,
        size: 10,
        ttl_ms,
        transacted: false,
    };
    let history = [
        send_to(Target::B, None),
        send_to(Target::Both, Some(1)),
        send_to(Target::A, Some(1)),
        send_to(Target::B, Some(1)),
        Operation::Advance { millis: 1 },
    ];
    let config = BrokerConfig {
        dead_letter_strategy: DeadLetterStrategy::Shared,
        dead_letter_non_persistent: Some(true),
        ..BrokerConfig::default()
    };
    assert_no_violation(config, &history);
}

#[test]
fn failed_send_that_is_resent_in_a_transaction_can_be_overtaken_before_the_commit() {
    let history = [
        Operation::SetStoreFull { is_full: true },
        send(true, 10, false),
        Operation::Advance { millis: 3_000 },
        Operation::SetStoreFull { is_full: false },
        Operation::Resend {
            session: FIRST,
            transacted: true,
        },
        send(true, 10, false),
        Operation::Commit { session: FIRST },
    ];
    let config = BrokerConfig {
        send_timeout: Duration::from_secs(3),
        ..BrokerConfig::default()
    };
    assert_no_violation(config, &history);
}

#[test]
fn commit_that_a_full_store_fails_costs_the_message_of_a_closed_consumer_no_attempt() {
    let history = [
        send(true, 10, false),
        Operation::RejectAppends,
        subscribe(Credit::Window {
            prefetch: 1,
            extension: None,
        }),
        Operation::PauseStore,
        Operation::Acknowledge {
            subscription: FIRST,
            skip: 0,
            count: 1,
            ack: AckAction::Standard,
            transacted: true,
        },
        Operation::CloseSubscription {
            subscription: FIRST,
            delivered: 0,
        },
        Operation::FailBatches,
        Operation::Commit { session: FIRST },
    ];
    assert_no_violation(BrokerConfig::default(), &history);
}

#[test]
fn poison_ack_waits_for_a_paged_out_body_and_fails_if_that_is_corrupt() {
    for corrupt_bodies in [0, 1] {
        let history = [
            Operation::CorruptBodies {
                count: corrupt_bodies,
            },
            subscribe(Credit::Window {
                prefetch: 3,
                extension: None,
            }),
            send(false, 10, false),
            send(true, 10, false),
            send(false, 10, false),
            // This send needs the memory of the stored body.
            Operation::Send {
                session: Pick(1),
                target: Target::A,
                priority: 4,
                persistent: false,
                size: 2_947,
                ttl_ms: None,
                transacted: false,
            },
            Operation::Acknowledge {
                subscription: FIRST,
                skip: 0,
                count: 2,
                ack: AckAction::Poison,
                transacted: false,
            },
        ];
        let config = BrokerConfig {
            send_timeout: Duration::from_secs(3),
            ..small_memory()
        };
        assert_no_violation_on(Harness::with_paging(config, true), &history);
    }
}

#[test]
fn copy_with_the_same_id_can_pass_its_postponed_original() {
    let history = [
        send(false, 10, false),
        Operation::Subscribe {
            session: FIRST,
            target: Target::A,
            credit: Credit::Window {
                prefetch: 1,
                extension: None,
            },
            default_prefetch: false,
            policy: Policy::Listener,
            no_local: false,
        },
        Operation::Admin {
            target: Target::A,
            action: AdminKind::Copy,
            to: Target::A,
            every: 1,
        },
        acknowledge(AckAction::Redelivered, false),
        Operation::Advance { millis: 100 },
        acknowledge(AckAction::Redelivered, false),
        acknowledge(AckAction::Postponed, false),
        acknowledge(AckAction::ConversionFailed, false),
        acknowledge(AckAction::ConversionFailed, false),
    ];
    assert_no_violation(BrokerConfig::default(), &history);
}
