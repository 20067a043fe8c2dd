//! A connection to one of the brokers of a `failover:` URL.

use std::sync::Arc;

use tokio::runtime::Handle;
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};

use super::url::FailoverUrl;
use crate::provider::{
    Confirmation, ConnectOptions, DeliverySink, Dispatch, Event, ProviderConnection, ProviderError,
    Receipt,
};

pub(super) type Outcome = Result<Confirmation, ProviderError>;

/// The sending half of a connection to one broker.
#[derive(Debug)]
pub(super) struct Link {
    pub(super) connection: Arc<dyn ProviderConnection>,
    inputs: UnboundedSender<Input>,
    /// The runtime on which receipts are awaited. Stored because commands may be submitted from
    /// other threads.
    runtime: Handle,
}

/// The receiving half of a connection to one broker.
///
/// Command results and deliveries share one channel, so that a receipt never completes before the
/// deliveries that the broker sent ahead of it.
#[derive(Debug)]
pub(super) struct Inbox {
    pub(super) broker: String,
    pub(super) inputs: UnboundedReceiver<Input>,
}

#[derive(Debug)]
pub(super) enum Input {
    Deliveries(Vec<Dispatch>),
    Event(Event),
    /// A command's key in the `CommandLog`, and the command's result.
    Outcome(u64, Outcome),
}

impl Link {
    pub(super) async fn open(
        url: &FailoverUrl,
        broker: &str,
        mut options: ConnectOptions,
    ) -> Result<(Self, Inbox), ProviderError> {
        options.maximum_inactivity = url.inactivity_of(broker).or(options.maximum_inactivity);
        let (sender, inputs) = unbounded_channel();
        let connection = url
            .provider(broker)?
            .connect(options, Arc::new(Sink(sender.clone())))
            .await?;
        let link = Self {
            connection,
            inputs: sender,
            runtime: Handle::current(),
        };
        Ok((
            link,
            Inbox {
                broker: broker.to_owned(),
                inputs,
            },
        ))
    }

    /// Spawns a task that awaits `receipt` and sends the result to this link's `Inbox`.
    ///
    /// `key` identifies the command that the result belongs to.
    pub(super) fn watch(&self, key: u64, receipt: Receipt) {
        let inputs = self.inputs.clone();
        self.runtime
            .spawn(async move { drop(inputs.send(Input::Outcome(key, receipt.await))) });
    }
}

/// Forwards the deliveries and events of one broker connection to its `Inbox`. Discards them once
/// that connection has been replaced.
#[derive(Debug)]
struct Sink(UnboundedSender<Input>);

impl DeliverySink for Sink {
    fn deliver(&self, batch: Vec<Dispatch>) {
        _ = self.0.send(Input::Deliveries(batch));
    }

    fn notify(&self, event: Event) {
        _ = self.0.send(Input::Event(event));
    }
}
