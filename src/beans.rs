//! Share services between listeners. Declare a service with [`bean`](macro@crate::bean) or
//! [`ApplicationBuilder::bean`](crate::ApplicationBuilder::bean), and inject it as a
//! [`Bean`](crate::Bean).

pub use corriere_container::beans::{BeanError, BeanRequest, Beans};
