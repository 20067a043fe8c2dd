//! Schema and parser of the `[data_sources.NAME]` tables.

use std::time::Duration;

use corriere_core::provider::Password;
use linkme::distributed_slice;

use super::Named;
use crate::config::reader::ConfigReader;
use crate::config::schema::{KeySchema, Kind, Shape, TABLES, TableSchema};
use crate::config::{Location, Setting, value};

const MAX_CONNECTIONS: u32 = 10_000;
const DURATION: Kind = Kind::Duration { may_be_zero: false };

#[expect(unsafe_code, reason = "linkme uses `link_section`")]
#[distributed_slice(TABLES)]
static SCHEMA: TableSchema = TableSchema {
    name: "data_sources",
    shape: Shape::Named,
    description: "A database connection pool with a transactional outbox and inbox, registered as a bean under \
                  this name. See [Outbox and inbox](guide/outbox.md).",
    keys: &[
        KeySchema::new(
            "url",
            Kind::Text("a database URL such as \"postgres://user:password@host/shop\""),
            "The database URL: `postgres://…`, `mysql://…`, `mariadb://…` or `sqlite:FILE`. Requires the Cargo \
             feature `postgres`, `mysql` or `sqlite`.",
        )
        .equivalent("`spring.datasource.url`")
        .required(),
        KeySchema::new(
            "max_connections",
            Kind::Integer { min: 1, max: MAX_CONNECTIONS as i64 },
            "The size of the pool. Each running handler with an `Inbox` argument uses one connection. The outbox \
             relay opens two additional connections.",
        )
        .equivalent("`spring.datasource.hikari.maximum-pool-size`")
        .default("10"),
        KeySchema::new("acquire_timeout", DURATION, "How long a caller waits for a connection from the pool.")
            .equivalent("`spring.datasource.hikari.connection-timeout`")
            .default("\"30s\""),
        KeySchema::new(
            "connection_factory",
            Kind::Text("the name of a connection factory"),
            "The connection factory through which the outbox is published. Optional if there is only one.",
        ),
        KeySchema::new("outbox_poll_interval", DURATION, "How often an idle relay checks for committed rows.")
            .default("\"100ms\""),
        KeySchema::new(
            "outbox_lease",
            DURATION,
            "How long other instances wait before they take over the batch of a relay that crashed. The relay \
             uses a tenth of this time as its send timeout.",
        )
        .default("\"10s\""),
        KeySchema::new(
            "inbox_retention",
            DURATION,
            "How long the inbox remembers a processed message. A duplicate that arrives later is processed again.",
        )
        .default("\"168h\""),
    ],
};

/// The settings of a database, from `[data_sources.NAME]`.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct DataSourceConfig {
    /// Where the table is defined in the configuration.
    pub location: Location,
    /// The database URL, which is hidden from `Debug` output because it can contain a password.
    pub url: Setting<Password>,
    /// Maximum number of connections in the pool. Default: 10.
    pub max_connections: u32,
    /// How long a caller waits for a connection from the pool. Default: 30 s.
    pub acquire_timeout: Duration,
    /// The name of the connection factory that is used to publish the messages in the outbox.
    pub connection_factory: Option<Setting<String>>,
    /// How often the outbox relay polls the database for new messages while it is idle. Default: 100 ms.
    pub outbox_poll_interval: Duration,
    /// How long other application instances wait before they take over the messages of an outbox relay that
    /// crashed. Default: 10 s.
    pub outbox_lease: Duration,
    /// How long the inbox retains the record of a processed message to detect duplicates. Default: 7 days.
    pub inbox_retention: Duration,
}

impl DataSourceConfig {
    pub(super) fn read(reader: &ConfigReader<'_>) -> Named<Self> {
        let tables = reader.named("data_sources").into_iter();
        tables
            .filter_map(|(name, table)| {
                let duration =
                    |key| table.value(key, |found| value::duration(found).filter(|time| !time.is_zero()));
                let max_connections = table.value("max_connections", |found| {
                    value::count(found).filter(|count| (1..=MAX_CONNECTIONS).contains(count))
                });
                let parsed = Self {
                    location: table.table_location(),
                    max_connections: max_connections.unwrap_or(10),
                    acquire_timeout: duration("acquire_timeout").unwrap_or(Duration::from_secs(30)),
                    connection_factory: table.setting("connection_factory", value::string),
                    outbox_poll_interval: duration("outbox_poll_interval")
                        .unwrap_or(Duration::from_millis(100)),
                    outbox_lease: duration("outbox_lease").unwrap_or(Duration::from_secs(10)),
                    inbox_retention: duration("inbox_retention").unwrap_or(Duration::from_hours(7 * 24)),
                    url: table.required("url", |found| Some(Password(value::string(found)?.into())))?,
                };
                Some((name.to_owned(), parsed))
            })
            .collect()
    }
}
