//! Random histories that mix the broker's features under tiny limits, on the real journal.
//!
//! Each history draws its work budget, batch size, memory limit and index cache, so that a few
//! messages reach the paths that continue in a task, page, spill and block. Users with quotas send
//! to selectors, wildcards, a virtual topic, subscriptions and a mailbox, also in transactions and
//! on schedules. They retain and repeat messages, and leave wills. Ticks, I/O, a full store, lost
//! connections and crashes come between any two steps. No send times out, so work that the broker
//! forgets fails the history.
//!
//! `CORRIERE_SEED` sets the first seed, and `CORRIERE_CASES` the number of histories.

mod model;

use std::collections::BTreeMap;
use std::mem::take;
use std::sync::Arc;
use std::time::Duration;

use corriere_broker::machine::{ConnectionKey, Input, RequestId};
use corriere_broker::{BrokerConfig, DestinationLimits, DestinationPolicy};
use corriere_broker_simulation::CrashMode;
use corriere_core::internal::ConnectionIdInternals;
use corriere_core::message::{DUPLICATE_ID, RETAIN};
use corriere_core::provider::{
    AcceptorCommand, Ack, AckKind, AcknowledgeMode, Command, Credit, Cursor, MailboxCommand,
    MailboxFilter, OpenMailbox, ProviderError, RemotePeer, SendMessage, Subscribe,
    SubscriptionKind, SubscriptionOptions,
};
use corriere_core::quota::{Ledger, Quotas, Resource};
use corriere_core::{
    ConnectionId, DeliveryMode, DestinationPattern, Message, MessageId, ProducerId,
    RedeliveryPolicy, Schedule, Selector, SessionId, SubscriptionId, TransactionId,
};
use corriere_tests::random::{Random, env_u64};

use self::model::{EXPIRING, LIMITED, Model, Outcome, ROUTES, Reader, Route, Sent, State};
use crate::crash::disk::JournalDisk;
use crate::crash::runner::{random_crash_mode, random_step_limits};
use crate::crash::stepped_broker::SteppedBroker;

const EVENTS: usize = 150;
const NEVER: Duration = Duration::from_hours(24);
const DELAY: Duration = Duration::from_secs(1);
/// The user of each sending connection.
const SENDERS: [&str; 3] = ["ada", "ada", "eve"];

const SESSION: SessionId = SessionId(1);
const PRODUCER: ProducerId = ProducerId(1);
const SUBSCRIPTION: SubscriptionId = SubscriptionId(1);

/// What the response to a request tells the model.
#[derive(Debug)]
enum Request {
    /// A send or commit, which decides about these messages. A transacted send has none.
    Publish(Vec<usize>),
    Acknowledge(usize, Reader),
    Other,
}

struct Sender {
    connection: ConnectionKey,
    /// The open transaction and its messages.
    transaction: Option<(u64, Vec<usize>)>,
}

struct History {
    random: Random,
    broker: SteppedBroker,
    model: Model,
    ledger: Ledger,
    max_body_bytes: u64,
    last_id: u64,
    senders: Vec<Sender>,
    readers: BTreeMap<Reader, ConnectionKey>,
    /// The reader, the delivery number and the message of each unacknowledged delivery.
    held: Vec<(Reader, u64, usize)>,
    requests: BTreeMap<RequestId, Request>,
    /// The connections that have a will.
    devices: Vec<ConnectionKey>,
    /// The second level of the retained topics for which the mailbox has no filter yet.
    retained_group: u64,
    /// The sender and the number of each message that has a duplicate id.
    repeatable: Vec<(usize, usize)>,
}

fn ledger() -> Ledger {
    Ledger::new(Quotas {
        limits: [(Resource::Schedules, 12)].into(),
        ..Quotas::default()
    })
}

fn mailbox_command(command: MailboxCommand) -> Command {
    Command::Acceptor(AcceptorCommand::Mailbox(Box::new(command)))
}

fn config(random: &mut Random) -> BrokerConfig {
    let limits = DestinationLimits {
        max_messages: Some(2),
        ..DestinationLimits::default()
    };
    let pattern = DestinationPattern::queue(LIMITED).unwrap();
    BrokerConfig {
        memory_limit: *random.pick(&[16 * 1024, 64 * 1024, 256 * 1024]),
        index_cache_size: *random.pick(&[0, 4, 1_024]),
        // The machine only asks whether there is a directory.
        temp_directory: Some("unused".into()),
        send_timeout: NEVER,
        redelivery: RedeliveryPolicy::default()
            .with_maximum_redeliveries(None)
            .with_initial_delay(Duration::ZERO)
            .with_delay(Duration::ZERO),
        policies: vec![DestinationPolicy {
            limits,
            ..DestinationPolicy::new(pattern)
        }],
        ..BrokerConfig::default()
    }
}

