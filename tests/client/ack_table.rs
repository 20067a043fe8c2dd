//! Runs every row of the table in `docs/acknowledgement.md` and compares the documented acks and
//! redeliveries with the actual ones.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use corriere::listener::ListenerDef;
use corriere::listener_container::ListenerContainer;
use corriere::prelude::*;
use corriere_container::internal::ListenerContainerInternals;
use corriere_container::internal::SuspendInternals;
use corriere_container::listener::AckMode;
use corriere_container::listener_container::ContainerSettings;
use corriere_core::client::ListenerFailure;
use corriere_core::provider::SubscriptionKind;
use corriere_core::{AcknowledgeMode, Connection, Consumer, Destination, Session};
use corriere_templates::JsonConverter;
use tokio::sync::Semaphore;

use crate::recorder;
use crate::support::{TestBroker, eventually, next, or_timeout, queue, text, try_receive_text};

const TABLE: &str = include_str!("../../docs/acknowledgement.md");
const CLIENT_ID: &str = "auditor";
const SUBSCRIPTION: &str = "audit";

/// The inputs of one case in the table-driven acknowledgement test.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Case {
    mode: &'static str,
    style: &'static str,
    destination: &'static str,
}

/// The results of one case, with one field per result column of the table in
/// `docs/acknowledgement.md`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct Cells {
    automatic_acks: String,
    explicit_acks: String,
    on_failure: String,
    on_crash: String,
    on_close: String,
}

/// Returns every valid combination of ack mode, consumer style (receive, listener or container) and
/// destination type.
fn cases() -> Vec<Case> {
    let modes = [
        "AUTO",
        "AUTO optimized",
        "AUTO sync",
        "DUPS_OK",
        "DUPS_OK optimized",
        "CLIENT",
        "INDIVIDUAL",
        "TRANSACTED",
        "manual",
    ];
    let mut cases = Vec::new();
    for mode in modes {
        for style in ["receive", "listener", "container"] {
            if mode == "manual" && style != "container" {
                continue;
            }
            let destinations = ["queue", "topic", "durable"];
            cases.extend(destinations.map(|destination| Case {
                mode,
                style,
                destination,
            }));
        }
    }
    cases
}

/// Parses the table in `docs/acknowledgement.md`. A row that lists several consumer styles or
/// destination types yields one case per combination.
fn rows() -> BTreeMap<Case, Cells> {
    let known = cases();
    let mut rows = BTreeMap::new();
    let lines = TABLE
        .lines()
        .skip_while(|line| !line.starts_with("| Mode |"))
        .skip(2);
    for line in lines.take_while(|line| line.starts_with('|')) {
        let cells: Vec<&str> = line.trim_matches('|').split('|').map(str::trim).collect();
        let [
            mode,
            styles,
            destinations,
            automatic_acks,
            explicit_acks,
            on_failure,
            on_crash,
            on_close,
        ] = cells[..]
        else {
            panic!("unexpected row with {} cells: {line}", cells.len());
        };
        let [
            automatic_acks,
            explicit_acks,
            on_failure,
            on_crash,
            on_close,
        ] = [
            automatic_acks,
            explicit_acks,
            on_failure,
            on_crash,
            on_close,
        ]
        .map(str::to_owned);
        let cells = Cells {
            automatic_acks,
            explicit_acks,
            on_failure,
            on_crash,
            on_close,
        };
        for style in styles.split(", ") {
            for destination in destinations.split(", ") {
                let is_match = |case: &&Case| {
                    (case.mode, case.style, case.destination) == (mode, style, destination)
                };
                let case = known.iter().find(is_match);
                let case = *case.unwrap_or_else(|| panic!("row matches no test case: {line}"));
                assert_eq!(
                    rows.insert(case, cells.clone()),
                    None,
                    "duplicate row for {case:?}"
                );
            }
        }
    }
    rows
}

