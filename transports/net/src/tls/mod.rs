//! TLS 1.2 and 1.3 for listeners and clients. Certificates and keys are read from PEM files.

mod client;
mod crypto;
mod pem;
mod server;

pub use client::{client_config, connect};
pub use pem::TlsError;
pub use server::ServerTls;
