//! Random histories of operations that need several store batches, on the real journal.
//!
//! In each round, a *worker* receives every message of one destination, and then starts one large
//! operation. A *bystander* sends and receives a few messages while the operation is stored. The
//! worker's connection may be lost and the broker may crash between any two steps. The [`Ledger`]
//! knows only what the clients have seen.
//!
//! Everything runs on one thread, and the clock stands still. `CORRIERE_SEED` sets the seed.
//! `CORRIERE_CASES` adds a history for every 25 cases, and from 100 cases a transaction of 250,000
//! messages.

mod ledger;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use corriere_broker::BrokerConfig;
use corriere_broker::internal::DestinationStatsInternals;
use corriere_broker::machine::{ConnectionKey, Input, RequestId, StepLimits};
use corriere_broker_simulation::CrashMode;
use corriere_core::internal::ConnectionIdInternals;
use corriere_core::provider::{
    Ack, AckKind, AcknowledgeMode, Cause, Command, Credit, Cursor, SendMessage, Subscribe,
    SubscriptionKind, SubscriptionOptions,
};
use corriere_core::{
    ConnectionId, Destination, ProducerId, RedeliveryPolicy, SessionId, SubscriptionId,
    TransactionId, Xid,
};
use corriere_tests::random::{Random, env_u64};

use self::ledger::{Change, Ledger};
use crate::crash::disk::JournalDisk;
use crate::crash::runner::random_crash_mode;
use crate::crash::stepped_broker::SteppedBroker;

/// One batch settles about 4,000 messages.
const MIN_MESSAGES: u64 = 5_000;
const MAX_MESSAGES: u64 = 15_000;
/// Fewer than [`MIN_MESSAGES`], because the bystander takes some.
const MIN_RECEIVED: usize = 4_500;
const SOAK_MESSAGES: u64 = 250_000;
/// The number of randomly chosen events that follow the start of an operation.
const TURNS: u64 = 30;

const SESSION: SessionId = SessionId(1);
const PRODUCER: ProducerId = ProducerId(1);
const SUBSCRIPTION: SubscriptionId = SubscriptionId(1);

fn config() -> BrokerConfig {
    BrokerConfig {
        memory_limit: 256 * 1024,
        index_cache_size: 2_048,
        // The machine only asks whether there is a directory.
        temp_directory: Some("unused".into()),
        redelivery: RedeliveryPolicy::default()
            .with_maximum_redeliveries(None)
            .with_initial_delay(Duration::ZERO)
            .with_delay(Duration::ZERO),
        ..BrokerConfig::default()
    }
}

/// What the worker does with its messages. A transaction acknowledges all of them, and sends new
/// ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Operation {
    Commit,
    Rollback,
    XaCommit,
    XaRollback,
    /// Loses the connection in the middle of a transaction.
    Abandon,
    Acknowledge,
    Recover,
    CloseSession,
}

/// The turns in which something goes wrong.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Faults {
    disconnect: Option<u64>,
    crash: Option<u64>,
}

impl Faults {
    fn random(random: &mut Random, operation: Operation) -> Self {
        // Most operations are over after a third of the turns.
        let turns = if random.one_in(4) { TURNS } else { TURNS / 3 };
        let disconnects = operation == Operation::Abandon || random.one_in(3);
        let disconnect = disconnects.then(|| random.below(turns));
        Self {
            disconnect,
            crash: random.one_in(2).then(|| random.below(turns)),
        }
    }
}

struct History {
    random: Random,
    broker: SteppedBroker,
    ledger: Ledger,
    destination: Destination,
    last_id: u64,
    worker: ConnectionKey,
    bystander: ConnectionKey,
    /// The messages that the worker's consumer has received, in order.
    received: Vec<u64>,
    /// The delivery number and the message of each delivery that the bystander has not
    /// acknowledged.
    unacknowledged: Vec<(u64, u64)>,
    /// The unanswered requests, each with the change that its response confirms.
    requests: BTreeMap<RequestId, Change>,
    /// The requests that a crash has left unanswered.
    interrupted: BTreeSet<RequestId>,
}

