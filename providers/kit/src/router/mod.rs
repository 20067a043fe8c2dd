//! Processes a connection's commands in submission order. The router executes each command itself, or
//! forwards it to the publisher or to the task that consumes the queue (see the `source` module).

mod subscriptions;

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use corriere_core::TransactionId;
use corriere_core::provider::{
    Ack, Capability, Command, Confirmation, Confirmer, ProviderError, Receipt, SubscriptionKind,
};
use futures_util::future::try_join_all;
use tokio::sync::mpsc;

use self::subscriptions::Subscriptions;
use crate::context::Context;
use crate::driver::Link;
use crate::publisher::{Outgoing, Publisher};
use crate::source::Source;

/// The default for `jms.closeTimeout`.
const DEFAULT_CLOSE_TIMEOUT: Duration = Duration::from_secs(15);

pub(crate) enum Request<R> {
    Send { message: Outgoing<R>, timeout: Option<Duration>, confirmer: Confirmer },
    TransactedSend { message: Outgoing<R>, timeout: Option<Duration>, transaction: TransactionId },
    Command(Command, Confirmer),
}

pub(crate) struct Router<L: Link> {
    context: Arc<Context>,
    link: Arc<L>,
    publisher: Arc<Publisher<L::Record>>,
    subscriptions: Subscriptions<L>,
    transactions: HashMap<TransactionId, Transaction<L::Record>>,
}

/// The sends and acks of a transaction, which the broker does not see before the commit.
struct Transaction<R> {
    sends: Vec<Outgoing<R>>,
    /// The longest timeout of the sends.
    timeout: Option<Duration>,
    acks: Vec<Ack>,
}

impl<R> Default for Transaction<R> {
    fn default() -> Self {
        Self { sends: Vec::new(), timeout: None, acks: Vec::new() }
    }
}

impl<L: Link> Router<L> {
    pub(crate) fn new(context: &Arc<Context>, link: &Arc<L>) -> Self {
        Self {
            context: Arc::clone(context),
            link: Arc::clone(link),
            publisher: Arc::new(Publisher::start(context, link)),
            subscriptions: Subscriptions::new(context, link),
            transactions: HashMap::new(),
        }
    }

    pub(crate) async fn run(mut self, mut requests: mpsc::UnboundedReceiver<Request<L::Record>>) {
        loop {
            let request = tokio::select! {
                // A command must see the removals that completed before the command was submitted.
                biased;
                () = self.subscriptions.apply_next_report() => continue,
                request = requests.recv() => request,
            };
            match request {
                Some(Request::Send { message, timeout, confirmer }) => {
                    self.publisher.publish(vec![message], timeout, false, |result| {
                        confirmer.confirm(result.map(|()| Confirmation::Done));
                    });
                }
                Some(Request::TransactedSend { message, timeout, transaction }) => {
                    let transaction = self.transactions.entry(transaction).or_default();
                    transaction.sends.push(message);
                    transaction.timeout = transaction.timeout.max(timeout);
                }
                Some(Request::Command(Command::Close, confirmer)) => {
                    return confirmer.confirm(self.close().await);
                }
                Some(Request::Command(command, confirmer)) => self.execute(command, confirmer).await,
                None => return,
            }
        }
    }

