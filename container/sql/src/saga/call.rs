//! One call of a saga's method, and what is stored afterwards.

use std::borrow::Cow;
use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::Duration;

use super::store::{
    Envelope, EventKind, SagaInstance, SagaStep, SagaStore, Status, timeout_message,
};
use super::{PendingSend, Saga, SagaState, TimeoutChange};
use corriere_core::client::set_send_headers;
use corriere_core::provider::ProviderError;
use corriere_core::text::without_value;
use corriere_core::{
    ConnectionId, Destination, DiscardReason, Message, MessageId, SendOptions, Timestamp,
    dead_letter,
};
use corriere_templates::JsonConverter;
#[cfg(feature = "opentelemetry")]
use corriere_templates::telemetry::propagation;
use corriere_templates::telemetry::{SPAN_TARGET, SendObservation};
use tracing::{Instrument, Span, info_span};

use super::admission::{Admission, SagaRole, SagaRoute, admit};
use super::context::{SagaContext, SagaListener, SagaTarget};
use super::state::{Unreadable, check_version, read_state, write_state};
use crate::inbox::{InboxError, InboxTransaction, KeyLock, UnitOfWork, begin_error};
use crate::outbox::Outbox;
use corriere_container::beans::BeanRequest;
use corriere_container::internal::{InvocationParticipantInternals, ListenerErrorInternals};
use corriere_container::listener::{
    BoxFuture, Bypass, FromDelivery, Invocation, ListenerError, Outcome,
};
use corriere_core::internal::{ConnectionFactoryInternals, SessionInternals};
use corriere_templates::internal::DestinationRefInternals;

/// The redelivery delay for a message whose saga state only another release of the application
/// can read.
const NEWER_PROGRAM_WAIT: Duration = Duration::from_secs(60);

/// The transaction around one call of a method of a saga.
///
/// The generated code calls [`begin`](Self::begin), extracts the remaining arguments of the
/// selected [`method`](Self::method), calls it through [`run`](Self::run), and passes the result to
/// [`finish`](Self::finish). The container commits after the middleware has returned. Dropping the
/// call rolls back.
#[derive(Debug)]
pub struct SagaCall {
    saga: &'static str,
    route: &'static SagaRoute,
    method: &'static str,
    is_start: bool,
    step: SagaStep,
    span: Span,
}

impl SagaCall {
    /// The beans that each call needs. The outbox comes second, as it does for an `Inbox` argument.
    pub const BEANS: &'static [BeanRequest] =
        &[BeanRequest::of::<SagaStore>(), BeanRequest::of::<Outbox>()];

    /// Returns the method and the instance key if the message is a timeout.
    #[must_use]
    pub fn timeout(invocation: &Invocation) -> Option<(String, String)> {
        let envelope =
            Envelope::of(invocation.message()).filter(|envelope| envelope.timeout_id.is_some())?;
        Some((envelope.method.to_owned(), envelope.key.to_owned()))
    }

    /// Returns the outcome for a message that was expected to be a timeout, but matches none of the
    /// listener's timeout methods.
    #[must_use]
    pub fn unknown_timeout(invocation: &Invocation) -> Outcome {
        Outcome::Failed(match Self::timeout(invocation) {
            // During a rolling upgrade, the next attempt may reach a newer version of the
            // application, which has the method.
            Some((method, _)) => ListenerError::redeliver(format!(
                "this listener has no `#[timeout]` method `{method}`"
            )),
            None => ListenerError::dead_letter("the message is not a timeout of the saga"),
        })
    }

    /// Extracts the first argument of a timeout, whose payload is JSON whatever the listener's
    /// converter is.
    ///
    /// # Errors
    /// Fails if the argument cannot be extracted.
    pub async fn timeout_argument<T: FromDelivery<Via>, Via>(
        invocation: &mut Invocation,
    ) -> Result<T, ListenerError> {
        if !T::IS_PAYLOAD {
            return T::from_delivery(invocation).await;
        }
        let converter = invocation.replace_converter(Arc::new(JsonConverter::new()));
        let argument = T::from_delivery(invocation).await;
        invocation.replace_converter(converter);
        argument
    }

