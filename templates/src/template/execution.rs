//! Lets the template calls inside [`execute`](super::JmsTemplate::execute) join its transaction.
//!
//! The session of an `execute` does not become the task's current session. Inside a handler, the
//! other templates must still find the handler's transaction.

use corriere_core::internal::{
    ConnectionFactoryInternals, SessionCallInternals, SessionCaptureInternals,
};
use corriere_core::{ConnectionFactory, Session};

use super::{Propagation, TemplateError};

tokio::task_local! {
    /// The enclosing calls of `execute` on transacted templates, outermost first.
    static EXECUTIONS: Vec<Execution>;
}

#[derive(Clone)]
struct Execution {
    session: Session,
    /// The propagation of the template whose `execute` this is.
    propagation: Propagation,
}

/// Runs the `callback` of an `execute` whose transaction is that of `session`.
pub(super) async fn run<T, R: Future<Output = Result<T, TemplateError>>>(
    session: Session,
    propagation: Propagation,
    callback: impl FnOnce(Session) -> R,
) -> Result<T, TemplateError> {
    let mut executions = EXECUTIONS.try_with(Vec::clone).unwrap_or_default();
    executions.push(Execution {
        session: session.clone(),
        propagation,
    });

    let reason = "the callback of an `execute` has failed or was dropped";
    let unfinished = Unfinished::begin(&session, reason);
    let value = EXECUTIONS
        .scope(executions, async { callback(session).await })
        .await?;
    unfinished.finish();
    Ok(value)
}

/// A guard that keeps a transaction from committing half of a template call's work. The transaction
/// may belong to a caller that ignores the call's failure, or that drops the call.
pub(super) struct Unfinished {
    session: Option<Session>,
    reason: &'static str,
}

impl Unfinished {
    /// Guards the transaction of `session`, if it has one. A failed commit reports `reason`.
    pub(super) fn begin(session: &Session, reason: &'static str) -> Self {
        let has_transaction = session.is_transacted() || session.is_capturing();
        Self {
            session: has_transaction.then(|| session.clone()),
            reason,
        }
    }

    pub(super) fn finish(mut self) {
        self.session = None;
    }
}

impl Drop for Unfinished {
    fn drop(&mut self) {
        if let Some(session) = &self.session {
            session.set_rollback_only(self.reason);
        }
    }
}

/// Returns whether the caller runs inside the transaction of an `execute`.
pub(super) fn is_running() -> bool {
    EXECUTIONS.try_with(|_| ()).is_ok()
}

/// Returns the session of the innermost `execute` that a template can join, if there is one.
#[inline]
pub(super) fn session_for(
    factory: &ConnectionFactory,
    propagation: Propagation,
) -> Option<Session> {
    let can_join = |execution: &&Execution| {
        if propagation.is_detached() {
            execution.propagation == propagation
        } else {
            execution.session.connection().factory().is_same(factory)
        }
    };
    EXECUTIONS
        .try_with(|executions| Some(executions.iter().rfind(can_join)?.session.clone()))
        .ok()?
}
