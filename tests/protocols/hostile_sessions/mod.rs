//! Attacks a broker with valid sessions of logged-in users, on every protocol, while a bystander
//! keeps working.
//!
//! The broker has default settings. `guest` has no permissions, and `eve` owns `eve.>`. The broker
//! may serve, reject, slow or disconnect them. It must not panic, exceed [`MAX_MEMORY_BYTES`] or
//! fail the bystander.
//!
//! | Variable | Effect |
//! | --- | --- |
//! | `CORRIERE_SEED` | The seed of the first broker's attacks. Each further broker uses the next number. |
//! | `CORRIERE_CASES` | Attacks one broker per 100 cases. From 100 cases, each attack also lasts longer. |
//! | `CORRIERE_HOSTILE_SECONDS` | Attacks new brokers until this time has passed, instead of counting cases. |
//! | `CORRIERE_ATTACK` | Uses only the attack with this name. |
//!
//! To add a protocol, implement [`Protocol`] and list it in [`PROTOCOLS`]. To add an attack, extend
//! `attacks.rs`.

mod amqp;
mod attacks;
mod discovery;
mod http;
mod mqtt;
mod openwire;
mod stomp;
mod xmpp;

use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use corriere::Application;
use corriere::broker::BrokerAccess;
use corriere_broker::internal::BrokerInternals;
use corriere_core::provider::AcknowledgeMode;
use corriere_core::{
    Connection, ConnectionFactory, Consumer, Destination, Message, SendOptions, Session,
};
use corriere_tests::admin_client::admin_application;
use corriere_tests::client_helpers::{or_timeout, queue, wait_until};
use corriere_tests::random::{Random, env_u64};
use corriere_tests::udp_proxy;
use futures_util::future::join_all;
use tokio::io::{self, AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::runtime::Builder;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use self::attacks::{Action, Attack, Outgoing, Place};
use crate::{MEASUREMENT, MEMORY, MIB};

const MAX_MEMORY_BYTES: usize = 512 * MIB;
const PASSWORD: &str = "hunter2";
const CONFIG: &str = "
listen = ['auto://127.0.0.1:0?ajax=true&wsn.pushOrigins=http://127.0.0.1:1', 'xmpp://127.0.0.1:0', 'udp://127.0.0.1:0']
users.guest = { password = 'hunter2' }
users.eve = { password = 'hunter2', groups = ['eve'] }
users.alice = { password = 'hunter2', groups = ['alice'] }
permissions.eve_queues = { queue = 'eve.>', read = ['eve'], write = ['eve'], admin = ['eve'] }
permissions.eve_topics = { topic = 'eve.>', read = ['eve'], write = ['eve'], admin = ['eve'] }
permissions.alice_topics = { topic = 'alice.>', read = ['alice'], write = ['alice'] }
permissions.alice = { queue = 'alice.>', read = ['alice'], write = ['alice'] }
";

/// The client side of one connection. It only writes, so it cannot depend on how the broker
/// responds.
trait Protocol {
    /// Returns the requests that log in, each with the bytes that the response to it contains.
    fn login(&mut self) -> Vec<(Vec<u8>, &'static [u8])>;

    /// Appends the closest equivalent of `action` to `output`, or nothing if the protocol has none.
    fn render(&mut self, action: &Action, output: &mut Vec<u8>);
}

/// Who connects. `number` is unique in the process.
struct Identity {
    user: &'static str,
    number: usize,
}

#[derive(Clone, Copy)]
struct ProtocolKind {
    name: &'static str,
    has_temporary_destinations: bool,
    new: fn(Identity) -> Box<dyn Protocol>,
}

const PROTOCOLS: [ProtocolKind; 10] = [
    ProtocolKind {
        name: "openwire",
        has_temporary_destinations: true,
        new: openwire::new,
    },
    ProtocolKind {
        name: "udp",
        has_temporary_destinations: true,
        new: openwire::new,
    },
    ProtocolKind {
        name: "stomp",
        has_temporary_destinations: true,
        new: stomp::new,
    },
    ProtocolKind {
        name: "websocket",
        has_temporary_destinations: true,
        new: stomp::over_websocket,
    },
    ProtocolKind {
        name: "amqp",
        has_temporary_destinations: true,
        new: amqp::new,
    },
    ProtocolKind {
        name: "mqtt",
        has_temporary_destinations: false,
        new: mqtt::new,
    },
    ProtocolKind {
        name: "xmpp",
        has_temporary_destinations: false,
        new: xmpp::new,
    },
    ProtocolKind {
        name: "ajax",
        has_temporary_destinations: false,
        new: http::ajax,
    },
    ProtocolKind {
        name: "rest",
        has_temporary_destinations: false,
        new: http::rest,
    },
    ProtocolKind {
        name: "admin",
        has_temporary_destinations: false,
        new: http::admin,
    },
];

/// A connection that has logged in.
struct Client {
    protocol: Box<dyn Protocol>,
    writer: OwnedWriteHalf,
    /// The socket's input, if the client never reads it.
    unread: Option<OwnedReadHalf>,
    /// The task that discards the input. It ends when the client is dropped.
    _reading: JoinSet<()>,
}

impl Client {
    async fn connect(
        app: &Application,
        kind: ProtocolKind,
        user: &'static str,
        reads: bool,
    ) -> io::Result<Self> {
        static NUMBER: AtomicUsize = AtomicUsize::new(0);
        let url = match kind.name {
            "admin" => app.admin_url().unwrap(),
            "xmpp" => app.listen_urls().remove(1),
            _ => app.listen_urls().remove(0),
        };
        let mut address = url.split('/').nth(2).unwrap().to_owned();
        if kind.name == "udp" {
            let broker = app
                .listen_urls()
                .iter()
                .find_map(|url| url.strip_prefix("udp://")?.parse().ok())
                .unwrap();
            address = udp_proxy::start(broker, None).await.to_string();
        }

        let mut socket = TcpStream::connect(address).await?;
        socket.set_nodelay(true)?;
        let mut protocol = (kind.new)(Identity {
            user,
            number: NUMBER.fetch_add(1, Ordering::Relaxed),
        });
        for (request, expected) in protocol.login() {
            socket.write_all(&request).await?;
            let mut response: Vec<u8> = Vec::new();
            while !response.windows(expected.len()).any(|it| it == expected) {
                if socket.read_buf(&mut response).await? == 0 {
                    return Err(io::Error::other(format!(
                        "login failed: {}",
                        response.escape_ascii()
                    )));
                }
            }
        }

        let (mut reader, writer) = socket.into_split();
        let mut reading = JoinSet::new();
        if !reads {
            return Ok(Self {
                protocol,
                writer,
                unread: Some(reader),
                _reading: reading,
            });
        }

        reading.spawn(async move { drop(io::copy(&mut reader, &mut io::sink()).await) });
        Ok(Self {
            protocol,
            writer,
            unread: None,
            _reading: reading,
        })
    }

    /// Writes `actions` without waiting for any response.
    async fn pipeline(&mut self, actions: impl IntoIterator<Item = Action>) -> io::Result<()> {
        let mut output = Vec::new();
        for action in actions {
            self.protocol.render(&action, &mut output);
            if output.len() >= 16 * 1024 {
                self.writer.write_all(&std::mem::take(&mut output)).await?;
                tokio::task::yield_now().await;
            }
        }
        self.writer.write_all(&output).await
    }
}

/// Runs an attack until it is complete, the broker ends it, or `duration` has passed. Returns the
/// connections that the attacker still holds.
async fn attack(
    app: &Application,
    kind: ProtocolKind,
    attack: &Attack,
    duration: Duration,
) -> Vec<Client> {
    let connections = (0..attack.connections).map(|_| async move {
        let mut held = None;
        let sessions = async {
            for _ in 0..attack.logins {
                held = Client::connect(app, kind, attack.user, attack.reads)
                    .await
                    .ok();
                if let Some(client) = &mut held {
                    // The broker is free to disconnect an attacker.
                    _ = client.pipeline(attack.actions()).await;
                }
            }
        };
        _ = timeout(duration, sessions).await;
        held
    });
    join_all(connections).await.into_iter().flatten().collect()
}

/// The user `alice`, whose requests must all succeed.
struct Bystander {
    factory: ConnectionFactory,
    session: Session,
    consumer: Consumer,
    _connection: Connection,
}

impl Bystander {
    const QUEUE: &str = "alice.orders";

    async fn start(app: &Application) -> Self {
        let address = app.listen_urls()[0].replace("auto:", "tcp:");
        let url = format!("{address}?jms.userName=alice&jms.password={PASSWORD}");
        let factory = ConnectionFactory::from_url(&url).unwrap();
        let connection = factory.create_connection().await.unwrap();
        connection.start().unwrap();
        let session = connection
            .create_session(AcknowledgeMode::Auto)
            .await
            .unwrap();
        let consumer = session.create_consumer(&queue(Self::QUEUE)).await.unwrap();
        Self {
            factory,
            session,
            consumer,
            _connection: connection,
        }
    }

    /// Uses the existing connection, a new connection with a temporary queue, and a new connection
    /// over `kind`.
    async fn work(&self, app: &Application, kind: ProtocolKind) {
        let (orders, message) = (queue(Self::QUEUE), Message::from_text("order"));
        let options = SendOptions::default();
        check("send", self.session.send(&orders, &message, &options)).await;
        check("receive", self.consumer.receive()).await.unwrap();

        let connection = check("log in", self.factory.create_connection()).await;
        let session = check(
            "create a session",
            connection.create_session(AcknowledgeMode::Auto),
        )
        .await;
        check("create a temporary queue", session.create_temporary_queue()).await;
        check("close a connection", connection.close()).await;

        // UDP clients share one socket buffer, so a flood may disconnect them. It must not affect
        // TCP clients.
        let kind = if kind.name == "udp" {
            PROTOCOLS[0]
        } else {
            kind
        };
        // These clients reach only topics.
        let mut subscriber = None;
        if matches!(kind.name, "mqtt" | "xmpp") {
            let topic = Destination::topic(Self::QUEUE).unwrap();
            subscriber = Some(check("subscribe", self.session.create_consumer(&topic)).await);
        }
        let consumer = subscriber.as_ref().unwrap_or(&self.consumer);
        let mut client = check("log in", Client::connect(app, kind, "alice", true)).await;
        let large = Outgoing {
            body_bytes: MIB,
            is_persistent: true,
            ..Outgoing::to(Place::queue(Self::QUEUE))
        };
        check(
            "send a large message",
            client.pipeline([Action::Send(large)]),
        )
        .await;
        let delivery = check("receive a large message", consumer.receive())
            .await
            .unwrap();
        assert!(delivery.message().size() >= MIB);
    }
}

async fn check<T, E: std::fmt::Display>(
    task: &str,
    result: impl Future<Output = Result<T, E>>,
) -> T {
    match timeout(Duration::from_secs(90), Box::pin(result)).await {
        Ok(Ok(value)) => value,
        Ok(Err(error)) => panic!("the bystander failed to {task}: {error}"),
        Err(_) => panic!("the bystander timed out trying to {task}"),
    }
}

/// Checks that the broker understands a protocol's actions. Otherwise its attacks would pass
/// without having any effect, because an attacker ignores all errors.
async fn calibrate(app: &Application, kind: ProtocolKind) {
    let (broker, name) = (
        app.broker().unwrap(),
        format!("eve.calibration.{}", kind.name),
    );
    let mut client = or_timeout(Client::connect(app, kind, "eve", kind.name != "mqtt"))
        .await
        .unwrap();
    let send = |property: &str| {
        let properties = vec![("p", property.to_owned())];
        Action::Send(Outgoing {
            properties,
            ..Outgoing::to(Place::queue(&name))
        })
    };
    let subscribe = |to| Action::Subscribe {
        to,
        selector: Some("p LIKE '%b%'".to_owned()),
        is_durable: false,
    };
    if kind.name == "mqtt" {
        // The broker does not list a session's filters as consumers, so the client reads its own
        // message.
        let plain = Action::Subscribe {
            to: Place::queue(&name),
            selector: None,
            is_durable: false,
        };
        client.pipeline([plain, send("calibrated")]).await.unwrap();
        let (reader, mut input) = (client.unread.as_mut().unwrap(), Vec::<u8>::new());
        while !String::from_utf8_lossy(&input).contains("calibrated") {
            assert_ne!(
                or_timeout(reader.read_buf(&mut input)).await.unwrap(),
                0,
                "mqtt was disconnected"
            );
        }
        return;
    }

    if kind.name == "xmpp" {
        // XMPP has neither queues nor selectors.
        let topic = Destination::topic(&name).unwrap();
        client
            .pipeline([subscribe(Place::queue(&name)), send("a")])
            .await
            .unwrap();
        wait_until("xmpp has joined", || {
            broker.consumers().iter().any(|it| it.destination == topic)
        })
        .await;
        wait_until("xmpp has sent", || {
            broker.counts(&topic).unwrap_or_default().enqueued == 1
        })
        .await;
        return;
    }

    let stats = || broker.counts(&queue(&name)).unwrap_or_default();
    client.pipeline([send("a"), send("b")]).await.unwrap();
    wait_until(&format!("{} has sent", kind.name), || stats().pending == 2).await;
    client
        .pipeline([subscribe(Place::queue(&name))])
        .await
        .unwrap();
    wait_until(&format!("{} has received", kind.name), || {
        stats().in_flight == 1
    })
    .await;
    if kind.name == "rest" {
        let (topic, eve) = (
            Destination::topic(&name).unwrap(),
            Identity {
                user: "eve",
                number: 0,
            },
        );
        client
            .writer
            .write_all(http::subscribe_and_notify(&eve, &name).as_bytes())
            .await
            .unwrap();
        wait_until("a notification is published", || {
            broker.counts(&topic).unwrap_or_default().enqueued == 1
        })
        .await;
        wait_until("wsn has subscribed", || {
            broker.consumers().iter().any(|it| it.destination == topic)
        })
        .await;
    }

    if kind.has_temporary_destinations {
        let temporary = Place {
            is_topic: true,
            is_temporary: true,
            name: "calibration".to_owned(),
        };
        let count = || {
            broker
                .consumers()
                .iter()
                .filter(|it| it.destination.is_temporary())
                .count()
        };
        wait_until("earlier connections have closed", || count() == 0).await;
        client.pipeline([subscribe(temporary)]).await.unwrap();
        wait_until(&format!("{} has a temporary topic", kind.name), || {
            count() == 1
        })
        .await;
    }
}

/// Lets both attackers loose on each protocol in turn. What they leave behind stays in the broker.
async fn attack_every_protocol(app: &Application, random: &mut Random, duration: Duration) {
    let bystander = or_timeout(Bystander::start(app)).await;
    let mut protocols = PROTOCOLS;
    random.shuffle(&mut protocols);
    for kind in protocols {
        let attacks = ["guest", "eve"]
            .map(|user| Attack::generate(random, user, kind.has_temporary_destinations));
        println!("  {}: {}; {}", kind.name, attacks[0], attacks[1]);
        let attackers = join_all(attacks.iter().map(|it| attack(app, kind, it, duration)));
        let (held, ()) = tokio::join!(attackers, bystander.work(app, kind));
        bystander.work(app, kind).await;
        println!(
            "    {} MiB in use, peak {} MiB",
            MEMORY.current_usage() / MIB,
            MEMORY.peak_usage() / MIB
        );
        drop(held);
    }
    bystander.work(app, protocols[0]).await;
}

static PANICS: AtomicUsize = AtomicUsize::new(0);

fn count_panics() {
    // The broker and tokio both catch panics.
    let report = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        PANICS.fetch_add(1, Ordering::Relaxed);
        report(panic);
    }));
}

