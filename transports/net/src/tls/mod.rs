//! TLS 1.2 and 1.3 for listeners and clients. Certificates and keys are read from PEM files.

mod client;
mod crypto;
mod pem;
mod server;

#[cfg(feature = "ldap")]
pub(crate) use client::load;
#[cfg(feature = "oidc")]
pub(crate) use client::trusted_certificates;
pub use client::{client_config, connect};
#[cfg(feature = "oidc")]
pub(crate) use crypto::provider;
pub use pem::TlsError;
pub use server::{ServerTls, is_valid_for_host};
