//! Generates random operation sequences for the model-based test of the index.

use bytes::Bytes;
use corriere_broker_store::{RemoveReason, StoreTransaction, SubscriptionName};
use corriere_core::Destination;
use corriere_core::id::{ConnectionId, Xid};
use corriere_core::internal::ConnectionIdInternals;
use proptest::prelude::*;

/// One step of a randomly generated test. Ids come from small ranges, so that steps often refer to
/// the same objects.
#[derive(Clone, Debug)]
pub(super) enum Step {
    Append {
        queue: u8,
        moved: bool,
        producer: Option<(u8, u8)>,
        transaction: Option<u8>,
        large: bool,
    },
    /// Publishes a message to up to three subscriptions and two queues. Each bit of `to` selects
    /// one of them.
    Publish {
        to: u8,
        moved: bool,
        producer: Option<(u8, u8)>,
        transaction: Option<u8>,
        large: bool,
    },
    Create {
        subscription: u8,
        no_local: bool,
    },
    Unsubscribe {
        subscription: u8,
    },
    Remove {
        stored: u8,
        reason: RemoveReason,
        transaction: Option<u8>,
    },
    State {
        stored: u8,
        failed: u32,
    },
    Prepare {
        transaction: u8,
    },
    Commit {
        transaction: u8,
    },
    Rollback {
        transaction: u8,
    },
    /// Purges some of the messages left behind by removed durable subscriptions.
    Purge {
        max: usize,
    },
    /// Writes a checkpoint.
    Checkpoint,
    /// Writes a checkpoint and restores the index from it.
    Restart,
}

pub(super) fn steps() -> impl Strategy<Value = Vec<Step>> {
    let reason = prop_oneof![
        Just(RemoveReason::Acknowledged),
        Just(RemoveReason::DeadLettered),
        Just(RemoveReason::Expired),
        Just(RemoveReason::Discarded),
        Just(RemoveReason::Purged),
        Just(RemoveReason::MovedOut)
    ];
    let transaction = || prop::option::of(0_u8..4);
    let step = prop_oneof![
        6 => (0_u8..3, any::<bool>(), prop::option::of((0_u8..3, any::<u8>())), transaction(), any::<bool>())
            .prop_map(|(queue, moved, producer, transaction, large)| {
                Step::Append { queue, moved, producer, transaction, large }
            }),
        4 => (prop_oneof![0_u8..8, 0_u8..32], any::<bool>(), prop::option::of((0_u8..3, any::<u8>())), transaction(), any::<bool>())
            .prop_map(|(to, moved, producer, transaction, large)| {
                Step::Publish { to, moved, producer, transaction, large }
            }),
        2 => (0_u8..3, any::<bool>())
            .prop_map(|(subscription, no_local)| Step::Create { subscription, no_local }),
        1 => (0_u8..3).prop_map(|subscription| Step::Unsubscribe { subscription }),
        4 => (any::<u8>(), reason, transaction())
            .prop_map(|(stored, reason, transaction)| Step::Remove { stored, reason, transaction }),
        2 => (any::<u8>(), 0_u32..5).prop_map(|(stored, failed)| Step::State { stored, failed }),
        1 => (0_u8..4).prop_map(|transaction| Step::Prepare { transaction }),
        2 => (0_u8..4).prop_map(|transaction| Step::Commit { transaction }),
        1 => (0_u8..4).prop_map(|transaction| Step::Rollback { transaction }),
        2 => (0_usize..4).prop_map(|max| Step::Purge { max }),
        1 => Just(Step::Checkpoint),
        1 => Just(Step::Restart),
    ];
    prop::collection::vec(step, 0..120)
}

pub(super) fn transaction(number: u8) -> StoreTransaction {
    if number < 2 {
        StoreTransaction::Local(ConnectionId::from_peer("ID:c"), u64::from(number))
    } else {
        StoreTransaction::Xa(xid(number))
    }
}

pub(super) fn xid(number: u8) -> Xid {
    Xid {
        format: 1,
        global: Bytes::from(vec![number]),
        branch: Bytes::new(),
    }
}

pub(super) fn queue(number: u8) -> Destination {
    Destination::queue(&format!("q{number}")).unwrap()
}

pub(super) fn topic() -> Destination {
    Destination::topic("t").unwrap()
}

pub(super) fn subscription(number: u8) -> SubscriptionName {
    SubscriptionName {
        client_id: "c".into(),
        name: format!("s{number}").into(),
    }
}