impl History {
    fn run(seed: u64) {
        let mut random = Random::new(seed);
        let mut limits = random_step_limits(&mut random);
        // Unlike the oracle of the other histories, this model does not predict delivery counts.
        limits.delivery_states = *random.pick(&[0, 2, 64]);
        let config = config(&mut random);
        println!(
            "CORRIERE_SEED={seed}: {limits:?}, {} bytes, {} entries",
            config.memory_limit, config.index_cache_size
        );
        let mut history = Self {
            random,
            max_body_bytes: config.memory_limit / 12,
            broker: SteppedBroker::new(JournalDisk::new(256 * 1024), config, limits),
            model: Model::default(),
            ledger: ledger(),
            last_id: 0,
            senders: Vec::new(),
            readers: BTreeMap::new(),
            held: Vec::new(),
            requests: BTreeMap::new(),
            devices: Vec::new(),
            retained_group: 0,
            repeatable: Vec::new(),
        };
        history.connect_all();
        for _ in 0..EVENTS {
            history.random_event();
            history.observe();
        }
        history.finish();
    }

    fn random_event(&mut self) {
        let sender = self.random.below(SENDERS.len() as u64) as usize;
        match self.random.below(114) {
            0..25 => {
                let route = *self.random.pick(&ROUTES);
                for _ in 0..self.random.between(1, 4) {
                    self.send(sender, route);
                }
            }
            25..33 => self.toggle_transaction(sender),
            33..48 => self.broker.step(Input::Tick),
            48..63 => self.broker.complete_io(),
            63..68 => self.broker.run_until_idle(),
            68..82 => {
                self.random.shuffle(&mut self.held);
                self.acknowledge(self.held.len().div_ceil(2));
            }
            82..86 => self.broker.now = self.broker.now.saturating_add(DELAY),
            86..88 => self.broker.step(Input::StoreFull {
                reason: "simulated".into(),
            }),
            88..90 => self.shorten_store(),
            90..94 => self.free_store(),
            94..98 => {
                let reader = *self.random.pick(&Reader::ALL);
                self.broker.step(Input::Disconnected {
                    connection: self.readers[&reader],
                });
                self.observe();
                self.held.retain(|(holder, ..)| *holder != reader);
                self.model.disconnect(reader);
                self.connect_reader(reader);
            }
            98 => {
                self.broker.step(Input::Disconnected {
                    connection: self.senders[sender].connection,
                });
                self.senders[sender] = self.connect_sender(SENDERS[sender]);
            }
            99..103 => self.retain(sender),
            103..105 => self.replay_retained(),
            105..107 => self.connect_device(SENDERS[sender]),
            107 => self.disconnect_devices(),
            108..112 => self.send_with_duplicate_id(sender),
            _ => self.crash(),
        }
    }

    /// Leaves each user a share of the store that fits one message of any size.
    fn shorten_store(&mut self) {
        self.broker.step(Input::StoreReserve {
            bytes: Some(16 * (self.max_body_bytes + 2_048)),
        });
    }

    fn free_store(&mut self) {
        self.broker.step(Input::StoreReserve { bytes: None });
        self.broker.step(Input::StoreSpaceAvailable);
    }

    fn crash(&mut self) {
        let mode = random_crash_mode(&mut self.random);
        self.model.crash(!matches!(mode, CrashMode::Process));
        self.held.clear();
        self.requests.clear();
        self.devices.clear();
        self.ledger = ledger();
        self.broker.restart(mode);
        self.connect_all();
    }

    fn next_id(&mut self) -> u64 {
        self.last_id += 1;
        self.last_id
    }

    fn submit(
        &mut self,
        connection: ConnectionKey,
        command: Command,
        request: Request,
    ) -> RequestId {
        let request_id = RequestId(self.next_id());
        self.requests.insert(request_id, request);
        self.broker.step(Input::Command {
            connection,
            request_id,
            command,
        });
        self.observe();
        request_id
    }

    /// Submits a command that must succeed, and waits for its response.
    fn call(&mut self, connection: ConnectionKey, command: Command) {
        let request = self.submit(connection, command, Request::Other);
        if self.requests.contains_key(&request) {
            self.broker.run_until_idle();
            self.observe();
        }
        assert!(
            !self.requests.contains_key(&request),
            "{request:?} of {connection:?} was never answered"
        );
    }

