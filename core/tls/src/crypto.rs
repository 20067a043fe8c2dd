//! Selects the rustls crypto provider.

use std::sync::Arc;

use rustls::crypto::CryptoProvider;

/// Returns the process-wide default rustls crypto provider. Falls back to `ring` if the application
/// has not installed a default.
#[expect(
    deprecated,
    reason = "`ring` lacks post-quantum key exchange, but it is much cheaper to build than AWS-LC"
)]
pub fn provider() -> Arc<CryptoProvider> {
    CryptoProvider::get_default()
        .cloned()
        .unwrap_or_else(|| Arc::new(rustls::crypto::ring::default_provider()))
}
