//! TLS for the HTTP client `ureq`.

use std::path::Path;

use corriere_core::provider::TlsFiles;
use rustls::pki_types::CertificateDer;
use ureq::tls::{Certificate, ClientCert, PrivateKey, RootCerts, TlsConfig};

use super::pem::{self, TlsError};
use super::{client, crypto};

/// Reads the PEM files in `files` and builds the TLS configuration of an HTTP client. Blocks while it reads.
///
/// # Errors
/// Fails if a PEM file is missing or invalid, or if the key does not belong to the certificate.
pub fn https_config(files: &TlsFiles) -> Result<TlsConfig, TlsError> {
    let roots = match &files.ca {
        Some(path) => pem::certificates(path)?,
        None => rustls_native_certs::load_native_certs().certs,
    };
    let mut config = TlsConfig::builder()
        .unversioned_rustls_crypto_provider(crypto::provider())
        .root_certs(RootCerts::new_with_certs(&convert(&roots)));
    if let Some(certificate) = &files.certificate {
        // `ureq` would notice a key that does not match only when it connects.
        client::load(files)?;
        let key = private_key(files.private_key.as_ref().unwrap_or(certificate))?;
        let chain = convert(&pem::certificates(certificate)?);
        config = config.client_cert(Some(ClientCert::new_with_certs(&chain, key)));
    }
    Ok(config.build())
}

fn convert(certificates: &[CertificateDer<'_>]) -> Vec<Certificate<'static>> {
    certificates.iter().map(|der| Certificate::from_der(der).to_owned()).collect()
}

fn private_key(path: &Path) -> Result<PrivateKey<'static>, TlsError> {
    let text = std::fs::read(path).map_err(|error| pem::file_error(path, error))?;
    // Parse errors can quote the file.
    PrivateKey::from_pem(&text).map_err(|_| pem::file_error(path, "expected a private key in PEM format"))
}
