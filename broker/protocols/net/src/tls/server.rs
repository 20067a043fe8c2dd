//! The server side of TLS.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use std::{fmt, fs, io};

use corriere_tls::{TlsError, crypto, pem};
use parking_lot::Mutex;
use rustls::ServerConfig;
use rustls::client::verify_server_name;
use rustls::pki_types::{CertificateDer, ServerName};
use rustls::server::{NoServerSessionStorage, ParsedCertificate, WebPkiClientVerifier};
use tokio::io::AsyncWriteExt;
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_rustls::TlsAcceptor;

use crate::strangers::{Counted, Stranger, Strangers};
use crate::stream::Stream;

const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// Time that a client gets to read a TLS alert before its socket is closed.
const ALERT_LINGER: Duration = Duration::from_secs(1);

/// The broker's TLS configuration: its own certificate and the CAs trusted to issue client
/// certificates. Clones share their state, so a reload affects all of them.
#[derive(Clone)]
pub struct ServerTls {
    files: Arc<Files>,
    acceptors: Arc<Mutex<Acceptors>>,
    /// Whether a handshake that does not require a client certificate still asks for one.
    asks_for_certificates: bool,
}

#[derive(Debug)]
struct Files {
    certificate: PathBuf,
    private_key: PathBuf,
    client_ca: Option<PathBuf>,
}

struct Acceptors {
    /// The contents of the certificate files when they were last loaded. A reload compares them
    /// with the files on disk to detect changes.
    contents: [Option<Vec<u8>>; 2],
    expiry: Option<u64>,
    server_only: TlsAcceptor,
    mutual: Option<TlsAcceptor>,
    optionally_mutual: Option<TlsAcceptor>,
}

impl ServerTls {
    /// Loads the broker's certificate chain, its private key and, optionally, the CAs for client
    /// certificates.
    ///
    /// # Errors
    /// Fails if a file is unreadable or invalid, or if the key does not belong to the certificate.
    pub fn load(
        certificate: PathBuf,
        private_key: PathBuf,
        client_ca: Option<PathBuf>,
    ) -> Result<Self, TlsError> {
        let files = Arc::new(Files {
            certificate,
            private_key,
            client_ca,
        });
        Ok(Self {
            acceptors: Arc::new(Mutex::new(files.load()?)),
            files,
            asks_for_certificates: false,
        })
    }

    #[cfg(feature = "security")]
    pub(crate) fn asking_for_certificates(self, asks_for_certificates: bool) -> Self {
        Self {
            asks_for_certificates,
            ..self
        }
    }

    /// Reloads the certificates and the private key if a certificate file has changed. Established
    /// connections are unaffected. This method blocks on file I/O.
    ///
    /// # Errors
    /// See [`ServerTls::load`]. After an error, the previous certificates remain in effect.
    pub fn reload(&self) -> Result<(), TlsError> {
        if self.files.contents() != self.acceptors.lock().contents {
            let acceptors = self.files.load()?;
            *self.acceptors.lock() = acceptors;
            tracing::info!(target: "corriere::audit", "TLS certificates reloaded");
        }
        Ok(())
    }

    /// Returns the earliest expiry in the certificate chain that is in use, in seconds since the
    /// Unix epoch.
    #[must_use]
    pub fn expiry(&self) -> Option<u64> {
        self.acceptors.lock().expiry
    }

    /// Returns whether a CA is configured for verifying client certificates.
    #[must_use]
    pub fn has_client_ca(&self) -> bool {
        self.files.client_ca.is_some()
    }

    /// Performs a TLS handshake. Dropping the future closes the socket.
    ///
    /// # Errors
    /// Fails if the handshake fails or takes longer than 10 s, or if a client certificate is
    /// required but no client CA is configured.
    pub async fn accept(
        &self,
        socket: TcpStream,
        require_client_certificate: bool,
    ) -> io::Result<Stream> {
        self.shake_hands(Counted::new(socket), require_client_certificate)
            .await
    }

