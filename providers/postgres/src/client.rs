//! One provider connection, as the database knows it.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, Ordering};

use corriere_core::provider::ProviderError;
use corriere_provider_kit::Context;

use crate::claim::Claims;
use crate::failure::{Failure, rejected};

/// A row of `queue_clients`, and the connection that it stands for.
#[derive(Debug)]
pub(crate) struct Client {
    pub(crate) id: i64,
    pub(crate) context: Arc<Context>,
    pub(crate) claims: Arc<Claims>,
    /// Whether the client has had a consumer that waits for messages, as a listener does.
    is_listening: AtomicBool,
    /// Whether the client's next consumer starts with the retries that are due.
    ///
    /// Retries take turns with other messages. The client remembers whose turn it is, because a
    /// listener with a slow rate limit opens a new consumer for each message.
    pub(crate) is_retry_turn: AtomicBool,
    last_request: AtomicI64,
}

impl Client {
    pub(crate) fn new(id: i64, context: Arc<Context>) -> Self {
        let claims = Default::default();
        let is_listening = Default::default();
        let last_request = Default::default();
        Self {
            id,
            context,
            claims,
            is_listening,
            is_retry_turn: AtomicBool::new(false),
            last_request,
        }
    }

    /// Returns the next request number, starting at 1. The database uses this number to recognise a
    /// repeated statement.
    pub(crate) fn next_request(&self) -> i64 {
        self.last_request.fetch_add(1, Ordering::Relaxed) + 1
    }

    pub(crate) fn mark_listening(&self) {
        self.is_listening.store(true, Ordering::Relaxed);
    }

    pub(crate) fn is_listening(&self) -> bool {
        self.is_listening.load(Ordering::Relaxed)
    }

    /// Returns whether the client should keep retrying through an outage.
    ///
    /// Retrying is worthwhile if the client would lose claimed messages or a subscription by ending
    /// its connection. A template's connection has neither.
    pub(crate) fn waits_out_outages(&self) -> bool {
        !self.claims.is_empty() || (self.is_listening() && !self.context.is_closing())
    }

    /// Converts the failure of a statement that will not be retried into a provider error. If the
    /// failure is an outage, this method also ends the provider connection.
    pub(crate) fn error(&self, failure: impl Into<Failure>) -> ProviderError {
        let failure = failure.into();
        let reason = failure.to_string();
        if failure.is_outage() {
            self.context.fail(&reason);
            ProviderError::ConnectionLost
        } else if failure.is_denied() {
            ProviderError::Security { reason }
        } else {
            rejected(reason)
        }
    }
}
