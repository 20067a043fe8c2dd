//! The parameters of a new connection.

use std::fmt::Debug;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use super::capability::Capabilities;
use super::creation::Creation;
use super::password_source::Password;
use super::{PasswordSource, ProviderError};
use crate::id::ConnectionId;
use crate::quota::Account;

/// The identity, credentials and transport settings of a new connection.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ConnectOptions {
    /// The connection id.
    pub connection: ConnectionId,
    /// The client id that scopes durable subscriptions.
    pub client_id: Option<Arc<str>>,
    /// The unverified user name that the client supplied. For the authenticated name, see
    /// [`RemotePeer::verified_user`].
    pub user: Option<Arc<str>>,
    /// The fixed password. A provider that logs in to a broker calls [`Self::current_password`]
    /// instead.
    pub password: Option<Password>,
    /// The source of a password that changes. It takes precedence over `password`.
    pub password_source: Option<PasswordSource>,
    /// The PEM files to use if the connection uses TLS.
    pub tls: TlsFiles,
    /// How long to wait for a remote broker's response when closing the connection. `None` selects
    /// the provider's default.
    pub close_timeout: Option<Duration>,
    /// How long an OpenWire connection may be silent before it counts as dead. Zero means that
    /// there is no limit, and `None` selects the provider's default.
    pub maximum_inactivity: Option<Duration>,
    /// The remote client, if an acceptor is opening this connection for a network client. `None`
    /// for an in-process client.
    pub peer: Option<RemotePeer>,
    /// Whether to ask a remote broker for [`Event::BrokersListed`](super::Event::BrokersListed).
    pub wants_broker_list: bool,
    /// Whether a send may be repeated with the same id on another connection if the broker's answer
    /// is lost.
    ///
    /// A `failover:` connection repeats such sends.
    pub may_resend: bool,
    /// Whether the connection is opened only for one
    /// [`Command::ListSubscriptions`](super::Command::ListSubscriptions).
    ///
    /// If so, the provider asks ActiveMQ for the list during the login, and the command returns the
    /// list as it was at the login.
    pub wants_subscription_list: bool,
    /// Whether a provider may create a missing queue or topic.
    pub creation: Creation,
    /// The capabilities that the URL declares for an OpenWire broker, because its handshake does
    /// not reveal them.
    pub declared: Capabilities,
}

impl ConnectOptions {
    /// Creates options without a client id or credentials.
    #[must_use]
    pub fn new(connection: ConnectionId) -> Self {
        Self {
            connection,
            client_id: None,
            user: None,
            password: None,
            password_source: None,
            tls: TlsFiles::default(),
            close_timeout: None,
            maximum_inactivity: None,
            peer: None,
            wants_broker_list: false,
            may_resend: false,
            wants_subscription_list: false,
            creation: Creation::default(),
            declared: Capabilities::default(),
        }
    }

    /// Returns whether a connection presents a user name, a password or a certificate.
    #[must_use]
    pub fn has_credentials(&self) -> bool {
        self.user.is_some()
            || self.password.is_some()
            || self.password_source.is_some()
            || self.tls.certificate.is_some()
    }

    /// Returns whether these options may be used with a `url` that came from the network instead of
    /// the configuration.
    ///
    /// An attacker who supplies the URL can choose their own host name, and get a public
    /// certificate for it. The system's trust store therefore cannot show that such a broker is
    /// trustworthy.
    #[must_use]
    pub fn trusts_unlisted(&self, url: &str) -> bool {
        if self.tls.ca.is_some() {
            url.starts_with("ssl://")
        } else {
            !self.has_credentials()
        }
    }

    /// Returns the password for one connection attempt. This method is cancel safe.
    ///
    /// # Errors
    /// Returns [`ProviderError::LoginUnavailable`] if the password source fails.
    pub async fn current_password(&self) -> Result<Option<Password>, ProviderError> {
        match &self.password_source {
            Some(source) => source.get().await.map(Some),
            None => Ok(self.password.clone()),
        }
    }
}

/// The address, protocol and identity of a client that is connected to the broker over the network.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RemotePeer {
    /// The client's socket address.
    pub address: SocketAddr,
    /// The name of the wire protocol, such as `OpenWire`.
    pub protocol: &'static str,
    /// Whether the connection uses TLS.
    pub is_tls: bool,
    /// The user whose credentials the acceptor has verified, or `None` for an anonymous client.
    pub verified_user: Option<Arc<str>>,
    /// The account to which the broker charges what the client creates. If `None`, no quota
    /// applies.
    pub account: Option<Account>,
}

/// The PEM files that a client uses for TLS.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TlsFiles {
    /// The file with the trusted CA certificates for verifying the broker's certificate. Default:
    /// the operating system's trust store.
    pub ca: Option<PathBuf>,
    /// The client's certificate chain, for brokers that require one.
    pub certificate: Option<PathBuf>,
    /// The file with the client's private key. By default, the key is read from the `certificate`
    /// file.
    pub private_key: Option<PathBuf>,
}