    /// Locks the instance `key`, and selects a method of `route`.
    ///
    /// Returns `Continue` if the method must be called. The result includes the instance's state,
    /// unless the method starts the instance or takes no state. Returns `Break` with the message's
    /// outcome if there is no method to call.
    pub async fn begin<S: SagaState>(
        invocation: &mut Invocation,
        route: &'static SagaRoute,
        key: String,
    ) -> ControlFlow<Outcome, (Self, Saga<S>, Option<S>)> {
        match Self::try_begin(invocation, route, key).await {
            Ok(Some(call)) => ControlFlow::Continue(call),
            Ok(None) => ControlFlow::Break(Outcome::DONE),
            Err(error) => ControlFlow::Break(Outcome::Failed(error)),
        }
    }

    async fn try_begin<S: SagaState>(
        invocation: &mut Invocation,
        route: &'static SagaRoute,
        key: String,
    ) -> Result<Option<(Self, Saga<S>, Option<S>)>, ListenerError> {
        let mut call = Self::lock(invocation, S::NAME, route, &canonical_key::<S>(&key)?).await?;
        // A long key is stored as its hash. `Saga::key` returns the stored key, so check that it
        // also parses as the saga's key type.
        canonical_key::<S>(call.step.instance.key())?;

        let instance = &mut call.step.instance;
        if let Some(queued) = instance.queued(invocation.message()) {
            // The broker sees each retry as a new message, so the attempt number comes from the
            // saga's own count.
            invocation.set_attempt(queued.failures.saturating_add(1));
        }

        let message = invocation.message();
        let admission = admit(instance, route, message);
        let is_dropped = matches!(
            admission,
            Admission::DropCancelledTimeout | Admission::Ignore(_)
        );
        match admission {
            Admission::Call(role) => {
                let reason = match state_for::<S>(instance, role) {
                    Err(Unreadable::OtherRelease(reason)) => reason,
                    state => return call.prepare(invocation, role, state).map(Some),
                };
                tracing::warn!(
                    saga = S::NAME,
                    message_id = message.headers().jms_message_id(),
                    method = route.name,
                    "message deferred: {reason}"
                );
                instance.record.needs_newer_program = true;
                let due_at = instance.now().saturating_add(NEWER_PROGRAM_WAIT);
                call.enqueue(invocation, Some(due_at))?;
                call.commit(invocation, EventKind::Failed, &reason);
            }
            Admission::Skip => call.commit(invocation, EventKind::Queued, ""),
            Admission::DropCancelledTimeout => {
                instance.consume(route.name, message);
                call.commit(invocation, EventKind::Ignored, "the timeout was cancelled");
            }
            Admission::Ignore(reason) => {
                DiscardReason::Application.count(1);
                let reason = format!("the instance {reason}");
                tracing::info!(
                    saga = S::NAME,
                    message_id = message.headers().jms_message_id(),
                    method = route.name,
                    "message ignored: {reason}"
                );
                instance.consume(route.name, message);
                call.commit(invocation, EventKind::Ignored, &reason);
            }
            Admission::Reject(reason) => return Err(call.reject(invocation, reason)),
            Admission::WaitForStart(deadline) => {
                call.enqueue(invocation, deadline)?;
                call.commit(invocation, EventKind::Early, "");
            }
            Admission::WaitForTurn => {
                call.enqueue(invocation, None)?;
                call.commit(invocation, EventKind::Queued, "");
            }
        }

        invocation.set_bypass(if is_dropped {
            Bypass::Ignored
        } else {
            Bypass::Stored
        });
        Ok(None)
    }

