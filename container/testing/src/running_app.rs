//! The running test application.

use std::collections::HashSet;
use std::fmt;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use corriere_broker::Broker;
use corriere_broker_simulation::SimFileSystem;
use corriere_core::panic::catch_panic;
use corriere_core::text::error_chain;
use corriere_core::{Clock, Destination, Message, dead_letter, identity};
use corriere_templates::{Carries, DestinationRef, JmsTemplate, ReceiveTimeout};
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::case::{CALLER, FaultKind, StepKind, Timing};
use super::crash_points::run_until_crash;
use super::run::{ProcessState, TestRun};
use super::setup::{STOPPED, TestInstance};
use corriere_container::application::Application;
use corriere_container::config::Destinations;
use corriere_container::internal::ListenerContainerInternals;
use corriere_templates::internal::DestinationRefInternals;
use easy_ext::ext;

/// A running test application. Its methods panic instead of returning errors.
///
/// Destination names are resolved in the same way as in the application.
#[derive(Debug)]
pub struct RunningTestApp {
    pub(super) instance: TestInstance,
    pub(super) template: JmsTemplate,
    destinations: Destinations,
}

impl RunningTestApp {
    pub(super) fn new(instance: TestInstance) -> Self {
        let factory = instance.stand_ins.factory_for_test().clone();
        let destinations = instance.application().destinations().clone();
        let template = JmsTemplate::builder(factory)
            .destination_resolver(Arc::new(destinations.clone()))
            .build()
            .unwrap_or_else(|error| panic!("{error}"));
        Self {
            instance,
            template,
            destinations,
        }
    }

    /// Sends a value as JSON and waits for the broker to confirm it.
    ///
    /// # Panics
    /// Panics if the send fails.
    pub async fn send<T: Serialize + Sync + ?Sized>(
        &self,
        destination: impl Carries<T>,
        value: &T,
    ) {
        let destination: DestinationRef = destination.into();
        let _delays = self.run().keep_delays();
        self.with_timeout(
            &format!("the send to `{destination}`"),
            self.template
                .convert_and_send_to(destination.clone(), value),
        )
        .await
        .unwrap_or_else(|error| panic!("sending to `{destination}`: {}", error_chain(&error)));
    }

    /// Sends a message without conversion and waits for the broker to confirm it.
    ///
    /// # Panics
    /// Panics if the send fails.
    pub async fn send_message(&self, destination: impl Into<DestinationRef>, message: &Message) {
        let destination = destination.into();
        let _delays = self.run().keep_delays();
        self.with_timeout(
            &format!("the send to `{destination}`"),
            self.template.to(destination.clone()).send(message),
        )
        .await
        .unwrap_or_else(|error| panic!("sending to `{destination}`: {}", error_chain(&error)));
    }

    /// Injects a failure into the application's next send to `destination`. Call this method
    /// repeatedly to fail several sends.
    ///
    /// A listener's reply can also trigger the failure. Messages that the test sends through
    /// [`send`](Self::send) or [`template`](Self::template) never trigger it.
    ///
    /// # Panics
    /// Panics if the destination name is unknown.
    pub fn fail_next_send(&self, destination: impl Into<DestinationRef>) {
        self.instance
            .faults
            .fail_next_send(self.resolve(&destination.into()));
    }

    /// Drops all of the application's connections, like a network failure. The broker rolls back
    /// their transactions and redelivers their unacknowledged messages. Listeners and templates
    /// then reconnect.
    pub fn drop_connections(&self) {
        self.instance.faults.drop_connections();
    }

