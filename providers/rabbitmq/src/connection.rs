//! The RabbitMQ implementation of `ProviderConnection`, through which the client submits commands.

use std::sync::Arc;

use corriere_core::provider::{
    Capabilities, Capability, Command, Confirmation, ConnectOptions, DeliverySink, ProviderConnection,
    ProviderError, Receipt, SendMessage,
};
use tokio::sync::mpsc;

use crate::context::Context;
use crate::endpoint::Endpoint;
use crate::message;
use crate::router::{Request, Router};

/// A provider connection to RabbitMQ, which forwards commands to a `Router` task. If the connection is
/// dropped, the task processes the commands that were already submitted and then exits.
#[derive(Debug)]
pub(crate) struct RabbitConnection(mpsc::UnboundedSender<Request>);

impl RabbitConnection {
    pub(crate) async fn open(
        endpoint: Endpoint,
        options: ConnectOptions,
        sink: Arc<dyn DeliverySink>,
    ) -> Result<Self, ProviderError> {
        let context = Context::new(endpoint, options, sink);
        let guard = context.ended.clone().drop_guard();
        let router = Router::connect(Arc::clone(&context)).await?;
        let (sender, requests) = mpsc::unbounded_channel();
        tokio::spawn(async move {
            context.ended.run_until_cancelled(Box::pin(router.run(requests))).await;
            drop(guard);
        });
        Ok(Self(sender))
    }

    fn send(
        &self,
        SendMessage { message, transaction, timeout, .. }: SendMessage,
    ) -> Result<Receipt, ProviderError> {
        let message = Box::new(message::encode(&message)?);
        let (request, receipt) = if let Some(transaction) = transaction {
            (
                Request::TransactedSend { message, timeout, transaction },
                Receipt::ready(Ok(Confirmation::Done)),
            )
        } else {
            let (confirmer, receipt) = Receipt::pending();
            (Request::Send { message, timeout, confirmer }, receipt)
        };
        self.0.send(request).map_err(|_| ProviderError::ConnectionLost)?;
        Ok(receipt)
    }
}

impl ProviderConnection for RabbitConnection {
    fn capabilities(&self) -> Capabilities {
        Capabilities::of(&[
            Capability::Authentication,
            Capability::DupsOkAcknowledge,
            Capability::DurableSubscriptions,
            Capability::ExplicitCredit,
            Capability::IndividualAcknowledge,
            Capability::SharedSubscriptions,
            Capability::TemporaryDestinations,
            Capability::Wildcards,
        ])
    }

    fn submit(&self, command: Command) -> Receipt {
        if let Command::Send(send) = command {
            return self.send(send).unwrap_or_else(|error| Receipt::ready(Err(error)));
        }
        let (confirmer, receipt) = Receipt::pending();
        // If the router has ended, the dropped confirmer fails the receipt.
        let _ = self.0.send(Request::Command(command, confirmer));
        receipt
    }
}
