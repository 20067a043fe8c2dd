//! TLS 1.2 and 1.3 for listeners and clients. Certificates and keys are read from PEM files.

mod client;
mod crypto;
#[cfg(feature = "https")]
mod https;
mod pem;
mod server;

#[cfg(feature = "ldap")]
pub(crate) use client::load;
pub use client::{client_config, connect};
#[cfg(feature = "https")]
pub use https::https_config;
pub use pem::TlsError;
pub use server::{ServerTls, is_valid_for_host};