fn check_process(baseline: usize) {
    assert_eq!(PANICS.load(Ordering::Relaxed), 0, "the broker panicked");
    let growth = MEMORY.peak_usage().saturating_sub(baseline);
    assert!(
        growth < MAX_MEMORY_BYTES,
        "memory grew by {} MiB",
        growth / MIB
    );
}

fn attack_new_broker(seed: u64, duration: Duration, calibrates: bool) {
    println!(
        "to reproduce: CORRIERE_SEED={seed}{}",
        if duration.as_secs() > 1 {
            " CORRIERE_CASES=100"
        } else {
            ""
        }
    );
    MEMORY.reset_peak_usage();
    let (baseline, directory) = (MEMORY.current_usage(), tempfile::tempdir().unwrap());

    // The clients have a runtime of their own, so that their timeouts fire even if the broker's
    // threads are stuck.
    let server = Builder::new_multi_thread()
        .worker_threads(4)
        .enable_all()
        .build()
        .unwrap();
    let clients = Builder::new_current_thread().enable_all().build().unwrap();
    let config = format!("data_directory = '{}'{CONFIG}", directory.path().display());
    let app = server.block_on(admin_application(&config).start()).unwrap();
    let scenario = async {
        if calibrates {
            for kind in PROTOCOLS {
                calibrate(&app, kind).await;
            }
        }
        attack_every_protocol(&app, &mut Random::new(seed), duration).await;
    };
    clients.block_on(async {
        let mut scenario = Box::pin(scenario);
        loop {
            tokio::select! {
                () = &mut scenario => break,
                () = sleep(Duration::from_millis(10)) => check_process(baseline),
            }
        }
    });
    drop(clients);
    _ = server.block_on(or_timeout(app.stop()));
    check_process(baseline);
    println!(
        "  peak memory: {} MiB",
        MEMORY.peak_usage().saturating_sub(baseline) / MIB
    );
}

#[test]
fn logged_in_users_cannot_crash_the_broker_exhaust_its_memory_or_stall_a_bystander() {
    let _measurement = MEASUREMENT.blocking_lock();
    count_panics();
    let (seed, cases) = (
        env_u64("CORRIERE_SEED").unwrap_or(1),
        env_u64("CORRIERE_CASES").unwrap_or(1),
    );
    let (start, seconds) = (Instant::now(), env_u64("CORRIERE_HOSTILE_SECONDS"));
    let duration = Duration::from_secs(if seconds.is_some() || cases >= 100 {
        5
    } else {
        1
    });
    for broker in 1.. {
        attack_new_broker(seed.wrapping_add(broker - 1), duration, broker == 1);
        if seconds.map_or(broker >= cases.div_ceil(100), |seconds| {
            start.elapsed().as_secs() >= seconds
        }) {
            break;
        }
    }
}
