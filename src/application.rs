//! Start, validate and stop an [`Application`](crate::Application).
//!
//! ```
//! use corriere::prelude::*;
//!
//! #[corriere::main]
//! async fn main() -> Result<(), Error> {
//!     let builder = Application::without_config().set("broker.memory_limit", "64MiB");
//!     # let builder = builder.listeners([]);
//!     println!("{}", builder.check()?);
//!
//!     let app = builder.start().await?;
//!     app.stop().await;
//!     Ok(())
//! }
//! ```

pub use corriere_container::application::{
    ConfigNotice, PlannedBean, PlannedFactory, PlannedListener, ShutdownSignal, ValidationReport,
    termination_signal,
};
