//! The context of one handler call.

pub(crate) mod participant;

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use corriere_core::client::CallId;
use corriere_core::internal::DeliveryInternals;
use corriere_core::panic::catch_panic_sync;
use corriere_core::{Delivery, Message, Session};
use corriere_templates::MessageConverter;
use parking_lot::Mutex;

pub use self::participant::{Bypass, FailedDelivery, Participant};
use super::{BoxFuture, ListenerError, ListenerThread, Shutdown, ShuttingDown};
use crate::beans::{Bean, BeanArgument, BeanError, Beans};
use crate::internal::BeansInternals;

/// The context of one handler call, from which the arguments are extracted.
#[derive(Debug)]
pub struct Invocation {
    listener: &'static str,
    delivery: Delivery,
    /// All deliveries of a batch, including `delivery`. Empty for a single message, to avoid an
    /// allocation.
    batch: Vec<Delivery>,
    success_actions: SuccessActions,
    /// Whether this call already holds the locks on its idempotency keys, so that a retry must not
    /// lock them again.
    pub(crate) holds_key_locks: bool,
    participants: Vec<Box<dyn Participant>>,
    /// The reason why the call succeeded without running the application's handler, if the handler
    /// was skipped.
    pub(crate) bypass: Option<Bypass>,
    /// The number of this attempt according to a participant, such as a saga. `None` if the broker
    /// counts the attempts.
    pub(crate) attempt: Option<u32>,
    /// Whether the handler itself has returned `Ok`. Middleware can succeed without calling it.
    pub(crate) has_handler_succeeded: bool,
    /// Whether the message is a dead letter that an operator retries.
    pub(crate) is_dead_letter: bool,
    /// Whether a built-in layer has turned the message away before its attempt began.
    pub(crate) is_deferred: bool,
    /// Whether the handler starts even if the broker has taken the message back.
    pub(crate) runs_if_lost: bool,
    /// The listener's `timeout`, which is set when the timeout starts to run.
    pub(crate) timeout: Option<Duration>,
    converter: Arc<dyn MessageConverter>,
    beans: Arc<Beans>,
    /// Tells the container whether a blocking handler is still running.
    pub(crate) thread: Option<Arc<ListenerThread>>,
    /// The listener's shutdown handle, or `None` if the handler is called outside a container.
    pub(crate) shutdown: Option<Shutdown>,
    /// The metadata of the handler argument that is currently being extracted.
    argument: BeanArgument,
}

impl Invocation {
    /// Creates the context for one call to a listener's handler.
    #[must_use]
    #[inline]
    pub fn new(
        listener: &'static str,
        delivery: Delivery,
        converter: Arc<dyn MessageConverter>,
        beans: Arc<Beans>,
    ) -> Self {
        let argument = BeanArgument {
            name: None,
            bean: None,
            requests: &[],
        };
        Self {
            listener,
            delivery,
            batch: Vec::new(),
            success_actions: SuccessActions::default(),
            holds_key_locks: false,
            participants: Vec::new(),
            bypass: None,
            attempt: None,
            has_handler_succeeded: false,
            is_dead_letter: false,
            is_deferred: false,
            runs_if_lost: false,
            timeout: None,
            converter,
            beans,
            thread: None,
            shutdown: None,
            argument,
        }
    }

    /// Returns how long the handler may run, if its listener has a `timeout`.
    ///
    /// The value is set when the timeout starts to run. Middleware that runs before that point gets
    /// `None`.
    #[must_use]
    pub fn timeout(&self) -> Option<Duration> {
        self.timeout
    }

    /// Returns whether the handler was skipped, because its message had already been processed.
    pub(crate) fn was_duplicate(&self) -> bool {
        self.bypass == Some(Bypass::Duplicate)
    }

    pub(super) fn thread(&self) -> Arc<ListenerThread> {
        self.thread.clone().unwrap_or_default()
    }

    /// Returns the handle that tells whether the listener has begun to stop.
    #[must_use]
    pub fn shutdown(&self) -> Shutdown {
        self.shutdown.clone().unwrap_or_default()
    }

    /// Returns whether the handler must not start, because the broker has taken the message back.
    pub(crate) fn must_skip_handler(&self) -> bool {
        !self.runs_if_lost
            && self
                .shutdown
                .as_ref()
                .is_some_and(Shutdown::is_message_lost)
    }

    /// Returns whether `error` says that the handler was cancelled, or has stopped early on
    /// request.
    pub(crate) fn is_interrupted_by(&self, error: &ListenerError) -> bool {
        if error.is_interruption() {
            return true;
        }
        self.shutdown.as_ref().is_some_and(Shutdown::is_requested)
            && catch_panic_sync(|| ShuttingDown::is_cause_of(error.source())).unwrap_or(false)
    }

