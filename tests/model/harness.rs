//! A harness that feeds the same inputs to the broker's state machine and to the reference model.
//! The harness simulates the clients, the clock and the store.

mod admin;
mod commands;
mod store;

use std::collections::BTreeMap;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::time::Duration;

use corriere_broker::machine::{ConnectionKey, Input, Machine, RequestId, SlotUpdate, StepLimits};
use corriere_broker::{BrokerConfig, DestinationStats};
use corriere_broker_store::{
    Attempt, AttemptSlot, DispatchMark, Recovered, StoreTransaction, StoredId,
};
use corriere_core::internal::ConnectionIdInternals;
use corriere_core::provider::{
    Ack, AckKind, AcknowledgeMode, Cause, CauseKind, Command, Confirmation, Credit, Cursor,
    Dispatch, ProviderError, SendMessage, Subscribe, SubscriptionKind, SubscriptionOptions,
};
use corriere_core::{
    ConnectionId, DeliveryMode, Destination, Message, MessageId, Priority, ProducerId,
    RedeliveryOverrides, RedeliveryPolicy, SessionId, SubscriptionId, Timestamp, TransactionId,
    Xid,
};
use corriere_tests::model::{CheckResult, Model, Violation};

use crate::describe;
use crate::oracle::Oracle;

/// A broker-wide session identifier.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct SessionKey {
    pub(crate) connection: ConnectionKey,
    pub(crate) session: SessionId,
}

/// The client ids that own durable subscriptions.
const CLIENT_IDS: [&str; 2] = ["c0", "c1"];

/// The client-side state of a session.
#[derive(Debug)]
pub(crate) struct ClientSession {
    pub(crate) key: SessionKey,
    pub(crate) transaction: Option<TransactionId>,
    producer: ProducerId,
    identity: Arc<str>,
    sequence: u64,
    /// The session's most recently sent message and the transaction it was sent in, kept for
    /// resending. `None` if the message was non-persistent.
    last: Option<(Arc<Message>, Option<TransactionId>)>,
}

#[derive(Debug)]
pub(crate) struct Harness {
    machine: Machine,
    pub(crate) model: Model,
    config: BrokerConfig,
    limits: StepLimits,
    now: Timestamp,
    last_id: u64,
    wake_at: Option<Timestamp>,
    pub(crate) store_paused: bool,
    supports_paging: bool,
    /// The ids of the messages for which the broker has a pending load request.
    loads: Vec<StoredId>,
    /// The number of upcoming message loads that the simulated store will fail.
    pub(crate) failing_loads: u8,
    pub(crate) store_is_full: bool,
    /// Whether the store is rejecting sends. Cleared when the broker tells the store to resume
    /// appends.
    rejects_sends: bool,
    /// The delivery attempts that the broker has recorded in the simulated store.
    slots: BTreeMap<AttemptSlot, Attempt>,
    marks: BTreeMap<u32, DispatchMark>,
    /// The store transactions in which at least one write failed.
    failed_transactions: Vec<StoreTransaction>,
    pub(crate) connections: Vec<ConnectionKey>,
    pub(crate) sessions: Vec<ClientSession>,
    /// All temporary destinations ever created.
    pub(crate) temporaries: Vec<Destination>,
    /// Every message that the broker dispatched, with the receiving connection, in dispatch order.
    pub(crate) dispatches: Vec<(ConnectionKey, Dispatch)>,
    /// Every response from the broker, with the id of the request that it answers, oldest first.
    pub(crate) confirmations: Vec<(RequestId, Result<Confirmation, ProviderError>)>,
    /// The number of acknowledged deliveries per ack kind.
    pub(crate) acks_by_kind: [u64; 10],
    oracle: Oracle,
    log: Vec<String>,
}

/// The parameters of a message to send.
#[derive(Clone, Copy, Debug)]
pub(crate) struct MessageSpec {
    pub(crate) priority: u8,
    pub(crate) persistent: bool,
    pub(crate) size: usize,
    pub(crate) ttl_ms: Option<u64>,
    pub(crate) transacted: bool,
}

#[derive(Clone, Debug, Default)]
pub(crate) struct SubscribeOptions {
    /// Whether the client left the prefetch at its default, which allows the broker to override it.
    pub(crate) default_prefetch: bool,
    pub(crate) policy: Option<RedeliveryPolicy>,
    pub(crate) no_local: bool,
    pub(crate) durable_name: Option<Arc<str>>,
}