#[test]
fn documented_ack_table_covers_every_mode_consumer_style_and_destination_type() {
    let rows = rows();
    let missing: Vec<_> = cases()
        .into_iter()
        .filter(|case| !rows.contains_key(case))
        .collect();
    assert!(missing.is_empty(), "missing rows: {missing:?}");
}

#[tokio::test]
async fn documented_ack_table_matches_actual_behaviour() {
    for (case, documented) in rows() {
        let (automatic_acks, explicit_acks) = observe_acks(case).await;
        let on_failure = observe_failure(case).await;
        let (on_crash, on_close) = (
            observe_redeliveries(case, true).await,
            observe_redeliveries(case, false).await,
        );
        assert_eq!(
            Cells {
                automatic_acks,
                explicit_acks,
                on_failure,
                on_crash,
                on_close
            },
            documented,
            "{case:?}"
        );
    }
}

/// A handler that records its deliveries and can block or fail.
#[derive(Debug)]
struct TestHandler {
    seen: Mutex<Vec<Delivery>>,
    /// A semaphore on which the handler blocks when it receives the tenth message.
    gate: Semaphore,
    /// If `true`, the handler fails the first time it receives the second message.
    should_fail: bool,
}

impl TestHandler {
    fn new(should_fail: bool) -> Bean<Self> {
        Bean::new(Self {
            seen: Mutex::default(),
            gate: Semaphore::new(0),
            should_fail,
        })
    }

    async fn handle(&self, delivery: Delivery) -> Result<(), ListenerFailure> {
        let (is_m2, is_m10) = (text(&delivery) == "m2", text(&delivery) == "m10");
        let should_fail = self.should_fail && is_m2 && delivery.delivery_count() == 1;
        self.seen.lock().unwrap().push(delivery);
        if is_m10 {
            self.gate.acquire().await?.forget();
        }
        if should_fail {
            Err("not now".into())
        } else {
            Ok(())
        }
    }

    fn seen(&self) -> Vec<(String, u32)> {
        let seen = self.seen.lock().unwrap();
        seen.iter()
            .map(|delivery| (text(delivery).to_owned(), delivery.delivery_count()))
            .collect()
    }

    async fn wait_for_deliveries(&self, count: usize) {
        eventually("the handled messages", || match self.seen() {
            seen if seen.len() >= count => Ok(()),
            seen => Err(format!("{seen:?}")),
        })
        .await;
    }
}

#[jms_listener(queue = "documented")]
async fn documented(delivery: Delivery, handling: Bean<TestHandler>) -> Result<(), ListenerError> {
    handling
        .handle(delivery)
        .await
        .or_retry_after(std::time::Duration::ZERO)
}

/// The fixture for one [`Case`]: a broker, plus either a consumer or a listener container.
struct Fixture {
    case: Case,
    broker: TestBroker,
    handling: Bean<TestHandler>,
    source: Source,
}

enum Source {
    Session {
        connection: Connection,
        session: Session,
        consumer: Consumer,
    },
    Container(ListenerContainer),
}

impl Fixture {
    async fn start(case: Case, should_fail: bool) -> Self {
        let broker = TestBroker::start();
        let handling = TestHandler::new(should_fail);
        let options = format!(
            "jms.prefetchPolicy.all=10&jms.clientID={CLIENT_ID}&jms.optimizeAcknowledge={}&jms.sendAcksAsync={}",
            case.mode.ends_with("optimized"),
            !case.mode.ends_with("sync")
        );
        let source = if case.style == "container" {
            let factory = recorder::factory(&broker, &options);
            let mut beans = corriere::beans::Beans::new();
            beans.add("handling", handling.clone()).unwrap();
            let listener: ListenerDef = documented::DEF;
            let settings = ContainerSettings {
                acknowledge: ack_mode(case),
                prefetch: Some(10),
                subscription: if case.destination == "durable" {
                    SubscriptionKind::Durable(SUBSCRIPTION.into())
                } else {
                    SubscriptionKind::Unnamed
                },
                beans: Arc::new(beans),
                ..ContainerSettings::new(factory, destination(case), Arc::new(JsonConverter::new()))
            };
            let container = ListenerContainer::start(listener, settings).unwrap();
            or_timeout(container.ready()).await;
            Source::Container(container)
        } else {
            let (connection, session) = recorder::connect_with(&broker, &options, mode(case)).await;
            let consumer = consumer(&session, case).await;
            Source::Session {
                connection,
                session,
                consumer,
            }
        };
        Self {
            case,
            broker,
            handling,
            source,
        }
    }

