//! Calls the handler for one delivery or batch, and passes its result to the settlement machine.
//!
//! Panics in user code are caught. User code includes the handler, the observer, and the `Display`
//! and `Drop` implementations of handler errors.

use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::time::Duration;

use corriere_core::client::{LossWatch, Output};
use corriere_core::internal::{DeliveryInternals, DestinationInternals};
use corriere_core::{Delivery, Message};
use corriere_templates::send_middleware::{Inputs, Outputs};
use tokio::time::Instant;
use tracing::{Instrument, Span};

use super::loss::RunningCall;
use crate::controls::{Admission, Permit};
use crate::listener::{
    AckMode, HANDLED_MESSAGE, Invocation, ListenerError, ListenerThread, Outcome, Shutdown,
};
use crate::listener_container::failure::Refusal;
use crate::listener_container::settle::settler::Settler;
use crate::listener_container::settle::{outcome_log, reply, span};
use crate::listener_container::state::Shared;
use crate::listener_container::state::chain::Chain;
use crate::listener_container::state::window::{
    Call, Gathered, SentReply, Window, WindowEntry, deliveries_of,
};
use crate::middleware::Next;
use crate::settlement::{Arrival, Custody, Ending};

const THREAD_CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// The worker's notes about a delivery or batch that `admit` has added to the window.
pub(crate) struct Admitted {
    pub(crate) started_at: Instant,
    pub(crate) count: usize,
    pub(crate) is_grouped: bool,
    pub(crate) is_redelivered: bool,
    pub(crate) is_dead_letter: bool,
    span: Span,
    pub(crate) thread: Option<Arc<ListenerThread>>,
    /// The permit that the call holds under `shared_concurrency`.
    permit: Option<Permit>,
    outputs: Option<Outputs>,
}

/// Adds `delivery` to the worker's window of unsettled messages. The worker counts as busy from now
/// on.
///
/// If there is a `batch`, `delivery` is its first message, and the whole batch is added.
#[inline]
pub(crate) fn admit(
    shared: &Shared,
    window: &Window,
    delivery: &Delivery,
    batch: &Gathered,
    admission: Option<Admission>,
) -> Admitted {
    let deliveries = deliveries_of(delivery, batch);
    let arrival = Arrival {
        count: deliveries.len(),
        bytes: delivery.size(),
        is_redelivered: deliveries
            .iter()
            .any(|delivery| delivery.headers().redelivered()),
        is_last_attempt: delivery.is_last_attempt(),
        group: group_of(delivery),
    };

    let admitted = Admitted {
        span: span::start(shared.listener.id, &shared.settings, deliveries),
        started_at: Instant::now(),
        count: arrival.count,
        is_grouped: arrival.group.is_some(),
        is_redelivered: arrival.is_redelivered,
        is_dead_letter: false,
        thread: shared.listener.blocking.then(Arc::default),
        permit: admission.and_then(|admission| admission.begin(arrival.count)),
        outputs: shared.settings.history.is_some().then(Outputs::default),
    };

    let entry = WindowEntry {
        delivery: delivery.clone(),
        batch: batch.clone(),
        started_at: admitted.started_at,
        cancellation: None,
        span: admitted.span.clone(),
        thread: admitted.thread.clone(),
        call: None,
        transaction: None,
        failed_attempt: None,
        notes: None,
        outputs: admitted.outputs.clone(),
    };
    window.add(entry, arrival);

    admitted
}

/// Returns a hash of the message's group. If two groups have the same hash, the only harm is that a
/// handler may run again needlessly.
#[inline]
fn group_of(message: &Message) -> Option<u64> {
    Some(BuildHasherDefault::<DefaultHasher>::new().hash_one(message.group_id()?))
}

