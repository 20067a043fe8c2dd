//! The state of an open connection.

use std::collections::{BTreeMap, VecDeque};

use corriere_broker_net::driver::{Driver, Pending};
use corriere_broker_net::{BrokerContext, Inbound, Upstream};
use corriere_core::{ProducerId, SubscriptionId};
use tokio::sync::mpsc::UnboundedReceiver;

use super::acks::AckBatch;
use super::consumer::Consumer;
use super::operation::Operation;
use super::producer::Producer;
use super::session::Sessions;
use super::transactions::Transactions;
use crate::codec::Output;

pub(crate) struct Connection {
    pub(super) upstream: Upstream,
    pub(super) inbound: UnboundedReceiver<Inbound>,
    pub(super) output: Output,
    pub(super) container_id: String,
    /// Whether the broker authenticates its clients.
    pub(super) has_users: bool,
    pub(super) max_message_bytes: usize,
    pub(super) sessions: Sessions,
    pub(super) producers: BTreeMap<ProducerId, Producer>,
    pub(super) consumers: BTreeMap<SubscriptionId, Consumer>,
    /// The consumers that may have messages to write or credit to request, in round-robin order.
    pub(super) scheduled: VecDeque<SubscriptionId>,
    /// The consumers whose next message is large and must wait until other large messages have been
    /// written. They still count as scheduled.
    pub(super) waiting_for_memory: VecDeque<SubscriptionId>,
    pub(super) transactions: Transactions,
    pub(super) driver: Driver<Operation>,
    pub(super) acks: AckBatch,
    /// The total size of the messages whose last frame has not arrived yet.
    pub(super) incomplete_bytes: usize,
    /// The counter from which producer and subscription ids are assigned.
    pub(super) last_link_number: u64,
}

impl Connection {
    pub(crate) fn new(
        broker: &BrokerContext,
        upstream: Upstream,
        inbound: UnboundedReceiver<Inbound>,
        output: Output,
        container_id: String,
        max_message_bytes: usize,
    ) -> Self {
        Self {
            upstream,
            inbound,
            output,
            container_id,
            has_users: broker.network.has_users(),
            max_message_bytes,
            sessions: Sessions::default(),
            producers: BTreeMap::new(),
            consumers: BTreeMap::new(),
            scheduled: VecDeque::new(),
            waiting_for_memory: VecDeque::new(),
            transactions: Transactions::default(),
            driver: Driver::new(
                Pending::any_order(),
                broker.network.limits(),
                broker.provider.clock(),
            ),
            acks: AckBatch::default(),
            incomplete_bytes: 0,
            // `Upstream` has opened the producer with the number 1.
            last_link_number: 1,
        }
    }

    /// Queues a consumer for the next `write_deliveries` call and returns the consumer. Returns
    /// `None` if its link has been detached.
    pub(super) fn schedule(&mut self, id: SubscriptionId) -> Option<&mut Consumer> {
        let consumer = self.consumers.get_mut(&id)?;
        if !std::mem::replace(&mut consumer.is_scheduled, true) {
            self.scheduled.push_back(id);
        }
        Some(consumer)
    }
}
