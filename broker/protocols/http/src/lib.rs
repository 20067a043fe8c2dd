//! Messaging over HTTP, for scripts and browsers. The API is compatible with ActiveMQ's
//! `/api/message`, and adds leases so that a lost response does not lose a message.
//! `/api/openapi.json` describes the API.
//!
//! Applications enable the `broker-http` feature of `corriere` and add an `http://` URL to
//! `broker.listen`. The protocol can also be bound directly:
//!
//! ```no_run
//! use corriere_broker_http::Http;
//! use corriere_broker_net::{BindError, BrokerContext, Listener, Protocols};
//!
//! async fn listen(broker: &BrokerContext) -> Result<Listener, BindError> {
//!     let mut protocols = Protocols::default();
//!     protocols.add(|broker, _url, options| Http::new(broker, options));
//!     protocols.bind("http://127.0.0.1:8080", broker).await
//! }
//! ```

mod ajax;
mod api;
mod body;
mod browser;
mod caller;
mod consumer;
mod error;
mod fuzzing;
mod message;
mod options;
mod parameters;
mod protocol;
#[cfg(feature = "wsn")]
mod push_origins;
mod registry;
mod write_timeout;
#[cfg(feature = "wsn")]
mod wsn;

pub use ajax::fuzz_ajax;
pub use fuzzing::fuzz;
pub use options::HttpOptions;
pub use protocol::Http;
#[cfg(feature = "wsn")]
pub use wsn::fuzz as fuzz_wsn;