    /// Sends `count` messages. The handler does not run until all of them have arrived.
    async fn send(&self, count: usize) {
        let destination = destination(self.case);
        match &self.source {
            // Pausing keeps a topic consumer subscribed.
            Source::Container(container) => {
                container.pause().unwrap();
                self.broker.send_numbered(&destination, count).await;
                container.resume().unwrap();
            }
            Source::Session { consumer, .. } => {
                self.broker.send_numbered(&destination, count).await;
                if self.case.style == "listener" {
                    let handling = self.handling.clone();
                    let listener = move |delivery| {
                        let handling = handling.clone();
                        async move { handling.handle(delivery).await }
                    };
                    consumer.set_message_listener(listener).unwrap();
                }
            }
        }
    }

    /// Sends ten messages and waits until nine have been handled. If the case uses a listener, the
    /// listener is left blocked on the tenth message.
    async fn handle_nine(&self) {
        self.send(10).await;
        match &self.source {
            Source::Session { consumer, .. } if self.case.style == "receive" => {
                for _ in 0..9 {
                    let delivery = next(consumer).await;
                    self.handling.seen.lock().unwrap().push(delivery);
                }
            }
            _ => self.handling.wait_for_deliveries(10).await,
        }
    }

    async fn close(&self) {
        self.handling.gate.add_permits(1);
        match &self.source {
            Source::Session { connection, .. } => or_timeout(connection.close()).await.unwrap(),
            Source::Container(container) => drop(or_timeout(container.stop()).await),
        }
    }
}

fn destination(case: Case) -> Destination {
    match case.destination {
        "queue" => queue("documented"),
        _ => Destination::topic("documented").unwrap(),
    }
}

async fn consumer(session: &Session, case: Case) -> Consumer {
    let consumer = match case.destination {
        "durable" => {
            session
                .create_durable_consumer(&destination(case), SUBSCRIPTION)
                .await
        }
        _ => session.create_consumer(&destination(case)).await,
    };
    consumer.unwrap()
}

fn mode(case: Case) -> AcknowledgeMode {
    match case.mode {
        "AUTO" | "AUTO optimized" | "AUTO sync" => AcknowledgeMode::Auto,
        "DUPS_OK" | "DUPS_OK optimized" => AcknowledgeMode::DupsOk,
        "INDIVIDUAL" => AcknowledgeMode::Individual,
        "TRANSACTED" => AcknowledgeMode::Transacted,
        _ => AcknowledgeMode::Client,
    }
}

fn ack_mode(case: Case) -> AckMode {
    match mode(case) {
        AcknowledgeMode::Auto => AckMode::Auto,
        AcknowledgeMode::DupsOk => AckMode::DupsOk,
        AcknowledgeMode::Individual => AckMode::Individual,
        AcknowledgeMode::Transacted => AckMode::Transacted,
        AcknowledgeMode::Client if case.mode == "manual" => AckMode::Manual,
        AcknowledgeMode::Client => AckMode::Client,
    }
}

