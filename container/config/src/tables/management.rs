//! The `[management]` table.

use std::time::Duration;

use corriere_core::provider::Password;

use crate::Setting;
use crate::table::Table;

/// Health checks, the Prometheus endpoint and the console.
#[derive(Clone, Debug, Table)]
#[table(name = "management", default)]
#[non_exhaustive]
pub struct ManagementConfig {
    /// The IP address and port on which to serve `/metrics`, `/health/live` and `/health/ready`.
    /// These endpoints have no authentication. `/metrics` requires the Cargo feature `prometheus`.
    /// The health checks require either `prometheus` or `console`.
    #[key(expects = "an IP address and a port, such as \"127.0.0.1:9464\"")]
    #[key(equivalent = "`management.server.address`, `management.server.port`")]
    pub listen: Option<Setting<String>>,
    /// How long the readiness check waits for a broker to accept a connection.
    #[key(default = "2s", positive)]
    pub health_timeout: Duration,
    /// Whether to serve the console at `/console` on the `listen` address. If the console is on,
    /// `listen` defaults to `127.0.0.1:9464`. To serve the console on an address other than
    /// loopback, you must set `console_token`. Requires the Cargo feature `console`.
    #[key(default = false)]
    pub console: Setting<bool>,
    /// The secret with which operators and scripts sign in to the console. The token must have at
    /// least 16 characters, and consist of printable ASCII without spaces. If `console` is on and
    /// this key is unset, Corriere generates a token and logs a link that signs you in.
    #[key(expects = "a secret of at least 16 characters")]
    pub console_token: Option<Setting<Password>>,
    /// Whether the console is read-only and refuses every action. This key also applies to a
    /// console that the application mounts in its own HTTP server.
    #[key(default = false)]
    pub console_read_only: bool,
    /// The host names under which the console accepts requests from an `Operator`, in addition to
    /// `localhost` and IP addresses. If this key is set, the console refuses an `Operator` under
    /// any other host name, which prevents DNS rebinding attacks.
    #[key(expects = "a list of host names without ports")]
    pub console_hosts: Option<Setting<Vec<String>>>,
}
