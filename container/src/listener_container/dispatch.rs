//! Processes one delivery or batch: calls the handler, sends its reply and settles the message.
//!
//! Panics in user code are caught. User code includes the handler, the observer, and the `Display` and `Drop`
//! implementations of handler errors.

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Instant;

use corriere_core::client::{Input, Pipeline};
use corriere_core::message::{BINARY_KEY, GROUP_ID};
use corriere_core::panic::{catch_panic, catch_panic_sync};
use corriere_core::provider::{Capability, ProviderError};
use corriere_core::{Delivery, Destination, DiscardReason, Error, Message, SendOptions, Session};
use corriere_templates::telemetry::SendObservation;
use futures_util::future::try_join_all;
use tracing::Instrument;

use super::chain::Chain;
use super::failure::{Failure, ReplyError};
use super::pool::ActiveInvocation;
use super::settlement::{SessionState, Settlement, note_local_delay, release_for, report};
use super::settler::{Finished, Settler};
use super::shared::Shared;
use super::{DeliveryOutcome, span};
use crate::listener::{AckMode, Invocation, ListenerError, ListenerThread, Outcome, OutgoingReply};
use crate::middleware::Next;

/// How far a message has got when the worker is free for the next one.
enum Progress {
    Done(Settlement),
    /// The settler will send the outputs and settle the message.
    Pipelined(Box<(Input, Option<SendObservation>)>),
}

/// A reply with its final destination, correlation id and trace context.
struct PreparedReply {
    destination: Destination,
    message: Arc<Message>,
    options: SendOptions,
    observation: SendObservation,
}

/// Marks a worker as busy until the returned guard is dropped. Reuses `finished`, the flag of the worker's
/// previous message, unless the settler or the shutdown task still holds it.
pub(super) fn begin<'a>(
    shared: &'a Shared,
    worker: u64,
    delivery: &Delivery,
    finished: &'a mut Arc<AtomicBool>,
) -> BusyGuard<'a> {
    match Arc::get_mut(finished) {
        Some(flag) => *flag.get_mut() = false,
        None => *finished = Arc::new(AtomicBool::new(false)),
    }
    let thread = shared.listener.blocking.then(Arc::default);
    let started_at = Instant::now();
    let invocation = ActiveInvocation {
        delivery: delivery.clone(),
        started_at,
        has_succeeded: false,
        finished: Arc::clone(finished),
        thread: thread.clone(),
    };
    shared.pool().set_invocation(worker, Some(invocation));
    BusyGuard { shared, worker, started_at, finished, thread }
}

pub(super) struct BusyGuard<'a> {
    shared: &'a Shared,
    worker: u64,
    pub(super) started_at: Instant,
    finished: &'a Arc<AtomicBool>,
    thread: Option<Arc<ListenerThread>>,
}

impl Drop for BusyGuard<'_> {
    fn drop(&mut self) {
        self.shared.pool().set_invocation(self.worker, None);
    }
}

/// Invokes the handler and settles `deliveries` according to the result, or leaves that to `settler`. Only a batch
/// listener has more than one delivery.
pub(super) async fn handle(
    shared: &Arc<Shared>,
    chain: &Chain,
    session: &Session,
    settler: Option<&Settler>,
    deliveries: &[Delivery],
    busy: BusyGuard<'_>,
) -> SessionState {
    let Some(first) = deliveries.first() else { return SessionState::Usable };
    let span = span::start(shared.listener.id, &shared.settings, deliveries);
    let converter = Arc::clone(&shared.settings.converter);
    let mut invocation =
        Invocation::new(shared.listener.id, first.clone(), converter, Arc::clone(&chain.beans))
            .on_thread(busy.thread.clone());
    invocation.shutdown = Some(shared.shutdown.lock().clone());
    let progress = {
        let pipeline = settler.map(|settler| &settler.pipeline);
        // Pinning the future keeps each wrapper from storing and copying it.
        let handled =
            pin!(call_and_settle(shared, busy.worker, chain, session, pipeline, deliveries, &mut invocation));
        let handled = pin!(session.run_handler(handled));
        let inputs = shared.settings.send_chain.inputs(deliveries);
        if inputs.is_empty() && span.is_none() {
            handled.await
        } else {
            inputs.scope(handled).instrument(span.clone()).await
        }
    };
    let session_state = match (progress, settler) {
        (Progress::Done(settlement), _) => {
            busy.finished.store(true, Ordering::Release);
            drop(invocation);
            // Report before marking the worker idle, so that counters and observer are up to date whenever no
            // worker is busy.
            report(shared, busy.worker, busy.started_at, &span, deliveries, &settlement);
            settlement.session_state
        }
        (Progress::Pipelined(pipelined), Some(settler)) => {
            let (input, reply) = *pipelined;
            let activity = ActiveInvocation {
                delivery: first.clone(),
                started_at: busy.started_at,
                has_succeeded: true,
                finished: Arc::clone(busy.finished),
                thread: None,
            };
            settler.submit(Finished { invocation, activity, span, reply, input });
            SessionState::Usable
        }
        (Progress::Pipelined(_), None) => unreachable!("only a settler's pipeline creates inputs"),
    };
    // A blocking handler keeps running after its timeout. It must not join the next message's transaction.
    // Any other session is kept, because closing it would discard the messages of a non-durable subscription.
    if session.is_transacted() && busy.thread.as_deref().is_some_and(ListenerThread::is_running) {
        SessionState::Broken
    } else {
        session_state
    }
}

