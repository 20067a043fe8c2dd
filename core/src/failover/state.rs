//! Decides what happens to each command when the link (the connection to the current broker) fails.
//!
//! | Command | In flight when the link fails | Submitted during the outage |
//! | --- | --- | --- |
//! | open a resource | replayed | waits for a new link |
//! | close a resource, grant credit, drain | succeeds | succeeds |
//! | send | replayed with the same `JMSMessageID` | waits for a new link |
//! | send in an interrupted transaction | succeeds, but the commit fails | succeeds, but the commit fails |
//! | acknowledge | fails with `Interrupted` | fails with `Interrupted` |
//! | commit | fails with `CommitInDoubt` | fails with `RolledBack` |

use std::collections::HashSet;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use tokio::time::Instant;

use super::command_log::{CommandLog, Entry, Role, closes, opened_subscription, role, transaction};
use super::link::{Link, Outcome};
use super::subscriptions::Subscriptions;
use super::url::FailoverUrl;
use crate::id::TransactionId;
use crate::provider::{
    AckKind, Command, Confirmation, Dispatch, Event, ProviderConnection, ProviderError, Receipt,
};

/// The number of connection failures after which a pending request fails instead of being replayed.
///
/// The limit prevents an endless loop if the request itself causes the failures.
const MAX_INTERRUPTIONS: u32 = 12;
/// During an outage, new sends are rejected once the command log holds this many commands.
///
/// A cancelled send stays in the log, so without a limit, callers that time out and retry could
/// exhaust memory.
const MAX_WAITING_COMMANDS: usize = 65_536;

const DONE: Outcome = Ok(Confirmation::Done);
const ACK_LOST: Outcome = Err(ProviderError::Interrupted {
    consequence: "the broker may redeliver the messages that were received before the interruption",
});

#[derive(Debug)]
pub(super) struct State {
    /// The connection to the current broker, or `None` during an outage.
    link: Option<Link>,
    is_closed: bool,
    log: CommandLog,
    subscriptions: Subscriptions,
    /// The open transactions that can still commit.
    ///
    /// A transaction is removed from the set if one of its sends or acks may have been lost, for
    /// example because the connection failed.
    intact_transactions: HashSet<TransactionId>,
    address: String,
    timeout: Option<Duration>,
}

impl State {
    pub(super) fn new(link: Link, url: &FailoverUrl) -> Self {
        Self {
            link: Some(link),
            is_closed: false,
            log: CommandLog::default(),
            subscriptions: Subscriptions::default(),
            intact_transactions: HashSet::new(),
            address: url.address.clone(),
            timeout: url.timeout,
        }
    }

    /// Returns the connection to the current broker, or `None` during an outage.
    pub(super) fn connection(&self) -> Option<Arc<dyn ProviderConnection>> {
        self.link.as_ref().map(|link| Arc::clone(&link.connection))
    }

    pub(super) fn submit(&mut self, mut command: Command, is_awaited: bool) -> Receipt {
        if self.is_closed {
            return Receipt::ready(Err(ProviderError::ConnectionLost));
        }

        self.subscriptions.on_command(&mut command);
        let mut fixed_outcome = None;
        match &mut command {
            Command::Close => return self.close(),
            Command::MarkDelivered { number: 0, .. } => return Receipt::ready(DONE),
            Command::Acknowledge(ack) => {
                let translation = self.subscriptions.translate(ack);
                if translation.is_incomplete {
                    match &ack.transaction {
                        Some(id) => _ = self.intact_transactions.remove(id),
                        None => fixed_outcome = Some(ACK_LOST),
                    }
                }
                if !translation.is_relevant {
                    return Receipt::ready(fixed_outcome.unwrap_or(DONE));
                }
            }
            Command::Begin { transaction } => {
                _ = self.intact_transactions.insert(transaction.clone());
            }
            Command::Commit { transaction, .. } if !self.end_transaction(transaction) => {
                let reason = "the connection to the broker was interrupted".to_owned();
                fixed_outcome = Some(Err(ProviderError::RolledBack {
                    transaction: transaction.to_string(),
                    reason,
                    is_full: false,
                    is_partial_send: false,
                }));
                command = Command::Rollback {
                    transaction: transaction.clone(),
                    cause: None,
                };
            }
            // The current broker may not know a transaction that a connection failure has
            // interrupted. Report such a rollback as successful, whatever the broker answers.
            Command::Rollback { transaction, .. } => {
                fixed_outcome = (!self.end_transaction(transaction)).then_some(DONE);
            }
            Command::Send(_)
                if self.link.is_none() && self.log.entries.len() >= MAX_WAITING_COMMANDS =>
            {
                self.forget(&command);
                let reason =
                    format!("{MAX_WAITING_COMMANDS} operations are already waiting for a broker");
                return Receipt::ready(Err(ProviderError::Unreachable {
                    url: self.address.clone(),
                    reason,
                }));
            }
            Command::DeleteTemporary { .. } if self.link.is_none() => {
                self.close_resources(&command);
                return Receipt::ready(DONE);
            }
            _ => {}
        }

        if transaction(&command).is_some_and(|id| !self.intact_transactions.contains(id)) {
            return Receipt::ready(DONE);
        }
        self.forward(command, fixed_outcome, is_awaited)
    }

