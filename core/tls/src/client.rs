//! The client side of TLS.

use std::io;
use std::sync::Arc;

use corriere_core::provider::TlsFiles;
use rustls::pki_types::ServerName;
use rustls::{CertificateError, ClientConfig, RootCertStore};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

use super::crypto;
use super::pem::{self, TlsError};

/// Performs a TLS handshake and verifies that the broker's certificate is valid for `host`. The PEM
/// files in `files` are read on every call, so a renewed certificate takes effect on the next
/// connection. Dropping the future closes the socket.
///
/// # Errors
/// Fails if a PEM file is invalid or the handshake fails. With TLS 1.3, this function succeeds even
/// if the broker rejects the client's certificate. The first read from the stream returns that
/// error instead.
pub async fn connect<S>(socket: S, host: &str, files: TlsFiles) -> io::Result<TlsStream<S>>
where
    S: AsyncRead + AsyncWrite + Unpin,
{
    let name = ServerName::try_from(host.to_owned()).map_err(io::Error::other)?;
    let config = client_config(files).await?;
    let result = TlsConnector::from(Arc::new(config))
        .connect(name, socket)
        .await;
    result.map_err(|error| {
        let hint = match error.get_ref().and_then(|inner| inner.downcast_ref()) {
            Some(rustls::Error::InvalidCertificate(CertificateError::UnknownIssuer)) => {
                "; set `tls.ca` to the CA that issued the broker's certificate"
            }
            Some(rustls::Error::InvalidMessage(_)) => "; the port probably does not use TLS",
            _ => "",
        };
        io::Error::new(error.kind(), format!("TLS handshake failed: {error}{hint}"))
    })
}

/// Reads the PEM files in `files` and builds the configuration of a TLS client. Cancel safe.
///
/// # Errors
/// Fails if a PEM file is missing or invalid.
pub async fn client_config(files: TlsFiles) -> io::Result<ClientConfig> {
    tokio::task::spawn_blocking(move || load(&files))
        .await?
        .map_err(io::Error::other)
}

/// Builds the same configuration as [`client_config`], but blocks while it reads.
///
/// # Errors
/// Fails if a PEM file is missing or invalid.
pub fn load(files: &TlsFiles) -> Result<ClientConfig, TlsError> {
    let roots = files
        .ca
        .as_deref()
        .map_or_else(|| Ok(system_roots()), pem::roots)?;
    let builder = ClientConfig::builder_with_provider(crypto::provider())
        .with_safe_default_protocol_versions()?
        .with_root_certificates(roots);
    let Some(certificate) = &files.certificate else {
        return Ok(builder.with_no_client_auth());
    };
    let key = pem::private_key(files.private_key.as_ref().unwrap_or(certificate))?;
    Ok(builder.with_client_auth_cert(pem::certificates(certificate)?, key)?)
}

fn system_roots() -> RootCertStore {
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
    roots
}
