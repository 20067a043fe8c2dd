//! Connections and their sessions, producers, consumers and browsers.

mod browser;
mod consumer;
mod credit;
pub(super) mod dispatch_marks;
mod traffic;

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;

use corriere_core::collections::{LookupMap, reduced_capacity};
use corriere_core::provider::{Dispatch, ProviderError, RemotePeer};
use corriere_core::quota::{Account, Charge, Ledger, Resource};
use corriere_core::time::Moment;
use corriere_core::{ConnectionId, ProducerId, SessionId, SubscriptionId, Timestamp};
use hashlink::{DefaultHashBuilder, LinkedHashMap};

pub(crate) use browser::{BrowseStep, Browser};
pub(crate) use consumer::{Consumer, Unacked};
use corriere_broker_store::SubscriptionName;

use super::errors::{Expected, already_exists, not_found};
use super::footprint::weight;
use super::ids::{ConnectionKey, ConsumerKey, ProducerKey, QueueKey, RequestId};
use super::queue::Queue;
use super::unsettled::{Tally, Unsettled};
use crate::status::ConnectionStatus;
use corriere_core::internal::ConnectionIdInternals;
use credit::ExplicitCredit;
use traffic::{ClosedSenders, Traffic};

#[derive(Debug, Default)]
pub(crate) struct Clients {
    /// Each listener has its own connection, so every delivery looks one up among possibly
    /// thousands.
    connections: LinkedHashMap<ConnectionKey, Connection>,
    sessions: BTreeMap<(ConnectionKey, SessionId), Session>,
    /// Every send looks its producer up, so this map has a faster hash function than a
    /// [`LookupMap`].
    producers: HashMap<ProducerKey, SessionId, DefaultHashBuilder>,
    consumers: LinkedHashMap<ConsumerKey, Consumer>,
    browsers: LookupMap<ConsumerKey, Browser>,
    /// The queue on which each browser was opened, so that a deleted queue finds its own.
    browsed: BTreeSet<(QueueKey, ConsumerKey)>,
    /// Requests whose replies are deferred until the available messages have been dispatched, keyed
    /// by consumer or browser. These are requests to subscribe, to change the prefetch or to drain
    /// credit.
    awaiting_dispatch: LookupMap<ConsumerKey, Vec<RequestId>>,
    /// The connections that have buffered deliveries to send at the end of the current state
    /// machine step. Each connection is appended when its first delivery is buffered.
    with_deliveries: Vec<ConnectionKey>,
    /// The consumers whose `has_new_bodies` flag is set.
    with_new_bodies: BTreeSet<ConsumerKey>,
    /// The ledger of the users' accounts. Unset until a user logs in.
    ledger: Option<Ledger>,
    closed_senders: ClosedSenders,
}

#[derive(Debug)]
struct Connection {
    id: ConnectionId,
    store_id: ConnectionId,
    client_id: Option<Arc<str>>,
    peer: Option<Box<RemotePeer>>,
    connected_at: Timestamp,
    deliveries: Vec<Dispatch>,
    unsettled: Unsettled,
    traffic: Traffic,
}

#[derive(Debug, Default)]
struct Session {
    _charge: Option<Charge>,
    producers: LookupMap<ProducerId, Option<Charge>>,
    /// The ids of the session's consumers and browsers. A consumer and a browser never have the
    /// same id.
    consumers: BTreeSet<SubscriptionId>,
}

impl Clients {
    pub(crate) fn connect(
        &mut self,
        key: ConnectionKey,
        id: ConnectionId,
        client_id: Option<Arc<str>>,
        peer: Option<Box<RemotePeer>>,
        connected_at: Timestamp,
    ) {
        if peer
            .as_deref()
            .is_some_and(|peer| peer.verified_user.is_some())
        {
            self.ledger = peer
                .as_deref()
                .and_then(|peer| peer.account.as_ref()?.ledger())
                .cloned();
        }

        let store_id = match peer.as_deref() {
            Some(RemotePeer { verified_user, .. }) => ConnectionId::from_peer(&format!(
                "{}/{id}",
                verified_user.as_deref().unwrap_or_default()
            )),
            None => id.clone(),
        };
        self.connections.entry(key).or_insert(Connection {
            id,
            store_id,
            client_id,
            peer,
            connected_at,
            deliveries: Vec::new(),
            unsettled: Unsettled::default(),
            traffic: Traffic::default(),
        });
    }