    /// Submits a command to the current broker.
    ///
    /// During an outage, a replayable command waits in the `CommandLog`, and any other command
    /// completes immediately. If `fixed_outcome` is set, the caller receives it instead of the
    /// broker's response.
    fn forward(
        &mut self,
        command: Command,
        fixed_outcome: Option<Outcome>,
        is_awaited: bool,
    ) -> Receipt {
        let role = role(&command);
        if role == Role::Close {
            self.close_resources(&command);
        }

        let is_repeatable = matches!(role, Role::Open | Role::Request);
        let Some(link) = &self.link else {
            return if is_repeatable {
                self.log.push(command, fixed_outcome).1
            } else {
                Receipt::ready(fixed_outcome.unwrap_or(DONE))
            };
        };
        if !is_awaited && !is_repeatable {
            link.connection.submit_oneway(command);
            return Receipt::ready(DONE);
        }

        let mut receipt = link.connection.submit(command.clone());
        // Asynchronous sends and the work of a transaction usually complete at once, and need no
        // log entry.
        if matches!(command, Command::Send(_)) || transaction(&command).is_some() {
            match Pin::new(&mut receipt).poll(&mut Context::from_waker(Waker::noop())) {
                Poll::Ready(Ok(confirmation)) => return Receipt::ready(Ok(confirmation)),
                Poll::Ready(Err(error)) => receipt = Receipt::ready(Err(error)),
                Poll::Pending => {}
            }
        }

        let (key, logged) = self.log.push(command, fixed_outcome);
        link.watch(key, receipt);
        logged
    }

    /// Stops tracking a transaction. Returns `true` if it can commit, because none of its sends or
    /// acks were lost.
    fn end_transaction(&mut self, id: &TransactionId) -> bool {
        if self.link.is_none() {
            self.resolve(|entry| (transaction(&entry.command) == Some(id)).then_some(DONE));
        }
        self.intact_transactions.remove(id) && self.link.is_some()
    }

    fn close_resources(&mut self, close: &Command) {
        self.resolve(|entry| closes(close, &entry.command).then_some(DONE));
    }

    fn resolve(&mut self, decide: impl FnMut(&mut Entry) -> Option<Outcome>) {
        self.log
            .resolve(decide)
            .iter()
            .for_each(|command| self.forget(command));
    }

    /// Cleans up after an abandoned `command`.
    ///
    /// Removes any subscription that the command opened. If the command belongs to a transaction,
    /// that transaction can no longer commit.
    fn forget(&mut self, command: &Command) {
        if let Some(subscription) = opened_subscription(command) {
            self.subscriptions.remove(subscription);
        }
        if let Some(id) = transaction(command) {
            self.intact_transactions.remove(id);
        }
    }

    fn close(&mut self) -> Receipt {
        self.is_closed = true;
        self.link.as_ref().map_or(Receipt::ready(DONE), |link| {
            link.connection.submit(Command::Close)
        })
    }

    /// Ends the connection. All outstanding receipts fail with [`ProviderError::ConnectionLost`].
    pub(super) fn terminate(&mut self) {
        self.is_closed = true;
        self.link = None;
        self.log.entries.clear();
    }

    pub(super) fn is_closed(&self) -> bool {
        self.is_closed
    }

    pub(super) fn is_idle(&self) -> bool {
        self.intact_transactions.is_empty() && !self.log.entries.values().any(Entry::is_pending)
    }

    /// Returns how many times in a row the connection has failed again before the broker responded
    /// to a replayed command.
    ///
    /// If the count differs between commands, returns the highest.
    pub(super) fn failures_without_progress(&self) -> u32 {
        self.log
            .entries
            .values()
            .map(|entry| entry.interruptions.saturating_sub(1))
            .max()
            .unwrap_or(0)
    }

    pub(super) fn on_deliveries(&mut self, batch: &mut [Dispatch]) {
        batch
            .iter_mut()
            .for_each(|dispatch| self.subscriptions.on_delivery(dispatch));
    }

    pub(super) fn on_event(&mut self, event: &mut Event) {
        if let Event::Revoked { numbers, .. } = event {
            self.subscriptions.on_revoked(numbers);
        }
        if let Event::SubscriptionEnded {
            subscription,
            error,
        } = event
        {
            self.resolve(|entry| {
                (opened_subscription(&entry.command) == Some(*subscription))
                    .then(|| Err(error.clone()))
            });
        }
    }

