//! The options of the `load` workload.

use clap::{Args, ValueEnum};

use crate::driver::Shape;

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Client {
    Corriere,
    Spring,
    Ruststream,
    Stomp,
    Mqtt,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum ServerKind {
    Corriere,
    Activemq,
    Mosquitto,
}

/// The work that a listener does besides receiving.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Pipeline {
    /// Forward each message with `send_to`. A second listener verifies it.
    Forward,
    /// Forward each message in a transaction.
    TransactedForward,
    /// Consume each message in a transaction.
    Transacted,
    /// Call `acknowledge()` for each message, with `ack = "client"`.
    ClientAck,
    /// Reply to each message. Each producer waits for its reply and verifies it.
    RequestReply,
}

/// The settings of a Corriere server in production, which are off by default.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Args)]
pub(crate) struct Safeguards {
    /// Make the server require a login and check a permission rule.
    #[arg(long, requires = "server", conflicts_with_all = ["client", "url_options"])]
    pub(crate) users: bool,
    /// Connect to the server with TLS. The `openssl` program creates the certificate.
    #[arg(long, requires = "server", conflicts_with_all = ["client", "url_options"])]
    pub(crate) tls: bool,
    /// Make the server apply a destination policy, whose limit is never reached.
    #[arg(long, requires = "server")]
    pub(crate) policy: bool,
}

#[derive(Clone, Debug, Args)]
pub(crate) struct Load {
    #[command(flatten)]
    pub(crate) shape: Shape,
    /// The client framework or library to benchmark.
    #[arg(long, value_enum, default_value_t = Client::Corriere)]
    pub(crate) client: Client,
    /// Start this broker in a separate process and connect over TCP. By default, the client embeds
    /// its broker.
    #[arg(long, value_enum, conflicts_with = "url")]
    pub(crate) server: Option<ServerKind>,
    #[command(flatten)]
    pub(crate) safeguards: Safeguards,
    /// Start a PostgreSQL server, with its data in `/tmp`, and use it as the embedded broker's
    /// message store.
    #[arg(long, requires = "persistent", conflicts_with_all = ["server", "url"])]
    pub(crate) postgres: bool,
    /// Confirm writes with a local journal, and checkpoint to PostgreSQL.
    #[arg(long, requires = "postgres", conflicts_with = "client")]
    pub(crate) journaled: bool,
    /// The URL of the running PostgreSQL server.
    #[arg(skip)]
    pub(crate) database: Option<String>,
    /// Whether the application serves its console.
    #[arg(skip)]
    pub(crate) console: bool,
    /// Publish to a topic with this many subscribers. The reported rate is deliveries per second,
    /// summed over all subscribers.
    #[arg(long)]
    pub(crate) subscribers: Option<u32>,
    /// Consume from one queue with this many listeners, each with a different selector.
    #[arg(long)]
    pub(crate) selectors: Option<u32>,
    /// Number of connections that the producers share.
    #[arg(long, default_value_t = 1)]
    pub(crate) connections: u32,
    /// What the listener does with each message. By default, it only verifies the message.
    #[arg(long, value_enum, requires = "json", conflicts_with_all = ["subscribers", "selectors", "queues"])]
    pub(crate) pipeline: Option<Pipeline>,
    /// Number of queues, each with its own listener.
    #[arg(long, default_value_t = 1, conflicts_with = "client")]
    pub(crate) queues: u32,
    /// Number of workers per listener. With Spring, each has its own connection.
    #[arg(long, default_value_t = 1)]
    pub(crate) workers: u32,
    /// Make the handler sleep for 1 ms per message.
    #[arg(long, conflicts_with = "client")]
    pub(crate) slow_handler: bool,
    /// Make the listeners keep a history.
    #[arg(long, conflicts_with = "client")]
    pub(crate) history: bool,
    /// Use a fixed prefetch size.
    #[arg(long, conflicts_with = "client")]
    pub(crate) prefetch: Option<u32>,
    /// Query parameters for the connection URL, such as `jms.optimizeAcknowledge=true`.
    #[arg(long)]
    pub(crate) url_options: Option<String>,
}

/// Returns a queue name that no earlier measurement has used. A hand-written loop ends abruptly,
/// and can leave its last messages unacknowledged on a shared broker.
pub(super) fn unused_name(prefix: &str) -> &'static str {
    format!("{prefix}-{}", std::process::id()).leak()
}
