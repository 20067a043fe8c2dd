//! Retries a client's statements during connection resets and outages, so that the client keeps its
//! lease and its messages.

use std::time::{Duration, Instant};

use sqlx::postgres::PgRow;
use tokio::time::sleep;

use super::Instance;
use crate::client::Client;
use crate::database::{Statement, only_row};
use crate::failure::Failure;

/// The initial timeout of a statement. The timeout doubles whenever it runs out, because the
/// statement may only be slow.
const FIRST_TIMEOUT: Duration = Duration::from_secs(15);
const MAX_TIMEOUT: Duration = Duration::from_secs(120);
const FIRST_PAUSE: Duration = Duration::from_millis(20);
const MAX_PAUSE: Duration = Duration::from_secs(1);
/// How long a client retries if it has no messages or subscription to lose. After that time, an
/// error is more useful to the caller than a longer wait.
const SHORT_OUTAGE: Duration = Duration::from_secs(3);

/// The attempts of one operation.
pub(crate) struct Retries {
    /// The timeout of the next attempt.
    pub(crate) timeout: Duration,
    /// Whether the operation stores the outcomes of messages. If such an operation is given up, the
    /// messages are handled again.
    pub(crate) has_outcomes: bool,
    pause: Duration,
    first_failure: Option<Instant>,
}

impl Retries {
    pub(crate) fn new() -> Self {
        Self {
            timeout: FIRST_TIMEOUT,
            has_outcomes: false,
            pause: FIRST_PAUSE,
            first_failure: None,
        }
    }

    /// Waits for the backoff before the next attempt. Returns `failure` if the operation should not
    /// be retried.
    pub(crate) async fn pause(
        &mut self,
        instance: &Instance,
        client: &Client,
        failure: Failure,
    ) -> Result<(), Failure> {
        let now = Instant::now();
        let is_long = now - *self.first_failure.get_or_insert(now) > SHORT_OUTAGE
            || instance.last_renewal().is_in_doubt(now);
        let may_succeed_later = if failure.ends_session() {
            !is_long || (self.has_outcomes && client.is_listening()) || client.waits_out_outages()
        } else {
            failure.is_back_pressure()
        };
        if !may_succeed_later {
            return Err(failure);
        }

        tracing::debug!(%failure, "a statement has failed; retrying");
        if matches!(failure, Failure::Timeout(_)) {
            self.timeout = (2 * self.timeout).min(MAX_TIMEOUT);
        }
        sleep(self.pause).await;
        self.pause = (2 * self.pause).min(MAX_PAUSE);
        Ok(())
    }

    pub(crate) fn has_failed(&self) -> bool {
        self.first_failure.is_some()
    }

    /// Runs a statement until the database answers.
    pub(crate) async fn fetch_all(
        &mut self,
        instance: &Instance,
        client: &Client,
        statement: &Statement,
    ) -> Result<Vec<PgRow>, Failure> {
        loop {
            match instance
                .database
                .fetch_within(self.timeout, statement)
                .await
            {
                // A lock timeout in a repeated attempt does not prove that the statement has
                // failed. The first attempt may hold the lock, and may still commit.
                Err(failure) if failure.ends_session() || self.has_failed() => {
                    self.pause(instance, client, failure).await?;
                }
                result => return result,
            }
        }
    }
}

impl Instance {
    /// Runs a statement of `client` until the database answers. The statement must be idempotent,
    /// because it may take effect twice.
    pub(crate) async fn fetch_all(
        &self,
        client: &Client,
        statement: Statement,
    ) -> Result<Vec<PgRow>, Failure> {
        Retries::new().fetch_all(self, client, &statement).await
    }

    pub(crate) async fn fetch_one(
        &self,
        client: &Client,
        statement: Statement,
    ) -> Result<PgRow, Failure> {
        only_row(self.fetch_all(client, statement).await?)
    }
}