/// Consumes nine messages and returns two summaries of the acks that the client sent. The first
/// lists the automatic acks. The second lists the acks triggered by an explicit `acknowledge` or
/// `commit` call.
async fn observe_acks(case: Case) -> (String, String) {
    let fixture = Fixture::start(case, false).await;
    fixture.handle_nine().await;
    let automatic_acks = summarize(&recorder::take_acks(&fixture.broker));
    let is_explicit = match (&fixture.source, case.mode) {
        (Source::Session { session, .. }, "TRANSACTED") => {
            session.commit().await.unwrap();
            true
        }
        (Source::Session { .. }, "CLIENT" | "INDIVIDUAL") | (Source::Container(_), "manual") => {
            let third = fixture.handling.seen.lock().unwrap()[2].clone();
            third.acknowledge().await.unwrap();
            true
        }
        _ => false,
    };
    let acks = recorder::take_acks(&fixture.broker);
    assert!(is_explicit || acks.is_empty(), "{case:?}: {acks:?}");

    fixture.close().await;
    (
        automatic_acks,
        if is_explicit {
            summarize(&acks)
        } else {
            "–".to_owned()
        },
    )
}

/// Formats the acks that a test case sent for its nine messages, in the notation of
/// `docs/acknowledgement.md`. A pattern that repeats for every message is abbreviated, as in
/// `STANDARD each`.
fn summarize(acks: &[String]) -> String {
    let each = |commands: &dyn Fn(usize) -> Vec<String>| {
        (1..=9).flat_map(commands).eq(acks.iter().cloned())
    };
    match acks {
        [] => "none".to_owned(),
        _ if each(&|number| vec![format!("STANDARD {number}")]) => "STANDARD each".to_owned(),
        _ if each(&|number| vec![format!("INDIVIDUAL {number}")]) => "INDIVIDUAL each".to_owned(),
        _ => acks.join(", "),
    }
}

/// Makes the handler fail once, and returns a description of what happened to the failed message.
async fn observe_failure(case: Case) -> String {
    if case.style == "receive" {
        return "–".to_owned();
    }
    let fixture = Fixture::start(case, true).await;
    fixture.send(3).await;
    fixture.handling.wait_for_deliveries(3).await;
    let redelivered = |text: &str| fixture.handling.seen().contains(&(text.to_owned(), 2));
    let outcome = match (&fixture.source, mode(case)) {
        (
            Source::Session { session, .. },
            AcknowledgeMode::Client | AcknowledgeMode::Transacted,
        ) => {
            // Each message was delivered once, and none is redelivered automatically.
            crate::support::run_other_tasks().await;
            assert!(
                !redelivered("m2"),
                "{case:?}: {:?}",
                fixture.handling.seen()
            );
            let description = if session.is_transacted() {
                session.rollback().await.unwrap();
                "redelivered after `rollback`"
            } else {
                session.recover().await.unwrap();
                "redelivered after `recover`"
            };
            fixture.handling.wait_for_deliveries(6).await;
            description
        }
        _ => {
            fixture.handling.wait_for_deliveries(4).await;
            assert!(
                !redelivered("m1") && !redelivered("m3"),
                "{case:?}: {:?}",
                fixture.handling.seen()
            );
            "redelivered"
        }
    };
    assert!(redelivered("m2"), "{case:?}: {:?}", fixture.handling.seen());
    fixture.close().await;
    outcome.to_owned()
}

/// Handles nine messages, then either crashes the broker or closes the consumer. Returns the number
/// of redelivered messages, formatted as a table cell.
async fn observe_redeliveries(case: Case, crash: bool) -> String {
    let fixture = Fixture::start(case, false).await;
    fixture.handle_nine().await;
    if crash {
        recorder::crash(&fixture.broker);
    } else {
        fixture.close().await;
    }

    let connection = fixture.broker.factory(&format!("jms.clientID={CLIENT_ID}"));
    let connection = or_timeout(connection.create_connection()).await.unwrap();
    connection.start().unwrap();
    let session = connection
        .create_session(AcknowledgeMode::Auto)
        .await
        .unwrap();
    let consumer = consumer(&session, case).await;
    let mut redelivered = 0;
    while let Some(text) = try_receive_text(&consumer).await {
        redelivered += usize::from(text != "m10");
    }

    fixture.handling.gate.close();
    match redelivered {
        0 => "none".to_owned(),
        9 => "all".to_owned(),
        count => format!("{count} of 9"),
    }
}
