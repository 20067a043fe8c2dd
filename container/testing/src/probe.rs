//! The outermost middleware of a test with `faults`. It records each call, and loses the connection to the database.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use corriere_container::harness;
use corriere_container::listener::{Disposition, Invocation, ListenerError, Outcome, Participant};
use corriere_container::middleware::{Middleware, Next};
use corriere_core::Error;
use corriere_core::provider::ProviderError;
#[cfg(feature = "sql")]
use corriere_sql::harness::{has_transaction, leave_to_broker};

use super::case::Timing;
use super::run::{Begun, CallId, Run};

/// The fault must cost a message neither time nor an attempt, or it would change what the test expects of later retries.
const RETRY_AT_ONCE: Disposition = Disposition::Postpone { delay: Duration::ZERO };
const DATABASE_LOST: &str = "connection to the database lost";

#[cfg(not(feature = "sql"))]
fn has_transaction(_: &mut Invocation) -> bool {
    false
}

#[cfg(not(feature = "sql"))]
fn leave_to_broker(_: &mut Invocation) {}

pub(super) struct Probe(pub(super) Arc<Run>);

/// Tells the run when the handler ends, even if it is aborted.
struct Running<'a>(&'a Run, CallId);

impl Drop for Running<'_> {
    fn drop(&mut self) {
        self.0.end_handler(self.1);
    }
}

#[async_trait]
impl Middleware for Probe {
    async fn handle(&self, invocation: &mut Invocation, next: Next<'_>) -> Outcome {
        let run = &*self.0;
        let Begun { id, is_too_late, stop } = run.begin_call(invocation);
        let _running = Running(run, id);
        if is_too_late {
            run.loss_completed().await;
            return self.retry(invocation, Error::Provider(ProviderError::ConnectionLost).into());
        }
        let outcome = tokio::select! {
            biased;
            () = stop.notified() => None,
            outcome = next.run(invocation) => Some(outcome),
        };
        match outcome {
            Some(Outcome::Failed(error)) => self.on_failure(id, invocation, error),
            Some(outcome) => self.on_success(id, invocation, outcome),
            None => {
                run.fail_call(id, "stopped before it returned".to_owned());
                Outcome::Failed(Error::Provider(ProviderError::ConnectionLost).into())
            }
        }
    }
}

impl Probe {
    fn on_failure(&self, call: CallId, invocation: &mut Invocation, error: ListenerError) -> Outcome {
        let is_interrupted = self.0.fail_call(call, format!("failed: {error}"));
        // A handler that drops or dead-letters a message because of the fault has a bug to show.
        let wants_retry =
            matches!(error.disposition(), Disposition::Redeliver { .. } | Disposition::Postpone { .. });
        if is_interrupted && wants_retry && !invocation.delivery().is_settled() {
            return self.retry(invocation, error);
        }
        Outcome::Failed(error)
    }

    fn on_success(&self, call: CallId, invocation: &mut Invocation, outcome: Outcome) -> Outcome {
        let run = &self.0;
        if harness::was_duplicate(invocation) {
            run.add_event(call, "skipped it as a duplicate");
        } else if has_transaction(invocation) {
            let fault = run.on_transaction(call);
            if fault == Some(Timing::Before) {
                run.fail_call(call, "could not commit to the database".to_owned());
                return self.retry(invocation, DATABASE_LOST.into());
            }
            if fault.is_some() {
                leave_to_broker(invocation);
            }
            // Participants commit in the order in which they have joined.
            invocation.join(AfterCommit { run: Arc::clone(run), call, is_answer_lost: fault.is_some() });
        } else if matches!(outcome, Outcome::Handled { reply: None }) && !invocation.session().is_transacted()
        {
            run.add_event(call, "returned Ok");
        }
        outcome
    }

    fn retry(&self, invocation: &mut Invocation, error: ListenerError) -> Outcome {
        leave_to_broker(invocation);
        self.0.skip_pause(invocation.listener());
        Outcome::Failed(error.with_disposition(RETRY_AT_ONCE))
    }
}

/// Follows the commit of a database transaction.
#[derive(Debug)]
struct AfterCommit {
    run: Arc<Run>,
    call: CallId,
    is_answer_lost: bool,
}

#[async_trait]
impl Participant for AfterCommit {
    async fn commit(&mut self, invocation: &Invocation) -> Result<(), ListenerError> {
        if !self.is_answer_lost {
            self.run.add_event(self.call, "committed to the database");
            return Ok(());
        }
        self.run.fail_call(self.call, "committed to the database but got no answer".to_owned());
        self.run.skip_pause(invocation.listener());
        Err(ListenerError::new(RETRY_AT_ONCE, DATABASE_LOST))
    }
}