impl SubscribeOptions {
    /// Returns options that override the destination's redelivery policy.
    pub(crate) fn with_policy(policy: RedeliveryPolicy) -> Self {
        Self {
            policy: Some(policy),
            ..Self::default()
        }
    }
}

impl Default for MessageSpec {
    fn default() -> Self {
        Self {
            priority: 4,
            persistent: true,
            size: 10,
            ttl_ms: None,
            transacted: false,
        }
    }
}

impl Harness {
    /// Creates a harness in which message paging and simulated broker restarts are disabled.
    pub(crate) fn new(config: BrokerConfig) -> Self {
        Self::with_paging(config, false)
    }

    pub(crate) fn with_paging(config: BrokerConfig, supports_paging: bool) -> Self {
        Self {
            machine: Machine::recovered(
                config.clone(),
                Recovered::default(),
                supports_paging,
                Timestamp(1_000_000),
            ),
            model: Model::new(config.clone(), supports_paging),
            supports_paging,
            loads: Vec::new(),
            failing_loads: 0,
            store_is_full: false,
            rejects_sends: false,
            slots: BTreeMap::new(),
            marks: BTreeMap::new(),
            config,
            limits: StepLimits::default(),
            now: Timestamp(1_000_000),
            last_id: 0,
            wake_at: None,
            store_paused: false,
            failed_transactions: Vec::new(),
            connections: Vec::new(),
            sessions: Vec::new(),
            temporaries: Vec::new(),
            dispatches: Vec::new(),
            confirmations: Vec::new(),
            acks_by_kind: [0; 10],
            oracle: Oracle::default(),
            log: Vec::new(),
        }
    }

    /// Limits the store operations that share a batch, and the messages that a queue reads ahead.
    /// The limits that defer work to a task stay, because this model predicts all effects of each
    /// step. `store/crash/mixed` covers those.
    pub(crate) fn with_store_limits(mut self, batch_operations: usize, loads: usize) -> Self {
        self.limits = StepLimits {
            batch_operations,
            loads,
            ..self.limits
        };
        self.machine = self.machine.with_step_limits(self.limits);
        self
    }

    /// Returns the trace so far, one event per line.
    pub(crate) fn log(&self) -> String {
        self.log.join("\n")
    }

    pub(crate) fn config(&self) -> &BrokerConfig {
        &self.config
    }

    pub(crate) fn stats(&self, destination: &Destination) -> DestinationStats {
        self.machine.stats(destination).unwrap_or_default()
    }

    /// Applies an input to both the state machine and the model. If the store is not paused, also
    /// completes all pending store requests.
    pub(crate) fn input(&mut self, input: Input) -> CheckResult {
        self.step(input)?;
        if !self.store_paused {
            self.complete_all()?;
        }
        Ok(())
    }

    fn step(&mut self, input: Input) -> CheckResult {
        self.log.push(format!(
            "{} {}",
            self.now.0 % 1_000_000,
            describe::input(&input)
        ));
        self.model.apply(self.now, &input);
        let step = catch_unwind(AssertUnwindSafe(|| self.machine.step(self.now, input)));
        let Ok(effects) = step else {
            return Err(Violation("the machine panicked".to_owned()));
        };

        describe::effects(&effects, &mut self.log);
        self.wake_at = effects.wake_at;
        self.model.check(&effects, &self.machine)?;
        self.rejects_sends &= !effects.resume_appends;
        self.loads.extend(&effects.load);
        self.marks.extend(effects.marks);
        for SlotUpdate { slot, attempt } in &effects.attempts {
            match attempt {
                Some(attempt) => self.slots.insert(*slot, *attempt),
                None => self.slots.remove(slot),
            };
        }

        for (connection, batch) in effects.deliveries {
            for dispatch in batch {
                self.oracle
                    .record_delivery(connection, &dispatch, &self.confirmations)?;
                self.dispatches.push((connection, dispatch));
            }
        }
        self.confirmations.extend(effects.confirmations);
        Ok(())
    }

    /// Runs the final checks after all messages have been consumed.
    pub(crate) fn check_final_state(&self) -> CheckResult {
        self.model.check_final_state()?;
        self.oracle.check(&self.confirmations)
    }

