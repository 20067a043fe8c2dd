//! Matches replies to the calls that are waiting for them.
//!
//! A responder sets the reply's correlation id to either the correlation id or the message id of
//! the request. The message id is known only when the send returns, and a fast reply can arrive
//! before that.

use std::collections::{BTreeMap, BTreeSet, HashMap, VecDeque};
use std::sync::Arc;

use corriere_core::{ConnectionId, DiscardReason, Message, MessageId};
use parking_lot::Mutex;
use tokio::sync::oneshot;

use crate::requests::CORRELATION_PREFIX;

/// Registry of a template's request/reply calls that are waiting for a reply. Each call is
/// identified by a sequence number.
pub(super) struct Waiters {
    /// Prefix of every generated correlation id. It is unique to this template and process.
    pub(super) prefix: String,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    last_call: u64,
    calls: BTreeMap<u64, Call>,
    /// An index of `calls` by the message id of the request. Most responders never refer to a
    /// message id, so the index is built only when the first such reply arrives.
    calls_by_message_id: Option<HashMap<MessageId, u64>>,
    /// Sequence numbers of the calls that are still sending their request, and so do not know its
    /// message id yet.
    sending: BTreeSet<u64>,
    /// Replies that match no known request yet, but may belong to a call in `sending`. Each reply
    /// is stored with the value that `last_call` had when the reply arrived, and with the message
    /// id that it refers to.
    unmatched: VecDeque<(u64, MessageId, Message)>,
}

/// A call that has not received its reply.
struct Call {
    sender: oneshot::Sender<Message>,
    message_id: Option<MessageId>,
}

/// RAII guard for a call that is waiting for its reply. Dropping the guard unregisters the call.
pub(super) struct Registration<'a> {
    waiters: &'a Waiters,
    call: u64,
}

impl Waiters {
    pub(super) fn new() -> Self {
        // JMS reserves correlation ids that start with `ID:` for message ids.
        let prefix = format!("{}:", ConnectionId::unique()).replacen("ID:", CORRELATION_PREFIX, 1);
        Self {
            prefix,
            state: Mutex::default(),
        }
    }

    pub(super) fn register(&self) -> (Registration<'_>, oneshot::Receiver<Message>) {
        let (sender, receiver) = oneshot::channel();
        let mut state = self.state.lock();
        state.last_call += 1;
        let call = state.last_call;
        state.calls.insert(
            call,
            Call {
                sender,
                message_id: None,
            },
        );
        state.sending.insert(call);
        (
            Registration {
                waiters: self,
                call,
            },
            receiver,
        )
    }

    pub(super) fn pending(&self) -> usize {
        self.state.lock().calls.len()
    }

    pub(super) fn route(&self, reply: Message) {
        let state = &mut *self.state.lock();
        let id = correlation_id(&reply);
        let call = id
            .strip_prefix(self.prefix.as_str())
            .and_then(|number| number.parse::<u64>().ok());

        if let Some(call) = call {
            state.complete(call, reply);
        } else if let Ok(request) = id.parse::<MessageId>() {
            state.route_by_message_id(request, reply);
        } else if id.starts_with("ID:") {
            log_late_reply(&reply);
        } else {
            DiscardReason::UnroutableReply.count(1);
            tracing::warn!(
                correlation_id = id,
                "discarding a reply that matches no request; the responder must set the reply's \
                 JMSCorrelationID to the request's JMSCorrelationID or JMSMessageID"
            );
        }
    }
}

impl State {
    fn route_by_message_id(&mut self, request: MessageId, reply: Message) {
        let index = self.calls_by_message_id.get_or_insert_with(|| {
            self.calls
                .iter()
                .filter_map(|(number, call)| Some((call.message_id.clone()?, *number)))
                .collect()
        });
        if let Some(call) = index.get(&request).copied() {
            self.complete(call, reply);
        } else {
            self.unmatched.push_back((self.last_call, request, reply));
            self.discard_late_replies();
        }
    }

    fn complete(&mut self, call: u64, reply: Message) {
        match self.remove(call) {
            Some(sender) => drop(sender.send(reply)),
            None => log_late_reply(&reply),
        }
    }

    fn remove(&mut self, call: u64) -> Option<oneshot::Sender<Message>> {
        let Call { sender, message_id } = self.calls.remove(&call)?;
        if let (Some(index), Some(id)) = (&mut self.calls_by_message_id, message_id) {
            index.remove(&id);
        }
        Some(sender)
    }

    /// Discards the unmatched replies that arrived before the oldest in-flight send began. They
    /// cannot be replies to any request that is still being sent.
    fn discard_late_replies(&mut self) {
        if self.unmatched.is_empty() {
            return;
        }
        let oldest = self.sending.first().copied().unwrap_or(u64::MAX);
        let count = self
            .unmatched
            .partition_point(|(last_call, _, _)| *last_call < oldest);
        for (_, _, reply) in self.unmatched.drain(..count) {
            log_late_reply(&reply);
        }
    }
}

impl Registration<'_> {
    pub(super) fn correlation_id(&self) -> Arc<str> {
        // Use `concat`, which allocates only once. `format!` would reallocate its buffer.
        [self.waiters.prefix.as_str(), self.call.to_string().as_str()]
            .concat()
            .into()
    }

    /// Records the message id of the request, and completes the call if its reply has already
    /// arrived.
    pub(super) fn set_message_id(&self, id: &MessageId) {
        let state = &mut *self.waiters.state.lock();
        let index = state
            .unmatched
            .iter()
            .position(|(_, request, _)| request == id);
        if let Some((_, _, reply)) = index.and_then(|index| state.unmatched.remove(index)) {
            state.complete(self.call, reply);
        }

        if let Some(call) = state.calls.get_mut(&self.call) {
            call.message_id = Some(id.clone());
            if let Some(index) = &mut state.calls_by_message_id {
                index.insert(id.clone(), self.call);
            }
        }

        state.sending.remove(&self.call);
        state.discard_late_replies();
    }
}

impl Drop for Registration<'_> {
    fn drop(&mut self) {
        let mut state = self.waiters.state.lock();
        state.remove(self.call);
        state.sending.remove(&self.call);
        state.discard_late_replies();
    }
}

fn correlation_id(reply: &Message) -> &str {
    reply
        .headers()
        .correlation_id
        .as_deref()
        .unwrap_or_default()
}

fn log_late_reply(reply: &Message) {
    DiscardReason::UnroutableReply.count(1);
    tracing::debug!(
        correlation_id = correlation_id(reply),
        "discarding a late or duplicate reply"
    );
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reply_is_matched_even_if_it_arrives_before_the_request_id_is_known() {
        let waiters = Waiters::new();
        let (registration, mut receiver) = waiters.register();
        for id in ["ID:producer:1", "ID:producer:2"] {
            let mut reply = Message::from_text("reply");
            reply.headers_mut().correlation_id = Some(id.into());
            waiters.route(reply);
        }

        let _later_call = waiters.register();
        registration.set_message_id(&MessageId::new("ID:producer".into(), 2));
        assert_eq!(
            correlation_id(&receiver.try_recv().unwrap()),
            "ID:producer:2"
        );

        drop(registration);
        let state = waiters.state.lock();
        assert!(
            state.unmatched.is_empty()
                && state
                    .calls_by_message_id
                    .as_ref()
                    .is_some_and(HashMap::is_empty)
        );
    }
}