/// Runs the middleware and the handler, and passes the result to the settler.
///
/// Completes when the worker is free for the next message. Returns `true` if the worker should
/// yield to the runtime before it takes that message.
pub(crate) async fn handle(
    shared: &Arc<Shared>,
    chain: &Chain,
    settler: &Settler<'_>,
    shutdown: &Shutdown,
    admitted: &mut Admitted,
    mut delivery: Delivery,
    batch: Gathered,
) -> bool {
    let permit = admitted.permit.take();
    // This guard keeps the session open even if the handler calls `close`. The guard must outlive
    // the handler, because a message that is *alone* is settled within this function.
    let _running = settler.window.session.enter_handler();

    let deliveries = deliveries_of(&delivery, &batch);
    let layers = chain.layers_for(deliveries);
    let watch = LossWatch::new(&delivery, deliveries.last().unwrap_or(&delivery));
    // A dead letter that is being retried cannot return to the broker, so no other consumer can get
    // it.
    let can_return = shared.settings.outlives_connection() && !admitted.is_dead_letter;
    let may_skip_manual_handler =
        shared.settings.acknowledge == AckMode::Manual && !layers.is_empty();
    if may_skip_manual_handler {
        delivery = delivery.with_own_message();
    }
    let converter = Arc::clone(&shared.settings.converter);
    let beans = Arc::clone(&chain.beans);
    let mut invocation = Invocation::new(shared.listener.id, delivery, converter, beans);
    invocation.shutdown = Some(shutdown.watching(can_return.then(|| watch.clone())));
    prepare_invocation(shared, admitted, batch, &mut invocation);

    if admitted.is_redelivered || chain.arrival_order.is_some() {
        wait_for_turn(shared, chain, admitted, &invocation).await;
    }

    let inputs = shared.settings.send_chain.inputs(invocation.deliveries());
    let inputs = inputs.collecting(admitted.outputs.take());
    let outcome = {
        let handled = invocation.delivery().clone();
        // Pinning the future keeps each wrapper from storing and copying it.
        let called = pin!(Next::new(layers, &shared.listener).run(&mut invocation));
        let called = pin!(HANDLED_MESSAGE.scope(handled, called));
        let called = pin!(in_scope_of(&inputs, &admitted.span, called));
        let running = RunningCall {
            shared,
            chain,
            settler,
            watch: &watch,
            permit: permit.as_ref(),
            can_return,
            started_at: admitted.started_at,
        };
        running.run(called).await
    };

    update_statistics(shared, admitted, &invocation, &watch);
    if may_skip_manual_handler {
        acknowledge_if_skipped(&mut invocation);
    }
    outcome_log::note_call(shared, &settler.window, &invocation);
    let should_yield = if needs_only_ack(settler, &mut invocation, &outcome) {
        let ending = Ending::Succeeded {
            has_participant: false,
            needs_session: false,
        };
        settler.finish(ending, None, None)
    } else {
        submit_outcome(shared, settler, admitted, &inputs, invocation, outcome)
    };

    // Some messages, such as failed messages, must be settled before the worker moves on. The
    // settlement machine calls them *alone*.
    let window = &settler.window;
    if window.has_current() {
        window.wait_until(|machine| !machine.has_current()).await;
    }
    if let (Some(permit), Some(thread)) = (permit, &admitted.thread)
        && thread.is_running()
    {
        tokio::spawn(keep_permit(shared.listener.id, permit, Arc::clone(thread)));
    }
    should_yield
}

/// Gives the middleware what the worker knows about the call.
#[inline]
fn prepare_invocation(
    shared: &Shared,
    admitted: &Admitted,
    batch: Gathered,
    invocation: &mut Invocation,
) {
    invocation.thread.clone_from(&admitted.thread);
    invocation.is_dead_letter = admitted.is_dead_letter;
    if let Some(batch) = batch {
        invocation.set_deliveries(batch.to_vec());
    }

    // The broker counts a redelivery's attempt in advance. Skipping the handler would waste that
    // attempt, which is justified only if the call could break an order.
    invocation.runs_if_lost = admitted.is_redelivered
        && !shared.settings.destination.consumer_exclusive()
        && invocation
            .deliveries()
            .iter()
            .all(|delivery| delivery.group_id().is_none());
}

/// Waits for the calls that have arrived earlier, and until a redelivered message may run.
async fn wait_for_turn(
    shared: &Shared,
    chain: &Chain,
    admitted: &Admitted,
    invocation: &Invocation,
) {
    // Without this lock, a redelivery would lose each turn of a slow `rate_limit` to a later
    // message that does not have to wait below.
    let _in_order = match &chain.arrival_order {
        Some(order) => Some(order.write().await),
        None => None,
    };
    if admitted.is_redelivered {
        // The broker may have taken this message back from another worker, whose handler may still
        // be running.
        shared.statistics.losses.wait_for_grace_periods().await;
        for delivery in invocation.deliveries() {
            delivery.attempt_recorded().await;
        }
    }
}

/// Runs `call` where send middleware sees `inputs`, and log lines have `span`.
async fn in_scope_of<F: Future>(inputs: &Inputs, span: &Span, call: Pin<&mut F>) -> F::Output {
    if inputs.has_no_effect() && span.is_none() {
        call.await
    } else {
        inputs.clone().scope(call).instrument(span.clone()).await
    }
}