    /// Handles the broker's response to the command that is stored in the log under `key`.
    ///
    /// Returns an event for the application if the command failed to reopen a resource, such as a
    /// consumer, after a reconnect.
    pub(super) fn on_outcome(&mut self, key: u64, outcome: Outcome) -> Option<Event> {
        let mut entry = self.log.entries.remove(&key)?;
        let was_restored = !entry.is_pending();
        let error = outcome.as_ref().err().cloned();
        entry.complete(outcome);

        match (role(&entry.command), error) {
            (Role::Open, None) => _ = self.log.entries.insert(key, entry),
            (Role::Open, Some(error)) => {
                self.forget(&entry.command);
                return was_restored.then(|| match opened_subscription(&entry.command) {
                    Some(subscription) => Event::SubscriptionEnded {
                        subscription,
                        error,
                    },
                    None => Event::CommandFailed { error },
                });
            }
            (_, None) if matches!(entry.command, Command::DeleteTemporary { .. }) => {
                self.close_resources(&entry.command);
            }
            _ => {}
        }

        None
    }

    /// Drops the current broker connection and completes the commands that cannot be replayed.
    ///
    /// Returns the events to report to the application. `is_planned` means that the connection
    /// still works and the client is switching to a priority broker.
    pub(super) fn interrupt(&mut self, is_planned: bool) -> Vec<Event> {
        if let Some(link) = self.link.take().filter(|_| is_planned) {
            drop(link.connection.submit(Command::Close));
        }
        self.intact_transactions.clear();

        let mut events = vec![self.subscriptions.interrupt()];
        self.resolve(|entry| {
            entry.interruptions = entry.interruptions.saturating_add(1);
            match &entry.command {
                Command::Commit { transaction, .. } => Some(Err(ProviderError::CommitInDoubt {
                    transaction: transaction.to_string(),
                })),
                command if transaction(command).is_some() => Some(DONE),
                Command::Acknowledge(ack) if !matches!(ack.kind, AckKind::Redelivered { .. }) => {
                    Some(ACK_LOST)
                }
                Command::Browse { subscription, .. } if !entry.is_pending() => {
                    let error = ProviderError::Interrupted {
                        consequence: "the queue browser lost its position",
                    };
                    events.push(Event::SubscriptionEnded {
                        subscription: *subscription,
                        error,
                    });
                    Some(DONE)
                }
                command if matches!(role(command), Role::Close | Role::LinkState) => Some(DONE),
                Command::OpenProducer {
                    destination: None, ..
                } => None,
                _ => (entry.is_pending() && entry.interruptions >= MAX_INTERRUPTIONS).then_some(
                    Err(ProviderError::Interrupted {
                        consequence: "no broker responded to the request after several reconnects",
                    }),
                ),
            }
        });

        events
    }

    /// Fails the commands that have timed out while waiting for a connection to a broker.
    pub(super) fn expire_commands(&mut self) {
        let now = Instant::now();
        let timeout = self.timeout;
        let url = self.address.clone();

        self.resolve(|entry| {
            let limit = match &entry.command {
                Command::Send(send) => timeout.into_iter().chain(send.timeout).min()?,
                // `Begin` never times out. The transaction's sends time out instead, and report the
                // timeout to the application.
                Command::Begin { .. } => return None,
                // A session ignores the result of opening its internal producer, and uses the
                // producer for all later sends. The command must therefore stay in the log.
                Command::OpenProducer {
                    destination: None, ..
                } => {
                    entry.complete(DONE);
                    return None;
                }
                _ => timeout?,
            };
            (entry.is_pending() && now - *entry.waiting_since.get_or_insert(now) >= limit).then(
                || {
                    let reason = format!(
                        "no broker was available within {limit:?} (`timeout`, `jms.sendTimeout`)"
                    );
                    Err(ProviderError::Unreachable {
                        url: url.clone(),
                        reason,
                    })
                },
            )
        });
    }

    /// Replays the command log on a new link. Returns `false` if the connection has been closed.
    pub(super) fn resume(&mut self, link: Link) -> bool {
        if self.is_closed {
            self.terminate();
            return false;
        }

        for (key, entry) in &mut self.log.entries {
            entry.waiting_since = None;
            let mut command = entry.command.clone();
            let mut grant = None;
            match &mut command {
                Command::OpenSubscription(subscribe) => {
                    grant = self.subscriptions.restore(subscribe);
                }
                // Reopen the producer without its destination. The destination may not exist at the
                // moment, because it may be a temporary destination of a client that has not
                // reconnected yet.
                Command::OpenProducer { destination, .. } if !entry.is_pending() => {
                    *destination = None;
                }
                _ => {}
            }

            let receipt = match command {
                Command::Send(send) if entry.interruptions > 0 => link.connection.resend(send),
                command => link.connection.submit(command),
            };
            link.watch(*key, receipt);
            grant
                .into_iter()
                .for_each(|grant| link.connection.submit_oneway(grant));
        }

        self.link = Some(link);
        true
    }
}
