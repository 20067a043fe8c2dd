//! Schema and parser of the `[management]` table.

use std::time::Duration;

use linkme::distributed_slice;

use crate::config::reader::ConfigReader;
use crate::config::schema::{KeySchema, Kind, Shape, TABLES, TableSchema};
use crate::config::{Setting, value};

#[expect(unsafe_code, reason = "linkme uses `link_section`")]
#[distributed_slice(TABLES)]
static SCHEMA: TableSchema = TableSchema {
    name: "management",
    shape: Shape::Single,
    description: "Health checks and the Prometheus endpoint.",
    keys: &[
        KeySchema::new(
            "listen",
            Kind::Text("an IP address and a port, such as \"127.0.0.1:9464\""),
            "The IP address and port on which to serve `/metrics`, `/health/live` and `/health/ready`, \
             without authentication. Requires the Cargo feature `prometheus`.",
        )
        .equivalent("`management.server.address`, `management.server.port`"),
        KeySchema::new(
            "health_timeout",
            Kind::Duration { may_be_zero: false },
            "How long the readiness check waits for a broker to accept a connection.",
        )
        .default("\"2s\""),
    ],
};

/// `[management]`: health checks and the Prometheus endpoint.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct ManagementConfig {
    /// The address of the management endpoint. By default, no endpoint is started.
    pub listen: Option<Setting<String>>,
    /// How long the readiness check waits for a broker to accept a connection. Default: 2 s.
    pub health_timeout: Duration,
}

impl Default for ManagementConfig {
    fn default() -> Self {
        Self { listen: None, health_timeout: Duration::from_secs(2) }
    }
}

impl ManagementConfig {
    pub(super) fn read(reader: &ConfigReader<'_>) -> Self {
        let default = Self::default();
        let Some(table) = reader.table("management") else { return default };
        let health_timeout = table
            .value("health_timeout", |found| value::duration(found).filter(|timeout| !timeout.is_zero()));
        Self {
            listen: table.setting("listen", value::string),
            health_timeout: health_timeout.unwrap_or(default.health_timeout),
        }
    }
}