    /// Removes a connection and drops its unsent deliveries. Its sessions must be closed first.
    pub(crate) fn disconnect(&mut self, key: ConnectionKey) {
        if let Some(connection) = self.connections.remove(&key) {
            self.closed_senders
                .add(connection.peer.as_deref(), connection.traffic);
        }
    }

    /// Returns the id of a connection, or an error if it is closed.
    pub(crate) fn connection_id(&self, key: ConnectionKey) -> Result<&ConnectionId, ProviderError> {
        self.connections
            .get(&key)
            .map(|connection| &connection.id)
            .ok_or(ProviderError::ConnectionLost)
    }

    /// Returns the id that identifies a connection's local transactions in the store. It includes
    /// the user, because different users can choose the same connection id.
    pub(crate) fn store_id(&self, key: ConnectionKey) -> Result<&ConnectionId, ProviderError> {
        let Some(connection) = self.connections.get(&key) else {
            return Err(ProviderError::ConnectionLost);
        };
        Ok(&connection.store_id)
    }

    /// Returns the quota account of a remote connection.
    pub(crate) fn account(&self, key: ConnectionKey) -> Option<&Account> {
        self.connections.get(&key)?.peer.as_ref()?.account.as_ref()
    }

    pub(crate) fn ledger(&self) -> Option<&Ledger> {
        self.ledger.as_ref()
    }

    /// Returns the user whose shares a connection's sends use. The name is empty unless the client
    /// has logged in.
    pub(crate) fn user(&self, key: ConnectionKey) -> Arc<str> {
        self.peer(key)
            .and_then(|peer| peer.verified_user.clone())
            .unwrap_or_default()
    }

    /// Charges a remote connection for one object whose variable parts occupy `bytes`.
    pub(crate) fn charge(
        &self,
        key: ConnectionKey,
        resource: Resource,
        bytes: usize,
    ) -> Result<Option<Charge>, ProviderError> {
        self.account(key)
            .map(|account| account.charge(resource, weight(bytes)))
            .transpose()
    }

    /// Returns the tally for a new transaction, or `None` if the connection has no user and
    /// therefore no limit.
    pub(crate) fn transaction_tally(&self, key: ConnectionKey) -> Option<Tally> {
        let account = self.account(key).filter(|it| it.user().is_some())?;
        Some(
            self.connections
                .get(&key)?
                .unsettled
                .for_transaction(account),
        )
    }

    /// Like [`Self::transaction_tally`], for a consumer.
    pub(crate) fn consumer_tally(&self, key: ConnectionKey) -> Option<Tally> {
        let account = self.account(key).filter(|it| it.user().is_some())?;
        Some(self.connections.get(&key)?.unsettled.for_consumer(account))
    }

    pub(crate) fn connection_count(&self) -> usize {
        self.connections.len()
    }

    pub(crate) fn connection_statuses(&self) -> Vec<ConnectionStatus> {
        self.connections
            .keys()
            .filter_map(|key| self.connection_status(*key))
            .collect()
    }

    pub(crate) fn connection_status(&self, key: ConnectionKey) -> Option<ConnectionStatus> {
        self.connections.get(&key).map(|connection| {
            let sessions = self
                .sessions
                .range((key, SessionId(0))..=(key, SessionId(u64::MAX)));
            ConnectionStatus {
                number: key.0,
                id: connection.id.clone(),
                client_id: connection.client_id.clone(),
                peer: connection.peer.as_deref().cloned(),
                connected_at: connection.connected_at,
                sessions: sessions.clone().count(),
                producers: sessions.map(|(_, session)| session.producers.len()).sum(),
                consumers: self.open_consumers(key).count(),
                sent: connection.traffic.sent,
                dispatched: connection.traffic.dispatched,
            }
        })
    }

    pub(crate) fn all_open_consumers(&self) -> impl Iterator<Item = &Consumer> {
        self.consumers
            .values()
            .filter(|consumer| !consumer.is_closed())
    }

    /// Describes a connection for an error message.
    pub(crate) fn describe(&self, key: ConnectionKey) -> String {
        format!(
            "connection {}",
            self.connection_id(key).map_or("", ConnectionId::as_str)
        )
    }

    pub(crate) fn client_id(&self, key: ConnectionKey) -> Option<&Arc<str>> {
        self.connections.get(&key)?.client_id.as_ref()
    }

    pub(crate) fn peer(&self, key: ConnectionKey) -> Option<&RemotePeer> {
        self.connections.get(&key)?.peer.as_deref()
    }

