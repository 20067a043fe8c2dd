//! The `mailer` bean, which delivers e-mails to the configured sink.

mod email;
mod render;
mod smtp;
mod smtp_url;

use std::future::pending;
use std::path::PathBuf;
use std::sync::Arc;

use corriere_examples::{Outbox, OutboxError};
use serde::Deserialize;
use thiserror::Error;
use tokio::task::{JoinError, spawn_blocking};

pub(crate) use self::email::Email;
use self::email::EmailError;
use self::smtp::{SmtpClient, SmtpError};
use self::smtp_url::{SmtpUrl, SmtpUrlError};

#[derive(Debug)]
pub(crate) enum Mailer {
    Outbox(Outbox),
    Smtp(SmtpClient),
    /// Discards the e-mails. The run summary still reports their number, which it takes from the
    /// broker's statistics.
    Count,
}

/// The `[beans.mailer]` configuration table.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct MailerConfig {
    sink: Sink,
    outbox: PathBuf,
    /// Whether other workers also write e-mail files to the `outbox` directory.
    #[serde(default)]
    shared_outbox: bool,
    /// The SMTP server URL, which may contain a password.
    url: String,
}

/// The delivery method for e-mails.
#[derive(Clone, Copy, Debug, PartialEq, Deserialize, clap::ValueEnum)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Sink {
    /// Write the e-mails to the outbox directory.
    Files,
    /// Send the e-mails to an SMTP server.
    Smtp,
    /// Count the e-mails and discard them.
    Count,
}

impl Sink {
    /// Returns the name that selects this sink in the `beans.mailer.sink` setting.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Files => "files",
            Self::Smtp => "smtp",
            Self::Count => "count",
        }
    }
}

/// An error creating the mailer.
#[derive(Debug, Error)]
pub(crate) enum MailerError {
    #[error(transparent)]
    Outbox(#[from] OutboxError),
    #[error(transparent)]
    SmtpUrl(#[from] SmtpUrlError),
}

/// An error sending an e-mail.
#[derive(Debug, Error)]
pub(crate) enum SendError {
    #[error(transparent)]
    Email(#[from] EmailError),
    #[error(transparent)]
    Outbox(#[from] Arc<OutboxError>),
    #[error(transparent)]
    Smtp(#[from] SmtpError),
    #[error("outbox write task failed: {0}")]
    Task(#[from] JoinError),
}

impl SendError {
    /// Returns whether a retry would fail in the same way.
    pub(crate) fn is_permanent(&self) -> bool {
        matches!(
            self,
            Self::Email(_) | Self::Smtp(SmtpError::Rejected { .. })
        )
    }
}

#[corriere::bean(type = "order_mailer")]
impl Mailer {
    fn new(config: MailerConfig) -> Result<Self, MailerError> {
        Ok(match config.sink {
            Sink::Files => Self::Outbox(Outbox::open(config.outbox)?.shared(config.shared_outbox)),
            Sink::Smtp => Self::Smtp(SmtpClient::new(SmtpUrl::parse(&config.url)?)),
            Sink::Count => Self::Count,
        })
    }

    /// Delivers an e-mail and waits until it is on disk or accepted by the SMTP server.
    ///
    /// A redelivery can send the same e-mail twice. In the outbox, the second copy overwrites the
    /// first. Over SMTP, both copies have the same `Message-ID`.
    pub(crate) async fn send(&self, email: &Email) -> Result<(), SendError> {
        match self {
            Self::Outbox(outbox) => {
                let (outbox, name, mime) = (outbox.clone(), email.file_name()?, email.to_mime()?);
                spawn_blocking(move || outbox.put(&name, &mime)).await??;
            }
            Self::Smtp(client) => client.send(&email.envelope()?, &email.to_mime()?).await?,
            Self::Count => {}
        }
        Ok(())
    }

    /// Returns the absolute path of the outbox directory, or `None` if this mailer does not write
    /// to an outbox.
    pub(crate) fn outbox_path(&self) -> Option<PathBuf> {
        let Self::Outbox(outbox) = self else {
            return None;
        };
        std::path::absolute(outbox.directory()).ok()
    }

    /// Waits for an outbox write to fail and returns the error. Never completes if this mailer does
    /// not use the outbox.
    pub(crate) async fn failed(&self) -> Arc<OutboxError> {
        match self {
            Self::Outbox(outbox) => outbox.failed().await,
            Self::Smtp(_) | Self::Count => pending().await,
        }
    }
}
