//! Merges consecutive acknowledgements into one provider command. Most clients acknowledge each
//! message in a separate frame.

use corriere_broker_net::Upstream;
use corriere_core::provider::{Ack, AckKind, Command};
use corriere_core::{SubscriptionId, TransactionId};

#[derive(Default)]
pub(super) struct AckBatch(Option<Ack>);

impl AckBatch {
    pub(super) fn add(
        &mut self,
        upstream: &Upstream,
        subscription: SubscriptionId,
        number: u64,
        transaction: Option<TransactionId>,
    ) {
        match &mut self.0 {
            Some(ack)
                if ack.subscription == subscription
                    && ack.last + 1 == number
                    && ack.transaction == transaction =>
            {
                ack.last = number;
            }
            _ => {
                self.flush(upstream);
                self.0 = Some(Ack {
                    subscription,
                    first: number,
                    last: number,
                    kind: AckKind::Standard,
                    transaction,
                });
            }
        }
    }

    /// Submits the batch. This must happen before a consumer is closed or a transaction ends.
    pub(super) fn flush(&mut self, upstream: &Upstream) {
        if let Some(ack) = self.0.take() {
            upstream.submit_oneway(Command::Acknowledge(ack));
        }
    }
}
