//! One call of a saga's method: which messages reach the method, and what is stored afterwards.

use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::Duration;

use corriere_core::{DiscardReason, Message, SendOptions};
use corriere_sql::saga::{
    EARLY_MESSAGE_LIMIT, EventKind, Instance, MAX_DEFERRED_MESSAGES, SagaStore, Status, Step, has_waited,
    timeout_key,
};
use corriere_sql::{InboxError, InboxTransaction, Outbox};
#[cfg(feature = "opentelemetry")]
use corriere_templates::telemetry::propagation;
use corriere_templates::telemetry::{SPAN_TARGET, SendObservation};
use tracing::{Instrument, Span, info_span};

use super::state::{read_state, write_state};
use super::{Saga, SagaState};
use crate::listener::inbox::begin_error;
use crate::listener::saga_context::{SagaContext, SagaMethod, SagaRole, Target};
use crate::listener::{BoxFuture, Disposition, Invocation, ListenerError, Outcome};

/// The time after which a message that reached an outdated program is delivered again.
const NEWER_PROGRAM_WAIT: Duration = Duration::from_secs(60);

/// The transaction around one call of a method of a saga.
///
/// The generated code calls [`begin`](Self::begin), extracts the remaining arguments, calls the method through
/// [`run`](Self::run), and passes the result to [`finish`](Self::finish). The container commits after the middleware
/// has returned. Dropping the call rolls back.
#[derive(Debug)]
pub struct SagaCall {
    method: &'static SagaMethod,
    step: Step,
    span: Span,
}

/// What to do with a message, given the instance that it belongs to.
enum Admission {
    Call,
    Ignore(&'static str),
    WaitForStart,
}

impl SagaCall {
    /// Returns the instance key of a timeout message, or an empty string if it has none.
    #[must_use]
    pub fn timeout_key(invocation: &Invocation) -> String {
        timeout_key(invocation.message()).unwrap_or_default().to_owned()
    }

    /// Locks the instance `key`. Continues with its state, which is `None` only for the start method. Breaks with
    /// the message's outcome if the method must not be called.
    pub async fn begin<S: SagaState>(
        invocation: &mut Invocation,
        method: &'static SagaMethod,
        key: String,
    ) -> ControlFlow<Outcome, (Self, Saga<S>, Option<S>)> {
        match Self::try_begin(invocation, method, key).await {
            Ok(Some(call)) => ControlFlow::Continue(call),
            Ok(None) => ControlFlow::Break(Outcome::DONE),
            Err(error) => ControlFlow::Break(Outcome::Failed(error)),
        }
    }

    async fn try_begin<S: SagaState>(
        invocation: &mut Invocation,
        method: &'static SagaMethod,
        key: String,
    ) -> Result<Option<(Self, Saga<S>, Option<S>)>, ListenerError> {
        if key.is_empty() {
            return Err(ListenerError::dead_letter(format!(
                "the message has an empty key for saga `{}`",
                S::NAME
            )));
        }
        let (store, outbox) = (invocation.bean::<SagaStore>()?, invocation.bean::<Outbox>()?);
        invocation.check_outbox(&outbox)?;
        let begun = store.begin(S::NAME, method.name, &key, invocation.message()).await;
        let (mut step, inbox) = begun.map_err(begin_error)?;
        invocation.begin_unit_of_work(outbox);
        let instance = &mut step.instance;
        let key = instance.key().to_owned();
        let target = Target { store, saga: S::NAME, method, key: key.clone() };
        if instance.record.is_damaged {
            context(invocation)?.target = Some(target);
            return Err(ListenerError::dead_letter(format!(
                "instance {key:?} of saga `{}` had a corrupt `record` column; check its state, and retry or abort it",
                S::NAME
            )));
        }
        match admit(instance, method, invocation.message()) {
            Admission::Call => {}
            Admission::Ignore(reason) => {
                // A stale timeout is the framework's own message, and cancelling it is routine.
                if method.role != SagaRole::Timeout {
                    DiscardReason::Application.count(1);
                    tracing::info!(saga = S::NAME, key, method = method.name, "message ignored: {reason}");
                }
                commit(invocation, S::NAME, method, step, EventKind::Ignored, reason);
                return Ok(None);
            }
            Admission::WaitForStart => {
                hold_early(invocation, S::NAME, method, instance)?;
                commit(invocation, S::NAME, method, step, EventKind::Early, "");
                return Ok(None);
            }
        }
        context(invocation)?.target = Some(target);
        if instance.version > S::VERSION {
            let reason = format!(
                "the state of saga `{}` has version {}, but this program supports only version {}",
                S::NAME,
                instance.version,
                S::VERSION
            );
            wait_for_newer_program(invocation, method, instance, &reason)?;
            tracing::warn!(saga = S::NAME, key, method = method.name, "message deferred: {reason}");
            commit(invocation, S::NAME, method, step, EventKind::Failed, &reason);
            return Ok(None);
        }
        *context(invocation)?.inbox.get_mut() = Some(inbox);
        let state = if method.role == SagaRole::Start { None } else { Some(read_state(instance)?) };
        let span = start_span(S::NAME, method, instance, invocation.message());
        let saga = Saga {
            key,
            converter: Arc::clone(invocation.converter()),
            sends: Vec::new(),
            timeouts: Vec::new(),
            is_completed: false,
            state: std::marker::PhantomData,
        };
        Ok(Some((Self { method, step, span }, saga, state)))
    }