    async fn lock(
        invocation: &mut Invocation,
        saga: &'static str,
        route: &'static SagaRoute,
        key: &str,
    ) -> Result<Self, ListenerError> {
        let store = invocation.bean::<SagaStore>()?;
        let outbox = invocation.bean::<Outbox>()?;
        UnitOfWork::check(invocation, &outbox)?;
        let (step, inbox) = store
            .begin(saga, route.name, key, invocation)
            .await
            .map_err(begin_error)?;
        UnitOfWork::new(invocation, outbox)
            .with_inbox(inbox)
            .join(invocation);

        let context = context(invocation)?;
        let key = step.instance.key();
        context.target = Some(SagaTarget {
            key: key.to_owned(),
            route: route.name.to_owned(),
            method: route.name.to_owned(),
            can_be_first: route.can_be_first(),
            is_rejected: false,
        });

        if step.instance.record.is_damaged {
            return Err(ListenerError::dead_letter(format!(
                "the instance of saga `{saga}` had a corrupt `record` column; check its state, and \
                 retry or abort it"
            )));
        }
        Ok(Self {
            saga,
            route,
            method: route.name,
            is_start: false,
            step,
            span: Span::none(),
        })
    }

    /// Selects the method for `role`, and creates the `Saga` argument for the call. A damaged
    /// `state` fails the call, and the failure is recorded under that method.
    fn prepare<S: SagaState>(
        mut self,
        invocation: &mut Invocation,
        role: SagaRole,
        state: Result<Option<S>, Unreadable>,
    ) -> Result<(Self, Saga<S>, Option<S>), ListenerError> {
        self.method = self
            .route
            .method(role)
            .ok_or("the saga has no method for this message")?;
        self.is_start = matches!(role, SagaRole::Start | SagaRole::Restart);
        if let Some(target) = target(invocation) {
            self.method.clone_into(&mut target.method);
            // A `#[missing]` method runs when there is no running instance, so its error must not
            // mark an instance as failing.
            target.is_rejected = role == SagaRole::Missing;
        }

        let instance = &mut self.step.instance;
        instance.consume(self.route.name, invocation.message());
        if role == SagaRole::Restart {
            instance.record.ending = None;
            instance.record.traceparent = None;
        }
        let state = state.map_err(|error| ListenerError::dead_letter(error.into_reason()))?;

        self.span = start_span(S::NAME, self.method, instance, invocation.message());
        let saga = Saga {
            key: instance.key().to_owned(),
            converter: Arc::clone(invocation.converter()),
            sends: Vec::new(),
            timeouts: Vec::new(),
            now: instance.now(),
            is_completed: false,
            state: std::marker::PhantomData,
        };
        Ok((self, saga, state))
    }

    /// Stores the message with its instance. Leaving it in the broker would hold up the messages of
    /// other instances.
    fn enqueue(
        &mut self,
        invocation: &mut Invocation,
        due_at: Option<Timestamp>,
    ) -> Result<(), ListenerError> {
        let listener = listener(invocation)?;
        let message = invocation.message();
        let Some(queue) = listener.return_queue(message) else {
            let reason = "cannot take this message yet, and a forwarded message can wait only if its method has a single queue";
            return Err(self.reject(invocation, reason));
        };

        match self
            .step
            .instance
            .enqueue(self.route.name, message, &queue, due_at)
        {
            Ok(queued) => queued.can_be_first = self.route.can_be_first(),
            Err(error) => {
                return Err(self.reject(invocation, &format!("cannot store this message: {error}")));
            }
        }
        Ok(())
    }

    /// Returns the error for a message that no method can take. In request/reply, the caller is
    /// told the reason.
    fn reject(&self, invocation: &mut Invocation, reason: &str) -> ListenerError {
        if let Some(target) = target(invocation) {
            // A timeout is not marked as rejected, because it must stay pending so that it can be
            // retried.
            target.is_rejected = self.route.method(SagaRole::Timeout).is_none();
        }
        ListenerError::reject(format!("the instance of saga `{}` {reason}", self.saga))
    }