/// Calls the handler, sends its reply and settles the message.
///
/// Must run inside `Session::run_handler`, which keeps the session open until the message is settled, even if
/// the handler calls `close`.
///
/// This future is moved once per message, so its rarely used branches are boxed to keep it small.
async fn call_and_settle(
    shared: &Shared,
    worker: u64,
    chain: &Chain,
    session: &Session,
    pipeline: Option<&Pipeline>,
    deliveries: &[Delivery],
    invocation: &mut Invocation,
) -> Progress {
    if deliveries.len() > 1 {
        invocation.set_deliveries(deliveries.to_vec());
    }
    for delivery in deliveries {
        delivery.attempt_recorded().await;
    }
    let mut result = match Next::new(&chain.layers, &shared.listener).run(invocation).await {
        Outcome::Handled { reply: Some(reply) } => {
            prepare_reply(shared, session, invocation.delivery(), *reply)
        }
        Outcome::Handled { reply: None } => Ok(None),
        Outcome::Failed(error) => Err(error),
    };
    // With no output, no commit and no earlier message outstanding, there is nothing to wait for.
    let is_plain_ack =
        matches!(result, Ok(None)) && !session.is_transacted() && pipeline.is_none_or(Pipeline::has_turn);
    if !is_plain_ack {
        // Success actions must run between the reply and the ack, or right after the commit.
        if let Some(pipeline) = pipeline
            && let Ok(reply) = &mut result
            && !invocation.has_success_actions()
            && let Some(input) = hand_over(pipeline, invocation.delivery(), reply.as_deref_mut())
        {
            return Progress::Pipelined(Box::new((input, reply.take().map(|reply| reply.observation))));
        }
        if result.is_ok() {
            shared.pool().start_settling_alone(worker);
        }
    }
    if let Some(pipeline) = pipeline
        && !is_plain_ack
    {
        if let Some(requeued) = Box::pin(wait_for_earlier_messages(shared, pipeline)).await {
            return Progress::Done(requeued);
        }
        if result.is_ok()
            && let Err(error) = session.settle_alone().await
        {
            result = Err(error.into());
        }
    }
    let result = match result {
        Ok(Some(reply)) => Box::pin(send_reply(session, *reply)).await,
        Ok(None) => Ok(()),
        Err(error) => Err(error),
    };
    let result = if invocation.has_participant() {
        Box::pin(invocation.commit_participant(result)).await
    } else {
        result
    };
    Progress::Done(match (result, deliveries) {
        (Ok(()), _) => succeed(shared, session, deliveries, invocation).await,
        (Err(error), _) if invocation.is_interrupted_by(&error) => {
            Box::pin(requeue_interrupted(shared, session, Failure::from_error(error))).await
        }
        (Err(error), [delivery]) => {
            let failure = Box::pin(Failure::resolve(error, invocation, chain.error_handler.as_deref())).await;
            let failure = Box::pin(failure.offer_to_participant(invocation)).await;
            note_local_delay(shared, worker, delivery, &failure);
            Box::pin(fail(shared, session, delivery, failure)).await
        }
        (Err(error), _) => {
            Box::pin(requeue_batch(shared, session, deliveries.len(), Failure::from_error(error))).await
        }
    })
}

fn hand_over(pipeline: &Pipeline, delivery: &Delivery, reply: Option<&mut PreparedReply>) -> Option<Input> {
    pipeline.hand_over(delivery, reply.map(|reply| (&reply.destination, &mut reply.message, &reply.options)))
}

