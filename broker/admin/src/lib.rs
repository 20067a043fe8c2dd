//! The admin API and web console of the Corriere broker.
//!
//! An application usually enables the `broker-admin` feature of `corriere` and sets `broker.admin`.
//! Use [`AdminServer`] directly only for a broker that is started without an application. The
//! [`model`] module has the request and response types for clients of the API.
//!
//! ```no_run
//! use corriere_broker_admin::{AdminOptions, AdminServer};
//!
//! async fn serve(
//!     broker: corriere_broker::Broker,
//! ) -> Result<AdminServer, corriere_broker_admin::StartError> {
//!     let server =
//!         AdminServer::start(&"127.0.0.1:8161".parse()?, broker, AdminOptions::default())
//!             .await?;
//!     println!("the console is at {}", server.url());
//!     Ok(server)
//! }
//! ```

mod address;
mod api;
mod application;
mod audit;
mod body;
mod connection;
mod console;
mod context;
mod disk;
mod error;
mod extract;
mod follower;
mod guard;
mod history;
mod leases;
pub mod model;
mod server;
mod slots;
mod turns;

pub use address::AdminAddress;
pub use application::{BridgeMetrics, ManagedApplication};
pub use error::StartError;
pub use server::{AdminOptions, AdminServer};