    /// Returns the name of the method to call.
    #[must_use]
    pub fn method(&self) -> &'static str {
        self.method
    }

    /// Runs the method in the instance's trace.
    pub fn run<F: Future>(&self, method: F) -> impl Future<Output = F::Output> + use<F> {
        method.instrument(self.span.clone())
    }

    /// Hands the new state and the method's actions to the transaction, unless `outcome` is a
    /// failure. A `#[missing]` method has no state.
    pub async fn finish<S: SagaState>(
        self,
        invocation: &mut Invocation,
        saga: Saga<S>,
        state: Option<S>,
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
        mut self,
        invocation: &mut Invocation,
        saga: Saga<S>,
        state: Option<S>,
    ) -> Result<(), ListenerError> {
        let listener = listener(invocation)?;
        if let Some(state) = state {
            write_state(&mut self.step.instance, &state, self.is_start)?;
        }

        let connection = invocation.session().connection();
        for PendingSend {
            destination,
            message,
            settings,
        } in saga.sends
        {
            let destination = destination
                .resolve(&*listener.resolver)
                .map_err(ListenerError::dead_letter)?;
            let destination = settings
                .route(Cow::Owned(destination))
                .map_err(ListenerError::dead_letter)?;
            let options = settings
                .send_options()
                .map_err(ListenerError::dead_letter)?;
            let mut message = message.map_err(ListenerError::of_conversion)?;
            settings
                .apply_to(&mut message, connection.factory(), &*listener.resolver)
                .map_err(ListenerError::dead_letter)?;

            let span = listener.send_chain.run(&destination, &mut message)?;
            // The session collects the message for the outbox.
            let observation = SendObservation::start(span, &destination, &message);
            let sent = invocation
                .session()
                .send_owned(&destination, message, &options)
                .await;
            observation.finish(&sent);
            sent?;
        }

        for (method, change) in saga.timeouts {
            self.change_timeout(invocation, method, change)?;
        }

        let mut kind = if self.is_start {
            EventKind::Started
        } else {
            EventKind::Handled
        };
        if saga.is_completed && self.step.instance.record.ending.is_none() {
            self.step.instance.end(Status::Completed);
            kind = EventKind::Completed;
        }
        self.commit(invocation, kind, "");
        Ok(())
    }

    fn change_timeout(
        &mut self,
        invocation: &mut Invocation,
        method: &str,
        change: TimeoutChange,
    ) -> Result<(), ListenerError> {
        let saga = self.saga;
        let instance = &mut self.step.instance;
        let TimeoutChange::Set { due_at, json } = change else {
            instance.cancel_timeout(method);
            return Ok(());
        };

        let refuse = |reason: &str| {
            ListenerError::dead_letter(format!(
                "cannot set timeout `{method}` of saga `{saga}`: {reason}"
            ))
        };
        if instance.record.ending.is_some() {
            return Err(refuse("the instance has completed"));
        }
        let json = json.map_err(|error| {
            refuse(&format!(
                "its payload cannot be stored as JSON and read back: {}",
                without_value(&error.to_string())
            ))
        })?;

        let listener = listener(invocation)?;
        let queue = listener
            .timeout_queue(method)
            .ok_or_else(|| refuse("its queue has an invalid name"))?;
        let mut message = timeout_message(json, invocation.message());
        let _span = listener.send_chain.run(&queue, &mut message)?;
        check_timeout(invocation, &queue, message.clone(), due_at)
            .map_err(|error| refuse(&error.to_string()))?;

        Ok(instance.set_timeout(method, &queue, due_at, message)?)
    }

    /// Adds an event to the history, and gives the step to the container, which commits it.
    fn commit(self, invocation: &mut Invocation, kind: EventKind, detail: &str) {
        let Self {
            saga,
            method,
            mut step,
            ..
        } = self;
        step.instance.log(method, kind, detail);
        step.can_return = step.instance.queued(invocation.message()).is_some();
        if let Some(work) = UnitOfWork::of(invocation) {
            work.set_transaction(Box::new(CountedStep {
                step: Box::new(step),
                saga,
                kind,
            }));
        }
    }
}

/// Returns the state of `instance`, unless the method for `role` takes none.
fn state_for<S: SagaState>(
    instance: &SagaInstance,
    role: SagaRole,
) -> Result<Option<S>, Unreadable> {
    match role {
        SagaRole::Start | SagaRole::Restart | SagaRole::Missing => {
            check_version::<S>(instance).map(|()| None)
        }
        SagaRole::Running | SagaRole::Completed | SagaRole::Timeout => {
            read_state(instance).map(Some)
        }
    }
}

