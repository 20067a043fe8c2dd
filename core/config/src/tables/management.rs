//! `[management]`

use std::time::Duration;

use crate::Setting;
use crate::table::Table;

/// Health checks and the Prometheus endpoint.
#[derive(Clone, Debug, Table)]
#[table(name = "management", default)]
#[non_exhaustive]
pub struct ManagementConfig {
    /// The IP address and port on which to serve `/metrics`, `/health/live` and `/health/ready`, without
    /// authentication. Requires the Cargo feature `prometheus`.
    #[key(expects = "an IP address and a port, such as \"127.0.0.1:9464\"")]
    #[key(equivalent = "`management.server.address`, `management.server.port`")]
    pub listen: Option<Setting<String>>,
    /// How long the readiness check waits for a broker to accept a connection.
    #[key(default = "2s", positive)]
    pub health_timeout: Duration,
}
