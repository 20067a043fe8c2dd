//! Test listeners with an isolated broker and a manual clock.
//!
//! Enable the `testing` feature under `[dev-dependencies]`. The [`test`](macro@crate::test)
//! attribute passes a [`TestApp`] to each test.
//!
//! ```
//! // Needs Corriere's `testing` feature.
//! use corriere::prelude::*;
//!
//! #[corriere::main]
//! async fn main() -> Result<(), Error> {
//!     let double = ListenerDef::new("double", async |number: u64| number * 2)
//!         .queue("in")
//!         .set("send_to", "out");
//!     let app = TestApp::new().listeners([double]).start().await;
//!
//!     app.send("in", &21).await;
//!     assert_eq!(app.take_one::<u64>("out").await, 42);
//!     Ok(())
//! }
//! ```

pub use corriere_testing::{CountAssertion, ListenerStats, RunningTestApp, TestApp, outside_call};
