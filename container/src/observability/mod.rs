//! Health checks, metrics, logging and trace export.
//!
//! [`Health`] is always available. The Cargo features `metrics`, `prometheus` and `opentelemetry`
//! add metrics, the management endpoint and distributed tracing. The "Observability" chapter of the
//! user guide lists the metrics and spans.

pub(crate) mod health;
pub(crate) mod log_writer;
pub(crate) mod logging;
mod monitor;

#[cfg(feature = "opentelemetry")]
pub use corriere_templates::telemetry::propagation::continue_trace;
pub(crate) use health::Components;
pub use health::{ComponentHealth, Health, HealthReport, HealthStatus};
pub use log_writer::LogWriter;
pub use logging::{EscapedFields, log_filter};
pub(crate) use monitor::Monitor;
pub use {
    health::{GaugeValue, HealthIndicator, HealthProbe},
    logging::{SpanExport, SpanLayer},
};