    /// Qualifies the name of a durable subscription with the connection's client id.
    pub(crate) fn durable_name(
        &self,
        key: ConnectionKey,
        name: &Arc<str>,
    ) -> Result<SubscriptionName, ProviderError> {
        let client_id = self
            .client_id(key)
            .ok_or_else(|| ProviderError::NoClientId {
                name: name.to_string(),
            })?;
        let name = SubscriptionName {
            client_id: Arc::clone(client_id),
            name: Arc::clone(name),
        };
        if name.is_shared() {
            return Err(ProviderError::Security {
                reason: format!("client id `{client_id}` is reserved"),
            });
        }
        Ok(name)
    }

    pub(crate) fn open_session(
        &mut self,
        key: ConnectionKey,
        id: SessionId,
    ) -> Result<(), ProviderError> {
        if self.sessions.contains_key(&(key, id)) {
            return Err(already_exists("session", id));
        }
        let _charge = self.charge(key, Resource::Sessions, 0)?;
        self.sessions.insert(
            (key, id),
            Session {
                _charge,
                ..Session::default()
            },
        );
        Ok(())
    }

    pub(crate) fn check_session(
        &mut self,
        key: ConnectionKey,
        id: SessionId,
    ) -> Result<(), ProviderError> {
        self.session(key, id).map(|_| ())
    }

    fn session(
        &mut self,
        key: ConnectionKey,
        id: SessionId,
    ) -> Result<&mut Session, ProviderError> {
        self.sessions
            .get_mut(&(key, id))
            .ok_or_else(|| not_found("session", id))
    }

    pub(crate) fn first_session(&self, key: ConnectionKey) -> Option<SessionId> {
        let (&(connection, id), _) = self.sessions.range((key, SessionId(0))..).next()?;
        (connection == key).then_some(id)
    }

    pub(crate) fn producers_of(
        &self,
        key: ConnectionKey,
        id: SessionId,
    ) -> impl Iterator<Item = ProducerId> {
        self.sessions
            .get(&(key, id))
            .into_iter()
            .flat_map(|session| session.producers.keys().copied())
    }

    /// Removes a session and its producers and browsers. Returns the session's consumers, which the
    /// caller must close.
    pub(crate) fn close_session(&mut self, key: ConnectionKey, id: SessionId) -> Vec<ConsumerKey> {
        let session = self
            .sessions
            .remove(&(key, id))
            .expected()
            .unwrap_or_default();
        for (producer, _) in session.producers {
            self.remove_producer((key, producer));
        }
        let consumers = session
            .consumers
            .into_iter()
            .map(|consumer| (key, consumer));
        consumers
            .filter(|consumer| !self.close_browser(*consumer))
            .collect()
    }

    pub(crate) fn has_producer(&self, key: ProducerKey) -> bool {
        self.producers.contains_key(&key)
    }

    pub(crate) fn add_producer(
        &mut self,
        key: ProducerKey,
        session: SessionId,
        charge: Option<Charge>,
    ) -> Result<(), ProviderError> {
        self.session(key.0, session)?
            .producers
            .insert(key.1, charge);
        self.producers.insert(key, session);
        Ok(())
    }

    pub(crate) fn close_producer(&mut self, key: ProducerKey) -> Result<(), ProviderError> {
        let session = self
            .remove_producer(key)
            .ok_or_else(|| not_found("producer", key.1))?;
        self.session(key.0, session)?.producers.remove(&key.1);
        Ok(())
    }

    fn remove_producer(&mut self, key: ProducerKey) -> Option<SessionId> {
        let session = self.producers.remove(&key)?;
        if let Some(capacity) = reduced_capacity(self.producers.len(), self.producers.capacity()) {
            self.producers.shrink_to(capacity);
        }
        Some(session)
    }

    /// Returns whether any consumer in a producer's session has unsettled deliveries.
    pub(crate) fn session_has_unacked(&self, key: ProducerKey) -> bool {
        let session = self
            .producers
            .get(&key)
            .and_then(|session| self.sessions.get(&(key.0, *session)));
        let ids = session.into_iter().flat_map(|session| &session.consumers);
        ids.filter_map(|id| self.consumer((key.0, *id)))
            .any(Consumer::has_unacked)
    }

    /// Returns an error if a consumer or browser with this key already exists.
    pub(crate) fn check_unused(&self, key: ConsumerKey) -> Result<(), ProviderError> {
        if self.consumers.contains_key(&key) || self.is_browser(key) {
            return Err(already_exists("subscription", key.1));
        }
        Ok(())
    }

