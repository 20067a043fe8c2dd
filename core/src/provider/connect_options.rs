//! The parameters of a new connection.

use std::fmt::Debug;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;

use crate::id::ConnectionId;

/// The identity and credentials of a new connection.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ConnectOptions {
    /// The connection id.
    pub connection: ConnectionId,
    /// The client id that scopes durable subscriptions.
    pub client_id: Option<Arc<str>>,
    /// The user name that the client claims. See [`RemotePeer::verified_user`].
    pub user: Option<Arc<str>>,
    /// The password.
    pub password: Option<Password>,
    /// The certificates for a connection that uses TLS.
    pub tls: TlsFiles,
    /// The remote client on whose behalf an acceptor connects, or `None` for a client in this process.
    pub peer: Option<RemotePeer>,
}

impl ConnectOptions {
    /// Creates options without a client id or credentials.
    #[must_use]
    pub fn new(connection: ConnectionId) -> Self {
        Self { connection, client_id: None, user: None, password: None, tls: TlsFiles::default(), peer: None }
    }
}

/// A client that reaches the broker through an acceptor.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RemotePeer {
    /// The client's socket address.
    pub address: SocketAddr,
    /// The name of the wire protocol, such as `OpenWire`.
    pub protocol: &'static str,
    /// Whether the connection uses TLS.
    pub is_tls: bool,
    /// The user whose password the acceptor has verified, or `None` for an anonymous client.
    pub verified_user: Option<Arc<str>>,
}

/// The PEM files that a client uses for TLS.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TlsFiles {
    /// The CAs that may issue the broker's certificate. Default: the operating system's trust store.
    pub ca: Option<PathBuf>,
    /// The client's certificate chain, for brokers that require one.
    pub certificate: Option<PathBuf>,
    /// The private key of the certificate. Default: the key in the certificate's file.
    pub private_key: Option<PathBuf>,
}

/// A password that is redacted in `Debug` output.
#[derive(Clone, PartialEq, Eq)]
pub struct Password(pub Arc<str>);

impl Debug for Password {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("***")
    }
}