    /// Passes the broker's output to the model.
    fn observe(&mut self) {
        for (connection, dispatch) in take(&mut self.broker.deliveries) {
            let (&reader, _) = self
                .readers
                .iter()
                .find(|(_, it)| **it == connection)
                .unwrap();
            let number = dispatch
                .message
                .headers()
                .correlation_id
                .as_ref()
                .unwrap()
                .parse()
                .unwrap();
            self.model.deliver(number, reader, self.broker.now);
            self.held.push((reader, dispatch.number, number));
        }

        for (id, result) in take(&mut self.broker.confirmations) {
            match (
                self.requests
                    .remove(&id)
                    .expect("a request is answered once"),
                result,
            ) {
                (Request::Publish(messages), Ok(_)) => {
                    self.model.set_outcome(&messages, Outcome::Confirmed);
                }
                (
                    Request::Publish(messages),
                    Err(
                        ProviderError::ConnectionLost
                        | ProviderError::RolledBack { .. }
                        | ProviderError::QuotaExceeded { .. },
                    ),
                ) => self.model.set_outcome(&messages, Outcome::Invisible),
                (Request::Acknowledge(number, reader), Ok(_)) => {
                    self.model.set_state(number, reader, State::Acknowledged);
                }
                (Request::Other, Ok(_)) => {}
                (request, Err(error)) => panic!("{request:?} failed: {error}"),
            }
        }
    }

    fn connect_all(&mut self) {
        for reader in Reader::ALL {
            self.connect_reader(reader);
        }
        self.senders = SENDERS.map(|user| self.connect_sender(user)).into();
    }

    fn connect(&mut self, user: &str, client_id: Option<Arc<str>>) -> ConnectionKey {
        let connection = ConnectionKey(self.next_id());
        let peer = RemotePeer {
            address: ([127, 0, 0, 1], 1).into(),
            protocol: "test",
            is_tls: false,
            verified_user: Some(user.into()),
            account: Some(self.ledger.account(user)),
        };
        let identity = ConnectionId::from_peer(&format!("ID:connection-{}", connection.0));
        self.broker.step(Input::Connect {
            connection,
            identity,
            client_id,
            peer: Some(Box::new(peer)),
        });
        self.call(
            connection,
            Command::OpenSession {
                session: SESSION,
                mode: AcknowledgeMode::Client,
            },
        );
        connection
    }

    fn connect_sender(&mut self, user: &str) -> Sender {
        let (connection, identity) = (self.connect(user, None), "ID:test".into());
        self.call(
            connection,
            Command::OpenProducer {
                producer: PRODUCER,
                session: SESSION,
                identity,
                destination: None,
            },
        );
        Sender {
            connection,
            transaction: None,
        }
    }

    fn connect_reader(&mut self, reader: Reader) {
        let connection = self.connect("bob", Some(format!("bob/{reader:?}").into()));
        self.readers.insert(reader, connection);
        let prefetch = *self.random.pick(&[1, 3, 100]);
        if reader == Reader::Mailbox {
            self.open_mailbox(connection, prefetch, None);
            // The filters overlap, and a message must still arrive once.
            self.bind(Reader::Mailbox.source(), false);
            return self.bind(Reader::Subscriber.source(), false);
        }

        let subscribe = Subscribe {
            subscription: SUBSCRIPTION,
            session: SESSION,
            destination: reader.source().parse().unwrap(),
            credit: Credit::Window {
                prefetch,
                extension: None,
            },
            selector: reader
                .color()
                .map(|color| Selector::parse(&format!("color = '{color}'")).unwrap()),
            is_exclusive: false,
            priority: 0,
            no_local: false,
            is_default_credit: false,
            kind: match reader {
                Reader::DurableRed => SubscriptionKind::Durable("d".into()),
                _ => SubscriptionKind::Unnamed,
            },
            is_retroactive: false,
            redelivery: None,
            cursor: Cursor::default(),
            options: SubscriptionOptions::default(),
        };
        self.call(connection, Command::OpenSubscription(Box::new(subscribe)));
    }

    fn open_mailbox(
        &mut self,
        connection: ConnectionKey,
        prefetch: u32,
        will: Option<Arc<Message>>,
    ) {
        let open = OpenMailbox {
            name: "session".into(),
            subscription: SUBSCRIPTION,
            session: SESSION,
            prefetch,
            resumes: true,
            expiry: NEVER,
            will,
            will_delay: Duration::ZERO,
        };
        self.call(connection, mailbox_command(MailboxCommand::Open(open)));
    }

