//! Fixtures and the reference model shared by the integration tests.

#[cfg(feature = "extended")]
pub mod admin_client;
pub mod application_helpers;
pub mod artemis;
pub mod broker_helpers;
#[cfg(feature = "extended")]
pub mod certificates;
pub mod client_helpers;
#[cfg(unix)]
pub mod databases;
pub mod fault_proxy;
#[cfg(feature = "extended")]
pub mod http_client;
pub mod http_stub;
pub mod interceptor;
pub mod isolated_runtime;
pub mod java;
pub mod kafka;
pub mod log_capture;
pub mod model;
pub mod nats;
pub mod network_namespace;
pub mod payload_check;
pub mod payloads;
#[cfg(unix)]
pub mod pgbouncer;
pub mod process;
pub mod rabbitmq;
pub mod random;
pub mod target_dir;
pub mod udp_proxy;

// Defined in `rabbitmq` because the benchmarks include that file on its own.
pub use rabbitmq::free_port;

// The guide uses the optional features.
#[cfg(all(doctest, feature = "extended"))]
mod docs;

/// Chooses the size of a costly test. A plain `cargo test` uses `short`.
/// `cargo xtask test-extended` sets `CORRIERE_FULL_COUNTS`, and so uses `full`.
///
/// The short form may drop repetitions, but no case.
pub fn short_or_full<T>(short: T, full: T) -> T {
    if std::env::var_os("CORRIERE_FULL_COUNTS").is_some() {
        full
    } else {
        short
    }
}