    /// Like [`Self::accept`], but a large handshake fails if it must make way for newer
    /// `strangers`.
    pub(crate) async fn accept_among(
        &self,
        strangers: &Arc<Strangers>,
        socket: TcpStream,
        require_client_certificate: bool,
    ) -> io::Result<Stream> {
        let stranger = Stranger::new(strangers);
        let socket = Counted {
            socket,
            stranger: Some(Arc::clone(&stranger)),
        };
        tokio::select! {
            result = self.shake_hands(socket, require_client_certificate) => result,
            () = stranger.displaced() => Err(io::Error::other("too many unfinished large logins")),
        }
    }

    async fn shake_hands(
        &self,
        socket: Counted<TcpStream>,
        require_client_certificate: bool,
    ) -> io::Result<Stream> {
        let acceptor = if require_client_certificate {
            self.acceptors
                .lock()
                .mutual
                .clone()
                .ok_or_else(|| io::Error::other("no client CA is configured"))?
        } else {
            let acceptors = self.acceptors.lock();
            match &acceptors.optionally_mutual {
                Some(acceptor) if self.asks_for_certificates => acceptor.clone(),
                _ => acceptors.server_only.clone(),
            }
        };
        match timeout(HANDSHAKE_TIMEOUT, acceptor.accept(socket).into_fallible()).await? {
            Ok(stream) => Ok(Stream::from_tls(stream)),
            Err((error, mut socket)) => {
                // Closing a socket with unread input resets it, and the client would then miss the
                // alert.
                let _ = socket.shutdown().await;
                let _ = timeout(
                    ALERT_LINGER,
                    tokio::io::copy(&mut socket, &mut tokio::io::sink()),
                )
                .await;
                Err(error)
            }
        }
    }
}

/// Returns whether a DER-encoded certificate names `host`, which is a DNS name or an IP address.
/// Only the handshake checks the issuer and the dates.
#[must_use]
pub fn is_valid_for_host(certificate: &[u8], host: &str) -> bool {
    let der = CertificateDer::from(certificate);
    let (Ok(parsed), Ok(name)) = (
        ParsedCertificate::try_from(&der),
        ServerName::try_from(host),
    ) else {
        return false;
    };
    verify_server_name(&parsed, &name).is_ok()
}

fn expiry_of(der: &CertificateDer<'_>) -> Option<u64> {
    let (_, certificate) = x509_parser::parse_x509_certificate(der).ok()?;
    u64::try_from(certificate.validity().not_after.timestamp()).ok()
}

impl Files {
    fn contents(&self) -> [Option<Vec<u8>>; 2] {
        [Some(&self.certificate), self.client_ca.as_ref()].map(|path| fs::read(path?).ok())
    }

    fn load(&self) -> Result<Acceptors, TlsError> {
        let verifying = |is_required| {
            self.client_ca
                .as_deref()
                .map(|ca| self.acceptor(Some(ca), is_required))
        };
        Ok(Acceptors {
            contents: self.contents(),
            server_only: self.acceptor(None, false)?,
            mutual: verifying(true).transpose()?,
            optionally_mutual: verifying(false).transpose()?,
            expiry: pem::certificates(&self.certificate)?
                .iter()
                .filter_map(expiry_of)
                .min(),
        })
    }

    fn acceptor(
        &self,
        client_ca: Option<&Path>,
        is_required: bool,
    ) -> Result<TlsAcceptor, TlsError> {
        let provider = crypto::provider();
        let verifier = match client_ca {
            Some(path) => {
                let builder = WebPkiClientVerifier::builder_with_provider(
                    pem::roots(path)?.into(),
                    Arc::clone(&provider),
                );
                let builder = if is_required {
                    builder
                } else {
                    builder.allow_unauthenticated()
                };
                builder
                    .build()
                    .map_err(|error| pem::file_error(path, error))?
            }
            None => WebPkiClientVerifier::no_client_auth(),
        };
        let mut config = ServerConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()?
            .with_client_cert_verifier(verifier)
            .with_single_cert(
                pem::certificates(&self.certificate)?,
                pem::private_key(&self.private_key)?,
            )?;
        // A resumed session would skip the check that the client's certificate has not expired.
        config.session_storage = Arc::new(NoServerSessionStorage {});
        Ok(Arc::new(config).into())
    }
}

impl fmt::Debug for ServerTls {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ServerTls")
            .field("files", &self.files)
            .finish_non_exhaustive()
    }
}