    fn bind(&mut self, topic: &str, replays_retained: bool) {
        let filter = MailboxFilter {
            topic: topic.parse().unwrap(),
            group: None,
            collects_offline: true,
            options: 0,
        };
        let bind = MailboxCommand::Bind {
            filter,
            replays_retained,
            consumer: None,
        };
        self.call(self.readers[&Reader::Mailbox], mailbox_command(bind));
    }

    /// Returns a small persistent message that has no order relative to the others, and its number.
    fn single_message(&mut self, route: Route, outcome: Outcome) -> (usize, Message) {
        let sent = Sent {
            route,
            color: "red",
            is_persistent: true,
            stream: self.next_id(),
            due: None,
            outcome,
        };
        let number = self.model.add(sent);
        (number, self.message(number, &sent, 200))
    }

    fn send_single(&mut self, sender: usize, number: usize, message: Message) {
        let send = SendMessage {
            producer: PRODUCER,
            message: Arc::new(message),
            transaction: None,
            timeout: None,
        };
        self.submit(
            self.senders[sender].connection,
            Command::Send(send),
            Request::Publish(vec![number]),
        );
    }

    /// Retains a message in a topic of its own. It reaches the mailbox either live or in a replay.
    fn retain(&mut self, sender: usize) {
        let (number, mut message) =
            self.single_message(("topic://r", &[Reader::Mailbox]), Outcome::Unknown);
        let topic = format!("topic://r.{}.{number}", self.retained_group);
        message.headers_mut().destination = Some(topic.parse().unwrap());
        message.set_property(RETAIN, true).unwrap();
        self.send_single(sender, number, message);
    }

    fn replay_retained(&mut self) {
        self.bind(&format!("topic://r.{}.*", self.retained_group), true);
        self.retained_group += 1;
    }

    fn connect_device(&mut self, user: &str) {
        // A full store refuses a large will.
        self.free_store();
        let route: Route = ("topic://t.b", &[Reader::DurableRed, Reader::Mailbox]);
        let (number, will) = self.single_message(route, Outcome::Confirmed);
        let connection = self.connect(user, Some(format!("{user}/{number}").into()));
        self.open_mailbox(connection, 1, Some(Arc::new(will)));
        self.devices.push(connection);
    }

    fn disconnect_devices(&mut self) {
        for connection in take(&mut self.devices) {
            self.broker.step(Input::Disconnected { connection });
        }
    }

    /// Sends a message with a new duplicate id, and repeats the confirmed ones. Nobody may receive
    /// a repetition.
    fn send_with_duplicate_id(&mut self, sender: usize) {
        for (sender, original) in self.repeatable.clone() {
            if self.model.is_confirmed(original) {
                let (number, mut message) = self.single_message(("plain", &[]), Outcome::Unknown);
                message
                    .set_property(DUPLICATE_ID, original.to_string())
                    .unwrap();
                self.send_single(sender, number, message);
            }
        }
        let (number, mut message) =
            self.single_message(("plain", &[Reader::Plain]), Outcome::Unknown);
        message
            .set_property(DUPLICATE_ID, number.to_string())
            .unwrap();
        self.repeatable.push((sender, number));
        self.send_single(sender, number, message);
    }

    fn send(&mut self, sender: usize, route: Route) {
        let connection = self.senders[sender].connection;
        let transaction = match &self.senders[sender].transaction {
            // Two transactions could each hold the room that the other waits for.
            Some((id, _)) if route.0 != LIMITED => Some(*id),
            _ => None,
        };
        let is_delayed = route.0 == EXPIRING || self.random.one_in(8);
        let sent = Sent {
            route,
            color: if self.random.one_in(2) { "red" } else { "blue" },
            is_persistent: route.0 == EXPIRING || !self.random.one_in(3),
            stream: transaction.unwrap_or(connection.0),
            due: is_delayed.then(|| self.broker.now.saturating_add(DELAY)),
            outcome: if transaction.is_some() {
                Outcome::Invisible
            } else {
                Outcome::Unknown
            },
        };
        let number = self.model.add(sent);
        let mut decided = vec![number];
        if transaction.is_some()
            && let Some((_, messages)) = &mut self.senders[sender].transaction
        {
            messages.append(&mut decided);
        }

        let (message, transaction) = (
            Arc::new(self.message(number, &sent, self.max_body_bytes)),
            transaction.map(TransactionId::Local),
        );
        let send = SendMessage {
            producer: PRODUCER,
            message,
            transaction,
            timeout: None,
        };
        self.submit(connection, Command::Send(send), Request::Publish(decided));
    }