/// Waits until the worker's earlier messages have an outcome. If one of them must be redelivered, requeues the current
/// message behind it and returns the result.
async fn wait_for_earlier_messages(shared: &Shared, pipeline: &Pipeline) -> Option<Settlement> {
    pipeline.drain().await;
    if !pipeline.is_overtaken() {
        return None;
    }
    Some(match pipeline.requeue_overtaken().await {
        Ok(()) => Settlement {
            session_state: SessionState::Requeued,
            ..Settlement::success(DeliveryOutcome::Redelivered)
        },
        Err(error) => {
            shared.report_error(&error);
            Settlement {
                outcome: DeliveryOutcome::Unsettled,
                failure: Some(format!("the message could not be returned to the broker: {error}")),
                panicked: false,
                session_state: SessionState::Broken,
            }
        }
    })
}

async fn run_success_actions(invocation: &mut Invocation) {
    for action in invocation.take_success_actions() {
        if let Err(panic) = catch_panic(|| action).await {
            tracing::error!(listener = invocation.listener(), panic, "`on_success` action panicked");
        }
    }
}

/// Settles a message after its handler succeeded.
///
/// The reply is sent before the ack. Without a transaction, a crash between the two steps can duplicate the
/// reply, but never loses it.
async fn succeed(
    shared: &Shared,
    session: &Session,
    deliveries: &[Delivery],
    invocation: &mut Invocation,
) -> Settlement {
    if !session.is_transacted() && invocation.has_success_actions() {
        run_success_actions(invocation).await;
    }
    let (settled, outcome) = match shared.settings.acknowledge {
        AckMode::Manual => (Ok(()), DeliveryOutcome::LeftToListener),
        AckMode::Transacted => (Box::pin(session.commit()).await, DeliveryOutcome::Settled),
        AckMode::Auto | AckMode::Client | AckMode::DupsOk | AckMode::Individual => {
            let settled = match deliveries {
                [delivery] => acknowledge(delivery).await,
                batch => try_join_all(batch.iter().map(acknowledge)).await.map(drop),
            };
            (settled, DeliveryOutcome::Settled)
        }
    };
    let Err(error) = settled else {
        if invocation.has_success_actions() {
            run_success_actions(invocation).await;
        }
        return Settlement::success(outcome);
    };
    shared.report_error(&error);
    Settlement::rejected(&error)
}

async fn acknowledge(delivery: &Delivery) -> Result<(), Error> {
    // The handler may already have acknowledged the message.
    if delivery.is_settled() { Ok(()) } else { delivery.acknowledge_pipelined().await }
}

/// Returns the messages of a handler that stopped early for a shutdown. That is no failure, so neither the error handler
/// nor a saga's instance learns of it.
async fn requeue_interrupted(shared: &Shared, session: &Session, failure: Failure) -> Settlement {
    if let Err(error) = session.requeue_interrupted().await {
        shared.report_error(&error);
        let outcome = DeliveryOutcome::Unsettled;
        let (failure, panicked) = (Some(failure.text), failure.panicked);
        return Settlement { outcome, failure, panicked, session_state: SessionState::Broken };
    }
    tracing::info!(
        listener = shared.listener.id,
        "the handler stopped early; its message will be redelivered"
    );
    Settlement { session_state: SessionState::Requeued, ..Settlement::success(DeliveryOutcome::Redelivered) }
}

/// Returns the messages of a failed batch to the broker. The failure does not count towards their redelivery
/// limit, because the container does not yet know which message caused it.
async fn requeue_batch(shared: &Shared, session: &Session, size: usize, failure: Failure) -> Settlement {
    let (outcome, session_state) = match session.requeue().await {
        Ok(()) => {
            let (listener, error) = (shared.listener.id, &failure.text);
            tracing::warn!(listener, size, error, "batch failed; retrying in smaller batches");
            (DeliveryOutcome::Redelivered, SessionState::Requeued)
        }
        Err(error) => {
            shared.report_error(&error);
            (DeliveryOutcome::Unsettled, SessionState::Broken)
        }
    };
    Settlement { outcome, failure: Some(failure.text), panicked: failure.panicked, session_state }
}

