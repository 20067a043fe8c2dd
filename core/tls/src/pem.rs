//! Loads certificates and keys from PEM files.

use std::fmt::Display;
use std::path::{Path, PathBuf};

use corriere_core::encoding;
use rustls::RootCertStore;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use thiserror::Error;

/// An error in the certificates or keys of a TLS endpoint.
#[derive(Debug, Error)]
#[non_exhaustive]
pub enum TlsError {
    /// A file is unreadable or has invalid contents.
    #[error("cannot load `{}`: {reason}", path.display())]
    File {
        /// The path of the file.
        path: PathBuf,
        /// A description of the problem.
        reason: String,
    },
    /// The TLS library rejected the certificate or the key.
    #[error("the certificate and private key are invalid or do not belong together: {0}")]
    Identity(rustls::Error),
}

impl From<rustls::Error> for TlsError {
    fn from(error: rustls::Error) -> Self {
        Self::Identity(error)
    }
}

pub fn file_error(path: &Path, reason: impl Display) -> TlsError {
    TlsError::File {
        path: path.to_owned(),
        reason: reason.to_string(),
    }
}

/// Returns the text of a PEM file. The parser would skip a section that follows a byte order mark.
pub fn read(path: &Path) -> Result<Vec<u8>, TlsError> {
    let bytes = std::fs::read(path).map_err(|error| file_error(path, error))?;
    // The sections are ASCII, but the comments around them can have any encoding. Latin-1 accepts
    // every byte.
    let text = encoding::decode(&bytes, Some("latin1")).map_err(|error| file_error(path, error))?;
    Ok(text.into_owned().into_bytes())
}

pub fn certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>, TlsError> {
    match CertificateDer::pem_slice_iter(&read(path)?).collect::<Result<Vec<_>, _>>() {
        Ok(certificates) if !certificates.is_empty() => Ok(certificates),
        _ => Err(file_error(path, "expected certificates in PEM format")),
    }
}

pub fn private_key(path: &Path) -> Result<PrivateKeyDer<'static>, TlsError> {
    // Parse errors can quote the file.
    PrivateKeyDer::from_pem_slice(&read(path)?)
        .map_err(|_| file_error(path, "expected an unencrypted private key in PEM format"))
}

pub fn roots(path: &Path) -> Result<RootCertStore, TlsError> {
    let mut roots = RootCertStore::empty();
    for certificate in certificates(path)? {
        roots
            .add(certificate)
            .map_err(|error| file_error(path, error))?;
    }
    Ok(roots)
}
