//! Application lifecycle: validation, startup and shutdown.
//!
//! The extensions, such as an embedded broker, start first, followed by the beans and the
//! listeners. They stop in reverse order. Beans can therefore use the broker in both their
//! constructors and their close methods. The library never exits the process.

mod error;
pub(crate) mod lifecycle;
pub(crate) mod plan;

pub use error::Error;
pub(crate) use lifecycle::runtime;
pub use lifecycle::{
    Application, ApplicationBuilder, ListenerRegistry, ShutdownSignal, termination_signal,
};
pub use plan::beans::PlannedBean;
pub use plan::check::ValidationReport;
pub use plan::factories::PlannedFactory;
pub use plan::{ConfigNotice, PlannedListener};
pub use {
    lifecycle::{Harness, extension},
    plan::factories::{StandIn, TEST_SCHEME},
};
