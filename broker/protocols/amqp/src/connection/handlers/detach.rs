//! Detaches links and ends sessions.

use corriere_broker_net::{abandon_subscription, release_subscription};
use corriere_core::provider::{Command, ProviderError};
use corriere_core::{ProducerId, SubscriptionId};
use fe2o3_amqp_types::definitions::{self, Handle};
use fe2o3_amqp_types::performatives::{Detach, End};

use crate::connection::session::{Link, LinkKey, LinkRole};
use crate::connection::state::Connection;
use crate::connection::terminus;
use crate::error::{Condition, Error, Result};

/// The way in which a link ends, which decides what happens to its unsettled messages.
#[derive(Clone, Copy)]
pub(in crate::connection) enum Ending {
    /// The client has closed the link, and could have reported the messages that its application
    /// saw. The others are requeued unchanged. The default outcome does not apply, because Qpid JMS
    /// sets it to `modified` but leaves its prefetched messages unsettled.
    Clean,
    /// Either side has closed the link with an error. The messages are flagged as redelivered.
    Error,
    /// The client has vanished. The oldest message also counts as a failed attempt, because it may
    /// have crashed the client.
    Lost,
}

impl Ending {
    /// Classifies a `detach`, `end` or `close` frame by its `error` field.
    pub(in crate::connection) fn of(error: Option<&definitions::Error>) -> Self {
        if error.is_some() {
            Self::Error
        } else {
            Self::Clean
        }
    }
}

impl Connection {
    pub(in crate::connection) async fn on_detach(
        &mut self,
        channel: u16,
        detach: Detach,
    ) -> Result<()> {
        let link = self.sessions.remove_link(LinkKey {
            channel,
            handle: detach.handle.0,
        })?;
        let role = link.role;
        let unsubscribe = self.close_link(link, Ending::of(detach.error.as_ref()));
        if matches!(role, LinkRole::Detached) {
            return Ok(());
        }

        // A client that closes its link because of an error does not intend to discard its
        // messages.
        let error = match unsubscribe.filter(|_| detach.closed && detach.error.is_none()) {
            Some(command) => Error::unless_fatal(self.unsubscribe(command, role).await)?.err(),
            None => None,
        };
        self.output.performative(
            channel,
            &Detach {
                error: error.map(Into::into),
                ..detach
            },
        )
    }

    async fn unsubscribe(&mut self, command: Command, role: LinkRole) -> Result<()> {
        let is_shared = matches!(
            command,
            Command::Unsubscribe {
                is_shared: true,
                ..
            }
        );
        match (self.upstream.submit(command).await, role) {
            // A JMS client with a client id does not specify whether the subscription is shared.
            (Err(ProviderError::UnknownSubscription { name, .. }), LinkRole::Unsubscriber)
                if !is_shared =>
            {
                let name = terminus::shared_name(&name, &self.container_id, None).into();
                self.upstream
                    .submit(Command::Unsubscribe {
                        name,
                        is_shared: true,
                    })
                    .await?;
            }
            // A shared subscription remains for its other consumers.
            (Err(ProviderError::SubscriptionInUse { .. }), LinkRole::Consumer(_)) if is_shared => {}
            (result, _) => drop(result?),
        }
        Ok(())
    }

    pub(in crate::connection) fn on_end(&mut self, channel: u16, end: &End) -> Result<()> {
        for link in self.sessions.remove_links(channel) {
            self.close_link(link, Ending::of(end.error.as_ref()));
        }
        self.sessions.end(channel)?;
        self.output.performative(channel, &End { error: None })
    }

    /// Detaches a link and reports `error` to the client. A durable subscription is retained.
    pub(super) fn fail_link(&mut self, key: LinkKey, error: Error) -> Result<()> {
        tracing::debug!(connection = %self.upstream.id(), "detaching AMQP link: {error}");
        let link = self.sessions.link(key)?.detach();
        self.close_link(link, Ending::Error);
        self.output.performative(
            key.channel,
            &Detach {
                handle: Handle(key.handle),
                closed: true,
                error: Some(error.into()),
            },
        )
    }

    pub(in crate::connection) fn close_all_links(&mut self, ending: Ending) {
        while let Some(&id) = self.consumers.keys().next() {
            self.close_consumer(id, ending);
        }
        while let Some(&id) = self.producers.keys().next() {
            self.close_producer(id);
        }
    }

    /// Closes a link and deletes the temporary destination that was created for it, if any.
    ///
    /// A durable subscription is not deleted. If the link has one, this method returns an
    /// unsubscribe command, which the caller can submit to delete it.
    fn close_link(&mut self, link: Link, ending: Ending) -> Option<Command> {
        match link.role {
            LinkRole::Producer(id) => self.close_producer(id),
            LinkRole::Consumer(id) => self.close_consumer(id, ending),
            LinkRole::Unsubscriber | LinkRole::Detached => {}
        }
        let Some(command @ Command::DeleteTemporary { .. }) = link.on_close else {
            return link.on_close;
        };
        // If the node has other consumers, this command fails and the node is deleted with the
        // connection.
        self.upstream.submit_oneway(command);
        None
    }

    fn close_producer(&mut self, id: ProducerId) {
        let Some(producer) = self.producers.remove(&id) else {
            return;
        };
        self.incomplete_bytes -= producer.incomplete_bytes();
        if let Some(delivery) = producer.incomplete {
            let error =
                Condition::ILLEGAL_STATE.error("a link was detached in the middle of a message");
            self.transactions
                .set_rollback_only(delivery.transaction, &error);
        }
        for (number, transaction) in self.transactions.remove_declared_by(id) {
            self.roll_back(number, transaction);
        }
        self.upstream
            .submit_oneway(Command::CloseProducer { producer: id });
    }

    /// Closes a consumer and requeues its unsettled messages.
    fn close_consumer(&mut self, subscription: SubscriptionId, ending: Ending) {
        let Some(consumer) = self.consumers.remove(&subscription) else {
            return;
        };
        self.waiting_for_memory.retain(|id| *id != subscription);
        self.acks.flush(&self.upstream);
        let session = self.sessions.get(consumer.link.channel).ok();
        let unsettled = session.and_then(|session| session.remove_consumer(subscription));
        if consumer.is_browser {
            return self.upstream.submit_oneway(Command::CloseSubscription {
                subscription,
                last_delivered: 0,
            });
        }
        let provider = self.upstream.connection();
        drop(match ending {
            Ending::Clean => release_subscription(provider, subscription, None),
            Ending::Error => release_subscription(provider, subscription, unsettled),
            Ending::Lost => abandon_subscription(provider, subscription, unsettled),
        });
    }
}
