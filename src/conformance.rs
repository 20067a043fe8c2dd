//! Check that a provider behaves as listeners and templates expect.
//!
//! ```
//! use corriere::conformance::{Feature, Suite};
//!
//! async fn check_provider() {
//!     let features = [Feature::Topics, Feature::Expiry];
//!     Suite::new("acme://127.0.0.1:7000", &features).run().await.assert_passed();
//! }
//! ```

pub use corriere_conformance::{Feature, Report, Suite};