/// Normalises a key by parsing it as the saga's key type and formatting it again.
///
/// For example, if the key is a number, the headers `07` and `7` reach the same instance.
fn canonical_key<S: SagaState>(key: &str) -> Result<String, ListenerError> {
    let problem = match key.parse::<S::Key>() {
        _ if key.is_empty() => "an empty key".to_owned(),
        Ok(key) => return Ok(key.to_string()),
        Err(_) => format!(
            "a key that is not a `{}` of at most 255 bytes",
            std::any::type_name::<S::Key>()
        ),
    };
    Err(ListenerError::dead_letter(format!(
        "the message has {problem} for saga `{}`",
        S::NAME
    )))
}

/// Fails if the broker would reject `message` once it is due.
fn check_timeout(
    invocation: &Invocation,
    queue: &Destination,
    mut message: Message,
    due_at: Timestamp,
) -> Result<(), ProviderError> {
    dead_letter::remove_send_instructions(&mut message);
    let id = MessageId::new(ConnectionId::unique().as_str().into(), 1);
    set_send_headers(&mut message, queue, &id, &SendOptions::default(), due_at);
    invocation
        .session()
        .connection()
        .factory()
        .check_send(&message)
}

fn target(invocation: &mut Invocation) -> Option<&mut SagaTarget> {
    invocation.participant::<SagaContext>()?.target.as_mut()
}

/// A step that updates the metrics only when it commits. Until then, middleware can still roll the
/// step back and call the method again.
#[derive(Debug)]
struct CountedStep {
    step: Box<SagaStep>,
    saga: &'static str,
    kind: EventKind,
}

impl InboxTransaction for CountedStep {
    fn key_lock(&mut self) -> &mut KeyLock {
        self.step.key_lock()
    }

    fn commit(
        self: Box<Self>,
        sends: Vec<Arc<Message>>,
    ) -> BoxFuture<'static, Result<(), InboxError>> {
        let Self { step, saga, kind } = *self;
        Box::pin(async move {
            step.commit(sends).await?;
            count(saga, kind);
            Ok(())
        })
    }
}

#[cfg_attr(
    not(feature = "metrics"),
    expect(unused_variables, reason = "this build has no metrics")
)]
pub(super) fn count(saga: &'static str, kind: EventKind) {
    #[cfg(feature = "metrics")]
    metrics::counter!(
        description: "Messages that reached an instance of a saga.",
        "corriere_saga_steps_total", "saga" => saga, "outcome" => kind.name()
    )
    .increment(1);
}

fn context(invocation: &mut Invocation) -> Result<&mut SagaContext, ListenerError> {
    invocation
        .participant()
        .ok_or_else(|| "a saga's method can run only in its own listener".into())
}

fn listener(invocation: &mut Invocation) -> Result<Arc<SagaListener>, ListenerError> {
    Ok(Arc::clone(&context(invocation)?.listener))
}

/// Creates the tracing span for a call of a saga's method.
///
/// The span always belongs to the trace in which the instance started. If the message came from
/// another trace, the span has a link to that trace.
#[cfg_attr(
    not(feature = "opentelemetry"),
    expect(unused_variables, reason = "this build exports no traces")
)]
fn start_span(saga: &str, method: &str, instance: &mut SagaInstance, message: &Message) -> Span {
    let span = info_span!(
        target: SPAN_TARGET,
        "saga",
        otel.name = format!("{saga} {method}"),
        saga.name = saga,
    );

    #[cfg(feature = "opentelemetry")]
    match &instance.record.traceparent {
        _ if span.is_disabled() => {}
        None => instance.record.traceparent = propagation::traceparent(&span),
        Some(start) => {
            let received = message
                .properties()
                .get("traceparent")
                .and_then(corriere_core::Value::as_str);
            if received.and_then(trace_id) != trace_id(start) {
                propagation::continue_trace(&span, |name| {
                    (name == "traceparent").then_some(start.as_str())
                });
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