/// Redelivers, dead-letters or discards a message after its handler failed.
async fn fail(shared: &Shared, session: &Session, delivery: &Delivery, failure: Failure) -> Settlement {
    let (release, outcome) = release_for(shared, &failure);
    // A handler that has released the message itself may have done so without counting the attempt.
    let was_last_attempt = delivery.is_last_attempt() && !delivery.is_settled();
    let (released, outcome) = if !delivery.is_settled() {
        (delivery.release(release).await, outcome)
    } else if session.is_transacted() {
        // Roll back any sends made after the handler's own commit.
        (session.rollback().await, DeliveryOutcome::FailedAfterSettling)
    } else {
        (Ok(()), DeliveryOutcome::FailedAfterSettling)
    };
    let (outcome, session_state) = match released {
        Ok(()) => {
            failure.fail_caller(&shared.settings, shared.listener.replies, delivery, was_last_attempt).await;
            (outcome, SessionState::Usable)
        }
        Err(error) => {
            tracing::warn!(%error, "cannot report the handler failure to the broker; the message will be redelivered");
            shared.report_error(&error);
            (DeliveryOutcome::Unsettled, SessionState::Broken)
        }
    };
    Settlement { outcome, failure: Some(failure.text), panicked: failure.panicked, session_state }
}

/// Addresses a reply and runs the send middleware. Returns `None` if it has nowhere to go.
fn prepare_reply(
    shared: &Shared,
    session: &Session,
    delivery: &Delivery,
    reply: OutgoingReply,
) -> Result<Option<Box<PreparedReply>>, ListenerError> {
    let OutgoingReply { message: mut reply, destination, options } = reply;
    let chosen = destination.map(|destination| destination.resolve(&*shared.settings.destination_resolver));
    let chosen = chosen
        .transpose()
        .map_err(|error| ListenerError::dead_letter(format!("cannot send reply: {error}")))?;
    let request = delivery.headers();
    let Some(destination) =
        chosen.as_ref().or(request.reply_to.as_ref()).or(shared.settings.send_to.as_ref())
    else {
        DiscardReason::UnroutableReply.count(1);
        // Warn only once: this is a configuration problem, not specific to this request.
        if !shared.reply_warning_given.swap(true, Ordering::Relaxed) {
            tracing::warn!("dropping reply: the request has no JMSReplyTo and the listener has no `send_to`");
        }
        return Ok(None);
    };
    catch_panic_sync(|| shared.settings.converter.adapt_reply(delivery.message(), &mut reply))
        .map_err(|panic| ListenerError::dead_letter(format!("message converter panicked: {panic}")))?;
    let request_id = || request.jms_message_id().map(Into::into);
    let headers = reply.headers_mut();
    headers.correlation_id =
        headers.correlation_id.take().or_else(|| request.correlation_id.clone()).or_else(request_id);
    let is_answer = request.reply_to.as_ref() == Some(destination);
    if shared.settings.options.inherit_group && !is_answer {
        inherit_group(session, delivery.message(), &mut reply);
    }
    let span = shared.settings.send_chain.run(destination, &mut reply)?;
    let observation = SendObservation::start(span, destination, &reply);
    let (destination, options) = (destination.clone(), options.or(&shared.settings.reply_options));
    Ok(Some(Box::new(PreparedReply { destination, message: Arc::new(reply), options, observation })))
}

/// Gives `output` the group or the binary key of `input`, so that the next stage keeps their order too.
fn inherit_group(session: &Session, input: &Message, output: &mut Message) {
    const KEYS: [&str; 2] = [GROUP_ID, BINARY_KEY];
    let Some((name, key)) = KEYS.into_iter().find_map(|name| Some((name, input.properties().get(name)?)))
    else {
        return;
    };
    let has_own = KEYS.into_iter().any(|name| output.properties().get(name).is_some());
    // Another client can put a group into a broker that has none, and the provider would reject the output.
    if !has_own && session.connection().capabilities().has(Capability::MessageGroups) {
        output.properties_mut_unchecked().set_unchecked(name, key.clone());
    }
}

async fn send_reply(session: &Session, reply: PreparedReply) -> Result<(), ListenerError> {
    let PreparedReply { destination, message, options, observation } = reply;
    let sent = session.send_owned(&destination, message, &options).await;
    observation.finish(&sent);
    match sent {
        // The requester is no longer waiting, so a retry is pointless. This error does not mark a
        // transaction rollback-only.
        Err(Error::Provider(error @ ProviderError::InvalidDestination { .. }))
            if destination.is_temporary() =>
        {
            DiscardReason::TemporaryDeleted.count(1);
            tracing::warn!(%destination, %error, "reply dropped: the temporary reply destination was deleted");
            Ok(())
        }
        sent => sent.map(drop).map_err(|error| ReplyError(error).into()),
    }
}