    /// Calls code that sends outside a listener, such as an HTTP handler, and returns its result.
    ///
    /// In a `#[corriere::test(faults)]`, `code` gets faults just as a handler does. If `code` fails
    /// or crashes because of the fault, or if its answer is lost, this method calls `code` again,
    /// as a client would repeat its request.
    ///
    /// A send that happens neither in a listener nor in `call` gets no fault, because nothing would
    /// repeat that send.
    ///
    /// ```
    /// // Needs Corriere's `testing` feature.
    /// use corriere::prelude::*;
    ///
    /// async fn place_order(template: &JmsTemplate, id: u64) -> Result<(), TemplateError> {
    ///     template.convert_and_send_to("orders", &id).await.map(drop)
    /// }
    ///
    /// #[corriere::main]
    /// async fn main() -> Result<(), Error> {
    ///     let app = TestApp::new().start().await;
    ///     let template = app.application().template()?;
    ///
    ///     app.call(async || place_order(&template, 7).await).await;
    ///     assert_eq!(app.take_one::<u64>("orders").await, 7);
    ///     Ok(())
    /// }
    /// ```
    ///
    /// # Panics
    /// Panics if `code` fails for any reason other than the injected fault.
    pub async fn call<T, E: fmt::Debug>(&self, mut code: impl AsyncFnMut() -> Result<T, E>) -> T {
        let run = self.run();
        if !run.is_recording {
            return code()
                .await
                .unwrap_or_else(|error| panic!("the call failed: {error:?}"));
        }

        loop {
            let mut process_state = run.reach(ProcessState::Up).await;
            let was_struck = run.has_struck_at(CALLER);
            let call = run.begin_caller();

            let result = {
                let request = pin!(code());
                let request = pin!(catch_panic(|| request));
                tokio::select! {
                    biased;
                    _ = process_state.changed(), if !run.spares_caller() => None,
                    result = run_until_crash(run, call, || true, request) => result,
                }
            };
            run.end_caller(call);

            let has_crashed = process_state.has_changed().unwrap_or(false);
            let is_struck = has_crashed || (run.has_struck_at(CALLER) && !was_struck);
            match result {
                Some(Ok(Ok(value))) => {
                    run.add_event(call, "returned Ok");
                    let faults = [
                        (FaultKind::Repeat, Timing::After),
                        (FaultKind::Crash, Timing::After),
                    ];
                    if run.take_step(call, StepKind::Return, &faults).is_none() {
                        return value;
                    }
                }
                Some(Ok(Err(error))) => {
                    run.add_event(call, "returned an error");
                    assert!(is_struck, "the call failed: {error:?}");
                }
                Some(Err(panic)) => {
                    run.add_event(call, "panicked");
                    assert!(is_struck, "the call panicked: {panic}");
                }
                None => {}
            }

            run.repeat_caller(call);
        }
    }

    /// Receives the next message from a destination and decodes it.
    ///
    /// # Panics
    /// Panics if no message arrives within 30 s or it cannot be decoded as `T`.
    pub async fn take_one<T: DeserializeOwned + Send>(&self, destination: impl Carries<T>) -> T {
        let destination: DestinationRef = destination.into();
        let message = self.take_message(destination.clone()).await;
        self.template
            .message_converter()
            .decode(&message)
            .unwrap_or_else(|error| {
                panic!("cannot decode the message from `{destination}`: {error}")
            })
    }

    /// Receives the next message from a destination without decoding it.
    ///
    /// # Panics
    /// Panics if no message arrives within 30 s.
    pub async fn take_message(&self, destination: impl Into<DestinationRef>) -> Message {
        let destination = destination.into();
        // A receive timeout would use the manual clock and never expire.
        let template = self
            .template
            .with_receive_timeout(ReceiveTimeout::Indefinite);
        let received = self
            .with_timeout(
                &format!("a message from `{destination}`"),
                template.from(destination.clone()).receive(),
            )
            .await;

        // A fault in the sender's step must have had its effects, such as a second copy, before the
        // test looks further.
        self.run().recovered().await;
        received
            .unwrap_or_else(|error| panic!("receiving from `{destination}`: {error}"))
            .unwrap_or_else(|| {
                panic!("broker stopped while waiting for a message from `{destination}`")
            })
    }

    /// Asserts that a destination has no queued or in-flight messages.
    ///
    /// # Panics
    /// Panics if the destination is not empty.
    #[track_caller]
    pub fn assert_empty(&self, destination: impl Into<DestinationRef>) -> &Self {
        let destination = destination.into();
        let pending = self
            .instance
            .broker
            .counts(&self.resolve(&destination))
            .unwrap_or_default()
            .pending;
        assert!(
            pending == 0,
            "`{destination}` should be empty, but holds {pending} messages"
        );
        self
    }