    pub(crate) fn add_consumer(&mut self, mut consumer: Consumer) -> Result<(), ProviderError> {
        let key = consumer.key();
        consumer.tally = self.consumer_tally(key.0);
        self.session(key.0, consumer.session)?
            .consumers
            .insert(key.1);
        self.consumers.insert(key, consumer);
        Ok(())
    }

    pub(crate) fn consumer(&self, key: ConsumerKey) -> Option<&Consumer> {
        self.consumers.get(&key)
    }

    pub(crate) fn all_consumers(&self) -> impl ExactSizeIterator<Item = &Consumer> {
        self.consumers.values()
    }

    pub(crate) fn consumer_mut(&mut self, key: ConsumerKey) -> Option<&mut Consumer> {
        self.consumers.get_mut(&key)
    }

    /// Looks up a consumer. Returns a client-facing error if the consumer does not exist.
    pub(crate) fn try_consumer(
        &mut self,
        key: ConsumerKey,
    ) -> Result<&mut Consumer, ProviderError> {
        self.consumer_mut(key)
            .ok_or_else(|| not_found("subscription", key.1))
    }

    /// Returns the consumers and browsers of a connection's sessions.
    pub(crate) fn consumer_keys(&self, key: ConnectionKey) -> impl Iterator<Item = ConsumerKey> {
        let sessions = self
            .sessions
            .range((key, SessionId(0))..=(key, SessionId(u64::MAX)));
        sessions
            .flat_map(|(_, session)| &session.consumers)
            .map(move |id| (key, *id))
    }

    pub(crate) fn open_consumers(&self, key: ConnectionKey) -> impl Iterator<Item = &Consumer> {
        self.consumer_keys(key)
            .filter_map(|key| self.consumer(key))
            .filter(|it| !it.is_closed())
    }

    /// Removes a consumer if it is closed and has no unsettled deliveries or reserved messages.
    pub(crate) fn remove_if_finished(&mut self, key: ConsumerKey) -> Option<Consumer> {
        let consumer = self.consumer(key).expected()?;
        if !consumer.is_finished() {
            return None;
        }
        self.leave_session(key, consumer.session);
        self.with_new_bodies.remove(&key);
        self.consumers.remove(&key)
    }

    fn leave_session(&mut self, key: ConsumerKey, session: SessionId) {
        if let Some(session) = self.sessions.get_mut(&(key.0, session)) {
            session.consumers.remove(&key.1);
        }
    }

    pub(crate) fn add_browser(
        &mut self,
        key: ConsumerKey,
        browser: Browser,
    ) -> Result<(), ProviderError> {
        self.session(key.0, browser.session)?
            .consumers
            .insert(key.1);
        if let Some(queue) = browser.opened_on {
            self.browsed.insert((queue, key));
        }
        self.browsers.insert(key, browser);
        Ok(())
    }

    pub(crate) fn is_browser(&self, key: ConsumerKey) -> bool {
        self.browsers.contains_key(&key)
    }

    pub(crate) fn browser_mut(&mut self, key: ConsumerKey) -> Option<&mut Browser> {
        self.browsers.get_mut(&key)
    }

    /// Returns the browsers that are open on `queue`, including those that have reached its end.
    pub(crate) fn browsers_of(&self, queue: QueueKey) -> impl Iterator<Item = ConsumerKey> {
        let range = self
            .browsed
            .range((queue, (ConnectionKey(0), SubscriptionId(0)))..);
        range
            .take_while(move |(browsed, _)| *browsed == queue)
            .map(|(_, key)| *key)
    }

    /// Returns the queue of a browser that has not reached the end.
    pub(crate) fn browsed_queue(&self, key: ConsumerKey) -> Option<QueueKey> {
        self.browsers.get(&key)?.queue()
    }

    /// Closes a browser. Returns `false` if `key` is not a browser.
    pub(crate) fn close_browser(&mut self, key: ConsumerKey) -> bool {
        let Some(browser) = self.browsers.remove(&key) else {
            return false;
        };
        if let Some(queue) = browser.opened_on {
            self.browsed.remove(&(queue, key));
        }
        self.leave_session(key, browser.session);
        true
    }

    pub(crate) fn grant_credit(
        &mut self,
        key: ConsumerKey,
        amount: u32,
    ) -> Result<(), ProviderError> {
        self.update_credit(key, |credit| credit.grant(amount))
    }

