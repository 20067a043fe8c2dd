//! TLS 1.2 and 1.3 for clients. Certificates and keys are read from PEM files.
//!
//! [`connect`] performs the handshake on a socket. [`client_config`] serves a library that opens
//! its own sockets. The `https` feature adds the configuration of the HTTP client `ureq`.

mod client;
pub mod crypto;
#[cfg(feature = "https")]
mod https;
#[doc(hidden)]
pub mod pem;

pub use client::{client_config, connect, load};
#[cfg(feature = "https")]
pub use https::{http_agent, http_host, https_config};
pub use pem::TlsError;