    /// Advances the simulated clock by `by`. Whenever the clock reaches a wakeup time requested by
    /// the state machine, applies an `Input::Tick`.
    pub(crate) fn advance(&mut self, by: Duration) -> CheckResult {
        let until = self.now.saturating_add(by);
        let mut wakes = 0;
        while let Some(wake_at) = self.wake_at.filter(|wake_at| *wake_at <= until) {
            wakes = if wake_at > self.now { 0 } else { wakes + 1 };
            if wakes > 3 {
                return Err(Violation(format!(
                    "the machine repeatedly requests a wakeup at {wake_at}"
                )));
            }
            self.now = self.now.max(wake_at);
            self.input(Input::Tick)?;
        }
        self.now = until;
        Ok(())
    }

    pub(crate) fn now(&self) -> Timestamp {
        self.now
    }

    pub(crate) fn connect(&mut self) -> Result<ConnectionKey, Violation> {
        let connection = ConnectionKey(self.next_id());
        let identity = ConnectionId::from_peer(&format!("ID:{}", connection.0));
        let client_id = self.free_client_id();
        self.oracle.record_connect(connection, client_id);
        let client_id = client_id.map(Into::into);
        self.input(Input::Connect {
            connection,
            identity,
            client_id,
            peer: None,
        })?;
        self.connections.push(connection);
        Ok(connection)
    }

