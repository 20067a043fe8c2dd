//! The parts of an application's observability that use the network: the management endpoint
//! (features `prometheus` and `console`) and the export of traces (feature `opentelemetry`). Both
//! register themselves with the container.

#[cfg(feature = "endpoint")]
mod endpoint;
#[cfg(feature = "prometheus")]
mod escaping;
#[cfg(feature = "endpoint")]
mod management;
#[cfg(feature = "opentelemetry")]
mod otlp;
#[cfg(feature = "prometheus")]
mod prometheus;

#[cfg(feature = "endpoint")]
pub use management::ManagementAccess;
