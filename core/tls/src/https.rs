//! TLS for the HTTP client `ureq`.

use std::net::IpAddr;
use std::path::Path;
use std::time::Duration;

use corriere_core::provider::TlsFiles;
use rustls::pki_types::CertificateDer;
use ureq::Agent;
use ureq::http::Uri;
use ureq::tls::{Certificate, ClientCert, PrivateKey, RootCerts, TlsConfig};

use super::pem::{self, TlsError};
use super::{client, crypto};

/// Reads the PEM files in `files` and builds the TLS configuration of an HTTP client. Blocks while
/// it reads.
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
    certificates
        .iter()
        .map(|der| Certificate::from_der(der).to_owned())
        .collect()
}

fn private_key(path: &Path) -> Result<PrivateKey<'static>, TlsError> {
    let text = pem::read(path)?;
    // Parse errors can quote the file.
    PrivateKey::from_pem(&text)
        .map_err(|_| pem::file_error(path, "expected a private key in PEM format"))
}

/// Returns the host of an `http://` or `https://` URL. Returns `None` for anything else, and for a
/// URL with a user or a password, which errors could reveal.
#[must_use]
pub fn http_host(url: &str) -> Option<String> {
    let uri = url.parse::<Uri>().ok()?;
    let authority = uri.authority()?;
    let is_valid =
        matches!(uri.scheme_str(), Some("http" | "https")) && !authority.as_str().contains('@');
    is_valid.then(|| authority.host().to_owned())
}

/// Builds a client for requests to `url` that carry credentials. It follows no redirects, and
/// returns a response of any status. Blocks while it reads the PEM files.
///
/// # Errors
/// See [`https_config`].
pub fn http_agent(url: &str, files: &TlsFiles, timeout: Duration) -> Result<Agent, TlsError> {
    let mut config = Agent::config_builder()
        .tls_config(https_config(files)?)
        .timeout_global(Some(timeout))
        .http_status_as_error(false)
        .max_redirects(0);
    let host = http_host(url).unwrap_or_default();
    let address = host.trim_matches(['[', ']']).parse::<IpAddr>();
    if host == "localhost" || address.is_ok_and(|address| address.is_loopback()) {
        config = config.proxy(None);
    }
    Ok(config.build().into())
}