impl History {
    fn run(
        random: Random,
        destination: Destination,
        first_count: Option<u64>,
        operations: &[Operation],
    ) {
        let mut history = Self {
            random,
            broker: SteppedBroker::new(
                JournalDisk::new(1024 * 1024),
                config(),
                StepLimits::default(),
            ),
            ledger: Ledger::default(),
            destination,
            last_id: 0,
            worker: ConnectionKey(0),
            bystander: ConnectionKey(0),
            received: Vec::new(),
            unacknowledged: Vec::new(),
            requests: BTreeMap::new(),
            interrupted: BTreeSet::new(),
        };
        history.bystander = history.connect_consumer();
        history.start_round();
        history.fill(first_count);
        for &operation in operations {
            history.start_round();
            if history.received.len() < MIN_RECEIVED {
                history.fill(None);
                history.start_round();
            }
            history.perform(operation);
        }
        history.finish();
    }

    fn next_id(&mut self) -> u64 {
        self.last_id += 1;
        self.last_id
    }

    fn submit(&mut self, connection: ConnectionKey, command: Command, change: Change) -> RequestId {
        let request_id = RequestId(self.next_id());
        self.ledger.begin(&change);
        self.requests.insert(request_id, change);
        self.broker.step(Input::Command {
            connection,
            request_id,
            command,
        });
        self.observe();
        request_id
    }

    /// Submits a command of the worker that adds and removes no message.
    fn request(&mut self, command: Command) -> RequestId {
        self.submit(self.worker, command, Change::default())
    }

    /// Passes the broker's output to the clients.
    fn observe(&mut self) {
        for (connection, dispatch) in std::mem::take(&mut self.broker.deliveries) {
            let is_worker = connection != self.bystander;
            let message = self.ledger.deliver(&dispatch.message, is_worker);
            if is_worker {
                self.received.push(message);
            } else {
                self.unacknowledged.push((dispatch.number, message));
            }
        }
        for (request, outcome) in std::mem::take(&mut self.broker.confirmations) {
            assert!(outcome.is_ok(), "{request:?}: {outcome:?}");
            self.ledger.confirm(
                &self
                    .requests
                    .remove(&request)
                    .expect("a request is answered once"),
            );
        }
    }

    fn run_until_idle(&mut self) {
        self.broker.run_until_idle();
        self.observe();
        assert!(
            self.requests.is_empty(),
            "never answered: {:?}",
            self.requests.keys()
        );
        let stats = self.broker.stats(&self.destination);
        assert!(stats.are_conserved(), "{stats:?}");
    }

    fn connect(&mut self) -> ConnectionKey {
        let connection = ConnectionKey(self.next_id());
        let identity = ConnectionId::from_peer(&format!("ID:connection-{}", connection.0));
        self.broker.step(Input::Connect {
            connection,
            identity,
            client_id: None,
            peer: None,
        });
        let session = Command::OpenSession {
            session: SESSION,
            mode: AcknowledgeMode::Client,
        };
        self.submit(connection, session, Change::default());
        let producer = Command::OpenProducer {
            producer: PRODUCER,
            session: SESSION,
            identity: "ID:test".into(),
            destination: None,
        };
        self.submit(connection, producer, Change::default());
        connection
    }

    /// Opens a connection with a consumer that has no credit yet.
    fn connect_consumer(&mut self) -> ConnectionKey {
        let connection = self.connect();
        let kind = if self.destination.is_topic() {
            SubscriptionKind::SharedDurable("s".into())
        } else {
            SubscriptionKind::Unnamed
        };
        let subscribe = Subscribe {
            subscription: SUBSCRIPTION,
            session: SESSION,
            destination: self.destination.clone(),
            credit: Credit::Explicit,
            selector: None,
            is_exclusive: false,
            priority: 0,
            no_local: false,
            is_default_credit: false,
            kind,
            is_retroactive: false,
            redelivery: None,
            cursor: Cursor::default(),
            options: SubscriptionOptions::default(),
        };
        self.submit(
            connection,
            Command::OpenSubscription(Box::new(subscribe)),
            Change::default(),
        );
        self.run_until_idle();
        connection
    }