    /// Returns a client id that no open connection uses.
    fn free_client_id(&self) -> Option<&'static str> {
        let is_taken = |client_id: &&str| {
            self.connections
                .iter()
                .any(|it| self.client_id(*it) == Some(client_id))
        };
        CLIENT_IDS
            .into_iter()
            .find(|client_id| !is_taken(client_id))
    }

    pub(crate) fn client_id(&self, connection: ConnectionKey) -> Option<&'static str> {
        self.oracle.client_id(connection)
    }

    /// Opens a session with one producer.
    pub(crate) fn open_session(
        &mut self,
        connection: ConnectionKey,
    ) -> Result<SessionKey, Violation> {
        let (session, producer) = (SessionId(self.next_id()), ProducerId(self.next_id()));
        let identity: Arc<str> = format!("P{}", producer.0).into();
        self.command(
            connection,
            Command::OpenSession {
                session,
                mode: AcknowledgeMode::Client,
            },
        )?;
        let open = Command::OpenProducer {
            producer,
            session,
            identity: Arc::clone(&identity),
            destination: None,
        };
        self.command(connection, open)?;
        let key = SessionKey {
            connection,
            session,
        };
        self.sessions.push(ClientSession {
            key,
            transaction: None,
            producer,
            identity,
            sequence: 0,
            last: None,
        });
        Ok(key)
    }

    pub(crate) fn subscribe(
        &mut self,
        session: SessionKey,
        destination: &Destination,
        credit: Credit,
        options: SubscribeOptions,
    ) -> Result<SubscriptionId, Violation> {
        let SubscribeOptions {
            default_prefetch,
            policy,
            no_local,
            durable_name,
        } = options;
        let subscription = SubscriptionId(self.next_id());
        let subscribe = Subscribe {
            subscription,
            session: session.session,
            destination: destination.clone(),
            credit,
            selector: None,
            is_exclusive: false,
            priority: 0,
            no_local,
            is_default_credit: default_prefetch,
            kind: durable_name.map_or(SubscriptionKind::Unnamed, SubscriptionKind::Durable),
            is_retroactive: false,
            redelivery: policy.map(overrides),
            cursor: Cursor::default(),
            options: SubscriptionOptions::default(),
        };
        self.command(
            session.connection,
            Command::OpenSubscription(Box::new(subscribe)),
        )?;
        Ok(subscription)
    }

    pub(crate) fn send(
        &mut self,
        session: SessionKey,
        destination: &Destination,
        spec: MessageSpec,
    ) -> Result<MessageId, Violation> {
        let transaction = if spec.transacted {
            Some(self.transaction(session)?)
        } else {
            None
        };
        let now = self.now;
        let client = self.session(session);
        client.last = None;
        client.sequence += 1;
        let id = MessageId::new(Arc::clone(&client.identity), client.sequence);
        let producer = client.producer;
        let mut message = Message::from_bytes(vec![7; spec.size]);
        let headers = message.headers_mut();
        headers.destination = Some(destination.clone());
        headers.message_id = Some(id.clone());
        headers.timestamp = now;
        headers.expiration = spec
            .ttl_ms
            .map(|ttl_ms| now.saturating_add(Duration::from_millis(ttl_ms)));
        headers.priority = Priority::new(spec.priority).expect("priority is between 0 and 9");
        headers.delivery_mode = if spec.persistent {
            DeliveryMode::Persistent
        } else {
            DeliveryMode::NonPersistent
        };
        let message = Arc::new(message);
        if spec.persistent && !destination.is_temporary() {
            self.session(session).last = Some((Arc::clone(&message), transaction.clone()));
        }

        let send = SendMessage {
            producer,
            message,
            transaction,
            timeout: None,
        };
        self.command(session.connection, Command::Send(send))?;
        Ok(id)
    }

    /// Resends the session's last message.
    ///
    /// Does nothing in these cases:
    /// - The original send is still blocked.
    /// - The original send belongs to an open transaction.
    /// - The message was sent to a topic and would not be detected as a duplicate.
    pub(crate) fn resend(&mut self, session: SessionKey, transacted: bool) -> CheckResult {
        let client = self.session(session);
        let producer = client.producer;
        let Some((message, original_transaction)) = client.last.clone() else {
            return Ok(());
        };

        let is_open = original_transaction.is_some_and(|original_transaction| {
            self.model.transactions().iter().any(|transaction| {
                transaction.key.1 == original_transaction
                    && transaction.prepared.is_none()
                    && transaction.completion_batch.is_none()
            })
        });
        let is_blocked = self
            .model
            .blocked_sends()
            .iter()
            .any(|pending| pending.message == message);
        let is_to_topic = message
            .headers()
            .destination
            .as_ref()
            .is_some_and(Destination::is_topic);
        let is_undetectable =
            is_to_topic && !self.model.would_detect_resend(session.connection, &message);
        if is_open || is_blocked || is_undetectable {
            return Ok(());
        }

        let transaction = if transacted {
            Some(self.transaction(session)?)
        } else {
            None
        };
        self.session(session).last = Some((Arc::clone(&message), transaction.clone()));
        let send = SendMessage {
            producer,
            message,
            transaction,
            timeout: None,
        };
        self.command(session.connection, Command::Send(send))
    }

    /// Begins an XA transaction unless the session already has a transaction.
    pub(crate) fn begin_xa(&mut self, session: SessionKey) -> CheckResult {
        if self.session(session).transaction.is_some() {
            return Ok(());
        }
        let global = self.next_id().to_be_bytes().to_vec().into();
        let transaction = TransactionId::Xa(Xid {
            format: 1,
            global,
            branch: "b".into(),
        });
        self.command(
            session.connection,
            Command::Begin {
                transaction: transaction.clone(),
            },
        )?;
        self.session(session).transaction = Some(transaction);
        Ok(())
    }

    /// Prepares the session's transaction for two-phase commit. If `xa_end_first` is set, sends
    /// `End` before `Prepare`.
    pub(crate) fn prepare(&mut self, session: SessionKey, xa_end_first: bool) -> CheckResult {
        let Some(transaction) = self.session(session).transaction.take() else {
            return Ok(());
        };
        if xa_end_first {
            self.command(
                session.connection,
                Command::End {
                    transaction: transaction.clone(),
                },
            )?;
        }

        self.command(
            session.connection,
            Command::Prepare {
                transaction: transaction.clone(),
            },
        )?;
        if matches!(transaction, TransactionId::Local(_)) && !xa_end_first {
            self.session(session).transaction = Some(transaction);
        }
        Ok(())
    }

    /// Commits or rolls back a prepared transaction.
    pub(crate) fn resolve_prepared(
        &mut self,
        connection: ConnectionKey,
        xid: Xid,
        commits: bool,
    ) -> CheckResult {
        let transaction = TransactionId::Xa(xid);
        self.command(
            connection,
            if commits {
                Command::Commit {
                    transaction,
                    one_phase: false,
                }
            } else {
                Command::Rollback {
                    transaction,
                    cause: None,
                }
            },
        )
    }

    /// Acknowledges a range of deliveries, within the session's transaction if `transacted` is set.
    pub(crate) fn acknowledge(
        &mut self,
        session: SessionKey,
        subscription: SubscriptionId,
        range: std::ops::RangeInclusive<u64>,
        kind: AckKind,
        transacted: bool,
    ) -> CheckResult {
        let transaction = if transacted {
            Some(self.transaction(session)?)
        } else {
            None
        };
        let (first, last) = range.into_inner();
        self.command(
            session.connection,
            Command::Acknowledge(Ack {
                subscription,
                first,
                last,
                kind,
                transaction,
            }),
        )
    }

    /// Returns the session's transaction, beginning one if necessary.
    fn transaction(&mut self, session: SessionKey) -> Result<TransactionId, Violation> {
        if let Some(transaction) = &self.session(session).transaction {
            return Ok(transaction.clone());
        }
        let transaction = TransactionId::Local(self.next_id());
        self.command(
            session.connection,
            Command::Begin {
                transaction: transaction.clone(),
            },
        )?;
        self.session(session).transaction = Some(transaction.clone());
        Ok(transaction)
    }

    pub(crate) fn commit(&mut self, session: SessionKey) -> CheckResult {
        let Some(transaction) = self.session(session).transaction.take() else {
            return Ok(());
        };
        self.command(
            session.connection,
            Command::Commit {
                transaction,
                one_phase: true,
            },
        )
    }

    pub(crate) fn roll_back(&mut self, session: SessionKey) -> CheckResult {
        let Some(transaction) = self.session(session).transaction.take() else {
            return Ok(());
        };
        let cause = Some(Cause::failure("rolled back by hand"));
        self.command(session.connection, Command::Rollback { transaction, cause })
    }

    /// Rolls back the session's open transaction and then closes the session, as the real client
    /// does.
    pub(crate) fn close_session(&mut self, session: SessionKey) -> CheckResult {
        self.roll_back(session)?;
        self.sessions.retain(|other| other.key != session);
        self.command(
            session.connection,
            Command::CloseSession {
                session: session.session,
            },
        )
    }

    pub(crate) fn close(&mut self, connection: ConnectionKey) -> CheckResult {
        self.forget(connection);
        self.command(connection, Command::Close)
    }

    pub(crate) fn disconnect(&mut self, connection: ConnectionKey) -> CheckResult {
        self.forget(connection);
        self.input(Input::Disconnected { connection })
    }

    pub(crate) fn command(&mut self, connection: ConnectionKey, command: Command) -> CheckResult {
        let request_id = RequestId(self.next_id());
        let unsettled = match &command {
            Command::Acknowledge(ack) => self.model.unsettled(connection, ack.subscription),
            _ => Vec::new(),
        };
        if let Command::Acknowledge(ack) = &command {
            let count = unsettled
                .iter()
                .filter(|number| (ack.first..=ack.last).contains(number))
                .count();
            self.acks_by_kind[ack_index(&ack.kind)] += count as u64;
        }
        self.oracle
            .record_command(connection, request_id, &command, &unsettled);
        self.input(Input::Command {
            connection,
            request_id,
            command,
        })
    }

    fn forget(&mut self, connection: ConnectionKey) {
        self.connections.retain(|other| *other != connection);
        self.sessions
            .retain(|session| session.key.connection != connection);
    }

    fn session(&mut self, key: SessionKey) -> &mut ClientSession {
        self.sessions
            .iter_mut()
            .find(|session| session.key == key)
            .expect("session is open")
    }

    fn next_id(&mut self) -> u64 {
        self.last_id += 1;
        self.last_id
    }
}

