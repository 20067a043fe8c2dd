//! Harness methods that send admin requests to the broker.

use corriere_broker::machine::{
    AdminAction, AdminRequest, BrowsedMessage, Input, MessageOperation, RequestId,
};
use corriere_core::Destination;
use corriere_tests::model::{CheckResult, id_of};

use super::Harness;

impl Harness {
    /// Applies `action` to the messages in `queue` whose sequence number is a multiple of `every`.
    pub(crate) fn run_admin(
        &mut self,
        queue: &Destination,
        action: AdminAction,
        every: u64,
    ) -> CheckResult {
        let Some(cursor) = self.machine.browse_cursor(&queue.clone().into()) else {
            return Ok(());
        };
        let browsed = self
            .machine
            .browse(&queue.clone().into(), cursor, usize::MAX)
            .map_or_default(|(browsed, _)| browsed);
        let mut messages = Vec::new();
        for BrowsedMessage { location, body, .. } in browsed {
            let message = body.or_else(|| self.model.store().message(location.stored()).cloned());
            let message = message.expect("message is in memory or stored");
            if id_of(&message).sequence.is_multiple_of(every) {
                messages.push((location, message));
            }
        }

        if matches!(action, AdminAction::Copy(_)) && self.supports_paging {
            // With several copies, the model could not tell which ones fit in memory.
            messages.truncate(1);
        }
        self.oracle
            .record_admin(messages.iter().map(|(_, message)| id_of(message)));
        let (request_id, queue) = (RequestId(self.next_id()), queue.clone());
        self.input(Input::Admin {
            request_id,
            request: AdminRequest::Apply(MessageOperation {
                source: queue.into(),
                action,
                messages,
            }),
        })
    }

    /// Overrides the default prefetch of `queue`. Does nothing if the queue does not exist.
    pub(crate) fn set_prefetch(&mut self, queue: &Destination, prefetch: u32) -> CheckResult {
        if queue.is_topic() || self.machine.stats(queue).is_none() {
            return Ok(());
        }
        self.input(Input::SetPrefetch {
            queue: queue.clone(),
            prefetch,
        })
    }
}
