//! Calls the handler for one delivery or batch, and passes its result to the settlement machine.
//!
//! Panics in user code are caught. User code includes the handler, the observer, and the `Display` and `Drop`
//! implementations of handler errors.

use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::pin::pin;
use std::sync::Arc;
use std::time::Instant;

use corriere_core::client::Output;
use corriere_core::message::BINARY_KEY;
use corriere_core::{Delivery, Message, Value};
use tracing::{Instrument, Span};

use super::chain::Chain;
use super::failure::Refusal;
use super::settler::Settler;
use super::shared::Shared;
use super::window::{Call, Job, SentReply};
use super::{reply, span};
use crate::listener::{Invocation, ListenerError, ListenerThread, Outcome, Shutdown};
use crate::middleware::Next;
use crate::settlement::{Arrival, Ending};

/// A delivery or batch that is in the worker's window, and whose handler has not been called yet.
pub(super) struct Admitted {
    pub(super) delivery: Delivery,
    /// All deliveries of a batch, including `delivery`. Empty for a single message.
    batch: Vec<Delivery>,
    pub(super) started_at: Instant,
    pub(super) is_grouped: bool,
    pub(super) is_redelivered: bool,
    span: Span,
    pub(super) thread: Option<Arc<ListenerThread>>,
}

impl Admitted {
    /// Returns the number of messages.
    pub(super) fn count(&self) -> usize {
        self.batch.len().max(1)
    }
}

/// Adds `delivery`, or the `batch` that begins with it, to the window. The worker counts as busy from now on.
#[inline]
pub(super) fn admit(
    shared: &Shared,
    settler: &Settler<'_>,
    delivery: Delivery,
    batch: Vec<Delivery>,
) -> Admitted {
    let deliveries = if batch.is_empty() { std::slice::from_ref(&delivery) } else { &batch };
    let arrival = Arrival {
        count: deliveries.len(),
        bytes: delivery.size(),
        is_redelivered: deliveries.iter().any(|delivery| delivery.headers().redelivered()),
        is_last_attempt: delivery.is_last_attempt(),
        group: group_of(&delivery),
    };
    let span = span::start(shared.listener.id, &shared.settings, deliveries);
    let (started_at, thread) = (Instant::now(), shared.listener.blocking.then(Arc::default));
    let job = Job {
        delivery: delivery.clone(),
        batch: if batch.is_empty() { Vec::new() } else { batch.clone() },
        started_at,
        span: span.clone(),
        thread: thread.clone(),
        call: None,
        transaction: None,
    };
    settler.begin(job, arrival);
    let (is_grouped, is_redelivered) = (delivery.group_id().is_some(), arrival.is_redelivered);
    Admitted { delivery, batch, started_at, is_grouped, is_redelivered, span, thread }
}

/// Returns a hash of the message's group or binary key. A collision only makes a handler run again needlessly.
#[inline]
fn group_of(message: &Message) -> Option<u64> {
    let key: &[u8] = match (message.group_id(), message.properties().get(BINARY_KEY)) {
        (Some(group), _) => group.as_bytes(),
        (None, Some(Value::Bytes(key))) => key,
        (None, Some(_)) => &[],
        (None, None) => return None,
    };
    Some(BuildHasherDefault::<DefaultHasher>::new().hash_one(key))
}

/// Calls the handler, and returns when the worker is free for the next message. Returns whether the worker should
/// yield to the runtime first.
pub(super) async fn handle(
    shared: &Shared,
    chain: &Chain,
    settler: &Settler<'_>,
    shutdown: &Shutdown,
    Admitted { delivery, batch, is_redelivered, span, thread, .. }: Admitted,
) -> bool {
    // The session must stay open until a message that is alone has been settled.
    let _running = settler.window.session.enter_handler();
    let converter = Arc::clone(&shared.settings.converter);
    let mut invocation = Invocation::new(shared.listener.id, delivery, converter, Arc::clone(&chain.beans));
    (invocation.thread, invocation.shutdown) = (thread, Some(shutdown.clone()));
    if !batch.is_empty() {
        invocation.set_deliveries(batch);
    }
    if is_redelivered {
        for delivery in invocation.deliveries() {
            delivery.attempt_recorded().await;
        }
    }
    let inputs = shared.settings.send_chain.inputs(invocation.deliveries());
    let outcome = {
        // Pinning the future keeps each wrapper from storing and copying it.
        let called = pin!(Next::new(&chain.layers, &shared.listener).run(&mut invocation));
        if inputs.is_empty() && span.is_none() {
            called.await
        } else {
            inputs.clone().scope(called).instrument(span.clone()).await
        }
    };
    let result = match outcome {
        Outcome::Handled { reply: Some(reply) } => {
            let prepare = || reply::prepare(shared, &settler.window.session, invocation.delivery(), *reply);
            span.in_scope(|| inputs.sync_scope(prepare))
        }
        Outcome::Handled { reply: None } => Ok(None),
        Outcome::Failed(error) => Err(error),
    };
    let should_yield = finish(settler, invocation, result);
    if settler.window.has_current() {
        settler.window.wait_until(|machine| !machine.has_current()).await;
    }
    should_yield
}

#[inline]
fn finish(
    settler: &Settler<'_>,
    mut invocation: Invocation,
    result: Result<Option<(Output, SentReply)>, ListenerError>,
) -> bool {
    let session = &settler.window.session;
    let is_transacted = session.session().is_transacted();
    let has_participant = invocation.has_participant() || invocation.has_success_actions();
    if matches!(result, Ok(None)) && !is_transacted && !has_participant {
        // Only the ack remains, so no user code can need the call any more.
        drop(invocation);
        return settler.finish(Ending::Succeeded { has_participant, needs_session: false }, None, None);
    }
    let call = |invocation, error, reply| {
        Some(Box::new(Call { invocation, error, refusal: Refusal::default(), reply }))
    };
    let (output, reply) = match result {
        Ok(reply) => reply.unzip(),
        Err(error) => return settler.finish(Ending::Failed, call(invocation, Some(error), None), None),
    };
    let needs_session =
        output.as_ref().is_some_and(Output::needs_session) || (is_transacted && session.has_other_work());
    settler.finish(
        Ending::Succeeded { has_participant, needs_session },
        call(invocation, None, reply),
        output,
    )
}
