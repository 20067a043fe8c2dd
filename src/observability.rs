//! Check an application's health, and integrate its logs and traces with your own.
//!
//! ```
//! use corriere::prelude::*;
//!
//! #[corriere::main]
//! async fn main() -> Result<(), Error> {
//!     let builder = Application::without_config();
//!     # let builder = builder.listeners([]);
//!     let app = builder.start().await?;
//!
//!     let report = app.health().liveness();
//!     assert!(!report.is_down());
//!     Ok(())
//! }
//! ```

#[cfg(feature = "opentelemetry")]
pub use corriere_container::observability::continue_trace;
pub use corriere_container::observability::{
    ComponentHealth, EscapedFields, Health, HealthReport, HealthStatus, LogWriter,
};
#[cfg(any(feature = "prometheus", feature = "console"))]
pub use corriere_observability::ManagementAccess;
