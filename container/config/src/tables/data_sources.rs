//! `[data_sources.NAME]`

use std::time::Duration;

use corriere_core::provider::Password;

use crate::reader::TableReader;
use crate::table::Table;
use crate::{ExplicitKeys, Location, Setting};

/// A database connection pool with a transactional outbox and inbox, registered as a bean under this name. Without
/// this table and without `[broker]`, the environment variable `DATABASE_URL` defines a data source named `database`. With
/// a connection factory, it does so only for a saga or an `Inbox`.
#[derive(Clone, Debug, Table)]
#[table(name = "data_sources", shape = Named)]
#[non_exhaustive]
pub struct DataSourceConfig {
    /// Where the table is defined.
    #[key(computed = TableReader::table_location)]
    pub location: Location,
    /// The keys that the table sets.
    #[key(computed = ExplicitKeys::of)]
    pub explicit: ExplicitKeys,
    /// The database URL: `postgres://…`, `mysql://…`, `mariadb://…` or `sqlite:FILE`. Requires the Cargo feature
    /// `postgres`, `mysql` or `sqlite`.
    #[key(expects = "a database URL such as \"postgres://user:password@host/shop\"")]
    #[key(equivalent = "`spring.datasource.url`")]
    pub url: Setting<Password>,
    /// The size of the pool. Each running handler with an `Inbox` argument uses one connection, and together they leave
    /// a fifth of the pool free. Beside the pool, Corriere opens two connections to a server when idle and up to seven when
    /// busy, or five and eight together with queues in this database.
    #[key(default = 10, min = 1, max = 10_000, equivalent = "`spring.datasource.hikari.maximum-pool-size`")]
    pub max_connections: u32,
    /// How long a caller waits for a connection from the pool.
    #[key(default = "30s", positive, equivalent = "`spring.datasource.hikari.connection-timeout`")]
    pub acquire_timeout: Duration,
    /// The connection factory through which the outbox is published. Optional if there is only one.
    #[key(refers_to = "a connection factory")]
    pub connection_factory: Option<Setting<String>>,
    /// The PostgreSQL schema of all of Corriere's tables and functions, which is `corriere_queues` if unset. Services
    /// with different schemas share nothing. Changing it moves no data.
    #[key(expects = "the name of a schema")]
    pub schema: Option<Setting<String>>,
    /// The name under which the database records the broker that its outbox feeds. Applications that share the database
    /// must have the same broker. If unset, it is derived from the broker's address, so set it only if they reach one
    /// broker under different addresses.
    #[key(expects = "a name such as \"production\"")]
    pub broker_id: Option<Setting<String>>,
    /// The recorded broker from which the application is moving away. Without this key, a change of broker fails startup,
    /// and the error shows the value to set.
    #[key(expects = "the broker that the database has recorded")]
    pub previous_broker: Option<Setting<String>>,
    /// How often an idle relay checks for committed rows, and a saga for due timeouts. Unless it is set, a saga
    /// checks once a second, as does a relay that has had no work for 5 s. If the queues are in this database, sends do not
    /// pass through the relay, and the default is 3 s.
    #[key(default = "100ms", positive)]
    pub outbox_poll_interval: Duration,
    /// How long an instance can be silent before the others take over its stored retries, its permits of `shared_concurrency`,
    /// its action on dead letters and the batch of its relay. The run of a recurring job gets six times as long. The relay uses a
    /// tenth of this time as its send timeout. Queues in PostgreSQL have the URL option `postgres.lease`.
    #[key(default = "10s", positive)]
    pub lease: Duration,
    /// How long the inbox remembers a processed message. A duplicate that arrives later is processed again.
    #[key(default = "168h", positive)]
    pub inbox_retention: Duration,
    /// Whether to move the dead letters of the application's listeners from the broker into the table
    /// `corriere_dead_letters`, where they can be listed, grouped and edited whatever the broker is. Set it on one data source.
    #[key(default = false)]
    pub collect_dead_letters: bool,
    /// Whether ungrouped messages with a long redelivery delay wait in the table `corriere_retries`, on ActiveMQ, Kafka, NATS
    /// and RabbitMQ. If unset, it is on except for SQLite, whose file may not outlast the process.
    pub store_retries: Option<bool>,
}
