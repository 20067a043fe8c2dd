//! Chooses a broker to connect to, and retries failed connection attempts with backoff.

use std::future::pending;
use std::hash::{BuildHasher, RandomState};
use std::time::Duration;

use tokio::time::{sleep, timeout};

use super::link::{Inbox, Link};
use super::url::FailoverUrl;
use crate::provider::{ConnectOptions, ProviderError};

/// How often a client that is connected to a backup broker checks whether a priority broker is
/// available.
const PRIORITY_CHECK_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Debug)]
pub(super) struct Connector {
    url: FailoverUrl,
    options: ConnectOptions,
}

impl Connector {
    /// Validates the address of every broker, so that an invalid backup is noticed before it is
    /// needed.
    pub(super) fn new(
        url: FailoverUrl,
        mut options: ConnectOptions,
    ) -> Result<Self, ProviderError> {
        // An embedded broker has no provider until it has started.
        for broker in url
            .brokers
            .iter()
            .filter(|broker| !broker.starts_with("vm:"))
        {
            url.provider(broker)?;
        }
        options.wants_broker_list = url.accepts_updates != Some(false);
        options.may_resend = true;
        Ok(Self { url, options })
    }

    /// Records the list of brokers that the broker `sender` has announced. These are called
    /// *learned* brokers.
    pub(super) fn learn(&self, sender: &str, urls: &str) {
        self.url.learn(sender, urls, &self.options);
    }

    /// Opens the initial connection, retrying as the URL's options allow.
    pub(super) async fn connect(&self) -> Result<(Link, Inbox), ProviderError> {
        let attempts = self.url.startup_attempts.or(self.url.maximum_attempts);
        let limit = self.url.timeout.unwrap_or(Duration::MAX);
        let connected = timeout(limit, self.retry(attempts, None)).await;
        connected.map_err(|_| {
            self.unreachable(format!(
                "no broker was available within {limit:?} (`timeout`)"
            ))
        })?
    }

    /// Opens a new connection after the connection to the broker `failed` was lost.
    ///
    /// `failures` determines the backoff before the first attempt (see
    /// `State::failures_without_progress`).
    pub(super) async fn reconnect(
        &self,
        failed: &str,
        failures: u32,
    ) -> Result<(Link, Inbox), ProviderError> {
        if self.url.maximum_attempts == Some(0) {
            return Err(
                self.unreachable("reconnection is disabled (`maxReconnectAttempts`)".to_owned())
            );
        }
        sleep(self.url.delay(failures)).await;
        self.retry(self.url.maximum_attempts, Some(failed)).await
    }

    /// Waits until a priority broker accepts a connection.
    ///
    /// Never completes if `current` is a priority broker or if no priority brokers are configured.
    pub(super) async fn connect_to_priority_broker(&self, current: String) -> (Link, Inbox) {
        let brokers = &self.url.priority_brokers;
        if brokers.is_empty() || brokers.contains(&current) {
            return pending().await;
        }

        loop {
            sleep(PRIORITY_CHECK_INTERVAL).await;
            for broker in brokers {
                if let Ok(opened) = Link::open(&self.url, broker, self.options.clone()).await {
                    return opened;
                }
            }
        }
    }

    async fn retry(
        &self,
        limit: Option<u32>,
        failed: Option<&str>,
    ) -> Result<(Link, Inbox), ProviderError> {
        let mut attempts = 0_u32;
        // A rejected login normally ends the retries, because a fixed password stays wrong. A
        // reconnect with a password source keeps trying, because the source may soon replace a
        // token that has just expired.
        let may_be_renewed = failed.is_some() && self.options.password_source.is_some();

        loop {
            let mut errors = Vec::new();
            for broker in self.candidates(failed) {
                match Link::open(&self.url, &broker, self.options.clone()).await {
                    Ok(opened) => return Ok(opened),
                    // Only an error from a broker in the URL can end the retries. An error from a
                    // learned broker never ends them.
                    Err(error) if !self.url.brokers.contains(&broker) => {
                        errors.push(error.to_string());
                    }
                    Err(error @ ProviderError::Security { .. }) if !may_be_renewed => {
                        return Err(error);
                    }
                    // This error is final only for the initial connection. During a reconnect, it
                    // usually means that the broker still has this client's own failed connection
                    // open.
                    Err(error @ ProviderError::ClientIdInUse { .. }) if failed.is_none() => {
                        return Err(error);
                    }
                    Err(error) => errors.push(error.to_string()),
                }
            }

            attempts = attempts.saturating_add(1);
            let errors = errors.join("; ");
            if limit.is_some_and(|limit| attempts >= limit) {
                return Err(self.unreachable(format!("gave up after attempt {attempts}: {errors}")));
            }
            if attempts.is_multiple_of(self.url.warning_attempts) {
                tracing::warn!(
                    url = self.url.address,
                    attempts,
                    errors,
                    "no broker is available; retrying"
                );
            }

            sleep(self.url.delay(attempts - 1)).await;
        }
    }

    /// Returns the brokers in the order in which to try them.
    ///
    /// The failed broker comes last, because an attempt to reach a host that is down blocks until
    /// it times out. Configured brokers precede learned ones.
    fn candidates(&self, failed: Option<&str>) -> Vec<String> {
        let random = RandomState::new();
        let mut brokers = self.url.usable_brokers(&self.options);
        brokers.sort_by_key(|broker| {
            let is_backup = !self.url.priority_brokers.contains(broker);
            let is_learned = !self.url.brokers.contains(broker);
            let position = self.url.randomize.then(|| random.hash_one(broker));
            (
                failed == Some(broker.as_str()),
                is_learned,
                is_backup,
                position,
            )
        });
        brokers
    }

    fn unreachable(&self, reason: String) -> ProviderError {
        ProviderError::Unreachable {
            url: self.url.address.clone(),
            reason,
        }
    }
}