    /// Runs the method in the instance's trace.
    pub fn run<F: Future>(&self, method: F) -> impl Future<Output = F::Output> + use<F> {
        method.instrument(self.span.clone())
    }

    /// Hands the new state and the method's actions to the transaction, unless `outcome` is a failure.
    pub async fn finish<S: SagaState>(
        self,
        invocation: &mut Invocation,
        saga: Saga<S>,
        state: S,
        outcome: Outcome,
    ) -> Outcome {
        if matches!(outcome, Outcome::Failed(_)) {
            return outcome;
        }
        let span = self.span.clone();
        match self.apply(invocation, saga, state).instrument(span).await {
            Ok(()) => outcome,
            Err(error) => Outcome::Failed(error),
        }
    }

    async fn apply<S: SagaState>(
        self,
        invocation: &mut Invocation,
        saga: Saga<S>,
        state: S,
    ) -> Result<(), ListenerError> {
        let Self { method, mut step, .. } = self;
        let context = context(invocation)?;
        step.is_shared = context.inbox.get_mut().take().is_none();
        let (resolver, instance) = (Arc::clone(&context.resolver), &mut step.instance);
        write_state(instance, &state)?;
        for (destination, message) in saga.sends {
            let destination = destination.resolve(&*resolver).map_err(ListenerError::dead_letter)?;
            let mut message = message.map_err(ListenerError::dead_letter)?;
            // The session collects the message for the outbox.
            let observation = SendObservation::start(&destination, &mut message);
            let sent = invocation.session().send_owned(&destination, message, &SendOptions::default()).await;
            observation.finish(&sent);
            sent?;
        }
        let kind = if method.role == SagaRole::Start { EventKind::Started } else { EventKind::Handled };
        let kind = match instance.record.ending {
            Some(_) => kind,
            None if saga.is_completed => {
                instance.end(Status::Completed);
                EventKind::Completed
            }
            None => {
                for (timeout, delay) in saga.timeouts {
                    let queue = timeout.own_queue().ok_or("the saga's name is not valid in a queue name")?;
                    match delay {
                        Some(delay) => instance.set_timeout(timeout.name, &queue, delay)?,
                        None => instance.cancel_timeout(timeout.name),
                    }
                }
                kind
            }
        };
        commit(invocation, S::NAME, method, step, kind, "");
        Ok(())
    }
}

fn admit(instance: &mut Instance, method: &SagaMethod, message: &Message) -> Admission {
    let has_started = instance.version > 0;
    match (method.role, instance.record.ending) {
        (_, Some(Status::Aborted)) => Admission::Ignore("the instance was aborted"),
        (SagaRole::EventOrLate, Some(_)) => Admission::Call,
        (_, Some(_)) => Admission::Ignore("the instance has completed"),
        (SagaRole::Start, None) if has_started => Admission::Ignore("the instance has already started"),
        (SagaRole::Start, None) => Admission::Call,
        (SagaRole::Timeout, None) if instance.take_timeout(method.name, message) => Admission::Call,
        (SagaRole::Timeout, None) => Admission::Ignore("the timeout was cancelled"),
        (SagaRole::Event | SagaRole::EventOrLate, None) if has_started => Admission::Call,
        (SagaRole::Event | SagaRole::EventOrLate, None) => Admission::WaitForStart,
    }
}

fn hold_early(
    invocation: &Invocation,
    saga: &str,
    method: &SagaMethod,
    instance: &mut Instance,
) -> Result<(), ListenerError> {
    let reason = if has_waited(invocation.message()) {
        format!("did not start within {EARLY_MESSAGE_LIMIT:?} of this message")
    } else {
        let Err(obstacle) = defer(invocation, method, instance, EARLY_MESSAGE_LIMIT) else { return Ok(()) };
        format!("has not started, and {obstacle}")
    };
    Err(ListenerError::dead_letter(format!("instance {:?} of saga `{saga}` {reason}", instance.key())))
}

/// Makes the message return later, when a newer program may take it. Leaving it in the broker would hold up the messages
/// of other instances.
fn wait_for_newer_program(
    invocation: &Invocation,
    method: &SagaMethod,
    instance: &mut Instance,
    reason: &str,
) -> Result<(), ListenerError> {
    instance.record.needs_newer_program = true;
    if method.role == SagaRole::Timeout
        && let Some(queue) = method.own_queue()
    {
        instance.set_timeout(method.name, &queue, NEWER_PROGRAM_WAIT)?;
        return Ok(());
    }
    defer(invocation, method, instance, NEWER_PROGRAM_WAIT)
        .map_err(|obstacle| ListenerError::dead_letter(format!("{reason}, and {obstacle}")))
}

/// Stores the message with its instance for at most `limit`, or returns the reason why that is impossible.
fn defer(
    invocation: &Invocation,
    method: &SagaMethod,
    instance: &mut Instance,
    limit: Duration,
) -> Result<(), String> {
    let message = invocation.message();
    let Some(queue) = invocation.saga.as_ref().and_then(|context| context.return_queue(method, message))
    else {
        let obstacle = "a message from a topic or a forwarding destination can wait only if the method's \
                        attribute has `topic` or a single queue";
        return Err(obstacle.to_owned());
    };
    match instance.defer(message, &queue, limit) {
        Ok(true) => Ok(()),
        Ok(false) => Err(format!("{MAX_DEFERRED_MESSAGES} messages are already waiting for it")),
        Err(error) => Err(format!("the message cannot be stored: {error}")),
    }
}

/// Adds an event to the history, and gives the step to the container, which commits it.
fn commit(
    invocation: &mut Invocation,
    saga: &'static str,
    method: &SagaMethod,
    mut step: Step,
    kind: EventKind,
    detail: &str,
) {
    step.instance.log(method.name, kind, detail);
    invocation.set_transaction(Box::new(CountedStep { step: Box::new(step), saga, kind }));
}

/// A step that is counted when it commits. Middleware can still roll it back, and call the method again.
#[derive(Debug)]
struct CountedStep {
    step: Box<Step>,
    saga: &'static str,
    kind: EventKind,
}

impl InboxTransaction for CountedStep {
    fn commit(self: Box<Self>, sends: Vec<Arc<Message>>) -> BoxFuture<'static, Result<(), InboxError>> {
        let Self { step, saga, kind } = *self;
        Box::pin(async move {
            step.commit(sends).await?;
            count(saga, kind);
            Ok(())
        })
    }
}

