//! Application lifecycle: validation, startup and shutdown.
//!
//! The broker starts first, followed by its acceptors, the beans and the listeners. They stop in reverse
//! order. Beans can therefore use the broker in both their constructors and their close methods. The library
//! never exits the process.

#[cfg(all(feature = "embedded", feature = "openwire"))]
mod bind_error;
#[cfg_attr(not(feature = "embedded"), path = "embedded/no_broker.rs")]
mod embedded;
mod error;
mod lifecycle;
mod plan;
mod standby;

#[cfg(feature = "embedded")]
#[doc(hidden)]
pub use embedded::{Cluster, MemberError};
#[cfg(feature = "testing")]
pub(crate) use embedded::{journal_options, settings as broker_settings};
pub use error::Error;
#[cfg(all(feature = "sql", feature = "testing"))]
pub(crate) use lifecycle::publishers::update_ready_sagas;
pub(crate) use lifecycle::runtime;
pub use lifecycle::{Application, ApplicationBuilder, ListenerRegistrar, ShutdownSignal, termination_signal};
pub use plan::beans::PlannedBean;
pub use plan::check::ValidationReport;
#[cfg(feature = "testing")]
pub(crate) use plan::defaults::{SAGA_DATABASE_KEY, saga_database_url};
pub use plan::factories::PlannedFactory;
#[cfg(feature = "testing")]
pub(crate) use plan::factories::TEST_SCHEME;
pub use plan::{ConfigNotice, PlannedListener};
