//! A provider wrapper that records the client's acknowledgement commands in order.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::{Arc, Mutex, Weak};

use async_trait::async_trait;
use corriere_core::provider::{
    Ack, AckKind, Capabilities, Command, ConnectOptions, DeliverySink, Provider,
    ProviderConnection, ProviderError, ProviderScheme, Receipt, provider_for,
};
use corriere_core::{AcknowledgeMode, Clock, Connection, ConnectionFactory, Session};

use crate::support::TestBroker;

inventory::submit! {
    ProviderScheme { scheme: "recorded", open }
}

/// The log of recorded client commands and test markers for each broker, keyed by broker name.
static RECORDED: Mutex<BTreeMap<String, Vec<Entry>>> = Mutex::new(BTreeMap::new());

/// An entry in the recording: either a command sent by the client or a marker inserted by the test.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Entry {
    /// A `MarkDelivered` command with its delivery number. The command is cumulative, so it also
    /// covers all earlier deliveries.
    Delivered(u64),
    /// An ack for a range of deliveries.
    Acknowledged {
        kind: &'static str,
        first: u64,
        last: u64,
    },
    Committed,
    RolledBack,
    /// A consumer was closed.
    Closed,
    /// A label that the test inserted to mark a point in the sequence of recorded commands.
    Marker(String),
}

impl fmt::Display for Entry {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Delivered(number) => write!(f, "DELIVERED {number}"),
            Self::Acknowledged { kind, first, last } if first == last => {
                write!(f, "{kind} {first}")
            }
            Self::Acknowledged { kind, first, last } => write!(f, "{kind} {first}-{last}"),
            Self::Committed => f.write_str("commit"),
            Self::RolledBack => f.write_str("rollback"),
            Self::Closed => f.write_str("close"),
            Self::Marker(marker) => f.write_str(marker),
        }
    }
}

/// Returns the OpenWire name of an ack kind.
fn name(kind: &AckKind) -> &'static str {
    match kind {
        AckKind::Delivered => "DELIVERED",
        AckKind::Poison { .. } => "POISON",
        AckKind::Standard => "STANDARD",
        AckKind::Durable => "DURABLE",
        AckKind::Redelivered { .. } => "REDELIVERED",
        AckKind::Individual => "INDIVIDUAL",
        AckKind::Unmatched => "UNMATCHED",
        AckKind::Expired => "EXPIRED",
        AckKind::Undeliverable { .. } => "UNDELIVERABLE",
        AckKind::Retained => "RETAINED",
        AckKind::PossiblyDelivered => "POSSIBLY_DELIVERED",
    }
}

pub(crate) fn record(broker: &str, entry: Entry) {
    RECORDED
        .lock()
        .unwrap()
        .entry(broker.to_owned())
        .or_default()
        .push(entry);
}

/// Removes and returns the commands and markers recorded for `broker`.
pub(crate) fn take(broker: &TestBroker) -> Vec<Entry> {
    RECORDED
        .lock()
        .unwrap()
        .remove(broker.broker.name())
        .unwrap_or_default()
}

/// Removes the commands and markers recorded for `broker` and returns them as strings.
pub(crate) fn take_commands(broker: &TestBroker) -> Vec<String> {
    take(broker).iter().map(ToString::to_string).collect()
}

/// Like [`take_commands`], but omits acks of type `DELIVERED`.
pub(crate) fn take_acks(broker: &TestBroker) -> Vec<String> {
    let entries = take(broker)
        .into_iter()
        .filter(|entry| !matches!(entry, Entry::Delivered(_)));
    entries.map(|entry| entry.to_string()).collect()
}

/// Returns a factory whose connections record the commands they send. `options` is the query string
/// of the connection URL.
pub(crate) fn factory(broker: &TestBroker, options: &str) -> ConnectionFactory {
    ConnectionFactory::from_url(&format!("recorded://{}?{options}", broker.broker.name())).unwrap()
}

/// Opens a connection that records its commands, and creates a session on it.
pub(crate) async fn connect(broker: &TestBroker, mode: AcknowledgeMode) -> (Connection, Session) {
    connect_with(broker, "", mode).await
}

/// Like [`connect`], but with the given URL options.
pub(crate) async fn connect_with(
    broker: &TestBroker,
    options: &str,
    mode: AcknowledgeMode,
) -> (Connection, Session) {
    let connection = factory(broker, options).create_connection().await.unwrap();
    connection.start().unwrap();
    let session = connection.create_session(mode).await.unwrap();
    (connection, session)
}

/// Simulates a client crash by cutting every recording connection to `broker`. No further commands
/// reach the broker.
pub(crate) fn crash(broker: &TestBroker) {
    let connections = CONNECTIONS
        .lock()
        .unwrap()
        .remove(broker.broker.name())
        .unwrap_or_default();
    for connection in connections.iter().filter_map(Weak::upgrade) {
        drop(connection.inner.lock().unwrap().take());
    }
}

static CONNECTIONS: Mutex<BTreeMap<String, Vec<Weak<RecordingConnection>>>> =
    Mutex::new(BTreeMap::new());

fn open(address: &str) -> Result<Arc<dyn Provider>, ProviderError> {
    let broker = address.trim_start_matches('/').to_owned();
    Ok(Arc::new(RecordingProvider {
        broker,
        inner: provider_for("vm", address)?,
    }))
}

#[derive(Debug)]
struct RecordingProvider {
    broker: String,
    inner: Arc<dyn Provider>,
}

#[async_trait]
impl Provider for RecordingProvider {
    fn clock(&self) -> Clock {
        self.inner.clock()
    }

    async fn connect(
        &self,
        options: ConnectOptions,
        sink: Arc<dyn DeliverySink>,
    ) -> Result<Arc<dyn ProviderConnection>, ProviderError> {
        let inner = self.inner.connect(options, sink).await?;
        let capabilities = inner.capabilities();
        let broker = self.broker.clone();
        let connection = Arc::new(RecordingConnection {
            broker,
            capabilities,
            inner: Mutex::new(Some(inner)),
        });
        let mut connections = CONNECTIONS.lock().unwrap();
        connections
            .entry(self.broker.clone())
            .or_default()
            .push(Arc::downgrade(&connection));
        Ok(connection)
    }
}

#[derive(Debug)]
struct RecordingConnection {
    broker: String,
    capabilities: Capabilities,
    /// The wrapped connection, or `None` after a simulated crash.
    inner: Mutex<Option<Arc<dyn ProviderConnection>>>,
}

impl ProviderConnection for RecordingConnection {
    fn capabilities(&self) -> Capabilities {
        self.capabilities
    }

    fn submit(&self, command: Command) -> Receipt {
        let entry = match &command {
            Command::MarkDelivered { number, .. } => Some(Entry::Delivered(*number)),
            Command::Acknowledge(Ack {
                first, last, kind, ..
            }) => Some(Entry::Acknowledged {
                kind: name(kind),
                first: *first,
                last: *last,
            }),
            Command::Commit { .. } => Some(Entry::Committed),
            Command::Rollback { .. } => Some(Entry::RolledBack),
            Command::CloseSubscription { .. } => Some(Entry::Closed),
            _ => None,
        };
        let Some(inner) = self.inner.lock().unwrap().clone() else {
            return Receipt::ready(Err(ProviderError::ConnectionLost));
        };

        if let Some(entry) = entry {
            record(&self.broker, entry);
        }
        inner.submit(command)
    }
}
