//! Client commands for durable subscriptions.

use corriere_broker::machine::ConnectionKey;
use corriere_broker_store::SubscriptionName;
use corriere_core::RedeliveryPolicy;
use corriere_core::provider::Command;

use super::Clients;
use crate::crash::harness::Harness;
use crate::crash::history::Target;
use crate::crash::oracle::{CheckResult, Definition, Origin};
use crate::crash::runner::destination;

/// The client ids that own durable subscriptions.
const CLIENT_IDS: [&str; 2] = ["x", "y"];

impl Clients {
    /// Returns a client id that no open connection uses.
    pub(super) fn free_client_id(&self) -> Option<&'static str> {
        let is_free = |id: &&str| {
            self.connections
                .iter()
                .all(|item| item.client_id != Some(*id))
        };
        CLIENT_IDS.into_iter().find(is_free)
    }

    pub(super) fn client_id(&self, connection: ConnectionKey) -> Option<&'static str> {
        self.connections
            .iter()
            .find(|item| item.key == connection)?
            .client_id
    }

    fn name(&self, connection: ConnectionKey, number: u8) -> Option<SubscriptionName> {
        let client_id = self.client_id(connection)?.into();
        Some(SubscriptionName {
            client_id,
            name: format!("d{number}").into(),
        })
    }
}

impl Harness {
    /// Opens a consumer on the client's durable subscription `d{number}`. If `definition` is
    /// `None`, the subscription keeps its current definition. Does nothing if an earlier request
    /// for that subscription is still pending.
    pub(crate) fn subscribe_durable(
        &mut self,
        session: usize,
        number: u8,
        definition: Option<Definition>,
        prefetch: u32,
        policy: &RedeliveryPolicy,
    ) -> CheckResult {
        let connection = self.clients.sessions[session].connection;
        match self.clients.name(connection, number) {
            Some(name) => self.consume_from(session, name, definition, prefetch, policy),
            None => Ok(()),
        }
    }

    /// Opens a consumer on the durable subscription `name`, which must belong to the session's
    /// client. If `definition` is `None`, the subscription keeps its current definition.
    pub(crate) fn consume_from(
        &mut self,
        session: usize,
        name: SubscriptionName,
        definition: Option<Definition>,
        prefetch: u32,
        policy: &RedeliveryPolicy,
    ) -> CheckResult {
        let request_id = self.next_request_id();
        let definition = definition.or_else(|| self.oracle.definition(&name));
        let definition = definition.unwrap_or_else(|| Definition {
            topic: destination(Target::Topic),
            no_local: false,
            selector: None,
        });
        let Some(generation) = self
            .oracle
            .record_durable_subscribe(&name, &definition, request_id)
        else {
            return Ok(());
        };

        let from = Origin {
            destination: definition.topic,
            durable: Some((name, generation)),
        };
        self.consume(
            session,
            (from, definition.no_local, definition.selector),
            request_id,
            prefetch,
            policy,
        )
    }

    pub(crate) fn unsubscribe(&mut self, connection: ConnectionKey, number: u8) -> CheckResult {
        let Some(name) = self.clients.name(connection, number) else {
            return Ok(());
        };
        let request_id = self.next_request_id();
        let command = Command::Unsubscribe {
            name: name.name.clone(),
            is_shared: false,
        };
        if self.oracle.record_unsubscribe(&name, request_id) {
            self.submit(connection, request_id, command)?;
        }
        Ok(())
    }

    /// Returns a session of the client that owns this durable subscription.
    pub(crate) fn session_for(&self, name: &SubscriptionName) -> Option<usize> {
        let mut connections = self.clients.connections.iter();
        let owner = connections
            .find(|item| item.client_id == Some(&*name.client_id))?
            .key;
        self.clients
            .sessions
            .iter()
            .position(|session| session.connection == owner)
    }
}