    /// Creates a message, and returns its number and the command that sends it.
    fn new_send(
        &mut self,
        producer: u64,
        is_persistent: bool,
        transaction: Option<TransactionId>,
    ) -> (u64, Command) {
        let (number, message) = self
            .ledger
            .create(&self.destination, producer, is_persistent);
        let send = SendMessage {
            producer: PRODUCER,
            message: Arc::new(message),
            transaction,
            timeout: None,
        };
        (number, Command::Send(send))
    }

    /// Lets a new worker receive every message, and compares them with the ledger.
    fn start_round(&mut self) {
        self.broker.checkpoint();
        self.ledger.forget_unsynced();
        self.worker = self.connect_consumer();
        self.received.clear();
        let stats = self.broker.stats(&self.destination);
        assert_eq!(stats.in_flight, 0, "{stats:?}");
        self.receive(stats.pending);
        self.ledger.audit(&self.received);
    }

    fn receive(&mut self, count: u64) {
        self.ledger.restart_worker_order();
        let mut number = self.received.len() as u64;
        let last = number + count;
        while number < last {
            let credit = (last - number).min(128);
            number += credit;
            self.request(Command::GrantCredit {
                subscription: SUBSCRIPTION,
                credit: credit as u32,
            });
            self.run_until_idle();
            assert_eq!(
                self.received.len() as u64,
                number,
                "the destination counts {count} messages"
            );
            self.request(Command::MarkDelivered {
                subscription: SUBSCRIPTION,
                number,
            });
        }
    }

    /// Begins a transaction, sends `count` messages, and starts to acknowledge the received ones. A
    /// message is persistent if `pattern`, repeated, says so.
    fn work(
        &mut self,
        transaction: &TransactionId,
        count: Option<u64>,
        pattern: &[bool],
    ) -> Change {
        let max = if self.random.one_in(5) {
            MAX_MESSAGES
        } else {
            MIN_MESSAGES + 1_000
        };
        let count = count.unwrap_or_else(|| self.random.between(MIN_MESSAGES, max));
        println!(
            "    {} acknowledgements, {count} sends, persistent: {pattern:?}",
            self.received.len()
        );
        self.request(Command::Begin {
            transaction: transaction.clone(),
        });
        let mut sends = Vec::new();
        for (index, &is_persistent) in (0..count).zip(pattern.iter().cycle()) {
            let (number, send) = self.new_send(0, is_persistent, Some(transaction.clone()));
            sends.push(number);
            let request = self.request(send);
            if index.is_multiple_of(1_000) {
                self.bystander_turn();
            }
            if index.is_multiple_of(32) || self.requests.contains_key(&request) {
                self.run_until_idle();
            }
        }

        if !self.received.is_empty() {
            self.request(self.acknowledge_all(AckKind::Standard, Some(transaction.clone())));
        }
        self.ledger.change(sends, &self.received, true)
    }

    fn acknowledge_all(&self, kind: AckKind, transaction: Option<TransactionId>) -> Command {
        let last = self.received.len() as u64;
        Command::Acknowledge(Ack {
            subscription: SUBSCRIPTION,
            first: 1,
            last,
            kind,
            transaction,
        })
    }

    /// Ends the round with a commit that leaves enough messages for a large operation.
    fn fill(&mut self, count: Option<u64>) {
        println!("  fill");
        let transaction = TransactionId::Local(1);
        let change = self.work(&transaction, count, &[true, true, false]);
        self.submit(
            self.worker,
            Command::Commit {
                transaction,
                one_phase: true,
            },
            change,
        );
        self.interleave(Faults::default());
        self.end_round();
    }