/// Notes what a call that has ended says about lost messages and about the handler's own acks.
#[inline]
fn update_statistics(
    shared: &Shared,
    admitted: &Admitted,
    invocation: &Invocation,
    watch: &LossWatch,
) {
    if admitted.is_redelivered && !watch.is_lost() {
        shared.statistics.losses.remove(invocation.delivery());
    }
    if shared.listener.can_acknowledge
        && !matches!(
            shared.settings.acknowledge,
            AckMode::Manual | AckMode::Transacted
        )
        && invocation.has_handler_succeeded
        && !watch.is_lost()
    {
        shared
            .statistics
            .handler_acks
            .on_success(shared.listener.id, invocation.deliveries());
    }
}

/// Returns whether the message only needs an ack. No more user code will then run for it, so the
/// invocation need not be kept.
#[inline]
fn needs_only_ack(settler: &Settler<'_>, invocation: &mut Invocation, outcome: &Outcome) -> bool {
    matches!(outcome, Outcome::Handled { reply: None })
        && !invocation.has_participant()
        && !invocation.has_success_actions()
        && !settler.window.session.session().is_transacted()
}

/// Prepares the reply, if there is one, and passes the call's outcome to the settler.
///
/// Returns whether the worker should yield to the runtime.
#[inline]
fn submit_outcome(
    shared: &Arc<Shared>,
    settler: &Settler<'_>,
    admitted: &Admitted,
    inputs: &Inputs,
    mut invocation: Invocation,
    outcome: Outcome,
) -> bool {
    let session = &settler.window.session;
    let has_participant = invocation.has_participant() || invocation.has_success_actions();
    let result = match outcome {
        Outcome::Handled { reply: None } => Ok(None),
        Outcome::Handled { reply: Some(reply) } => {
            let prepare = || reply::prepare(shared, session, invocation.delivery(), *reply);
            admitted
                .span
                .in_scope(|| inputs.clone().sync_scope(prepare))
        }
        Outcome::Failed(error) => {
            // A handler that stops early would do the same with the rest of the backlog.
            if invocation.is_interrupted_by(&error) {
                shared.lifecycle.leave_backlog();
            }
            Err(error)
        }
    };
    finish(settler, invocation, has_participant, result)
}

/// Acknowledges the message of a `manual` listener after a success, if middleware has succeeded in
/// place of the handler and nobody has kept the `Delivery`.
///
/// Nothing else could acknowledge that message, so it would occupy the prefetch window for ever.
fn acknowledge_if_skipped(invocation: &mut Invocation) {
    if invocation.has_handler_succeeded || invocation.delivery().has_clones() {
        return;
    }
    let delivery = invocation.delivery().clone();
    // If the session has ended, the broker redelivers the message.
    invocation.on_success(async move { _ = delivery.acknowledge().await });
}

/// Holds the `shared_concurrency` permit of a blocking handler that keeps running after its
/// timeout.
async fn keep_permit(listener: &'static str, _permit: Permit, thread: Arc<ListenerThread>) {
    tracing::warn!(
        listener,
        "the handler's thread counts towards `shared_concurrency` until it returns"
    );
    while thread.is_running() {
        tokio::time::sleep(THREAD_CHECK_INTERVAL).await;
    }
}

/// Passes a handler's result to the settler, together with the invocation, which a later step may
/// need.
///
/// Returns whether the worker should yield to the runtime.
fn finish(
    settler: &Settler<'_>,
    invocation: Invocation,
    has_participant: bool,
    result: Result<Option<(Output, SentReply)>, ListenerError>,
) -> bool {
    let session = &settler.window.session;
    let is_transacted = session.session().is_transacted();
    let call = |invocation, error, reply| {
        Some(Box::new(Call {
            invocation,
            error,
            refusal: Refusal::default(),
            custody: Custody::Broker,
            awaited_hold: None,
            failure_text: None,
            reply,
        }))
    };

    let (output, reply) = match result {
        Ok(reply) => reply.unzip(),
        Err(error) => {
            return settler.finish(Ending::Failed, call(invocation, Some(error), None), None);
        }
    };

    let needs_session = output.as_ref().is_some_and(Output::needs_session)
        || (is_transacted && session.has_other_work());
    settler.finish(
        Ending::Succeeded {
            has_participant,
            needs_session,
        },
        call(invocation, None, reply),
        output,
    )
}
