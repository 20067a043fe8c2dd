//! The parts of an application's observability that use the network: the management endpoint (feature `prometheus`) and
//! the export of traces (feature `opentelemetry`). Both register themselves with the container.

#[cfg(feature = "prometheus")]
mod endpoint;
#[cfg(feature = "prometheus")]
mod management;
#[cfg(feature = "opentelemetry")]
mod otlp;

#[cfg(feature = "prometheus")]
pub use management::ManagementAccess;