    /// Returns the listener id.
    #[must_use]
    pub fn listener(&self) -> &'static str {
        self.listener
    }

    /// Returns the delivery. Use it to tell the broker the message's outcome, for example by
    /// acknowledging the message.
    #[must_use]
    pub fn delivery(&self) -> &Delivery {
        &self.delivery
    }

    /// Returns all deliveries passed to this handler call. There is exactly one, except in a batch
    /// listener. For a batch, [`Invocation::delivery`] returns the first delivery.
    #[must_use]
    pub fn deliveries(&self) -> &[Delivery] {
        if self.batch.is_empty() {
            std::slice::from_ref(&self.delivery)
        } else {
            &self.batch
        }
    }

    /// Replaces the deliveries that the handler receives. Does nothing if `deliveries` is empty.
    pub(crate) fn set_deliveries(&mut self, deliveries: Vec<Delivery>) {
        if let Some(first) = deliveries.first() {
            self.delivery = first.clone();
            self.batch = deliveries;
        }
    }

    /// Gives the deliveries and their session to `call`.
    #[inline]
    pub(crate) fn bind_to(&mut self, call: CallId) {
        self.delivery.bind_to(Some(call));
        for delivery in &mut self.batch {
            delivery.bind_to(Some(call));
        }
    }

    /// Registers an action to run after the message has been processed successfully.
    ///
    /// A transacted listener runs the action after the commit. A non-transacted listener runs it
    /// after sending the reply and before acknowledging the message. If the handler, the reply or
    /// the commit fails, the action does not run.
    ///
    /// In the action, a template behaves like a
    /// [`detached`](corriere_templates::JmsTemplate::detached) one. A transacted listener's
    /// [`Session`] refuses the action's sends, because its transaction has ended.
    ///
    /// Registering an action makes the worker wait until the message's reply or commit has
    /// completed.
    pub fn on_success(&mut self, action: impl Future<Output = ()> + Send + 'static) {
        self.success_actions.0.get_mut().push(Box::pin(action));
    }

    #[inline]
    pub(crate) fn has_success_actions(&mut self) -> bool {
        !self.success_actions.0.get_mut().is_empty()
    }

    #[inline]
    pub(crate) fn success_actions(&mut self) -> &mut Vec<BoxFuture<'static, ()>> {
        self.success_actions.0.get_mut()
    }

    pub(crate) fn take_success_actions(&mut self) -> Vec<BoxFuture<'static, ()>> {
        std::mem::take(self.success_actions.0.get_mut())
    }

    /// Returns the received message.
    #[must_use]
    pub fn message(&self) -> &Message {
        self.delivery.message()
    }

    /// Returns the session that received the message.
    #[must_use]
    pub fn session(&self) -> &Session {
        self.delivery.session()
    }

    /// Returns the listener's message converter.
    #[must_use]
    pub fn converter(&self) -> &Arc<dyn MessageConverter> {
        &self.converter
    }

    /// Returns the bean of type `T` for the handler argument that is being extracted.
    ///
    /// If the argument has a `#[bean("name")]` attribute, returns the named bean. Otherwise, looks
    /// up the bean by type. If several beans have type `T`, selects the bean with the same name as
    /// the argument.
    ///
    /// # Errors
    /// Fails if no bean matches or the match is ambiguous. The lookup cannot fail for a type listed
    /// in [`FromDelivery::BEANS`](super::FromDelivery::BEANS), because those types are validated at
    /// startup.
    pub fn bean<T: ?Sized + Send + Sync + 'static>(&self) -> Result<Bean<T>, BeanError> {
        match self.argument.bean {
            Some(name) => self.beans.named(name),
            None => self.beans.for_argument(self.argument.name),
        }
    }

    /// Returns the application's bean registry.
    #[must_use]
    pub fn beans(&self) -> &Beans {
        &self.beans
    }

    /// Selects the handler argument to extract next.
    #[doc(hidden)]
    pub fn for_argument(&mut self, argument: &BeanArgument) -> &mut Self {
        self.argument = *argument;
        self
    }

    /// Sets the converter for the arguments that are extracted from now on, and returns the
    /// previous converter.
    #[doc(hidden)]
    pub fn replace_converter(
        &mut self,
        converter: Arc<dyn MessageConverter>,
    ) -> Arc<dyn MessageConverter> {
        std::mem::replace(&mut self.converter, converter)
    }
}

/// The actions registered with [`Invocation::on_success`]. The mutex is never locked. It exists
/// only so that `Invocation` implements `Sync`.
#[derive(Default)]
struct SuccessActions(Mutex<Vec<BoxFuture<'static, ()>>>);

impl fmt::Debug for SuccessActions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SuccessActions").finish_non_exhaustive()
    }
}
