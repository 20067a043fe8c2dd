//! SMTP delivery.

use std::fmt;
use std::io;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use lettre::address::Envelope;
use lettre::transport::smtp;
use lettre::transport::smtp::authentication::Mechanism;
use lettre::transport::smtp::client::AsyncSmtpConnection;
use lettre::transport::smtp::extension::ClientId;
use thiserror::Error;
use tokio::net::TcpStream;

use super::smtp_url::SmtpUrl;

/// Maximum idle time of a pooled connection. After this time the connection is not reused, because
/// the server may have closed it.
const MAX_IDLE_TIME: Duration = Duration::from_secs(5);

/// An SMTP client with a connection pool.
pub(crate) struct SmtpClient {
    server: SmtpUrl,
    idle: Mutex<Vec<IdleConnection>>,
}

struct IdleConnection {
    connection: AsyncSmtpConnection,
    since: Instant,
}

/// An error from sending an e-mail over SMTP.
#[derive(Debug, Error)]
pub(crate) enum SmtpError {
    /// The server permanently rejected the e-mail. The run summary lists these errors under the
    /// category `mail rejected`.
    #[error("mail rejected: {response}")]
    Rejected { response: String },
    #[error("cannot connect to mail server {server}: {source}")]
    Connect { server: String, source: io::Error },
    #[error("SMTP session with mail server {server} failed: {}", one_line(source))]
    Session { server: String, source: smtp::Error },
}

impl SmtpClient {
    /// Creates a client that connects on first use.
    pub(crate) fn new(server: SmtpUrl) -> Self {
        Self {
            server,
            idle: Mutex::default(),
        }
    }

    /// Sends an e-mail and waits for the server to accept it.
    ///
    /// The server may have accepted the e-mail even if this call fails or is cancelled.
    pub(crate) async fn send(&self, envelope: &Envelope, mail: &[u8]) -> Result<(), SmtpError> {
        let mut connection = match self.idle_connection() {
            Some(connection) => connection,
            None => self.connect().await?,
        };

        match connection.send(envelope, mail).await {
            Ok(_) => {
                self.idle().push(IdleConnection {
                    connection,
                    since: Instant::now(),
                });
                Ok(())
            }
            Err(error) if is_permanent_rejection(&error) => Err(SmtpError::Rejected {
                response: response(&error),
            }),
            Err(source) => Err(self.session_error(source)),
        }
    }

    /// Connects and authenticates. Every error is treated as retryable, even a 5xx response,
    /// because the problem lies with the server or the credentials rather than with the e-mail.
    async fn connect(&self) -> Result<AsyncSmtpConnection, SmtpError> {
        let unreachable = |source| SmtpError::Connect {
            server: self.server.to_string(),
            source,
        };
        let stream = TcpStream::connect((self.server.host.as_str(), self.server.port)).await;
        let stream = stream.map_err(unreachable)?;
        // Nagle's algorithm would delay the short end-of-data marker until the body is
        // acknowledged.
        stream.set_nodelay(true).map_err(unreachable)?;

        let connection =
            AsyncSmtpConnection::connect_with_transport(Box::new(stream), &ClientId::default())
                .await;
        let mut connection = connection.map_err(|source| self.session_error(source))?;

        if let Some(credentials) = &self.server.credentials {
            let mechanisms = [Mechanism::Plain, Mechanism::Login];
            connection
                .auth(&mechanisms, credentials)
                .await
                .map_err(|source| self.session_error(source))?;
        }

        Ok(connection)
    }

    fn idle_connection(&self) -> Option<AsyncSmtpConnection> {
        let mut idle = self.idle();
        idle.retain(|idle| idle.since.elapsed() < MAX_IDLE_TIME);
        idle.pop().map(|idle| idle.connection)
    }

    fn idle(&self) -> MutexGuard<'_, Vec<IdleConnection>> {
        self.idle.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn session_error(&self, source: smtp::Error) -> SmtpError {
        SmtpError::Session {
            server: self.server.to_string(),
            source,
        }
    }
}

impl fmt::Debug for SmtpClient {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SmtpClient")
            .field("server", &self.server)
            .finish_non_exhaustive()
    }
}

/// Returns `true` if the server permanently rejected the e-mail (a 5xx response). Authentication
/// errors are excluded, because the e-mail can be sent once the credentials are fixed.
fn is_permanent_rejection(error: &smtp::Error) -> bool {
    const AUTH_ERROR_CODES: [&str; 4] = ["530", "534", "535", "538"];
    let code = error.status().map(|code| code.to_string());
    error.is_permanent() && code.is_some_and(|code| !AUTH_ERROR_CODES.contains(&code.as_str()))
}

/// Formats the status code and text of the server's response.
fn response(error: &smtp::Error) -> String {
    let code = error.status().map_or_default(|code| code.to_string());
    let text = std::error::Error::source(error).map_or_default(one_line);
    format!("{code} {text}").trim_end().to_owned()
}

/// Replaces control characters, so that an untrusted multi-line response is safe to log.
fn one_line(text: impl fmt::Display) -> String {
    text.to_string().replace(char::is_control, " ")
}