    fn perform(&mut self, operation: Operation) {
        let faults = Faults::random(&mut self.random, operation);
        println!("  {operation:?}, {faults:?}");
        let patterns: [&[bool]; 4] = [&[true], &[true], &[false], &[true, false, false]];
        let (pattern, transaction) = (*self.random.pick(&patterns), TransactionId::Local(1));
        match operation {
            Operation::XaCommit | Operation::XaRollback => {
                self.two_phase(operation == Operation::XaCommit, pattern, faults);
                return self.end_round();
            }
            Operation::Commit => {
                let change = self.work(&transaction, None, pattern);
                self.submit(
                    self.worker,
                    Command::Commit {
                        transaction,
                        one_phase: true,
                    },
                    change,
                );
            }
            Operation::Rollback => {
                self.work(&transaction, None, pattern);
                self.request(Command::Rollback {
                    transaction,
                    cause: None,
                });
            }
            Operation::Abandon => {
                self.work(&transaction, None, pattern);
            }
            Operation::Acknowledge => {
                let change = self.ledger.change(Vec::new(), &self.received, false);
                self.submit(
                    self.worker,
                    self.acknowledge_all(AckKind::Standard, None),
                    change,
                );
            }
            Operation::Recover => {
                let cause = Cause::failure("the session was recovered");
                let kind = AckKind::Redelivered {
                    delay: Some(Duration::ZERO),
                    cause,
                };
                self.request(self.acknowledge_all(kind, None));
            }
            Operation::CloseSession => {
                self.request(Command::CloseSession { session: SESSION });
            }
        }

        self.interleave(faults);
        if operation == Operation::Recover && faults == Faults::default() {
            let count = self.received.len();
            self.receive(count as u64);
            let (first, second) = self.received.split_at(count);
            let first: BTreeSet<_> = first.iter().collect();
            assert!(
                second.iter().all(|it| first.contains(it)),
                "a newer message overtook a redelivery"
            );
        }
        self.end_round();
    }

    /// Acts as a transaction manager, which repeats its decision if a fault leaves the branch in
    /// doubt.
    fn two_phase(&mut self, commits: bool, pattern: &[bool], mut faults: Faults) {
        let xid = Xid {
            format: 1,
            global: self.next_id().to_string().into(),
            branch: "b".into(),
        };
        let transaction = TransactionId::Xa(xid);
        let change = self.work(&transaction, None, pattern);
        self.request(Command::End {
            transaction: transaction.clone(),
        });
        let prepare = self.request(Command::Prepare {
            transaction: transaction.clone(),
        });
        let early = if self.random.one_in(2) {
            std::mem::take(&mut faults)
        } else {
            Faults::default()
        };
        self.interleave(early);
        if !self.broker.has_prepared_branch() {
            let had_to_survive =
                !self.interrupted.contains(&prepare) && self.ledger.is_persistent(&change);
            assert!(
                early.crash.is_some() && !had_to_survive,
                "the prepared branch is lost"
            );
            return;
        }

        let decision = || {
            if commits {
                Command::Commit {
                    transaction: transaction.clone(),
                    one_phase: false,
                }
            } else {
                Command::Rollback {
                    transaction: transaction.clone(),
                    cause: None,
                }
            }
        };
        if commits {
            self.ledger.begin(&change);
        }

        let request = self.request(decision());
        self.interleave(faults);
        if self.broker.has_prepared_branch() {
            // A rollback is not synced, so a power failure can undo it.
            let may_be_undone =
                self.interrupted.contains(&request) || (!commits && faults.crash.is_some());
            assert!(may_be_undone, "the completed branch is still prepared");
            self.request(decision());
            self.interleave(Faults::default());
        }
        if commits {
            self.ledger.confirm(&change);
        }
    }

    fn end_round(&mut self) {
        self.request(Command::Close);
        self.interleave(Faults::default());
    }

    /// Lets the broker finish the submitted commands, amid the bystander's commands and the faults.
    /// After a fault, the worker has a new connection without a consumer.
    fn interleave(&mut self, faults: Faults) {
        for turn in 0..TURNS {
            if faults.disconnect == Some(turn) {
                self.broker.step(Input::Disconnected {
                    connection: self.worker,
                });
                self.observe();
            }
            if faults.crash == Some(turn) {
                let mode = random_crash_mode(&mut self.random);
                self.crash(mode);
                break;
            }
            match self.random.below(3) {
                0 => self.broker.step(Input::Tick),
                1 => self.broker.complete_io(),
                _ => self.bystander_turn(),
            }
            self.observe();
        }

        self.run_until_idle();
        while !self.unacknowledged.is_empty() {
            self.bystander_acknowledge();
            self.run_until_idle();
        }
        if faults != Faults::default() {
            self.worker = self.connect();
        }
    }