    async fn execute(&mut self, command: Command, confirmer: Confirmer) {
        let result = match command {
            // Sessions and producers have no counterpart at the broker.
            Command::OpenSession { .. }
            | Command::OpenProducer { .. }
            | Command::CloseProducer { .. }
            | Command::Begin { transaction: TransactionId::Local(_) } => Ok(()),
            Command::OpenSubscription(subscribe) => {
                match self.subscriptions.open(&subscribe, &self.publisher).await {
                    Ok(source) => return source.submit(Command::OpenSubscription(subscribe), confirmer),
                    Err(error) => Err(error),
                }
            }
            Command::Acknowledge(ref ack @ Ack { transaction: Some(ref transaction), .. }) => {
                self.transactions.entry(transaction.clone()).or_default().acks.push(ack.clone());
                Ok(())
            }
            Command::Acknowledge(Ack { subscription, .. })
            | Command::CloseSubscription { subscription, .. }
            | Command::MarkDelivered { subscription, .. }
            | Command::GrantCredit { subscription, .. }
            | Command::Drain { subscription }
            | Command::SetPrefetch { subscription, .. } => {
                if matches!(command, Command::CloseSubscription { .. }) {
                    self.subscriptions.mark_closed(subscription);
                }
                match self.subscriptions.source(subscription) {
                    Some(source) => return source.submit(command, confirmer),
                    None => Err(ProviderError::NotFound { resource: format!("subscription {subscription}") }),
                }
            }
            Command::CloseSession { session } => {
                let sources = self.subscriptions.sources_of(session);
                return submit_all(
                    sources.map(|source| (source, Command::CloseSession { session })).collect(),
                    confirmer,
                );
            }
            Command::Commit { transaction: id @ TransactionId::Local(_), .. } => {
                return self.commit(id, confirmer);
            }
            Command::Rollback { transaction: id @ TransactionId::Local(_), .. } => {
                self.transactions.remove(&id);
                Ok(())
            }
            Command::CreateTemporary { destination } => {
                match self.subscriptions.create_temporary(destination).await {
                    Ok(created) => return confirmer.confirm(Ok(Confirmation::Created(created))),
                    Err(error) => Err(error),
                }
            }
            Command::DeleteTemporary { destination } => {
                self.subscriptions.delete_temporary(&destination).await
            }
            Command::Unsubscribe { name, is_shared } => {
                let kind = if is_shared {
                    SubscriptionKind::SharedDurable(name)
                } else {
                    SubscriptionKind::Durable(name)
                };
                self.subscriptions.unsubscribe(&kind).await
            }
            Command::Browse { .. } => Err(ProviderError::Unsupported(Capability::Browse)),
            Command::WatchEvents => Err(ProviderError::Unsupported(Capability::Events)),
            Command::Begin { .. } | Command::Recover => {
                Err(ProviderError::Unsupported(Capability::DistributedTransactions))
            }
            other => Err(self.context.rejected(format!("the provider does not support {other:?}"))),
        };
        if let Err(error) = &result {
            self.context.observe(error);
        }
        confirmer.confirm(result.map(|()| Confirmation::Done));
    }

    /// Publishes the transaction's messages, waits for their confirms and only then sends its acks. A failure
    /// between these steps can duplicate messages but cannot lose them.
    fn commit(&mut self, id: TransactionId, confirmer: Confirmer) {
        let Transaction { sends, timeout, acks } = self.transactions.remove(&id).unwrap_or_default();
        let acks = acks
            .into_iter()
            .filter_map(|ack| {
                Some((self.subscriptions.source(ack.subscription)?.clone(), Command::Acknowledge(ack)))
            })
            .collect();
        let broker = self.context.broker;
        self.publisher.publish(sends, timeout, true, move |result| match result {
            Ok(()) => submit_all(acks, confirmer),
            Err(error) if error.ends_connection() => confirmer.confirm(Err(error)),
            Err(error) => confirmer.confirm(Err(ProviderError::RolledBack {
                transaction: id.to_string(),
                reason: format!("{error}; {broker} may have accepted other messages of the transaction"),
                is_full: error.is_full(),
            })),
        });
    }

    async fn close(self) -> Result<Confirmation, ProviderError> {
        let Self { context, link, publisher, subscriptions, .. } = self;
        // The tasks finish their work when their handles are gone.
        drop((publisher, subscriptions));
        let timeout = context.options().close_timeout.unwrap_or(DEFAULT_CLOSE_TIMEOUT);
        let closing = async {
            context.finish_tasks().await;
            link.close().await;
        };
        let closed = tokio::time::timeout(timeout, closing).await;
        closed.map(|()| Confirmation::Done).map_err(|_| ProviderError::ConnectionLost)
    }
}

/// Submits each command to its source, and completes `confirmer` when all commands have taken effect.
fn submit_all(commands: Vec<(Source, Command)>, confirmer: Confirmer) {
    let commands = match <[_; 1]>::try_from(commands) {
        Ok([(source, command)]) => return source.submit(command, confirmer),
        Err(commands) => commands,
    };
    let receipts = try_join_all(commands.into_iter().map(|(source, command)| {
        let (confirmer, receipt) = Receipt::pending();
        source.submit(command, confirmer);
        receipt
    }));
    tokio::spawn(async { confirmer.confirm(receipts.await.map(|_| Confirmation::Done)) });
}
