//! The commands with which the dead-letter API reads the queues of other brokers, and which the test broker lacks.

use std::collections::HashSet;
use std::sync::Arc;

use corriere_broker::Broker;
use corriere_core::internal::DestinationInternals;
use corriere_core::provider::{Confirmation, Dispatch, ProviderError, Receipt};
use corriere_core::{Destination, Message, MessageId, NativeRecord, SubscriptionId};
use parking_lot::Mutex;

/// Answers `Command::Count`.
pub(super) fn count(broker: &Broker, queue: &Destination) -> Receipt {
    let members = broker.destinations().into_iter().filter(|member| queue.includes(member));
    let count = members.map(|member| broker.counts(&member).unwrap_or_default().pending).sum();
    Receipt::ready(Ok(Confirmation::Count(count)))
}

/// Gives each message that a connection browses a position, by which `Command::RemoveBrowsed` names it.
#[derive(Debug, Default)]
pub(super) struct Positions {
    browsers: Mutex<HashSet<SubscriptionId>>,
    /// By position.
    messages: Mutex<Vec<Option<MessageId>>>,
}

impl Positions {
    pub(super) fn add_browser(&self, subscription: SubscriptionId) {
        self.browsers.lock().insert(subscription);
    }

    pub(super) fn assign(&self, dispatch: &mut Dispatch) {
        if !self.browsers.lock().contains(&dispatch.subscription) {
            return;
        }
        let headers = dispatch.message.headers();
        let mut messages = self.messages.lock();
        let queue = headers.destination.as_ref().map(Destination::shared_name).unwrap_or_default();
        let record = NativeRecord::new(queue, None, messages.len() as u64, None, None);
        messages.push(headers.message_id.clone());
        Arc::make_mut(&mut dispatch.message).set_native_record(record);
    }

    pub(super) fn remove(&self, broker: &Broker, queue: &Destination, position: u64) -> Receipt {
        let id = self.messages.lock().get(position as usize).cloned().flatten();
        let queue = broker.queue(queue.name());
        let (confirmer, receipt) = Receipt::pending();
        tokio::spawn(async move {
            let is_browsed = |message: &Message| message.headers().message_id == id;
            let result = async { queue?.with_limit(1).purge(is_browsed).await }.await;
            confirmer.confirm(result.map(|_| Confirmation::Done).map_err(|error| ProviderError::Remote {
                exception: "javax.jms.JMSException".to_owned(),
                reason: error.to_string(),
            }));
        });
        receipt
    }
}
