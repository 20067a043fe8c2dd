//! `[management]`

use std::time::Duration;

use corriere_core::provider::Password;

use crate::Setting;
use crate::table::Table;

/// Health checks, the Prometheus endpoint and the console.
#[derive(Clone, Debug, Table)]
#[table(name = "management", default)]
#[non_exhaustive]
pub struct ManagementConfig {
    /// The IP address and port on which to serve `/metrics`, `/health/live` and `/health/ready`, without
    /// authentication. Requires the Cargo feature `prometheus`, or `console` for all but the metrics.
    #[key(expects = "an IP address and a port, such as \"127.0.0.1:9464\"")]
    #[key(equivalent = "`management.server.address`, `management.server.port`")]
    pub listen: Option<Setting<String>>,
    /// How long the readiness check waits for a broker to accept a connection.
    #[key(default = "2s", positive)]
    pub health_timeout: Duration,
    /// Whether to serve the console at `/console` on `listen`, which then defaults to `127.0.0.1:9464`. Any address but
    /// loopback needs `console_token`. Requires the Cargo feature `console`.
    #[key(default = false)]
    pub console: Setting<bool>,
    /// The secret with which operators and scripts sign in to the console. It has at least 16 characters, which are
    /// printable ASCII without spaces. Without it, `console` generates one and logs a link that signs in.
    #[key(expects = "a secret of at least 16 characters")]
    pub console_token: Option<Setting<Password>>,
    /// Whether the console refuses every action, also where the application mounts it.
    #[key(default = false)]
    pub console_read_only: bool,
    /// The host names under which an `Operator` is admitted, besides `localhost` and IP addresses. If set, others
    /// are refused, which prevents DNS rebinding.
    #[key(expects = "a list of host names without ports")]
    pub console_hosts: Option<Setting<Vec<String>>>,
}