    pub(crate) fn begin_drain(&mut self, key: ConsumerKey) -> Result<(), ProviderError> {
        self.update_credit(key, ExplicitCredit::begin_drain)
    }

    fn update_credit(
        &mut self,
        key: ConsumerKey,
        update: impl FnOnce(&mut ExplicitCredit),
    ) -> Result<(), ProviderError> {
        match self.browsers.get_mut(&key) {
            Some(browser) => update(&mut browser.credit),
            None => self.try_consumer(key)?.update_credit(update),
        }
        Ok(())
    }

    /// Defers the reply to `request` until all available messages have been dispatched to the
    /// consumer or browser.
    pub(crate) fn confirm_after_dispatch(&mut self, key: ConsumerKey, request: RequestId) {
        self.awaiting_dispatch.entry(key).or_default().push(request);
    }

    pub(crate) fn has_requests_awaiting_dispatch(&self) -> bool {
        !self.awaiting_dispatch.is_empty()
    }

    /// Removes and returns the deferred requests that are ready for a reply (see
    /// `confirm_after_dispatch`). A request is ready once its consumer or browser is no longer
    /// waiting for messages to load, and all of its queues have had their turn. A drain request
    /// also waits while `is_filling` tells that published messages may still reach the consumer's
    /// queue.
    ///
    /// Completing a drain request also revokes the consumer's unused credit.
    pub(crate) fn take_dispatched<'a>(
        &mut self,
        queue: impl Fn(QueueKey) -> Option<&'a Queue>,
        is_filling: impl Fn(&Queue) -> bool,
        max_skips: usize,
        now: Moment,
    ) -> Vec<(ConsumerKey, Vec<RequestId>)> {
        let is_waiting = |key: &ConsumerKey| match self.consumers.get(key) {
            Some(consumer) => {
                let may_fill = |it: &Queue| {
                    consumer.is_waiting_for_load(it, max_skips, now)
                        || (consumer.is_draining() && is_filling(it))
                };
                consumer.can_receive()
                    && (consumer.can_serve_waiting()
                        || consumer.queues().filter_map(&queue).any(may_fill))
            }
            None => self
                .browsers
                .get(key)
                .is_some_and(Browser::is_waiting_for_load),
        };
        let dispatched: Vec<_> = self
            .awaiting_dispatch
            .extract_if(.., |key, _| !is_waiting(key))
            .collect();
        self.awaiting_dispatch.shrink_if_sparse();
        for (key, _) in &dispatched {
            // The consumer may have been closed while the request was waiting.
            let _ = self.update_credit(*key, ExplicitCredit::end_drain);
        }
        dispatched
    }

    /// Records that the consumer `key` has received a message, whose body it keeps in memory.
    pub(crate) fn note_new_bodies(&mut self, key: ConsumerKey) {
        if let Some(consumer) = self.consumers.get_mut(&key).expected() {
            consumer.has_new_bodies = true;
            self.with_new_bodies.insert(key);
        }
    }

    /// Returns the consumers that have received a message since the last call.
    pub(crate) fn take_with_new_bodies(&mut self) -> BTreeSet<ConsumerKey> {
        for key in &self.with_new_bodies {
            if let Some(consumer) = self.consumers.get_mut(key).expected() {
                consumer.has_new_bodies = false;
            }
        }
        std::mem::take(&mut self.with_new_bodies)
    }

    /// Buffers a delivery for a connection. Buffered deliveries are sent together at the end of the
    /// current state machine step.
    #[inline]
    pub(crate) fn push_delivery(&mut self, key: ConnectionKey, dispatch: Dispatch) {
        let Some(connection) = self.connections.get_mut(&key).expected() else {
            return;
        };
        if connection.deliveries.is_empty() {
            self.with_deliveries.push(key);
        }
        connection.deliveries.push(dispatch);
    }

    /// Moves the buffered deliveries to `output`.
    pub(crate) fn take_deliveries(
        &mut self,
        now: Timestamp,
        output: &mut Vec<(ConnectionKey, Vec<Dispatch>)>,
    ) {
        for key in &self.with_deliveries {
            let Some(connection) = self.connections.get_mut(key) else {
                continue;
            };
            connection
                .traffic
                .dispatched
                .add(connection.deliveries.len() as u64, now);
            output.push((*key, std::mem::take(&mut connection.deliveries)));
        }
        self.with_deliveries.clear();
    }
}
