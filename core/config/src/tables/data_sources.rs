//! `[data_sources.NAME]`

use std::time::Duration;

use corriere_core::provider::Password;

use crate::reader::TableReader;
use crate::table::Table;
use crate::{Location, Setting};

/// A database connection pool with a transactional outbox and inbox, registered as a bean under this name.
#[derive(Clone, Debug, Table)]
#[table(name = "data_sources", shape = Named)]
#[non_exhaustive]
pub struct DataSourceConfig {
    /// Where the table is defined.
    #[key(computed = TableReader::table_location)]
    pub location: Location,
    /// The database URL: `postgres://…`, `mysql://…`, `mariadb://…` or `sqlite:FILE`. Requires the Cargo feature
    /// `postgres`, `mysql` or `sqlite`.
    #[key(expects = "a database URL such as \"postgres://user:password@host/shop\"")]
    #[key(equivalent = "`spring.datasource.url`")]
    pub url: Setting<Password>,
    /// The size of the pool. Each running handler with an `Inbox` argument uses one connection. The outbox relay
    /// opens two additional connections, and up to four more for jobs and delayed sends.
    #[key(default = 10, min = 1, max = 10_000, equivalent = "`spring.datasource.hikari.maximum-pool-size`")]
    pub max_connections: u32,
    /// How long a caller waits for a connection from the pool.
    #[key(default = "30s", positive, equivalent = "`spring.datasource.hikari.connection-timeout`")]
    pub acquire_timeout: Duration,
    /// The connection factory through which the outbox is published. Optional if there is only one.
    #[key(refers_to = "a connection factory")]
    pub connection_factory: Option<Setting<String>>,
    /// How often an idle relay checks for committed rows.
    #[key(default = "100ms", positive)]
    pub outbox_poll_interval: Duration,
    /// How long other instances wait before they take over the batch of a relay that crashed. The relay uses a
    /// tenth of this time as its send timeout.
    #[key(default = "10s", positive)]
    pub outbox_lease: Duration,
    /// How long the inbox remembers a processed message. A duplicate that arrives later is processed again.
    #[key(default = "168h", positive)]
    pub inbox_retention: Duration,
}
