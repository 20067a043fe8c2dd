//! Logs the failure of an asynchronous send if the error can no longer be reported to the client.

use std::fmt::Display;
use std::net::SocketAddr;

use corriere_core::text::Escaped;
use corriere_core::{Destination, DiscardReason, MessageId, TransactionId};

const MAX_LOGGED_IDS: usize = 10;

/// The details that identify a failed send in the log.
#[derive(Clone, Debug)]
pub(super) struct SendInfo {
    pub(super) id: Option<MessageId>,
    pub(super) destination: Option<Destination>,
    pub(super) transaction: Option<TransactionId>,
}

/// Collects asynchronous send failures that could not be reported to the client. The failures are
/// logged when the connection closes.
#[derive(Debug, Default)]
pub(super) struct LostSends {
    count: usize,
    samples: Vec<String>,
    reason: Option<String>,
}

impl LostSends {
    /// Records a failed asynchronous send. Transacted sends are ignored, because a client does not
    /// expect an uncommitted message to be delivered.
    pub(super) fn record(&mut self, send_info: &SendInfo, reason: impl Display) {
        if send_info.transaction.is_some() {
            return;
        }
        DiscardReason::SendFailed.count(1);
        self.count += 1;
        self.reason.get_or_insert_with(|| reason.to_string());
        if self.samples.len() < MAX_LOGGED_IDS {
            let id = send_info
                .id
                .as_ref()
                .map_or_else(|| "<no id>".to_owned(), ToString::to_string);
            let to = send_info
                .destination
                .as_ref()
                .map(|destination| format!(" to {destination}"));
            self.samples.push(id + &to.unwrap_or_default());
        }
    }

    /// Logs a warning if any asynchronous sends failed without the client being notified.
    pub(super) fn log(&self, peer: SocketAddr) {
        let Self {
            count,
            samples,
            reason,
        } = self;
        let Some(reason) = reason else { return };
        let more = if *count > samples.len() {
            ", and others"
        } else {
            ""
        };
        tracing::warn!(
            %peer, count, reason,
            "asynchronous sends were lost: {}{more}", Escaped(samples.join(", "))
        );
    }
}