    fn crash(&mut self, mode: CrashMode) {
        println!(
            "    crash: {mode:?}, with postponed work: {}",
            self.broker.has_postponed_work()
        );
        self.interrupted.extend(self.requests.keys().copied());
        self.ledger
            .crash(std::mem::take(&mut self.requests).into_values(), mode);
        self.unacknowledged.clear();
        self.broker.restart(mode);
        self.bystander = self.connect_consumer();
    }

    fn bystander_turn(&mut self) {
        let (connection, is_persistent) = (self.bystander, !self.random.one_in(3));
        match self.random.below(4) {
            0 => {
                let (number, send) = self.new_send(1, is_persistent, None);
                self.submit(
                    connection,
                    send,
                    self.ledger.change(vec![number], &[], false),
                );
            }
            1 => {
                // The bystander does not wait for its commits, so each has a producer of its own.
                let id = self.next_id();
                let transaction = TransactionId::Local(id);
                let (number, send) = self.new_send(id, is_persistent, Some(transaction.clone()));
                let begin = Command::Begin {
                    transaction: transaction.clone(),
                };
                self.submit(connection, begin, Change::default());
                self.submit(connection, send, Change::default());
                let commit = Command::Commit {
                    transaction,
                    one_phase: true,
                };
                self.submit(
                    connection,
                    commit,
                    self.ledger.change(vec![number], &[], true),
                );
            }
            2 => {
                let grant = Command::GrantCredit {
                    subscription: SUBSCRIPTION,
                    credit: 3,
                };
                self.submit(connection, grant, Change::default());
            }
            _ => self.bystander_acknowledge(),
        }
    }

    fn bystander_acknowledge(&mut self) {
        for (number, message) in std::mem::take(&mut self.unacknowledged) {
            let (subscription, kind) = (SUBSCRIPTION, AckKind::Standard);
            let ack = Ack {
                subscription,
                first: number,
                last: number,
                kind,
                transaction: None,
            };
            let change = self.ledger.change(Vec::new(), &[message], false);
            self.submit(self.bystander, Command::Acknowledge(ack), change);
        }
    }

    /// Consumes the remaining messages, and checks that nothing is left in memory or in the store.
    fn finish(&mut self) {
        self.start_round();
        if !self.received.is_empty() {
            let change = self.ledger.change(Vec::new(), &self.received, false);
            self.submit(
                self.worker,
                self.acknowledge_all(AckKind::Standard, None),
                change,
            );
        }
        self.run_until_idle();
        self.broker.assert_empty(&self.destination);
        self.crash(CrashMode::Process);
        self.broker.assert_empty(&self.destination);
        let (loads, spills) = (self.broker.load_count, self.broker.spill_count);
        assert!(
            loads > 0 && spills > 0,
            "the memory limit is too high: {loads} loads, {spills} spills"
        );
    }
}

#[test]
fn large_operations_keep_their_guarantees_when_interrupted_between_steps() {
    let (seed, cases) = (
        env_u64("CORRIERE_SEED").unwrap_or(1),
        env_u64("CORRIERE_CASES").unwrap_or(1),
    );
    println!("to reproduce: CORRIERE_SEED={seed} CORRIERE_CASES={cases}");
    let mut random = Random::new(seed);
    let mut destinations = [
        Destination::queue("q").unwrap(),
        Destination::topic("t").unwrap(),
    ];
    let mut operations = [
        Operation::Commit,
        Operation::Rollback,
        Operation::XaCommit,
        Operation::XaRollback,
        Operation::Abandon,
        Operation::Acknowledge,
        Operation::Recover,
        Operation::CloseSession,
    ];

    // Each pair of histories covers both destinations and all operations.
    for _ in 0..cases.div_ceil(50) {
        random.shuffle(&mut operations);
        for (destination, operations) in destinations.iter().zip(operations.chunks(4)) {
            println!("{destination}");
            History::run(random.fork(), destination.clone(), None, operations);
        }
    }

    if cases >= 100 {
        random.shuffle(&mut destinations);
        let [destination, _] = destinations;
        println!("{destination}");
        History::run(
            random,
            destination,
            Some(SOAK_MESSAGES),
            &[Operation::XaCommit],
        );
    }
}