/// Returns the index of `kind` in `acks_by_kind`.
fn ack_index(kind: &AckKind) -> usize {
    match kind {
        AckKind::Delivered => 0,
        AckKind::Poison { .. } => 1,
        AckKind::Standard | AckKind::Durable => 2,
        AckKind::Redelivered { .. } => 3,
        AckKind::Individual => 4,
        AckKind::Unmatched => 5,
        AckKind::Expired => 6,
        AckKind::Retained => 7,
        AckKind::PossiblyDelivered => 9,
        AckKind::Undeliverable { .. } => 8,
    }
}

/// Builds the [`Cause`] that a client reports when a handler fails.
pub(crate) fn failure() -> Cause {
    Cause::failure("the handler failed").with_listener(Some("on_order".into()))
}

/// Builds the [`Cause`] that a client reports when a message body cannot be converted.
pub(crate) fn conversion() -> Cause {
    Cause::failure("not a number").with_kind(CauseKind::Conversion)
}

/// Builds the [`Cause`] that a client reports when a handler's send fails because the broker is out
/// of memory.
pub(crate) fn resource() -> Cause {
    Cause::failure("no memory for the mail").with_kind(CauseKind::Resource)
}

pub(crate) fn postponed() -> Cause {
    Cause::failure("not ready").with_kind(CauseKind::Postponed)
}

fn overrides(policy: RedeliveryPolicy) -> RedeliveryOverrides {
    let is_listener = policy.orders_ungrouped();
    let mut overrides = RedeliveryOverrides::from(policy);
    if is_listener {
        // An explicit `false` would make it wait for postponed messages too.
        overrides.non_blocking = None;
    }
    overrides
}

pub(crate) fn queue(name: &str) -> Destination {
    Destination::queue(name).expect("valid destination name")
}