    fn message(&mut self, number: usize, sent: &Sent, max_bytes: u64) -> Message {
        let mut message =
            Message::from_text("x".repeat(self.random.between(1, max_bytes) as usize));
        message
            .set_property("color", sent.color.to_owned())
            .unwrap();
        let headers = message.headers_mut();
        headers.destination = Some(sent.route.0.parse().unwrap());
        headers.message_id = Some(MessageId::new(
            format!("ID:{}", sent.stream).into(),
            number as u64 + 1,
        ));
        headers.correlation_id = Some(number.to_string().into());
        headers.timestamp = self.broker.now;
        headers.delivery_mode = if sent.is_persistent {
            DeliveryMode::Persistent
        } else {
            DeliveryMode::NonPersistent
        };
        if sent.route.0 == EXPIRING {
            headers.expiration = sent.due;
        } else if sent.due.is_some() {
            Schedule::after(DELAY).apply_to(&mut message);
        }
        message
    }

    /// Begins a transaction, or ends the open one.
    fn toggle_transaction(&mut self, sender: usize) {
        let connection = self.senders[sender].connection;
        let Some((id, messages)) = self.senders[sender].transaction.take() else {
            let id = self.next_id();
            self.senders[sender].transaction = Some((id, Vec::new()));
            return self.call(
                connection,
                Command::Begin {
                    transaction: TransactionId::Local(id),
                },
            );
        };

        let transaction = TransactionId::Local(id);
        if self.random.one_in(4) {
            self.submit(
                connection,
                Command::Rollback {
                    transaction,
                    cause: None,
                },
                Request::Other,
            );
        } else {
            self.model.set_outcome(&messages, Outcome::Unknown);
            self.submit(
                connection,
                Command::Commit {
                    transaction,
                    one_phase: true,
                },
                Request::Publish(messages),
            );
        }
    }

    fn acknowledge(&mut self, count: usize) {
        for (reader, delivery, number) in self.held.split_off(self.held.len() - count) {
            let kind = AckKind::Individual;
            let ack = Ack {
                subscription: SUBSCRIPTION,
                first: delivery,
                last: delivery,
                kind,
                transaction: None,
            };
            self.model.set_state(number, reader, State::Acknowledging);
            self.submit(
                self.readers[&reader],
                Command::Acknowledge(ack),
                Request::Acknowledge(number, reader),
            );
        }
    }

    /// Consumes messages until no more arrive.
    fn drain(&mut self) {
        for _ in 0..10_000 {
            // A scheduled delivery that has found no room tries again later.
            for _ in 0..10 {
                self.broker.now = self.broker.now.saturating_add(DELAY);
                self.broker.run_until_idle();
                self.observe();
                if !self.held.is_empty() {
                    break;
                }
            }
            if self.held.is_empty() {
                break;
            }
            self.acknowledge(self.held.len());
        }
        assert!(
            self.requests.is_empty(),
            "never answered: {:?}",
            self.requests
        );
    }

    fn finish(&mut self) {
        self.disconnect_devices();
        self.replay_retained();
        self.free_store();
        for sender in 0..SENDERS.len() {
            if self.senders[sender].transaction.is_some() {
                self.toggle_transaction(sender);
            }
        }

        self.drain();
        // These sends have no consumer and so no overdraft. They block if a share has leaked.
        self.shorten_store();
        for sender in 0..SENDERS.len() {
            self.send(sender, (EXPIRING, &[Reader::DeadLetters]));
        }

        self.drain();
        self.model.assert_all_delivered();
        for reader in Reader::ALL {
            self.broker.assert_empty(&reader.source().parse().unwrap());
        }

        for sender in take(&mut self.senders) {
            self.call(sender.connection, Command::Close);
        }
        for user in SENDERS {
            let account = self.ledger.account(user);
            assert_eq!(
                [Resource::Sessions, Resource::Schedules].map(|it| account.used(it)),
                [0, 0],
                "{user}"
            );
        }
    }
}

#[test]
fn mixed_features_deliver_each_message_once_and_in_order_under_tiny_limits() {
    let first = env_u64("CORRIERE_SEED").unwrap_or(1);
    for case in 0..env_u64("CORRIERE_CASES").unwrap_or(60) {
        History::run(first.wrapping_add(case));
    }
}
