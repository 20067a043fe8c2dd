//! The reasons why a run fails.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use corriere::config::UnknownDestination;
use corriere::core::ProviderError;
use corriere::prelude::*;
use corriere_examples::OutboxError;
use thiserror::Error;

use crate::input::InputError;

#[derive(Debug, Error)]
#[non_exhaustive]
pub(crate) enum RunError {
    #[error(transparent)]
    Input(#[from] InputError),
    #[error(transparent)]
    Corriere(#[from] Error),
    #[error(transparent)]
    Destination(#[from] UnknownDestination),
    #[error(transparent)]
    Template(#[from] TemplateError),
    #[error("broker failed: {0}")]
    Broker(ProviderError),
    #[error("cannot read a dead letter: {0}")]
    DeadLetter(String),
    #[error("{label} path {name:?} is not valid UTF-8")]
    NonUtf8Path { label: &'static str, name: PathBuf },
    #[error("cannot create a temporary data directory: {0}")]
    Temporary(io::Error),
    #[error(
        "the data directory was created for different input: found {found}, expected {expected}; \
         rerun with the original input files and `--repeat` value, or choose another `--data` \
         directory"
    )]
    InputMismatch { found: String, expected: String },
    #[error(
        "cannot resume: the data directory contains orders, but the cursor message that records the \
         input position is missing, and `input.json` cannot be read; choose another `--data` \
         directory"
    )]
    MissingCursor,
    #[error("cannot write {file:?}: {source}")]
    InputFile { file: PathBuf, source: io::Error },
    #[error(transparent)]
    Outbox(Arc<OutboxError>),
    #[error(transparent)]
    Client(#[from] corriere::core::JmsError),
    #[error("`--console` needs `cargo run --features console`")]
    NoConsole,
    #[error("interrupted by {0}")]
    Interrupted(&'static str),
    #[error("the number of orders does not match the number of e-mails plus dead letters")]
    Unbalanced,
    #[error("no progress for {stall_timeout:?}: check that the broker and a worker are running")]
    NoOutcomes { stall_timeout: Duration },
    #[error("cannot print the summary: {0}")]
    Print(io::Error),
    #[error(
        "no progress for {stall_timeout:?}: {published} of {expected} orders published, {orders} pending on \
         `orders`, {emails} pending on `emails`"
    )]
    Stalled {
        stall_timeout: Duration,
        expected: u64,
        published: u64,
        orders: u64,
        emails: u64,
    },
}

impl RunError {
    /// Returns whether this error means that the run cannot resume from the existing data
    /// directory. Such errors occur before the run publishes any orders.
    pub(crate) fn is_resume_error(&self) -> bool {
        matches!(self, Self::InputMismatch { .. } | Self::MissingCursor)
    }
}