#[cfg_attr(not(feature = "metrics"), expect(unused_variables, reason = "this build has no metrics"))]
fn count(saga: &'static str, kind: EventKind) {
    #[cfg(feature = "metrics")]
    metrics::counter!(
        description: "Messages that reached an instance of a saga.",
        "corriere_saga_steps_total", "saga" => saga, "outcome" => kind.name()
    )
    .increment(1);
}

fn context(invocation: &mut Invocation) -> Result<&mut SagaContext, ListenerError> {
    invocation.saga.as_deref_mut().ok_or_else(|| "a saga's method can run only in its own listener".into())
}

/// Creates the span of a method. It belongs to the trace of the instance's start, also if the message came from another
/// trace, to which it then has a link.
#[cfg_attr(not(feature = "opentelemetry"), expect(unused_variables, reason = "this build exports no traces"))]
fn start_span(saga: &str, method: &SagaMethod, instance: &mut Instance, message: &Message) -> Span {
    let span = info_span!(
        target: SPAN_TARGET,
        "saga",
        otel.name = format!("{saga} {}", method.name),
        saga.name = saga,
        saga.key = instance.key(),
    );
    #[cfg(feature = "opentelemetry")]
    match &instance.record.traceparent {
        _ if span.is_disabled() => {}
        None => instance.record.traceparent = propagation::traceparent(&span),
        Some(start) => {
            let received = message.properties().get("traceparent").and_then(corriere_core::Value::as_str);
            if received.and_then(trace_id) != trace_id(start) {
                propagation::continue_trace(&span, |name| (name == "traceparent").then_some(start.as_str()));
                propagation::add_link(&span, message);
            }
        }
    }
    span
}

#[cfg(feature = "opentelemetry")]
fn trace_id(traceparent: &str) -> Option<&str> {
    traceparent.split('-').nth(1)
}

impl Invocation {
    /// Adds the failure of a saga's method to the history of its instance, and keeps the message for an operator's
    /// retry unless it is discarded.
    pub(crate) async fn record_saga_failure(&self, disposition: Disposition, error: &str) {
        let Some(context @ SagaContext { target: Some(target), .. }) = self.saga.as_deref() else { return };
        let Target { store, saga, method, key } = target;
        let queue = match disposition {
            Disposition::Postpone { .. } => return,
            Disposition::Discard => None,
            Disposition::Redeliver { .. } | Disposition::DeadLetter => {
                context.return_queue(method, self.message())
            }
        };
        count(saga, EventKind::Failed);
        let recorded =
            store.record_failure([saga, method.name, key], self.message(), queue.as_ref(), error).await;
        if let Err(error) = recorded {
            tracing::warn!(saga, key, %error, "cannot add a failure to the history of the saga's instance");
        }
    }
}