    /// Drains a destination's dead-letter queue, and returns the messages in order.
    ///
    /// If listeners of the destination have their own `dead_letter_queue`, those queues are drained
    /// too, and their messages come last. The listeners' queues are left out while the application
    /// is stopped.
    ///
    /// # Panics
    /// Panics if receiving fails.
    pub async fn dead_letters(&self, destination: impl Into<DestinationRef>) -> Vec<Message> {
        let template = self.template.with_receive_timeout(ReceiveTimeout::NoWait);
        let mut messages = Vec::new();

        for name in self.dead_letter_queues(&self.resolve(&destination.into())) {
            let mut keys = HashSet::new();
            loop {
                let received = template.from(format!("queue://{name}")).receive().await;
                let received =
                    received.unwrap_or_else(|error| panic!("receiving from `{name}`: {error}"));
                let Some(message) = received else { break };

                let listener = message
                    .properties()
                    .get(dead_letter::LISTENER)
                    .map(ToString::to_string);
                // The fault can make the outbox send a message twice, and then both copies fail.
                if keys.insert((listener, identity::sender_key(&message)))
                    || !self.run().has_struck()
                {
                    messages.push(message);
                }
            }
        }

        messages
    }

    fn dead_letter_queues(&self, source: &Destination) -> Vec<String> {
        let mut names = Vec::from_iter(self.instance.config.dead_letter_queue(source));
        for container in self
            .instance
            .application
            .iter()
            .flat_map(|application| application.get().listener_registry().all())
        {
            let settings = container.settings();
            if settings.destination.includes(source) {
                names.extend(
                    settings
                        .dead_letter_queue
                        .as_ref()
                        .map(|queue| queue.name().to_owned()),
                );
            }
        }
        names
    }

    /// Moves the test application's clock forward by the given duration. This also fires the jobs
    /// that become due.
    pub fn advance(&self, by: Duration) {
        self.run().on_advance();
        self.instance.setup.clock.advance(by);
    }

    /// Returns the test application's clock, which is advanced manually.
    #[must_use]
    pub fn clock(&self) -> &Clock {
        &self.instance.setup.clock
    }

    /// Returns the named bean. See [`Application::bean`].
    ///
    /// # Panics
    /// Panics if the bean does not exist or has a different type.
    #[must_use]
    #[track_caller]
    pub fn bean<T: Clone + 'static>(&self, name: &str) -> T {
        self.application()
            .bean(name)
            .unwrap_or_else(|error| panic!("{error}"))
    }

    /// Returns the only bean of type `T`. See [`Application::bean_by_type`].
    ///
    /// # Panics
    /// Panics unless exactly one bean has that type.
    #[must_use]
    #[track_caller]
    pub fn bean_by_type<T: Clone + 'static>(&self) -> T {
        self.application()
            .bean_by_type()
            .unwrap_or_else(|error| panic!("{error}"))
    }

    /// Returns a template that is connected to the test broker and uses the application's
    /// destination names.
    #[must_use]
    pub fn template(&self) -> &JmsTemplate {
        &self.template
    }

    /// Returns the underlying application.
    ///
    /// # Panics
    /// Panics if the application is [stopped](Self::stop).
    #[track_caller]
    #[must_use]
    pub fn application(&self) -> &Application {
        self.instance.application()
    }

    /// Returns the test broker.
    #[must_use]
    pub fn broker(&self) -> &Broker {
        &self.instance.broker
    }

    /// Consumes the harness and returns the application, so that the test can stop it. The test
    /// broker keeps running until its last handle is dropped.
    ///
    /// # Panics
    /// Panics if the application is [stopped](Self::stop).
    #[must_use]
    pub fn into_application(self) -> Application {
        self.run().prevent_crash();
        self.instance.application.expect(STOPPED).into_inner()
    }

    pub(super) fn run(&self) -> &TestRun {
        &self.instance.setup.run
    }

    async fn with_timeout<F: Future>(&self, description: &str, future: F) -> F::Output {
        let wait_timeout = self.run().wait_timeout;
        let result = tokio::time::timeout(wait_timeout, future).await;
        result.unwrap_or_else(|_| {
            panic!("timed out after {wait_timeout:.0?} waiting for {description}")
        })
    }

    fn resolve(&self, destination: &DestinationRef) -> Destination {
        destination
            .resolve(&self.destinations)
            .unwrap_or_else(|error| panic!("{error}"))
    }
}

/// The methods of [`RunningTestApp`] that only Corriere's own crates call.
#[ext(RunningTestAppInternals)]
pub impl RunningTestApp {
    /// Returns the broker's simulated file system, for injecting faults or corruption.
    fn files(&self) -> &SimFileSystem {
        &self.instance.files
    }
}

impl fmt::Debug for TestInstance {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Instance")
            .field("application", &self.application)
            .field("broker", &self.broker)
            .finish_non_exhaustive()
    }
}
